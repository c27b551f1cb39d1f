"""FILES-1 to FILES-3: the calls and open files of a program when its attachment ends, without a corrald."""

import asyncio
import os
from collections.abc import Awaitable, Callable
from errno import EIO
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from corral.api.gfs import Caller
from corral.base.errors import ClusterError
from corral.base.time import MILLISECOND
from corral.files import Files
from corral.files.access import Access
from corral.files.gate import Gate
from corral.files.handle import Handle
from corral.files.renewal import Renewal
from corral.gfs.mount import mount
from corral.gfs.tools import mkfs
from corral.real.world import RealWorld
from tests.support.plants.beside import caught_by


class Node:
    """Stands for corrald: all its attachments use the same filesystem."""

    def __init__(self, filesystem: Any, seconds: float) -> None:
        self.filesystem = filesystem
        self.runs = self.leased = True
        self.uuid = b"first"
        self.attached: list[Attachment] = []
        self.renewal = Renewal(lambda: Attachment(self), seconds)
        self.files = Files(self.renewal.access, self.renewal.close)

    def die(self, *, lost_changes: str = "", stays_down: bool = False) -> None:
        self.runs, self.leased = not stays_down, True
        self.attached[-1].lost_changes = lost_changes
        self.attached[-1].access.detach("corrald has died")

    async def die_before_the_answer(self, call: Awaitable[Any]) -> Any:
        """The call is carried out, and its answer waits at the gate."""
        self.leased = False
        task = asyncio.ensure_future(call)
        await asyncio.sleep(0.05)
        self.die()
        return await task


class Attachment:
    is_leaving = False
    lost_changes = ""
    waits_for = "a quorum"

    def __init__(self, node: Node) -> None:
        self._node = node

    async def open(self) -> None:
        node = self._node
        if not node.runs:
            raise ClusterError("no corrald answers")
        self.uuid = node.uuid
        self.access = Access(node.filesystem, Caller(0, 0, os.getpid()), Gate(lambda: node.leased, MILLISECOND))
        node.attached.append(self)

    async def close(self) -> None: ...
    def disown(self) -> None: ...


def run_story(directory: Path, story: Callable[[Node, Files], Awaitable[None]], seconds: float = 20) -> None:
    async def run() -> None:
        world = RealWorld(str(directory), guest=True)
        try:
            with (directory / "image").open("wb") as file:
                file.truncate(64 << 20)
            disk = await world.disk(str(directory / "image"))
            await mkfs.format(world, disk, cluster="test", name="files", journals=1)
            filesystem = await mount(world, disk, None, slot=0)
            await filesystem.start(None)
            filesystem.finish(None)
            await filesystem.go_live()
            node = Node(filesystem, seconds)
            await node.renewal.open()
            async with node.files.open("stock", "w") as opened:
                await opened.write("lamp\nchair\n")
            await story(node, node.files)
        finally:
            await world.close()

    asyncio.run(asyncio.wait_for(run(), 30))


async def fails(call: Awaitable[Any], text: str) -> None:
    with pytest.raises(OSError, match=text) as caught:
        await call
    assert caught.value.errno == EIO


def test_calls_wait_for_one_new_attachment(tmp_path: Path) -> None:
    async def story(node: Node, files: Files) -> None:
        node.die(stays_down=True)
        calls = asyncio.gather(files.read("stock"), files.mkdir("new"), files.stat("stock"))
        await asyncio.sleep(0.01)
        assert not calls.done()
        node.runs = True
        assert (await calls)[0] == b"lamp\nchair\n"
        assert len(node.attached) == 2

    run_story(tmp_path, story)


def test_the_wait_ends_with_its_cause_and_the_next_call_waits_again(tmp_path: Path) -> None:
    async def story(node: Node, files: Files) -> None:
        node.die(stays_down=True)
        await fails(files.mkdir("new"), "was not made, because it has waited 0.1 s for corrald: no corrald answers")
        node.runs, node.renewal._seconds = True, 20
        assert await files.listdir() == ["stock"]

    run_story(tmp_path, story, 0.1)


def test_a_close_ends_the_calls_that_wait(tmp_path: Path) -> None:
    async def story(node: Node, files: Files) -> None:
        file = await files.open("stock")
        node.die(stays_down=True)
        reading, listing = asyncio.create_task(file.read()), asyncio.create_task(files.listdir())
        await asyncio.sleep(0.01)
        await file.close()
        with pytest.raises(ValueError, match="closed"):
            await reading
        await files.close()
        await fails(listing, "closed")

    run_story(tmp_path, story)


