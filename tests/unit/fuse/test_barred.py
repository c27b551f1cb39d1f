"""Tests the barring and killing of real processes after a failure, and the search for users in the kernel."""

import errno
import os
import signal
import subprocess
import sys
import threading
from contextlib import closing, contextmanager, suppress
from unittest import mock

import pytest

from corral.fuse import kernelusers
from corral.fuse import protocol as p
from corral.fuse.ioctl import acknowledging
from corral.fuse.mounttable import MountEntry
from corral.fuse.restart import barred
from corral.fuse.restart.barred import Barred
from corral.fuse.restart.ledger import Ledger
from corral.fuse.restart.stakes import Durability, Stakes
from corral.real import syscalls
from corral.real.proc import procfs, tree
from corral.real.proc.tree import PF_KTHREAD, Process, all_processes, read_process, ticks_now
from tests.support.gfs.mounted import fails
from tests.support.plants.beside import caught_by
from tests.support.real.stories import until

# A process starts a child when it gets SIGUSR1. It then reads from the common pipe whether the child leads a session.
TREE = """
import os, signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
signal.signal(signal.SIGCHLD, signal.SIG_IGN)
while True:
    os.write(1, b"%d\\n" % os.getpid())
    while True:
        signal.sigwait([signal.SIGUSR1])
        order = os.read(0, 1)
        if not os.fork():
            break
    if order == b"s":
        os.setsid()
"""


class Family:
    """Processes that start children on command. `root` leads a session."""

    def __init__(self):
        argv, pipe = [sys.executable, "-SI", "-c", TREE], subprocess.PIPE
        self._process = subprocess.Popen(argv, stdin=pipe, stdout=pipe, bufsize=0, start_new_session=True)
        self._pidfds = {}
        self.root = self._started()
        self.ledger = Ledger()
        self.stakes = Stakes(self.ledger)
        self.stakes.watch(mock.Mock(Durability, watch=lambda *_: None, pending=lambda: 5))

    def _started(self):
        pid = int(self._process.stdout.readline())
        self._pidfds[pid] = syscalls.pidfd_open(pid)
        return pid

    def child(self, parent, *, new_session=False):
        self._process.stdin.write(b"s" if new_session else b"c")
        os.kill(parent, signal.SIGUSR1)
        return self._started()

    def change_and_end(self, pid, *others):
        self.stakes.note_request(p.MKDIR, pid, ())
        self.stakes.forget_processes()
        for each in (pid, *others):
            os.kill(each, signal.SIGKILL)
        until(lambda: all(map(has_ended, (pid, *others))), "the end of the writer")

    def fail(self, *holders, kills=False):
        """Returns whether a request of a process is refused after the failure, which has a tick of its own."""
        since = next_tick()
        table = Barred(self.ledger, kills=kills)
        table.bar_victims(set(holders), all_processes(), since)
        return lambda *pids: [table.refuses(p.LOOKUP, pid, (b"f",)) for pid in pids]

    def acknowledge(self, unbar, user=0):
        acknowledging.serve(self.ledger, user, acknowledging.IOCTL.pack(unbar))

    def close(self):
        for pidfd in self._pidfds.values():
            with suppress(ProcessLookupError):
                syscalls.pidfd_send_signal(pidfd, signal.SIGKILL)
            os.close(pidfd)
        self._process.communicate()
        self.ledger.close()


def next_tick():
    tick = ticks_now() + 1
    until(lambda: ticks_now() >= tick, "the next tick")
    return tick


def has_ended(pid):
    return (process := read_process(pid)) is None or process.has_ended


@pytest.fixture
def family():
    with closing(Family()) as made:
        yield made


def test_all_descendants_of_a_holder_are_barred_also_after_its_end():
    with closing(Family()) as family:
        holder, sibling = family.child(family.root), family.child(family.root)
        older = family.child(holder, new_session=True)
        grandchild = family.child(older)
        refused = family.fail(holder)
        assert refused(holder, family.child(holder), sibling, family.root) == [True, True, False, False], "FUSE-15"
        os.kill(holder, signal.SIGKILL)
        until(lambda: has_ended(holder), "the end of the holder")
        assert refused(older, grandchild, family.child(grandchild)) == [True] * 3, "FUSE-15"


