"""A read without a lock, after another node has changed the size of the file."""

from typing import Any

import pytest

from corral.gfs.locking.glock import EX
from tests.support.engines.gfs.nodes import ME
from tests.unit.gfs.pair import O_RDONLY, O_RDWR, O_WRONLY, Pair


class Reader:
    """A process on the first node. The kernel there still has the size of before."""

    def __init__(self) -> None:
        self.pair = Pair()
        self.kernel = self.pair.kernel
        self.ino = self.pair.file(b"a longer content")
        self.pair.truncate_by_two(3)
        self.kernel.size = 16
        self.handle = self.pair.run(self.pair.one.open(self.ino, O_RDONLY, ME)).handle
        self.found: list[bytes] = []

    def read(self, size: int = 4096) -> Any:
        async def read() -> None:
            parts = await self.pair.one.read(self.ino, self.handle, 0, size)
            self.found.append(b"".join(parts))

        return read()

    def begin(self) -> None:
        self.pair.world.spawn(self.read(), "read")
        self.go_on()

    def go_on(self) -> None:
        for _ in range(300):
            self.pair.world.step()


@pytest.fixture
def process() -> Reader:
    return Reader()


def test_the_reply_waits_until_the_kernel_has_the_smaller_size(process: Reader) -> None:
    process.kernel.learning = process.pair.world.future()
    process.begin()
    assert process.found == []
    process.kernel.size = 3
    process.go_on()
    assert process.found == [b"a l"]


def test_the_kernel_learns_the_size_once(process: Reader) -> None:
    for _ in range(3):
        process.pair.run(process.read())
    assert process.kernel.learned == [b"/file"]


def test_a_read_before_the_end_waits_for_nothing(process: Reader) -> None:
    process.pair.run(process.read(3))
    assert process.kernel.learned == []


def test_the_wait_has_an_end(process: Reader) -> None:
    """To reach the file, the kernel may need a directory that another node gives up only after this read."""
    process.kernel.learning = process.pair.world.future()
    process.pair.run(process.read())
    assert process.found == [b"a l"]


def test_a_page_that_may_be_changed_through_a_mapping_comes_only_when_the_kernel_has_the_larger_size() -> None:
    """Otherwise the kernel replaces what another node has appended by zeros when it writes the page back."""
    process = Reader()
    pair, kernel = process.pair, process.kernel
    pair.run(pair.one.open(process.ino, O_RDWR, ME))
    pair.overwrite_by_two(b"abcd")
    kernel.learning, kernel.size = pair.world.future(), 3
    process.begin()
    assert process.found == []
    kernel.size = 4
    process.go_on()
    assert process.found == [b"abcd"]


def test_a_file_that_is_opened_for_writing_meanwhile_is_read_under_ex(process: Reader) -> None:
    """Otherwise an invalidation could wait for a page whose write waits for the end of this invalidation."""
    pair = process.pair
    process.kernel.learning = pair.world.future()
    process.begin()
    pair.run(pair.one.open(process.ino, O_WRONLY, ME))
    assert pair.read(pair.two, process.ino) == b"a l"
    process.go_on()
    process.kernel.size = 3
    process.go_on()
    assert process.found == [b"a l"]
    assert pair.state(process.ino) == EX
