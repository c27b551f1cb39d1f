"""A planned restart of corrald keeps the mount under running programs (docs/internals/design/restart.md)."""

import os
import signal
import struct
import subprocess
import sys
import time
from pathlib import Path

import pytest

from corral.base.errors import ClusterError
from corral.fuse.mounting import is_dead
from corral.ipc.restart import WaitKind
from corral.mount import processes
from corral.snapshots.replicas import binding
from tests.integration.puppets import Staying
from tests.support.real.stories import until

pytestmark = [pytest.mark.fuse, pytest.mark.root]
slow = pytest.mark.slow

FLOCK = "fcntl.flock(f, fcntl.LOCK_EX | fcntl.LOCK_NB)"
OPEN = "f = os.open({!r}, os.O_RDWR | os.O_CREAT)"


class Shared(Staying):
    """A test changes only those mounts of the test before it that do not suit it."""

    options = ""

    def mount_only(self, *nodes, options=""):
        """The options are for node 1."""
        for node in self.config.node_ids:
            (self.mount_again if node in nodes else self.cluster.mounts.unmount)(node)
        if options != self.options:
            self.remount(1, options)
            self.options = options


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    cluster = Shared(tmp_path_factory.mktemp("restarted") / "c", detect=2)
    try:
        cluster.restore()
        yield cluster
    finally:
        cluster.end()


@pytest.fixture
def cluster(whole):
    whole.cluster.up()
    yield whole
    whole.end_puppets()


class Gap:
    """Keeps node 1 between the end of its old process and the start of its successor."""

    def __init__(self, cluster):
        self.cluster = cluster

    def __enter__(self):
        self.guardian = self.cluster.guardian(1)
        os.kill(self.guardian, signal.SIGSTOP)
        self.old = self.cluster.begin_restart(1)
        assert not processes.wait_gone([self.old], 120)
        return self

    def descriptor(self, name):
        """Lets the guardian take the state, and returns its file. The successor is stopped before it reads that."""
        os.kill(self.guardian, signal.SIGCONT)
        while not (starting := getattr(self.cluster.waiting(1), "starting", 0)):
            time.sleep(0.01)
        os.kill(starting, signal.SIGSTOP)
        self.successor = starting
        return next(each for each in Path(f"/proc/{self.guardian}/fd").iterdir() if name in os.readlink(each))

    def __exit__(self, *_error):
        os.kill(self.guardian, signal.SIGCONT)


@pytest.mark.slow
def test_open_files_mappings_locks_and_directories_outlive_a_restart(cluster, tmp_path):
    cluster.mount_only(1, 2, 3)
    holder, waiter, standby, other = cluster.puppet(1), cluster.puppet(1), cluster.puppet(2), cluster.puppet(3)
    holder("os.mkdir('a'); os.chdir('a')")
    holder(OPEN.format("image") + f"; os.write(f, b'x' * 8192); os.lseek(f, 10, 0); {FLOCK}; m = mmap.mmap(f, 0)")
    holder("m[0] = ord('m'); fcntl.lockf(f, fcntl.LOCK_EX, 10, 100); log = open('log', 'ab', 0); log.write(b'1')")
    holder("[(g := os.open(name, os.O_RDWR | os.O_CREAT), os.write(g, b'y' * 5000)) for name in ('here', 'there')]")
    holder("here = os.open('here', os.O_RDONLY); os.unlink('here'); listing = os.scandir(); next(listing)")
    standby(OPEN.format("a/image"))
    standby.begin("fcntl.flock(f, fcntl.LOCK_EX)")
    other(OPEN.format("a/image") + "; held = os.open('a/held', os.O_RDWR | os.O_CREAT); fcntl.flock(held, 2)")
    waiter(OPEN.format("a/held"))
    waiter.begin("fcntl.flock(f, fcntl.LOCK_EX)")
    bound = tmp_path / "bound"
    bound.mkdir()
    subprocess.run(["mount", "--bind", cluster.mount(1) / "a", bound], check=True)
    try:
        with Gap(cluster):
            holder.begin("os.write(f, b'during')")
            assert other(FLOCK) == other("fcntl.lockf(f, fcntl.LOCK_SH | fcntl.LOCK_NB, 1, 105)") == "EAGAIN"
            assert other("fcntl.lockf(f, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, 110)") is None
            assert other("os.pread(f, 2, 0)") == b"mx"
            other("os.unlink('a/there'); os.pwrite(f, b'o', 4096); open('a/log', 'a').write('2')")
            other("[open(f'a/fill{n}', 'w').write('z' * 5000) for n in range(50)] and os.fsync(os.open('.', 0))")
        assert holder.result() == 6
        assert holder("(m[:17], m[4096], os.lseek(f, 0, 1))") == (b"m" + b"x" * 9 + b"duringx", ord("o"), 16)
        assert holder("os.pread(g, 9000, 0) == os.pread(here, 9000, 0) == b'y' * 5000") is True
        assert holder("log.write(b'3') and open('log').read()") == (bound / "log").read_text() == "123"
        assert holder("len(list(listing)) >= 2") is True
        assert other(FLOCK) == other("fcntl.lockf(f, fcntl.LOCK_SH | fcntl.LOCK_NB, 1, 105)") == "EAGAIN"
        assert not standby.has_result(0)
        assert not waiter.has_result(0)
        other("os.close(held)")
        assert waiter.result() is None
        holder("m.close(); os.close(f)")
        assert standby.result() is None
        assert other("fcntl.lockf(f, fcntl.LOCK_EX, 1, 105)") is None
    finally:
        subprocess.run(["umount", "-i", "-l", bound], check=True)


