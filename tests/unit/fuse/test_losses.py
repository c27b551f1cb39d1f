"""Tests the losses of a crash, and the syncs that report them. The real handlers serve a filesystem in memory, whose
clock stands still, so only a sync makes a change durable."""

import errno
import json
import os
import subprocess
from contextlib import closing, contextmanager, suppress
from fcntl import F_RDLCK, F_UNLCK
from unittest import mock

import pytest

from corral.api.gfs import INO_MASK, RENAME_EXCHANGE, ROOT
from corral.fuse import operations, replies
from corral.fuse import protocol as p
from corral.fuse.coherence.applied import SetattrReplies
from corral.fuse.ioctl import acknowledging, fileflags
from corral.fuse.operations import FuseOperations
from corral.fuse.restart import detours, losses, stakes
from corral.fuse.restart.ledger import RECORD_LOCKED, Ledger
from corral.fuse.restart.victims import mark_losses
from corral.real.proc.tree import ticks_now
from tests.support.gfs.mounted import Mounted, fails
from tests.support.plants.beside import caught_by

pytestmark = pytest.mark.interpreted
BIG = b"x" * 10_000


@contextmanager
def program(name):
    argv, pipe = ["sh", "-c", f"printf {name} > /proc/self/comm; echo; read line"], subprocess.PIPE
    with subprocess.Popen(argv, stdin=pipe, stdout=pipe, start_new_session=True) as process:
        process.stdout.readline()
        yield process.pid


class Server:
    """A mount point whose process can crash. Its directory `d` has the durable files `old` and `other`."""

    def __init__(self):
        self.mounted, self.ledger = Mounted(), Ledger()
        self.mounted.mkdir("d")
        self._serve()
        for name in (b"old", b"other"):
            self.write(name, os.O_CREAT)
        self.sync()
        self.sync(b"d")

    def close(self):
        self.ledger.close()

    def _serve(self):
        self.operations = FuseOperations(self.mounted.fs, mock.Mock(SetattrReplies), self.ledger)
        self.operations.watch(self.mounted.fs.durability)
        self.operations.inherit()

    def crash(self, now=1):
        files = losses.changed_files(self.ledger)
        if losses.remember_files(self.ledger):
            losses.count_loss(self.ledger, len(files), now)
            losses.remember_sessions(self.ledger, [os.getsid(0)], ticks_now())
        self.ledger.handles.clear()
        self.ledger.nodes.clear()
        self.mounted.crash()
        self._serve()

    def restart(self):
        """Passes the ledger on, as a planned restart does."""
        with closing(self.ledger) as old:
            self.ledger = Ledger(os.dup(old.fd))
        self.ledger.load()
        self._serve()

    def lose(self, now=1):
        self.write(b"old")
        self.crash(now)

    def reports(self, name, *, user=0, opcode=p.FSYNCDIR):
        """Returns whether a sync of the root fails for a program of this name in a new session."""
        with program(name) as pid:
            try:
                self.ask(opcode, ROOT, 0, 0, 0, pid=pid, user=user)
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
                return True
        return False

    def acknowledge(self, user=0):
        ioctl = acknowledging.IOCTL
        reply = self.ask(p.IOCTL, ROOT, 0, 0, ioctl.command, 0, ioctl.size, ioctl.size, ioctl.pack(0), user=user)
        return json.loads(reply[-ioctl.size :])

    def ask(self, opcode, node, *body, pid=None, user=0):
        head = (0, opcode, 2, node, user, 0, pid or os.getpid(), 0, 0)
        return self.mounted.run(self.operations.table[opcode](node, head, body))

    def node(self, *names):
        node = ROOT
        for name in names:
            node = replies.entry_node(self.ask(p.LOOKUP, node, name))
        return node

    def open(self, name, flags):
        if flags & os.O_CREAT:
            created = self.ask(p.CREATE, self.node(b"d"), flags, 0o644, 0, 0, name)
            return replies.entry_node(created), replies.open_handle(created)
        node = self.node(b"d", name)
        return node, replies.open_handle(self.ask(p.OPEN, node, flags, 0))

    def write(self, name, flags=0, *, offset=0, closes=True):
        node, handle = self.open(name, flags | os.O_WRONLY)
        self.ask(p.WRITE, node, handle, offset, len(BIG), 0, 0, 0, 0, BIG)
        if closes:
            self.ask(p.FLUSH, node, handle, 0, 0, 1)
            self.ask(p.RELEASE, node, handle, 0, 0, 0)
        return node, handle

    def sync(self, *names, pid=None):
        self.ask(p.FSYNC if len(names) == 2 else p.FSYNCDIR, self.node(*names), 0, 0, 0, pid=pid)

    def failing_syncs(self):
        """Syncs `d` and all files in it, and returns the names for which that fails."""
        failing = set()
        for names in ([b"d"], [b"d", b"old"], [b"d", b"other"]):
            try:
                self.sync(*names)
            except OSError as error:
                failing.add((names[-1], error.errno))
        assert {code for _, code in failing} <= {errno.EIO}
        return {name for name, _ in failing}


