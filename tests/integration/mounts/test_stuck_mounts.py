"""A killed server whose thread waits in the kernel for the server's own answer."""

import asyncio
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress

import pytest

from corral.corrald import stuckmounts
from corral.fuse.mounting import abort_and_detach, unmount
from corral.fuse.mounttable import mounted_at
from corral.localcluster.layout import Layout
from corral.localcluster.mounts import Mounts
from corral.real.proc.process import boot_id, start_time
from tests.integration.machines import loop_device
from tests.support.plants.beside import caught_by

pytestmark = [pytest.mark.root, pytest.mark.fuse]

SERVER = """
import ctypes, os, struct, sys, threading
from corral.fuse.mounttable import mounted_at
from corral.fuse.servername import take_name

path, disk, device = sys.argv[1], sys.argv[2], os.open("/dev/fuse", os.O_RDWR)
options = b"fd=%d,rootmode=40000,user_id=0,group_id=0" % device
kind = b"fuseblk.corral" if disk else b"fuse.corral"
assert ctypes.CDLL(None).mount(os.fsencode(disk or "image"), os.fsencode(path), kind, 0, options) == 0
take_name(mounted_at(path).device)
unique = os.read(device, 1 << 21)[8:16]
os.write(device, struct.pack("=Ii", 40, 0) + unique + struct.pack("=6I", 7, 22, 0, 0, 0, 4096))
threading.Thread(target=os.stat, args=(path,)).start()
os.read(device, 1 << 21)  # A request that the server has read cannot be withdrawn.
print("ready", flush=True)
os.kill(os.getpid(), 9)
"""
GUARDIAN = "from corral.fuse.servername import take_name; take_name({}); print(flush=True); input()"


@contextmanager
def stuck_on(tmp_path, disk):
    """Yields the process. It has the mount point of node 1, and is listed as a participant."""
    path = Layout(tmp_path).node(1).mount
    path.mkdir(parents=True)
    with subprocess.Popen([sys.executable, "-c", SERVER, path, disk], stdout=subprocess.PIPE) as server:
        assert server.stdout.readline() == b"ready\n"
        entry = mounted_at(str(path))
        try:
            (tmp_path / "participants").write_text(f"{server.pid} {start_time(server.pid)} {boot_id()}\n")
            with pytest.raises(subprocess.TimeoutExpired):
                server.wait(0.2)
            yield server
        finally:
            abort_and_detach(entry)


@pytest.fixture
def stuck(tmp_path):
    with stuck_on(tmp_path, "") as server:
        yield server


def has_ended_under_watch(server, tmp_path, seconds):
    async def watch():
        watching = asyncio.ensure_future(stuckmounts.abort_stuck(tmp_path / "participants"))
        with suppress(subprocess.TimeoutExpired):
            await asyncio.to_thread(server.wait, seconds)
        watching.cancel()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stuckmounts, "LOOK_S", 0.05)
        asyncio.run(watch())
    return server.returncode == -signal.SIGKILL


def check_abort(stuck, tmp_path, seconds):
    assert has_ended_under_watch(stuck, tmp_path, seconds), "FUSE-19"


def test_corrald_aborts_the_connection(stuck, tmp_path):
    check_abort(stuck, tmp_path, 30)


@caught_by("FUSE-19", lambda stuck, tmp_path: check_abort(stuck, tmp_path, 1))
def test_a_planted_watch_takes_the_process_for_ended(monkeypatch):
    monkeypatch.setattr(stuckmounts, "_is_stuck", lambda pid: False)


def test_corrald_aborts_a_detached_mount_on_a_block(tmp_path):
    with loop_device(tmp_path / "block") as disk, stuck_on(tmp_path, disk) as server:
        unmount(str(Layout(tmp_path).node(1).mount), lazy=True)
        check_abort(server, tmp_path, 30)


def test_corrald_leaves_the_connection_to_a_guardian(stuck, tmp_path):
    program = GUARDIAN.format(mounted_at(str(Layout(tmp_path).node(1).mount)).device)
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as guardian:
        guardian.stdout.readline()
        assert not has_ended_under_watch(stuck, tmp_path, 0.5)
        guardian.communicate(b"\n")


def test_the_kill_of_a_local_node_aborts_the_connection(stuck, tmp_path):
    Mounts(Layout(tmp_path)).kill(1)
    assert stuck.wait(30) == -signal.SIGKILL