@caught_by("FUSE-15", test_all_descendants_of_a_holder_are_barred_also_after_its_end)
def test_plant_older_children_are_not_collected(patch):
    patch.setattr(barred, "with_descendants", lambda roots, processes, _left_out: [processes[pid] for pid in roots])


@caught_by("FUSE-15", test_all_descendants_of_a_holder_are_barred_also_after_its_end)
def test_plant_new_children_are_not_barred(patch):
    patch.setattr(barred, "ANCESTORS_MAX", 1)


def test_a_living_writer_is_barred_with_its_new_children_only(family):
    writer = family.child(family.root)
    older = family.child(writer)
    family.stakes.note_request(p.MKDIR, writer, ())
    assert family.fail()(writer, family.child(writer), older, family.root) == [True, True, False, False]


@contextmanager
def in_exec(pid, *, shows_it):
    """Lets each read of the `stat` of a process sleep. Without `shows_it`, exec() begins after the read of `status`."""
    ended, sleeping, status_of = threading.Event(), set(), procfs.status_of

    def fields_of(asked):
        if asked == pid:
            assert not shows_it, "FUSE-41"
            assert threading.current_thread() is not threading.main_thread(), "FUSE-41"
            sleeping.add(threading.get_native_id())
            ended.wait()
        return procfs.fields_of(asked)

    def status(asked):
        unmapped = {"VmData": ["0", "kB"]} if asked == pid and shows_it else {}
        return status_of(asked) | unmapped | ({"State": ["D"]} if asked in sleeping else {})

    with mock.patch.object(tree, "fields_of", fields_of), mock.patch.object(procfs, "status_of", status):
        try:
            yield
        finally:
            ended.set()


@pytest.mark.parametrize("shows_it", [True, False])
def test_a_process_within_exec_holds_up_no_request_and_keeps_its_stake_and_its_bar(family, shows_it):
    writer = family.child(family.root)
    next_tick()
    with in_exec(writer, shows_it=shows_it):
        family.stakes.note_request(p.MKDIR, writer, ())
    assert family.ledger.lineage.get(writer)[1] == family.root
    refused = family.fail()
    child = family.child(writer)
    with in_exec(writer, shows_it=shows_it):
        assert Barred(family.ledger, kills=False).pids() == [writer]
        assert refused(writer, child, family.root) == [True, True, False], "FUSE-15"


def test_the_nearest_living_ancestor_is_barred_for_a_writer_that_has_ended():
    with closing(Family()) as family:
        script = family.child(family.root)
        subshell, older = family.child(script), family.child(script)
        family.change_and_end(family.child(subshell), subshell)
        next_tick()
        next_command = family.child(script)
        refused = family.fail()
        assert refused(script, next_command, older, family.root) == [True, True, False, False], "FUSE-15"


@caught_by("FUSE-15", test_the_nearest_living_ancestor_is_barred_for_a_writer_that_has_ended)
def test_plant_ancestors_are_not_barred(patch):
    patch.setattr(Barred, "_nearest_living", lambda _self, pid, processes: processes.get(pid))


def test_an_ancestor_in_another_session_is_not_barred(family):
    login = family.child(family.root, new_session=True)
    family.change_and_end(family.child(login), login)
    assert family.fail()(family.root) == [False]


def test_holders_are_killed_with_their_descendants_and_an_ancestor_never(family):
    holder, writer = family.child(family.root), family.child(family.root)
    grandchild = family.child(child := family.child(holder))
    family.stakes.note_request(p.MKDIR, writer, ())
    family.change_and_end(family.child(family.root))
    refused = family.fail(holder, kills=True)
    until(lambda: all(map(has_ended, (holder, child, grandchild, writer))), "the end of the barred processes")
    assert refused(family.root) == [True]
    assert family.child(family.root)


def test_an_operator_ends_the_bar_of_a_daemon_and_of_no_other_process(family):
    daemon, script = family.child(family.root), family.child(family.root)
    older = family.child(daemon)
    for parent in (daemon, script):
        family.change_and_end(family.child(parent))
    refused = family.fail(kills=True)
    next_step = family.child(daemon)
    family.acknowledge(0)
    assert refused(daemon) == [True], "FUSE-15"
    family.acknowledge(daemon)
    assert refused(daemon, older, family.child(daemon)) == [False] * 3
    assert refused(script, next_step) == [True] * 2, "FUSE-15"