@slow
@pytest.mark.parametrize("fails", [False, True])
def test_the_space_of_files_that_were_removed_around_a_restart_comes_back(cluster, fails):
    cluster.mount_only(1, 2)
    holder, other = cluster.puppet(1), cluster.puppet(2)
    for name in ("mine", "theirs"):
        holder(f"{name} = os.open({name!r}, os.O_RDWR | os.O_CREAT); os.posix_fallocate({name}, 0, 70 << 20)")
    holder("os.unlink('mine')")
    with Gap(cluster) as gap:
        other("os.unlink('theirs')")
        if fails:  # The guardian answers this close, so the next mount never sees the file.
            holder.begin("os.close(mine)")
            with gap.descriptor("corral-restart").open("r+b", 0) as state:
                os.pwrite(state.fileno(), b"?", 20)
            os.kill(gap.successor, signal.SIGCONT)
    if fails:
        holder.result()
    else:
        holder("os.close(mine)")
    holder("os.close(theirs)")
    other(OPEN.format("large"))
    until(lambda: other("os.posix_fallocate(f, 0, 180 << 20)") is None, "the space of both files")
    other("os.close(f); os.unlink('large')")


@slow
@pytest.mark.parametrize("fault", ["newer", "damaged", "successor killed", "guardian killed"])
def test_a_successor_that_cannot_take_over(cluster, fault):
    cluster.mount_only(1, 2)
    holder, other = cluster.puppet(1), cluster.puppet(2)
    for puppet in (holder, other):
        puppet(OPEN.format(fault))
    holder(FLOCK)
    with Gap(cluster) as gap, gap.descriptor("corral-restart").open("r+b", 0) as state:
        if fault == "newer":
            os.pwrite(state.fileno(), struct.pack("<I", 2), 8)
        elif fault == "damaged":
            os.pwrite(state.fileno(), b"?", 20)
        elif fault == "guardian killed":
            gap.guardian, guardian = os.getpid(), gap.guardian
            os.kill(guardian, signal.SIGKILL)
        os.kill(gap.successor, signal.SIGKILL if fault == "successor killed" else signal.SIGCONT)
        if fault == "newer":
            waiting = until(lambda: (found := cluster.waiting(1)).error and found, "the error of the successor")
            assert (waiting.kind, "a newer version" in waiting.error) == (WaitKind.RESTART, True)
            assert other(FLOCK) == "EAGAIN"
            os.pwrite(state.fileno(), struct.pack("<I", 1), 8)
    assert holder("os.write(f, b'1')") == ("EIO" if fault == "damaged" else 1)
    cluster.server(1, other_than=gap.old)
    assert not is_dead(str(cluster.mount(1)))
    if fault == "damaged":
        until(lambda: other(FLOCK) is None, "the lock of the barred program")
    else:
        assert other(FLOCK) == "EAGAIN"


