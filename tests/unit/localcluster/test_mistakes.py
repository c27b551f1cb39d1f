"""The commands for a local cluster name the cause and the next step after the usual mistakes of a newcomer."""

import errno
import os
import shutil

import pytest
from click.testing import CliRunner

from corral.cli.main import main
from corral.localcluster.layout import Layout, make
from corral.mount import processes
from corral.real.proc import procfs


@pytest.fixture
def layout(tmp_path):
    make(made := Layout(tmp_path / "my try"), 1)
    return made


@pytest.fixture
def corrald(layout):
    """A process with the log and the pid file of node 1."""
    files = layout.node(1)
    process = processes.spawn(["sleep", "600"], log=files.log, pid_file=files.pid)
    yield process
    processes.kill([process])


def refusal(*words):
    done = CliRunner().invoke(main, [*map(str, words)])
    assert done.exit_code == 1
    return done.output


@pytest.mark.parametrize("command", ["down", "status", "up"])
def test_the_processes_of_a_removed_cluster_are_named(layout, corrald, command):
    shutil.rmtree(layout.root)
    layout.node(1).mount.mkdir(parents=True)  # `rm` cannot remove a mount point.
    assert f"end them with: kill {corrald.pid}\n" in refusal(command, "--dir", layout.root)
    processes.kill([corrald])
    assert "kill" not in refusal(command, "--dir", layout.root).replace(str(layout.root), "")


@pytest.mark.parametrize("command", [["down"], ["up"], ["node", "kill", "1"]])
def test_the_owner_of_a_cluster_that_root_has_started_is_refused_at_once(layout, corrald, monkeypatch, command):
    """Its signals would have no effect, and `down` would report that it has killed the mounts."""
    if os.geteuid() == 0:
        os.chown(layout.config, 1000, 1000)
        monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(procfs, "status_of", lambda _: {"Uid": ["0"] * 4})
    assert "root has started node 1 of the cluster" in refusal(*command, "--dir", layout.root)
    assert processes.is_alive(corrald)


@pytest.mark.parametrize("number", [errno.ENOTCONN, errno.ENOENT], ids=["ended mount", "removed"])
def test_a_lost_working_directory_is_named(monkeypatch, number):
    def getcwd():
        raise OSError(number, os.strerror(number))

    with monkeypatch.context() as patch:
        patch.setattr(os, "getcwd", getcwd)
        said = refusal("down", "--dir", "try")
    assert f"the working directory is gone ({os.strerror(number)}); change to another one with cd" in said
