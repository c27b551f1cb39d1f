"""Record locks of several mounts over real lockspace engines, where each member has its own copy of the table."""

import errno
from collections.abc import Iterator
from random import Random

import pytest

from corral.api.gfs import ROOT, LockRange
from corral.gfs.disk.format import LOCKS_MAX
from corral.gfs.filelocks.recordlocks import RecordTable
from corral.gfs.locking.glock import PLOCK
from corral.gfs.locking.ranges import F_RDLCK, OFFSET_MAX
from tests.support.engines.gfs.nodes import F_UNLCK, F_WRLCK, ME, Cluster, Node
from tests.support.engines.gfs.records import Call
from tests.support.gfs.enginelocks import Engines
from tests.support.gfs.world import World

O_RDWR = 2


class Mounts:
    """One process on each mount, which has the same file open."""

    def __init__(self, seed: int = 1) -> None:
        self.world = World(Random(seed), delay=True)
        self.cluster = Cluster(self.world, Random(seed), Engines(self.world))
        self.world.run(self.cluster.begin(3))
        self.world.run(self.cluster.nodes[0].filesystem.mknod(ROOT, b"file", 0o100644, 0, ME))
        self.open: dict[Node, tuple[int, int]] = {}

    def node(self, number: int) -> Node:
        return self.cluster.nodes[number - 1]

    def ask(self, number: int, start: int, end: int, kind: int = F_WRLCK, *, wait: bool = False) -> object:
        node = self.node(number)
        filesystem = node.filesystem
        if node not in self.open:
            ino = self.world.run(filesystem.lookup(ROOT, b"file", ME)).ino
            self.open[node] = ino, self.world.run(filesystem.open(ino, O_RDWR, ME)).handle
        ino, handle = self.open[node]
        return filesystem.setlk(ino, handle, number, LockRange(start, end, kind, number), wait=wait, flock=False)

    def lock(self, number: int, start: int, end: int, kind: int = F_WRLCK) -> int:
        """0 or an errno."""
        try:
            self.world.run(self.ask(number, start, end, kind))  # type: ignore[arg-type]
        except OSError as error:
            return error.errno or -1
        return 0

    def lose(self, number: int, *more: int, clean: bool = False) -> None:
        failed = []
        for each in (number, *more):
            if clean:
                self.world.run(self.node(each).filesystem.destroy())
                self.node(each).world.alive = False
            else:
                failed += self.cluster.kill(self.node(each))
        self.world.run(self.cluster.recover(failed, []))

    def settle(self) -> None:
        for _ in range(1000):
            self.world.step()


@pytest.fixture
def mounts(request: pytest.FixtureRequest) -> Iterator[Mounts]:
    """Its seed is the test's parameter `seed`, if it has one."""
    callspec = getattr(request.node, "callspec", None)
    mounts = Mounts(callspec.params.get("seed", 1) if callspec else 1)
    yield mounts
    mounts.world.abandon()


@pytest.mark.parametrize("clean", [False, True], ids=["killed", "unmounted"])
def test_what_was_unlocked_before_a_death_is_free_after_it(mounts: Mounts, clean: bool) -> None:
    """The first node to lock masters the table. After its failure, only node 1 has a copy, from before node 2
    unlocked."""
    assert [mounts.lock(3, 40, 50), mounts.lock(2, 20, 30), mounts.lock(1, 0, 10)] == [0, 0, 0]
    assert mounts.lock(2, 20, 30, F_UNLCK) == 0
    assert mounts.lock(3, 60, 70) == 0
    mounts.lose(3, clean=clean)
    assert mounts.lock(1, 20, 30) == 0
    assert mounts.lock(2, 20, 30) == mounts.lock(2, 0, 10) == errno.EAGAIN


def test_a_node_that_comes_back_to_the_file_does_not_bring_back_what_it_unlocked(mounts: Mounts) -> None:
    """Node 2 waits for the table when node 1 reads it: it has a lock of the table again, but none of the file."""
    assert [mounts.lock(3, 40, 50), mounts.lock(2, 20, 30), mounts.lock(1, 0, 10)] == [0, 0, 0]
    assert mounts.lock(2, 20, 30, F_UNLCK) == 0
    assert mounts.lock(3, 60, 70) == 0
    mounts.lose(3)
    waiting = mounts.world.spawn(mounts.ask(2, 5, 5, wait=True), "waits")  # type: ignore[arg-type]
    for _ in range(40):
        mounts.world.step()
        assert mounts.lock(1, 20, 30) == 0
        assert mounts.lock(1, 20, 30, F_UNLCK) == 0
    mounts.settle()
    assert not waiting.done()


@pytest.mark.parametrize("steps", [0, 1, 3, 10, 20, 30, 50, 80])
def test_a_table_that_no_process_read_is_not_written_over(mounts: Mounts, steps: int) -> None:
    """A signal ends the wait for the table; it comes nevertheless, newer than what this node knows of it."""
    assert mounts.lock(1, 0, 10) == 0
    assert mounts.lock(2, 20, 30) == 0
    call = Call(mounts.node(1).world, mounts.ask(1, 50, 50, wait=True))  # type: ignore[arg-type]
    for _ in range(steps):
        mounts.world.step()
    call.interrupt()
    mounts.settle()
    mounts.world.failures.clear()
    assert mounts.lock(3, 20, 30) == errno.EAGAIN


