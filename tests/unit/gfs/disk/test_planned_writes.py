"""Other nodes get a file only when the planned writes of its journal have ended. The disk is stopped in between."""

from typing import Any

import pytest

from corral.api.gfs import ROOT
from corral.gfs.cache import inodetable
from corral.gfs.disk.format import BLOCK
from tests.support.engines.gfs.nodes import ME
from tests.unit.gfs.pair import O_RDWR, Pair


class Stopped:
    """Node 1 has a file that no program uses. Its writes to some blocks do not end before `go_on`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(inodetable, "INODES_MAX", 2)  # so that a glock leaves as soon as it may
        self.pair = pair = Pair()
        pair.one.volume.kernel.notifier = None
        made, opened = pair.run(pair.one.create(ROOT, b"file", 0o644, O_RDWR, ME))
        self.ino = made.ino
        pair.run(pair.write(pair.one, opened.handle, b"old"))
        pair.run(pair.one.fsync(self.ino, opened.handle, data_only=False))
        pair.run(pair.one.volume.journal.checkpoint())
        pair.run(pair.write(pair.one, opened.handle, b"new and acknowledged"))
        pair.run(pair.one.fsync(self.ino, opened.handle, data_only=False))
        pair.run(pair.one.release(self.ino, opened.handle, None))
        pair.one.forget(self.ino, 1)
        self.gate = pair.world.future()
        self.held = False

    def stop(self, blocks: set[int]) -> None:
        disk: Any = self.pair.one.volume.device.disk
        real = disk.write

        async def write(offset: int, buffers: Any, *, flush: bool = False) -> None:
            length = sum(map(len, buffers))
            if blocks & set(range(offset // BLOCK, (offset + length) // BLOCK)) and not self.gate.done():
                self.held = True
                await self.gate
            await real(offset, buffers, flush=flush)

        disk.write = write

    def make_others(self) -> None:
        """New files, for which an unused one leaves the table."""
        for number in range(6):
            self.pair.world.spawn(self.pair.one.mknod(ROOT, b"%d" % number, 0o100644, 0, ME), "mknod")
            self.steps(60)

    def steps(self, count: int) -> None:
        for _ in range(count):
            self.pair.world.step()

    async def append_on_two(self, seen: list[Any]) -> None:
        """By the number of the file, which this node knows from before."""
        two = self.pair.two
        try:
            handle = (await two.open(self.ino, O_RDWR, ME)).handle
            seen.append(b"".join(bytes(part) for part in await two.read(self.ino, handle, 0, 100)))
            await two.write(self.ino, handle, 0, b"N", append=False, from_cache=False, kill_suidgid=False)
            await two.release(self.ino, handle, None)
        except OSError as error:
            seen.append(error.strerror)


def test_a_file_is_not_given_up_before_its_image_is_in_its_place(monkeypatch: pytest.MonkeyPatch) -> None:
    s = Stopped(monkeypatch)
    pair = s.pair
    s.stop({s.ino})
    pair.world.spawn(pair.one.volume.journal.checkpoint(), "checkpoint")
    s.steps(200)
    assert s.held
    s.make_others()
    seen: list[Any] = []
    reading = pair.world.spawn(s.append_on_two(seen), "node 2")
    s.steps(400)
    assert seen == [], "GFS-8"
    s.gate.set_result(None)
    while not reading.done():
        pair.world.step()
    assert seen == [b"new and acknowledged"]
    pair.world.settle()
    assert pair.read(pair.one, s.ino) == b"New and acknowledged"
    pair.run(pair.cluster.unmount())
    pair.run(pair.cluster.check())


def test_a_freed_file_is_not_given_up_before_that_is_durable(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise another node finds it, and writes to blocks that this one uses again."""
    s = Stopped(monkeypatch)
    pair = s.pair
    pair.run(pair.one.unlink(ROOT, b"file", ME))
    pair.one.forget(s.ino, 1)
    pair.world.settle()
    journal = pair.one.volume.journal
    s.stop({number for _, first, count in journal.ring.extents for number in range(first, first + count)})
    pair.world.spawn(journal.commit(), "commit")
    s.steps(200)
    assert s.held
    s.make_others()
    seen: list[Any] = []
    opening = pair.world.spawn(s.append_on_two(seen), "node 2")
    s.steps(400)
    assert seen == []
    s.gate.set_result(None)
    while not opening.done():
        pair.world.step()
    assert seen == ["stale file handle"]