def test_a_reader_continues_at_its_position_unless_the_name_has_another_file(tmp_path: Path) -> None:
    async def story(node: Node, files: Files) -> None:
        async with files.open("stock", "rb") as file:
            assert await file.read(5) == b"lamp\n"
            node.die()
            assert await asyncio.gather(file.read(), file.pread(4, 0)) == [b"chair\n", b"lamp"]
            await (await files.open("other", "w")).close()
            await files.rename("other", "stock")
            node.die()
            await fails(file.pread(4, 0), "lost its name")
        assert not any(each.access.handles for each in node.attached)

    run_story(tmp_path, story)


def test_a_writer_fails_until_it_is_closed(tmp_path: Path) -> None:
    async def story(node: Node, files: Files) -> None:
        async with files.open("stock", "a+") as file:
            node.die()
            assert await files.listdir() == ["stock"]
            for call in (file.read, partial(file.write, "table\n"), file.fsync, file.flock, file.truncate):
                await fails(call(), "stock was open for writing")
        assert await files.read("stock") == b"lamp\nchair\n"

    run_story(tmp_path, story)


@caught_by("FILES-1", test_a_writer_fails_until_it_is_closed)
def test_plant_every_file_is_opened_again(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Handle, "can_resume", True)


def test_a_lost_lock_fails_every_call_until_its_file_is_closed(tmp_path: Path) -> None:
    async def story(node: Node, files: Files) -> None:
        async with files.open("stock") as reader, files.open("stock") as locked:
            await locked.flock(exclusive=False)
            node.die()
            for call in (partial(files.mkdir, "new"), reader.read, locked.flock, locked.read, files.listdir):
                await fails(call(), "the lock is lost")
            assert len(node.attached) == 1
        assert await files.listdir() == ["stock"]

    run_story(tmp_path, story)


@caught_by("FILES-2", test_a_lost_lock_fails_every_call_until_its_file_is_closed)
def test_plant_lost_locks_are_forgotten(patch: pytest.MonkeyPatch) -> None:
    detach = Handle.detach
    patch.setattr(Handle, "detach", lambda self, reason: (detach(self, reason), setattr(self, "_locked", 0)))


def test_the_close_of_a_file_reports_a_lost_lock_that_no_call_has_reported(tmp_path: Path) -> None:
    async def story(node: Node, files: Files) -> None:
        file = await files.open("stock")
        await file.flock()
        node.die()
        await fails(file.close(), "the lock is lost")
        await file.close()
        assert await files.listdir() == ["stock"]

    run_story(tmp_path, story)


def test_lost_changes_fail_every_call(tmp_path: Path) -> None:
    async def story(node: Node, files: Files) -> None:
        node.die(lost_changes="changes may be lost")
        for call in (files.listdir(), files.fsyncdir(), files.mkdir("new"), files.close()):
            await fails(call, "changes may be lost")

    run_story(tmp_path, story)


def test_another_filesystem_on_the_device_is_not_used(tmp_path: Path) -> None:
    async def story(node: Node, files: Files) -> None:
        node.uuid = b"second"
        node.die()
        await fails(files.unlink("stock"), "another filesystem")

    run_story(tmp_path, story)


def test_only_a_call_that_changes_nothing_is_repeated(tmp_path: Path) -> None:
    async def story(node: Node, files: Files) -> None:
        assert await node.die_before_the_answer(files.listdir()) == ["stock"]
        async with files.open("stock") as reader:
            assert await node.die_before_the_answer(reader.pread(4, 0)) == b"lamp"
        async with files.open("stock", "a") as writer:
            await fails(node.die_before_the_answer(writer.write("table\n")), "corrald has died")
        assert await files.read("stock") == b"lamp\nchair\ntable\n"
        await fails(node.die_before_the_answer(files.rename("stock", "sold")), "corrald has died")

    run_story(tmp_path, story)


@caught_by("FILES-3", test_only_a_call_that_changes_nothing_is_repeated)
def test_plant_changes_are_repeated(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Files, "_changing", Files._reading)


def test_new_calls_wait_while_corrald_stops_unless_a_file_is_locked(tmp_path: Path) -> None:
    async def story(node: Node, files: Files) -> None:
        first = node.attached[0]
        async with files.open("stock") as locked:
            await locked.flock()
            first.is_leaving = True
            await files.mkdir("under the lock")
            assert not first.access.is_quiet
        assert first.access.is_quiet
        await files.mkdir("later")
        assert len(node.attached) == 2

    run_story(tmp_path, story)
