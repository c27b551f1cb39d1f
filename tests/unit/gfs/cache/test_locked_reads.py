"""A process that gets a lock on a file reads what the last holder of the lock left there."""

from asyncio import CancelledError

import pytest

from corral.api.gfs import Changes, LockRange
from corral.gfs.locking.glock import EX, SH
from corral.gfs.locking.ranges import F_UNLCK, F_WRLCK
from tests.support.engines.gfs.nodes import ME
from tests.unit.gfs.pair import O_APPEND, O_RDWR, Pair, until


class Locking:
    """A process on the first node, which has the file open."""

    def __init__(self) -> None:
        self.pair = Pair()
        self.kernel = self.pair.kernel
        self.ino = self.pair.file(b"old")
        self.handle = self.pair.run(self.pair.one.open(self.ino, O_RDWR, ME)).handle

    def report_an_earlier_size(self) -> None:
        """Appends to a file that another node has truncated. A GETATTR during the append gets the size before it, and
        the kernel may apply that reply later."""
        pair = self.pair
        pair.truncate_by_two(1)
        handle = pair.run(pair.one.open(self.ino, O_RDWR | O_APPEND, ME)).handle
        self.kernel.during = [lambda: pair.one.getattr(self.ino, None)]
        pair.run(pair.one.write(self.ino, handle, 3, b"x", append=True, from_cache=False, kill_suidgid=False))

    def lock(self, kind: int = F_WRLCK) -> int:
        """Returns how many times earlier replies were made void."""
        sent = self.kernel.inodes.count(self.ino)
        whole = LockRange(0, (1 << 63) - 1, kind, 1)
        self.pair.run(self.pair.one.setlk(self.ino, self.handle, 1, whole, wait=True, flock=False))
        return self.kernel.inodes.count(self.ino) - sent


@pytest.fixture
def process() -> Locking:
    return Locking()


def test_replies_from_before_a_lock_do_not_count_after_it(process: Locking) -> None:
    process.report_an_earlier_size()
    assert process.lock() == 1
    assert process.lock(F_UNLCK) == 0
    assert process.lock() == 0, "no other node can have changed the file since"
    assert process.lock(F_UNLCK) == 0
    process.report_an_earlier_size()
    assert process.lock() == 1
    assert process.lock(F_UNLCK) == 0
    assert process.lock() == 0, "this node has made no reply since"


def test_the_kernel_learns_the_size_of_a_file_that_shrank_elsewhere_and_only_then(process: Locking) -> None:
    process.pair.overwrite_by_two(b"longer")
    process.lock()
    process.lock(F_UNLCK)
    assert process.kernel.learned == []
    process.pair.truncate_by_two(2)
    process.lock()
    assert process.kernel.learned == [b"/file"]
    process.lock(F_UNLCK)
    process.lock()
    assert process.kernel.learned == [b"/file"]


def test_the_file_comes_in_ex_only_to_a_node_that_changed_it_in_its_last_turn(process: Locking) -> None:
    pair = process.pair
    for state in (EX, SH, SH):
        assert pair.read(pair.two, process.ino) == b"old"
        process.lock()
        process.lock(F_UNLCK)
        assert pair.state(process.ino) == state


def test_a_file_is_cut_here_only_after_its_size_of_before_has_reached_the_kernel(process: Locking) -> None:
    """Otherwise the kernel takes the earlier size for the newer one, and reads zeros behind the end."""
    pair, kernel = process.pair, process.kernel
    pair.overwrite_by_two(b"longer")
    told = pair.world.future()
    kernel.raising = told
    asking = pair.world.spawn(pair.one.getattr(process.ino, None), "getattr")
    while not kernel.sizes:
        pair.world.step()
    cutting = pair.world.spawn(pair.one.setattr(process.ino, Changes(size=1), None, ME), "truncate")
    for _ in range(200):
        pair.world.step()
    assert not cutting.done()
    told.set_result(None)
    pair.run(until(cutting))
    assert asking.done()
    assert pair.attributes(process.ino)[0] == 1


def test_two_processes_that_get_locks_at_once_both_wait_until_earlier_replies_are_void(process: Locking) -> None:
    pair = process.pair
    process.report_an_earlier_size()
    reads, inode = pair.one.file_locks.reads, pair.one.volume.inodes.known(process.ino)
    first, second = pair.world.future(), pair.world.future()
    process.kernel.during = [lambda: until(first), lambda: until(second)]
    waiting = [pair.world.spawn(reads.prepare(inode), "lock") for _ in range(2)]
    pair.world.settle()
    for end, done in ((first, [True, False]), (second, [True, True])):
        end.set_result(None)
        for _ in range(200):
            pair.world.step()
        assert [task.done() for task in waiting] == done


def test_an_interrupt_comes_too_late_for_a_process_that_has_its_lock(process: Locking) -> None:
    pair = process.pair
    process.report_an_earlier_size()
    dropped = pair.world.future()
    process.kernel.during = [lambda: until(dropped)]
    preparing = pair.one.file_locks.reads.prepare(pair.one.volume.inodes.known(process.ino))
    preparing.send(None)
    pair.world.settle()
    preparing.throw(CancelledError())  # it goes on waiting
    dropped.set_result(None)
    for _ in range(200):
        pair.world.step()
    with pytest.raises(StopIteration):
        preparing.send(None)