@pytest.fixture
def server():
    with closing(Server()) as made:
        yield made


def replace_by_rename(server):
    server.write(b"new", os.O_CREAT)
    server.ask(p.RENAME, server.node(b"d"), server.node(b"d"), b"new", b"old")


def remove_and_create(server):
    server.ask(p.UNLINK, server.node(b"d"), b"old")
    server.write(b"old", os.O_CREAT)


def overwrite_after_fdatasync(server):
    node, handle = server.write(b"old", closes=False)
    server.ask(p.FSYNC, node, handle, p.FSYNC_DATA_ONLY, 0)
    server.write(b"old", closes=False)


def overwrite_and_fdatasync(server):
    node, handle = server.write(b"old", closes=False)
    server.ask(p.FSYNC, node, handle, p.FSYNC_DATA_ONLY, 0)


CHANGES = {
    "overwrite": (lambda server: server.write(b"old"), {b"old"}),
    "overwrite of an open file": (lambda server: server.write(b"old", closes=False), {b"old"}),
    "overwrite after fdatasync": (overwrite_after_fdatasync, {b"old"}),
    "overwrite and fdatasync": (overwrite_and_fdatasync, set()),
    "direct, closed": (lambda server: server.write(b"old", os.O_DIRECT, offset=1 << 20), {b"old"}),
    "direct, open": (lambda server: server.write(b"old", os.O_DIRECT, offset=1 << 20, closes=False), set()),
    "create": (lambda server: server.write(b"new", os.O_CREAT), {b"d"}),
    "rename": (replace_by_rename, {b"d", b"old"}),
    "remove and create": (remove_and_create, {b"d", b"old"}),
    "link": (lambda server: server.ask(p.LINK, server.node(b"d"), server.node(b"d", b"old"), b"new"), {b"d", b"old"}),
    "read": (lambda server: server.open(b"old", os.O_RDONLY), set()),
}


@pytest.mark.parametrize("name", CHANGES)
def test_the_next_sync_of_each_file_that_has_lost_a_change_fails(name):
    change, lost = CHANGES[name]
    with closing(Server()) as server:
        change(server)
        server.crash()
        server.crash()  # A second failure forgets nothing.
        assert server.failing_syncs() == lost, "FUSE-17"
        assert server.failing_syncs() == set()


def test_a_replaced_file_reports_its_loss():
    test_the_next_sync_of_each_file_that_has_lost_a_change_fails("rename")


@caught_by("FUSE-17", test_a_replaced_file_reports_its_loss)
def test_plant_files_forget_their_losses(patch):
    patch.setattr(losses, "_take_file", lambda *_: False)


TREE = ("a", "a/x", "a/sub", "a/sub/x", "b", "b/x")


class Paths(Server):
    """The directory `d` also has the durable files of TREE, and these symbolic links."""

    def __init__(self, **links):
        super().__init__()
        for path in TREE:
            (self.mounted.touch if path.endswith("x") else self.mounted.mkdir)(f"d/{path}")
        for name, target in links.items():
            self.mounted.symlink(target, f"d/{name}")
        self.mounted.sync()

    def at(self, path):
        return self.node(b"d", *path.encode().split(b"/"))

    def rename(self, name, new_name, flags=0):
        self.ask(p.RENAME2, self.node(b"d"), self.node(b"d"), flags, 0, name, new_name)

    def failing(self, *paths):
        failing = set()
        for path in paths or TREE:
            try:
                self.ask(p.FSYNC if path.endswith("x") else p.FSYNCDIR, self.at(path), 0, 0, 0)
            except OSError as error:
                failing.add((path, error.errno))
        assert {code for _, code in failing} <= {errno.EIO}
        return {path for path, _ in failing}


