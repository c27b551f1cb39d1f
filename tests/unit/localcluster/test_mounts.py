"""`up`, `down` and `status` report what this machine cannot mount, cannot store, or has left mounted."""

import shutil
import subprocess
import threading
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from corral.base.errors import ClusterError
from corral.cli.main import main
from corral.fuse import mounting, mounttable
from corral.fuse.mounting import MountError
from corral.fuse.mounttable import SUBTYPE, MountEntry
from corral.ipc.condition import MountState
from corral.localcluster import mounts, status
from corral.localcluster.cluster import LocalCluster
from corral.localcluster.layout import Layout, make
from corral.real.proc.process import boot_id, start_time


@pytest.fixture
def cluster(tmp_path):
    layout = Layout(tmp_path.resolve() / "c")
    return LocalCluster(layout, make(layout, 1), print)


@pytest.fixture
def table(cluster, monkeypatch):
    """The table of mounts has only a mount of node 1."""
    entries = [MountEntry(1 << 19, str(cluster.mounts.place(1)), SUBTYPE, "disk.img")]
    monkeypatch.setattr(mounttable, "mounts", lambda: entries)
    return entries


def test_up_without_fuse_names_the_cause_and_makes_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr(mounting, "DEVICE", str(tmp_path / "fuse"))
    done = CliRunner().invoke(main, ["up", "--mount", f"--dir={tmp_path}/new/c"])
    assert done.exit_code == 1
    assert "nothing was started, because --mount cannot work here: there is no /dev/fuse" in done.output
    assert not any(tmp_path.iterdir())


@pytest.mark.parametrize("end", [LocalCluster.down, lambda cluster: cluster.stop(1)], ids=["down", "stop"])
def test_a_mount_that_stays_is_reported_with_its_cause(cluster, table, monkeypatch, end):
    def refuse(_path, lazy):
        raise MountError("no /etc/mtab")

    monkeypatch.setattr(mounts, "unmount", refuse)
    cluster.mounts.lost.append("data is missing")
    with pytest.raises(ClusterError, match=f"data is missing\n{table[0].path} is still mounted: no /etc/mtab"):
        end(cluster)


def test_down_succeeds_if_the_last_attempt_detaches_the_mount(cluster, table, monkeypatch):
    monkeypatch.setattr(mounts, "unmount", lambda _path, lazy: table.clear())
    cluster.down()
    assert not table


@pytest.mark.parametrize(("free", "warns"), [(64 << 20, True), (1 << 30, False)])
def test_up_warns_of_an_image_that_exceeds_the_free_space(cluster, monkeypatch, capsys, free, warns):
    with cluster.layout.disk.open("wb") as image:
        image.truncate(1 << 30)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=free))
    monkeypatch.setattr(mounts.Mounts, "mount", lambda *_: None)
    cluster.mount_all(1 << 30)
    assert ("can grow by 1024 MiB, but only 64 MiB are free" in capsys.readouterr().out) == warns


def test_the_mount_of_a_killed_node_is_known_to_be_dead(cluster, table, monkeypatch):
    assert cluster.survey().without_corrald == {1: None}
    monkeypatch.setattr(status, "is_dead", lambda _: True)
    (mount,) = cluster.survey().without_corrald[1]
    assert (mount.state, mount.mountpoint) == (MountState.DEAD, table[0].path)


def test_a_stop_spares_a_program_that_is_just_giving_up_its_connection(cluster):
    """It is in the list of the participants until it has noticed the end of its corrald."""
    files = cluster.files(1)
    files.state.mkdir(parents=True, exist_ok=True)
    with subprocess.Popen(["sleep", "60"]) as corrald, subprocess.Popen(["sleep", "60"]) as program:
        for path, child in ((files.pid, corrald), (files.participants, program)):
            path.write_text(f"{child.pid} {start_time(child.pid)} {boot_id()}\n")
        threading.Timer(0.2, files.participants.write_text, [""]).start()
        cluster.stop(1)
        has_ended = program.poll() is not None
        program.kill()
    assert not has_ended
