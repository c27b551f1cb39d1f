"""A node may know any number of files: the cost of a new one does not grow, and unused ones leave memory."""

from collections.abc import Iterator, Sequence
from typing import Any

import pytest

from corral.api.gfs import ROOT, Changes
from corral.gfs.cache import inodetable
from corral.gfs.cache.kernel import caches as kernelcaches
from corral.gfs.locking.glock import INODE
from tests.support.gfs.mounted import ME, Mounted
from tests.unit.gfs.pair import O_RDWR, Pair

MANY = 40


class Kernel:
    """Forgets what it is asked to forget, but for the files in `used`."""

    def __init__(self, m: Mounted, *, forgets: bool = True) -> None:
        self.m = m
        self.forgets = forgets
        self.used: set[int] = set()
        self.asked: list[int] = []

    async def invalidate_inode(self, ino: int, offset: int = 0, length: int = 0) -> bool:
        return True

    async def invalidate_entry(self, parent: int, name: bytes) -> None:
        return

    async def setattr_applied(self, ino: int) -> None:
        return

    async def forget_unused(self, inos: Sequence[int]) -> bool:
        self.asked.extend(inos)
        for ino in inos if self.forgets else ():
            if ino not in self.used:
                self.m.fs.forget(ino, self.m.volume.inodes.by_number[ino].view.lookups)
        return self.forgets


@pytest.fixture
def m(monkeypatch: pytest.MonkeyPatch) -> Iterator[Mounted]:
    monkeypatch.setattr(inodetable, "INODES_MAX", MANY)
    monkeypatch.setattr(kernelcaches, "UNWANTED_MAX", 4)
    m = Mounted()
    yield m
    m.unmount_clean()


def make(m: Mounted, count: int, prefix: str = "f") -> list[int]:
    numbers = []
    for index in range(count):
        numbers.append(m.touch(f"{prefix}{index}"))
        if index % 20 == 19:
            m.sync()
            m.run(m.volume.journal.checkpoint())
    return numbers


@pytest.mark.interpreted
def test_the_kernel_is_asked_to_forget_old_files_and_they_leave_memory(m: Mounted) -> None:
    m.volume.kernel.notifier = kernel = Kernel(m)  # type: ignore[assignment]
    first = m.touch("first")
    kernel.used.add(first)
    make(m, 10 * MANY)
    m.world.settle()
    assert len(m.volume.inodes.by_number) < 3 * MANY
    assert len(m.volume.locks.table.glocks) < 4 * MANY
    assert first in m.volume.inodes.by_number
    assert ROOT not in kernel.asked
    assert m.volume.root not in kernel.asked
    assert m.ino("f0")


def test_a_file_that_is_open_or_changed_stays(m: Mounted) -> None:
    m.volume.kernel.notifier = Kernel(m)  # type: ignore[assignment]
    number = m.touch("open")
    _, handle = m.open("open")
    m.put(handle, 0, b"content")
    make(m, 10 * MANY)
    assert m.volume.inodes.by_number[number].opens == 1
    assert m.get(handle) == b"content"
    m.close(handle)


@pytest.mark.interpreted
def test_files_that_the_kernel_keeps_cost_no_more_than_a_look_at_a_few(
    m: Mounted, monkeypatch: pytest.MonkeyPatch
) -> None:
    m.volume.kernel.notifier = kernel = Kernel(m, forgets=False)  # type: ignore[assignment]
    make(m, 5 * MANY)
    assert len(m.volume.inodes.by_number) > 5 * MANY
    assert len(kernel.asked) == 4, "a kernel that cannot be asked is asked once"
    looks = 0
    right = m.volume.inodes.by_number.move_to_end

    def count(*arguments: Any, **more: Any) -> None:
        nonlocal looks
        looks += 1
        right(*arguments, **more)

    table = m.volume.inodes
    monkeypatch.setattr(table, "by_number", type("Counted", (type(table.by_number),), {})(table.by_number))
    monkeypatch.setattr(type(table.by_number), "move_to_end", lambda self, *a, **k: count(*a, **k))
    make(m, 10, "more")
    assert looks <= 10 * inodetable.SHED_STEP


@pytest.mark.interpreted
def test_an_unused_file_leaves_with_its_glock(m: Mounted) -> None:
    number = m.touch("unused")
    m.sync()
    m.run(m.volume.journal.checkpoint())
    m.fs.forget(number, 1)
    make(m, 3 * MANY)
    m.world.settle()
    assert number not in m.volume.inodes.by_number
    assert (INODE, number) not in m.volume.locks.table.glocks
    assert m.stat("unused").ino == number


def test_locks_that_a_node_needs_no_more_leave_with_their_files() -> None:
    """Those that it requested for new files in a directory where it makes no more, and those that another node took."""
    pair = Pair()
    one, two = pair.one, pair.two

    def held() -> int:
        return sum(kind == INODE for kind, _ in one.volume.locks.table.glocks)

    for number in range(6):
        directory = pair.run(one.mkdir(ROOT, b"%d" % number, 0o755, ME)).ino
        for name in (b"a", b"b"):
            one.forget(pair.run(one.mknod(directory, name, 0o100644, 0, ME)).ino, 1)
        made, opened = pair.run(one.create(directory, b"large", 0o644, O_RDWR, ME))
        pair.run(pair.write(one, opened.handle, bytes(400_000)))  # lies where the next files would
        pair.run(one.release(made.ino, opened.handle, None))
        one.forget(made.ino, 1)
        pair.world.settle()
    before = held()
    assert before < 80, "48 are requested for each directory"
    for number in range(6):
        directory = pair.run(two.lookup(ROOT, b"%d" % number, ME)).ino
        for name in (b"a", b"b"):
            ino = pair.run(two.lookup(directory, name, ME)).ino
            pair.run(two.setattr(ino, Changes(mode=0o600), None, ME))
    pair.world.settle()
    assert held() <= before - 12