@pytest.mark.parametrize("seed", range(5))
def test_locks_survive_two_deaths_and_a_death_during_a_hand_over(mounts: Mounts, seed: int) -> None:
    assert [mounts.lock(3, 40, 50), mounts.lock(2, 20, 30), mounts.lock(1, 0, 10)] == [0, 0, 0]
    mounts.world.spawn(mounts.ask(3, 60, 70), "locks")  # type: ignore[arg-type]
    for _ in range(seed * 7):
        mounts.world.step()
    mounts.lose(3)
    mounts.world.run(mounts.node(3).mount())
    mounts.world.run(mounts.cluster.recover([], [mounts.node(3)]))
    mounts.open.pop(mounts.node(3))
    assert mounts.lock(3, 0, 10) == mounts.lock(3, 20, 30) == errno.EAGAIN
    mounts.lose(2)
    assert mounts.lock(3, 0, 10) == errno.EAGAIN
    assert mounts.lock(3, 11, 100) == 0


def test_nodes_that_take_turns_request_the_table_once_in_each_turn(mounts: Mounts) -> None:
    counts = [mounts.node(number).filesystem.volume.locks.table.counts for number in (1, 2)]
    requests = []
    for _ in range(5):
        for number in (1, 2):
            assert mounts.lock(number, 0, 10) == 0
            assert mounts.lock(number, 0, 10, F_UNLCK) == 0
        requests.append(sum(count["requests"] for count in counts))
    assert requests[4] - requests[1] == 3 * 2


def test_a_node_gives_up_the_tables_of_files_that_it_has_not_locked_for_long(mounts: Mounts) -> None:
    one = mounts.node(1).filesystem
    one.records.tables_max = 3
    for number in range(10):
        ino = mounts.world.run(one.mknod(ROOT, b"%d" % number, 0o100644, 0, ME)).ino
        handle = mounts.world.run(one.open(ino, O_RDWR, ME)).handle
        for kind in (F_WRLCK, F_UNLCK):
            lock = LockRange(0, 9, kind, 1)
            mounts.world.run(one.setlk(ino, handle, 1, lock, wait=False, flock=False))
    mounts.settle()
    assert sum(kind == PLOCK for kind, _ in one.volume.locks.table.glocks) <= 4


def test_a_waiter_gets_the_lock_of_a_dead_node_however_many_files_were_locked_since(mounts: Mounts) -> None:
    """As a service that stands by waits for its lock file."""
    two = mounts.node(2).filesystem
    two.records.tables_max = 3
    assert mounts.lock(1, 0, 10) == 0
    waiting = mounts.world.spawn(mounts.ask(2, 0, 10, wait=True), "wait for a lock")  # type: ignore[arg-type]
    mounts.settle()
    files = [mounts.world.run(two.mknod(ROOT, b"%d" % number, 0o100644, 0, ME)).ino for number in range(10)]
    handles = [mounts.world.run(two.open(other, O_RDWR, ME)).handle for other in files]
    for kind in (F_WRLCK, F_UNLCK, F_UNLCK, F_UNLCK):
        for other, opened in zip(files, handles, strict=True):
            lock = LockRange(0, 9, kind, 1)
            mounts.world.run(two.setlk(other, opened, 1, lock, wait=False, flock=False))
    mounts.settle()
    assert sum(kind == PLOCK for kind, _ in two.volume.locks.table.glocks) <= 5, "unlocked files leave"
    assert not waiting.done()
    mounts.lose(1)
    mounts.settle()
    assert waiting.done()


@pytest.mark.parametrize("unlocks", [False, True], ids=["closes", "unlocks"])
def test_locks_below_a_lock_that_ends_stay_visible_to_other_nodes(mounts: Mounts, unlocks: bool) -> None:
    """The other nodes need one range while a lock of the whole file covers those of another process. Without it, these
    are more than a table can name."""
    assert mounts.lock(1, 0, OFFSET_MAX, F_RDLCK) == 0
    one, (ino, handle) = mounts.node(1).filesystem, mounts.open[mounts.node(1)]
    below = mounts.world.run(one.open(ino, O_RDWR, ME)).handle

    def lock_below(start: int, kind: int) -> None:
        lock = LockRange(start, start, kind, 11)
        mounts.world.run(one.setlk(ino, below, 11, lock, wait=False, flock=False))

    for at in range(300):
        lock_below(10 * at, F_RDLCK)
    if unlocks:
        assert mounts.lock(1, 0, OFFSET_MAX, F_UNLCK) == 0
    else:
        mounts.world.run(one.flush(ino, handle, 1))
        mounts.world.run(one.release(ino, handle, None))
    assert [mounts.lock(2, 10 * at, 10 * at) for at in range(300)] == [errno.EAGAIN] * 300
    with pytest.raises(OSError, match="too many") as caught:
        lock_below(5000, F_RDLCK)
    assert caught.value.errno == errno.ENOLCK
    gap = mounts.world.spawn(mounts.ask(2, 5, 5, wait=True), "waits")  # type: ignore[arg-type]
    mounts.settle()
    (wait,) = mounts.node(2).filesystem.records.waits()
    assert [holder.owner for holder in one.records.holders_of(wait)] == [11]  # otherwise no deadlock would be found
    for at in range(299):
        lock_below(10 * at, F_UNLCK)
    mounts.settle()
    assert gap.done()
    assert mounts.lock(2, 0, 2989) == 0
    assert mounts.lock(2, 2990, 2990) == errno.EAGAIN
    assert one.withdrawn is None


def test_a_mount_whose_table_the_lock_manager_refuses_withdraws(
    mounts: Mounts, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Giving the lock up without the new table would show the other nodes an old one."""
    assert mounts.lock(1, 0, 10) == 0
    monkeypatch.setattr(RecordTable, "encode", lambda _table, _me: bytes(LOCKS_MAX + 1))
    waiting = mounts.world.spawn(mounts.ask(2, 0, 10), "locks")  # type: ignore[arg-type]
    mounts.settle()
    assert "refused to lower" in str(mounts.node(1).filesystem.withdrawn)
    assert not waiting.done()
