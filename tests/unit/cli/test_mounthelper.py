"""The installation of the plugin for Proxmox VE."""

from click.testing import CliRunner

from corral.cli.gfs import mounthelper
from corral.deploy.adapters import shell


def test_the_daemons_of_proxmox_load_a_changed_plugin_once(monkeypatch, tmp_path):
    scripts = []
    monkeypatch.setattr(shell, "output_of", lambda _name, argv, *_: scripts.append(argv[-1]) or "")
    monkeypatch.setattr(mounthelper.sys, "executable", str(tmp_path / "python"))
    monkeypatch.setattr(mounthelper, "PLUGIN", tmp_path / "CorralPlugin.pm")
    (tmp_path / "corral").touch()
    mounthelper.PLUGIN.write_text("# This is an earlier version.")
    options = [f"--directory={tmp_path}", f"--resource-agents={tmp_path / 'none'}"]
    for _ in range(2):
        assert CliRunner().invoke(mounthelper.install_mount_helper, options).exit_code == 0
        assert ["pvestatd" in each for each in scripts] == [True]
