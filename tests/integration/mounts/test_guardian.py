"""The guardian of a mount that does not stay aborts its connection, so that the killed process can end."""

import os
import subprocess
import sys

import pytest

from corral.mount import processes
from tests.integration.fuse_support import Server, mountpoint_in
from tests.support.real.stories import until

pytestmark = [pytest.mark.fuse, pytest.mark.root]

# Its main thread ends as by a kill, while another thread waits for the kernel until the connection is aborted. With a
# second argument that thread then hangs, as in the storage.
STUCK = """
import ctypes, os, select, sys, threading, time
from corral.fuse.restart.ledger import FINAL, SERVER, Ledger
from corral.fuse.mounting import Options, open_and_mount, unmount
from corral.fuse.mounttable import mounted_at
from corral.mount.succession import MountPoint, Orders, start
from corral.real.syscalls import pidfd_open
path = sys.argv[1]
device, ledger = open_and_mount(path, Options()), Ledger()
ledger.words[SERVER], ledger.words[FINAL] = os.getpid(), 1
mount = MountPoint(b"", b"", os.fsencode(path), "", "", b"", mounted_at(path).device)
in_use = os.open(path, os.O_PATH)
unmount(path, lazy=True)
orders = Orders(mount, device, ledger.fd, -1, pidfd_open(os.getpid()), os.getpid())
guardian, channel = start("corral.mount.guardian", orders)
print(guardian.pid, flush=True)
def wait():
    poll = select.poll()
    poll.register(device, 0)
    print("ended by", poll.poll(), flush=True)
    if sys.argv[2:]:
        time.sleep(600)
    os._exit(0)
threading.Thread(target=wait).start()
sys.stdin.read()
ctypes.CDLL(None).syscall({"x86_64": 60}.get(os.uname().machine, 93), 0)
"""


@pytest.fixture
def mountpoint(tmp_path):
    yield from mountpoint_in(tmp_path)


@pytest.mark.parametrize("hangs", [[], ["hangs"]])
def test_a_guardian_aborts_only_its_own_connection_and_ends(mountpoint, hangs):
    """Its mount was unmounted lazily, and another mount has the place."""
    argv = [sys.executable, "-c", STUCK, mountpoint, *hangs]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        guardian = int(parent.stdout.readline())
        other = Server(mountpoint)
        try:
            parent.stdin.close()
            assert parent.stdout.readline().startswith(b"ended by")
            until(lambda: processes.has_died(guardian), "the end of the guardian")
            assert os.listdir(mountpoint) == []
            other.unmount()
        finally:
            other.close()
            parent.kill()