BELOW_A = set(TREE[:4])


def test_each_file_below_a_directory_whose_rename_was_lost_reports_that_once():
    with closing(Paths()) as server:
        server.rename(b"a", b"a.old")
        server.ask(p.MKDIR, server.node(b"d"), 0o755, 0, b"a")
        server.crash()
        server.ask(p.MKNOD, server.at("a"), 0o100644, 0, 0, 0, b"later-x")
        assert server.failing(*TREE, "a/later-x") == BELOW_A, "FUSE-30"
        server.write(b"old")
        server.crash()
        assert server.failing() == set()
        server.rename(b"a", b"b", RENAME_EXCHANGE)
        server.crash()
        assert server.failing(*TREE, "a/later-x") == {*TREE, "a/later-x"}


@caught_by("FUSE-30", test_each_file_below_a_directory_whose_rename_was_lost_reports_that_once)
def test_plant_only_the_renamed_directory_reports_its_loss(patch):
    patch.setattr(detours.Detours, "take", lambda *_: False)


def test_a_durable_rename_and_other_lost_changes_of_a_directory_fail_no_sync_below_it():
    with closing(Paths()) as server:
        server.rename(b"a", b"c")
        server.rename(b"c", b"a")
        server.sync()
        server.ask(p.MKDIR, server.at("a"), 0o755, 0, b"new")
        server.crash()
        assert server.failing() == {"a"}


def test_a_file_with_several_names_may_lie_below_the_renamed_directory():
    with closing(Paths()) as server:
        server.mounted.link("d/a/x", "d/b/same-x")
        server.mounted.sync()
        server.rename(b"a", b"c")
        server.crash()
        assert server.failing("b/same-x", "b/x") == {"b/same-x"}


@pytest.mark.parametrize(
    ("target", "lost"),
    [
        ("a/x", {"a/x"}),
        ("./b/../a/", BELOW_A),
        ("/srv/data/d/a/sub", {"a/sub", "a/sub/x"}),
        ("/bound/b/x", {"b/x"}),
        ("../../data/d/b/x", {"b/x"}),
        ("second", BELOW_A),
        ("second/x", BELOW_A),
        ("/usr/bin/python3", set()),
        ("missing", set()),
        ("a/x/y", set()),
        ("link", set()),
    ],
)
def test_the_target_of_a_link_whose_replacement_was_lost_reports_that_once(target, lost):
    with closing(Paths(link=target, second="a")) as server:
        server.ask(p.SYMLINK, server.node(b"d"), b"new", b"b")
        server.rename(b"new", b"link")
        server.crash()
        for name in ("link", "second"):  # The kernel follows the links.
            server.at(name)
        assert server.failing() == lost, "FUSE-30"
        server.at("link")
        assert server.failing() == set()


def test_the_files_that_have_reported_a_loss_do_not_fill_the_ledger(monkeypatch):
    with closing(Paths()) as server:
        server.rename(b"a", b"c")
        server.crash()
        monkeypatch.setattr(detours, "ROWS_MAX", len(server.ledger.lost.at))
        assert server.failing("a/x") == {"a/x"}
        assert max(server.ledger.lost.at) <= INO_MASK


def test_the_ledger_has_the_time_and_the_number_of_files_of_the_last_loss():
    with closing(Server()) as server:
        server.crash()
        assert losses.last_loss(server.ledger) == (0, 0)
        replace_by_rename(server)
        server.crash(now=1000)
        server.crash(now=2000)
        assert losses.last_loss(server.ledger) == (1000, 3), "FUSE-31"


@caught_by("FUSE-31", test_the_ledger_has_the_time_and_the_number_of_files_of_the_last_loss)
def test_plant_a_loss_is_not_counted(patch):
    patch.setattr(losses, "count_loss", lambda *_: None)


