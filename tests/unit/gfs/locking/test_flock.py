"""flock between mounts: processes that share an open file description never wait for its own lock."""

import errno
from random import Random
from typing import Any

import pytest

from corral.api.gfs import ROOT, LockRange
from tests.support.engines.gfs.nodes import F_UNLCK, F_WRLCK, ME, Cluster
from tests.support.gfs.world import World

O_RDWR = 2
F_RDLCK = 0
EVERYTHING = 0, (1 << 63) - 1


class Locked:
    """A file that node two has locked; node one asks for it."""

    def __init__(self) -> None:
        self.world = World()
        cluster = Cluster(self.world, Random(1))
        self.world.run(cluster.begin(2))
        self.one, self.two = (node.filesystem for node in cluster.nodes)
        self.ino = self.world.run(self.one.mknod(ROOT, b"file", 0o100644, 0, ME)).ino
        self.handle = self.world.run(self.one.open(self.ino, O_RDWR, ME)).handle
        self.theirs = self.world.run(self.two.open(self.ino, O_RDWR, ME)).handle
        self.world.run(
            self.two.setlk(self.ino, self.theirs, 9, LockRange(*EVERYTHING, F_WRLCK), wait=False, flock=True)
        )

    def ask(self, owner: int, kind: int = F_WRLCK, *, wait: bool = True) -> Any:
        return self.one.setlk(self.ino, self.handle, owner, LockRange(*EVERYTHING, kind), wait=wait, flock=True)

    def release(self) -> None:
        self.world.run(self.two.release(self.ino, self.theirs, 9))

    def settle(self) -> None:
        for _ in range(100):
            self.world.step()


def test_processes_that_share_a_description_get_the_lock_together() -> None:
    locked = Locked()
    waiting = [locked.world.spawn(locked.ask(5), "flock") for _ in range(3)]
    locked.settle()
    assert not any(one.done() for one in waiting)
    locked.release()
    locked.settle()
    assert all(one.done() for one in waiting)
    other = locked.world.spawn(locked.ask(6), "flock")
    locked.settle()
    assert not other.done()
    locked.world.run(locked.ask(5, F_UNLCK))
    locked.settle()
    assert other.done()


def test_a_late_close_does_not_end_the_lock_of_the_next_file_with_the_same_owner() -> None:
    """Linux names the owner by the address of the open file, and reports a close when reads ahead have ended."""
    locked = Locked()
    locked.release()
    locked.world.run(locked.ask(5))
    first, locked.handle = locked.handle, locked.world.run(locked.one.open(locked.ino, O_RDWR, ME)).handle
    locked.world.run(locked.ask(5))
    locked.world.run(locked.one.release(locked.ino, first, 5))
    with pytest.raises(OSError, match="locked"):
        locked.world.run(locked.ask(6, wait=False))
    locked.world.run(locked.one.release(locked.ino, locked.handle, 5))
    locked.world.run(locked.ask(6, wait=False))


def test_a_request_without_wait_does_not_wait_for_one_that_waits() -> None:
    locked = Locked()
    locked.world.spawn(locked.ask(5), "flock")
    locked.settle()
    with pytest.raises(OSError, match="locked") as caught:
        locked.world.run(locked.ask(5, wait=False))
    assert caught.value.errno == errno.EAGAIN


def test_a_shared_lock_is_granted_beside_another_though_a_process_waits_for_an_exclusive_one() -> None:
    locked = Locked()
    locked.release()
    locked.world.run(locked.ask(5, F_RDLCK))
    waiting = locked.world.spawn(locked.ask(6), "flock")
    locked.settle()
    locked.world.run(locked.ask(7, F_RDLCK, wait=False))
    assert not waiting.done()


def test_a_lock_is_made_shared_at_once_and_lost_when_it_cannot_be_made_exclusive() -> None:
    locked = Locked()
    locked.release()
    locked.world.run(locked.ask(5))
    waiting = locked.world.spawn(locked.ask(6), "flock")
    locked.settle()
    locked.world.run(locked.ask(5, F_RDLCK, wait=False))
    assert not waiting.done()
    locked.world.run(locked.ask(7, F_RDLCK))
    with pytest.raises(OSError, match="locked"):
        locked.world.run(locked.ask(5, wait=False))
    locked.world.run(locked.ask(7, F_UNLCK))
    locked.settle()
    assert waiting.done()