def test_no_operator_ends_the_bar_of_a_holder_or_one_that_would_come_back(family):
    holder, daemon = family.child(family.root), family.child(family.root)
    family.change_and_end(family.child(daemon))
    refused = family.fail(holder)
    worker = family.child(daemon)
    assert refused(worker) == [True]
    for pid, code in ((holder, errno.EBUSY), (worker, errno.ECHILD), (family.root, errno.ESRCH), ("x", errno.EINVAL)):
        with fails(code):
            family.acknowledge(pid)
    with fails(errno.EPERM):
        family.acknowledge(daemon, user=os.geteuid() + 1)
    assert refused(holder, daemon, worker) == [True] * 3, "FUSE-15"


def test_a_barred_process_that_has_ended_is_forgotten_before_its_parent_waits():
    with closing(Ledger()) as ledger, subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        table = Barred(ledger, kills=False)
        table.bar_holder(process.pid)
        assert table.pids() == [process.pid]
        process.stdin.close()
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        assert table.pids() == []


def test_one_thread_of_the_nfs_server_bars_all_and_none_is_killed(monkeypatch):
    first = 1 << 23  # No real process has such a number.
    names = {first: b"nfsd", first + 1: b"nfsd", first + 2: b"kswapd0"}
    processes = {pid: Process(pid, 2, 0, 9, PF_KTHREAD, 1) for pid in names}
    monkeypatch.setattr(kernelusers, "name_of", names.get)
    monkeypatch.setattr(barred, "read_process", processes.get)
    with closing(Ledger()) as ledger, mock.patch.object(os, "kill") as kill:
        ledger.writers.put(first, 5, 0)
        table = Barred(ledger, kills=True)
        table.bar_victims(set(), processes, 10)
        assert (table.pids(), table.programs(), table.has_nfs_server()) == ([first, first + 1], [], True)
    kill.assert_not_called()


def test_loop_devices_and_nfs_clients_are_found_by_their_files(tmp_path, monkeypatch):
    def attach(number, file, read_only=0):
        (tmp_path / f"block/loop{number}/loop").mkdir(parents=True)
        (tmp_path / f"block/loop{number}/loop/backing_file").write_text(file + "\n")
        (tmp_path / f"block/loop{number}/ro").write_text(f"{read_only}\n")

    table = [
        MountEntry(47, "/srv/data", "fuse.corral", "a"),
        MountEntry(47, "/images", "fuse.corral", "a", root="/vm"),
        MountEntry(48, "/srv/data/tmp", "tmpfs", "b"),
    ]
    monkeypatch.setattr(kernelusers, "mounts", lambda: table)
    monkeypatch.setattr(kernelusers, "BLOCK_DEVICES", tmp_path / "block")
    monkeypatch.setattr(kernelusers, "NFS_CLIENTS", tmp_path / "clients")
    for number, file in enumerate(("/srv/data/vm/a", "/images/a (deleted)", "/srv/data/tmp/a", "/srv/database")):
        attach(number, file)
    attach(10, "/srv/data/iso", read_only=1)
    (tmp_path / "clients/3").mkdir(parents=True)
    state = '- 0x01: {{ type: open, access: rw, deny: --, superblock: "{}", filename: "a", owner: "o" }}\n'
    (tmp_path / "clients/3/states").write_text(
        state.format("00:2f:6") + state.format("00:30:7") + state.format("07:2f:5")
    )
    assert kernelusers.kernel_users(47, {5: b"/vm/a", 6: b"/iso", 7: b""}) == {
        5: ["/dev/loop0", "/dev/loop1"],
        6: ["/dev/loop10", "nfsd"],
        7: [],
    }
    assert list(kernelusers.nfs_files(7 << 20 | 47)) == [5]
    with closing(Ledger()) as ledger:
        kernelusers.remember_loops(ledger, 47)
        (tmp_path / "block/loop0").rename(tmp_path / "detached")
        attach(0, "/srv/data/vm/a")
        assert [loop.name for loop in kernelusers.dead_loops(ledger, 47)] == ["/dev/loop1"]