def test_a_new_file_in_the_block_of_a_lost_one_has_lost_nothing(server):
    lost, _ = server.write(b"new", os.O_CREAT)
    server.crash()
    assert server.write(b"second", os.O_CREAT)[0] == lost
    server.sync(b"d", b"second")


def test_a_sync_of_the_root_fails_once_for_each_session_from_before_the_loss(server):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, start_new_session=True) as earlier:
        server.lose()
        losses.remember_sessions(server.ledger, [os.getsid(0), earlier.pid], ticks_now())
        assert server.reports("cat")
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE, start_new_session=True) as later:
            server.sync(pid=later.pid)
            server.ledger.sessions.put(later.pid + 1, 1, 0)  # An earlier session has had its number.
            server.sync(pid=later.pid)
        for pid in (os.getpid(), earlier.pid):
            with fails(errno.EIO):
                server.sync(pid=pid)
            server.sync(pid=pid)


def test_the_first_sync_command_of_each_user_reports_a_loss_in_any_session():
    with closing(Server()) as server:
        assert not server.reports("sync")
        for _ in range(2):
            server.lose()
            for name, user in (("sync", 1000), ("sqlite3", 1000), ("sqlite3", 0), ("sync", 0)):
                for is_first in (True, False):
                    server.crash()  # This failure loses nothing.
                    server.restart()
                    assert server.reports(name, user=user) == is_first, "FUSE-35"
            assert not server.reports("postgres")


@caught_by("FUSE-35", test_the_first_sync_command_of_each_user_reports_a_loss_in_any_session)
def test_plant_any_user_uses_up_the_report(patch):
    patch.setattr(losses, "_key_of_user", lambda _ledger, _user, kind: kind)


@caught_by("FUSE-35", test_the_first_sync_command_of_each_user_reports_a_loss_in_any_session)
def test_plant_any_program_uses_up_the_report(patch):
    patch.setattr(losses, "_is_command", lambda _thread: True)


def test_a_sync_whose_error_may_be_discarded_leaves_the_report_of_the_command(server):
    server.lose()
    assert [server.reports("backup", opcode=p.SYNCFS) for _ in range(2)] == [True, False]
    calls = (p.SYNCFS, p.SYNCFS, p.FSYNCDIR, p.SYNCFS)
    assert [server.reports("sync", opcode=opcode) for opcode in calls] == [True, True, True, False], "FUSE-35"


def test_a_sync_command_that_only_opens_its_argument_syncs_it_and_learns_of_a_loss():
    """The `sync` of uutils makes no further request. That of GNU tries again for writing."""
    with closing(Server()) as server, program("sync") as sync:

        def opens(opcode, *names, access=os.O_RDONLY, pid=sync):
            with suppress(OSError):
                return bool(server.ask(opcode, server.node(*names), access | os.O_NONBLOCK, 0, pid=pid))
            return False

        for argument in ((p.OPENDIR,), (p.OPEN, b"d", b"old")):
            server.write(b"old")
            assert opens(*argument)
            server.crash()
            assert server.failing_syncs() == set(), "FUSE-36"
        server.lose()
        assert opens(*argument, pid=os.getpid())
        assert [opens(p.OPENDIR), opens(p.OPENDIR), opens(*argument)] == [False, True, False], "FUSE-36"
        server.restart()
        assert not opens(*argument, access=os.O_WRONLY), "FUSE-36"
        assert opens(p.OPEN, b"d", b"other", access=os.O_WRONLY)
        assert opens(*argument)


@caught_by("FUSE-36", test_a_sync_command_that_only_opens_its_argument_syncs_it_and_learns_of_a_loss)
def test_plant_only_an_fsync_syncs(patch):
    patch.setattr(operations, "is_sync_by_open", lambda *_: False)


@caught_by("FUSE-36", test_a_sync_command_that_only_opens_its_argument_syncs_it_and_learns_of_a_loss)
def test_plant_the_second_open_hides_the_error(patch):
    patch.setattr(operations, "remember_failed_open", lambda *_: None)


def test_many_users_neither_fill_the_ledger_nor_use_up_the_report_of_root(server, monkeypatch):
    server.lose()
    monkeypatch.setattr(losses, "ROWS_MAX", len(server.ledger.sessions.at) + 1)
    assert [server.reports("sync", user=user) for user in (1, 1, 2, 3, 0, 0)] == [True, False] * 3
    assert len(server.ledger.sessions.at) == losses.ROWS_MAX + 2