@slow
def test_a_mount_that_joins_during_a_restart_keeps_the_locks_too(cluster):
    cluster.mount_only(1, 2)
    holder = cluster.puppet(1)
    holder(OPEN.format("joined") + f"; {FLOCK}")
    with Gap(cluster):
        cluster.mount_again(3)
        cluster.cluster.mounts.unmount(2)
        assert cluster.puppet(3)(OPEN.format("joined") + f"; {FLOCK}") == "EAGAIN"
        queued, log = cluster.server(3), cluster.layout.node(3).log
        argv = [sys.executable, "-m", "corral.cli.main", "node", "restart", "3", f"--dir={cluster.layout.root}"]
        command = subprocess.Popen(argv, stdout=subprocess.DEVNULL)
        until(lambda: "node 1 is restarting" in log.read_text(), "node 3 to wait for its turn")
        assert cluster.server(3) == queued
    assert command.wait(120) == 0
    assert holder("os.write(f, b'1')") == 1


@slow
@pytest.mark.parametrize("visitor", [False, True])
def test_the_only_mount_keeps_its_locks_unless_another_one_was_there_in_between(cluster, visitor):
    cluster.mount_only(1)
    holder = cluster.puppet(1)
    holder(OPEN.format("alone") + f"; {FLOCK}; os.unlink('alone')")
    with Gap(cluster) as gap:
        if visitor:
            cluster.remount(2, "ro")
            cluster.cluster.mounts.unmount(2)
    cluster.server(1, other_than=gap.old)
    assert holder("os.write(f, b'1')") == ("EIO" if visitor else 1)


@slow
def test_after_the_grace_time_the_standby_gets_the_lock_and_its_holder_gets_errors(cluster):
    cluster.mount_only(1, 2, options="grace=1")
    holder, idle, standby = cluster.puppet(1), cluster.puppet(1), cluster.puppet(2)
    holder(OPEN.format("late") + f"; {FLOCK}")
    standby(OPEN.format("late"))
    standby.begin("fcntl.flock(f, fcntl.LOCK_EX)")
    with Gap(cluster):
        holder.begin("os.write(f, b'late')")
        idle.begin("'late' in os.listdir()")
        assert standby.result() is None
    assert holder.result() == "EIO"
    assert idle.result() is True
    assert standby("os.read(f, 9)") == b""


@slow
def test_the_command_fails_if_a_program_has_lost_its_lock(cluster):
    cluster.mount_only(1, 2, options="grace=1")
    holder, standby = cluster.puppet(1), cluster.puppet(2)
    holder(f"{OPEN.format('late')}; {FLOCK}")
    standby(OPEN.format("late"))
    guardian = cluster.guardian(1)
    os.kill(guardian, signal.SIGSTOP)
    argv = [sys.executable, "-m", "corral.cli.main", "node", "restart", "1", f"--dir={cluster.layout.root}"]
    with subprocess.Popen(argv, stderr=subprocess.PIPE, text=True) as command:
        try:
            until(lambda: standby(FLOCK) is None, "the end of the grace")
        finally:
            os.kill(guardian, signal.SIGCONT)
        assert "has not kept its programs: its restart has failed: its grace time" in command.communicate()[1]
    assert command.returncode == 1


@slow
def test_the_only_mount_refuses_while_it_is_read_only_and_has_locks(cluster):
    cluster.mount_again(2)
    cluster.puppet(2)("open('read', 'w').close()")
    cluster.mount_only(1, options="ro")
    reader = cluster.puppet(1)
    reader("f = os.open('read', os.O_RDONLY); fcntl.flock(f, fcntl.LOCK_SH)")
    with pytest.raises(ClusterError, match="no other mount could keep its locks"):
        cluster.begin_restart(1)
    reader("fcntl.flock(f, fcntl.LOCK_UN)")
    cluster.restart(1)
    assert reader("os.read(f, 1)") == b""


@slow
def test_the_next_process_binds_an_id_that_the_previous_release_has_left_empty(cluster):
    cluster.mount_only(1)
    (directory := cluster.mount(1) / binding.DIRECTORY).mkdir()
    (path := directory / f"{binding.ID_PREFIX}{1:032}").touch()
    cluster.restart(1)
    assert until(path.read_bytes, "the binding") == os.getxattr(cluster.mount(1), binding.ATTRIBUTE), "REPL-10"
    assert f"cluster {cluster.config.uuid}" in path.read_text()
    path.unlink()
    directory.rmdir()