def test_only_an_operator_acknowledges_a_loss_and_only_the_last_one():
    with closing(Server()) as server:
        assert server.acknowledge() == [0, 0]
        for now in (1000, 2000):
            server.lose(now)
            assert server.reports("sync", user=now)
            with fails(errno.EPERM):
                server.acknowledge(user=os.geteuid() + 1)
            assert server.acknowledge() == [now, 1], "FUSE-31"
            server.crash()
            server.restart()
            assert losses.last_loss(server.ledger) == (0, 0), "FUSE-31"
            assert server.reports("sync"), "FUSE-35"


@caught_by("FUSE-35", test_only_an_operator_acknowledges_a_loss_and_only_the_last_one)
def test_plant_an_acknowledgement_hides_the_loss_from_programs(patch):
    patch.setattr(losses, "acknowledge", lambda ledger: losses.count_loss(ledger, 0, 0))


def test_a_crash_that_loses_nothing_fails_no_sync(server):
    server.write(b"old", closes=False)
    server.sync(b"d", b"old")
    server.crash()
    server.sync()
    assert server.failing_syncs() == set()


def test_a_change_is_at_stake_until_it_is_durable():
    with closing(Server()) as server:
        writers, directory = server.ledger.writers, server.node(b"d")
        assert not writers.at
        for opcode, *body in ((p.MKDIR, 0o755, 0, b"e"), (p.SETXATTR, 0, None, b"user.a", b"b"), (p.RMDIR, b"e")):
            server.ask(opcode, directory, *body)
            assert list(writers.at) == [os.getpid()], "FUSE-16"
            server.ask(p.IOCTL, directory, 0, 0, fileflags.GET_FLAGS, 0, 0, 4, b"", pid=os.getppid())
            server.ask(p.GETATTR, directory, 0, 0, 0, pid=os.getppid())
            server.operations.stakes.forget_processes()
            assert list(writers.at) == [os.getpid()]
            assert os.getpid() in server.ledger.lineage.at
            server.sync(b"d")
            server.operations.stakes.forget_processes()
            assert (writers.at, server.ledger.lineage.at, server.ledger.changed.at) == ({}, {}, {})


@caught_by("FUSE-16", test_a_change_is_at_stake_until_it_is_durable)
def test_plant_a_change_counts_as_harmless(patch):
    patch.setattr(operations, "HARMLESS", stakes.HARMLESS | {p.RMDIR})


def test_changes_through_a_mapping_after_the_last_close_are_at_stake(server):
    node, handle = server.open(b"old", os.O_RDWR)
    server.ask(p.FLUSH, node, handle, 0, 0, 1)
    assert not server.ledger.writers.at
    server.ask(p.WRITE, node, handle, 0, len(BIG), 0, 0, 0, 0, BIG)
    server.ask(p.RELEASE, node, handle, 0, 0, 0, pid=1 << 30)
    assert list(server.ledger.writers.at) == [os.getpid()]


def test_a_record_lock_is_at_stake_until_its_last_range_is_released(server):
    (node, first), (_, second) = (server.open(b"old", os.O_RDONLY) for _ in range(2))

    def marked_after(opcode, *body):
        server.ask(opcode, node, *body)
        return [handle for handle, _, flags in server.ledger.handles.rows() if flags & RECORD_LOCKED]

    assert marked_after(p.SETLK, first, 7, 0, 9, F_RDLCK, 1, 0, 0) == [first]
    assert marked_after(p.SETLK, first, 7, 0, 4, F_UNLCK, 0, 0, 0) == [first]
    assert marked_after(p.SETLK, second, 8, 0, 9, F_UNLCK, 0, 0, 0) == [first]
    assert marked_after(p.SETLK, second, 7, 0, 9, F_UNLCK, 0, 0, 0) == []
    assert marked_after(p.SETLK, first, 7, 0, 9, F_RDLCK, 1, 0, 0) == [first]
    assert marked_after(p.FLUSH, second, 0, 0, 7) == []
    assert not any(mark_losses(server.ledger))
