"""The operations whose costs are counted. Each row carries its operation out TIMES times, except the recovery."""

import asyncio
import os
from collections.abc import Awaitable, Callable
from itertools import batched
from typing import Any

from corral.fuse import protocol as p
from corral.gfs.disk.format import BLOCK
from tests.costs.rig import LARGE, SMALL, Datastore, Prepare, Rig, Row, Work
from tests.simulator.openfiles import OpenFile
from tests.support.engines.direct_pump import PASSED_ON, SimulatedPump
from tests.support.mounts.files import F_UNLCK, F_WRLCK
from tests.support.mounts.lasting import LIMITS, Calls

TIMES = 100
DEPTH = 32
MIB = 1 << 20
PAGE = b"x" * BLOCK
ROWS: dict[str, Row] = {}


def row(title: str, datastore: Datastore = SMALL, nodes: int = 2) -> Callable[[Prepare], Row]:
    return lambda prepare: ROWS.setdefault(title, Row(prepare, datastore, nodes))


def repeated(step: Callable[[int], Awaitable[Any]]) -> Work:
    async def work() -> None:
        for number in range(TIMES):
            await step(number)

    return work


async def create(calls: Calls, path: str, content: bytes = b"", *, sync: bool = False) -> None:
    file = await calls.open(path, os.O_WRONLY | os.O_CREAT)
    for offset in range(0, len(content), LIMITS.max_write):
        await calls.write(file, content[offset : offset + LIMITS.max_write])
    if sync:
        await calls.fsync(file)
    await calls.close(file)


async def read(calls: Calls, path: str) -> None:
    file = await calls.open(path)
    assert await calls.read(file, 2 * BLOCK) == PAGE
    await calls.close(file)


async def files(rig: Rig, content: bytes = b"") -> None:
    """Node 1 makes the files /d/0 to /d/99."""
    await rig.one.mkdir("/d")
    await repeated(lambda number: create(rig.one, f"/d/{number}", content))()


async def one_file(rig: Rig, blocks: int) -> OpenFile:
    await create(rig.one, "/file", PAGE * blocks)
    return await rig.one.open("/file", os.O_RDWR)


def scattered(number: int, unit: int = BLOCK) -> int:
    """Returns the offset of one of TIMES units. No unit follows the one before it."""
    return number * 37 % TIMES * unit


# --- one client ------------------------------------------------------------------------------------------------------


@row("create an empty file")
async def empty_files(rig: Rig) -> Work:
    await rig.one.mkdir("/d")
    return repeated(lambda number: create(rig.one, f"/d/{number}"))


@row("create a 4 KiB file")
async def small_files(rig: Rig) -> Work:
    await rig.one.mkdir("/d")
    return repeated(lambda number: create(rig.one, f"/d/{number}", PAGE))


@row("create a 4 KiB file, with `fsync`")
async def synced_files(rig: Rig) -> Work:
    await rig.one.mkdir("/d")
    return repeated(lambda number: create(rig.one, f"/d/{number}", PAGE, sync=True))


@row("`mkdir`")
async def mkdir(rig: Rig) -> Work:
    await rig.one.mkdir("/d")
    return repeated(lambda number: rig.one.mkdir(f"/d/{number}"))


@row("`stat`")
async def stat(rig: Rig) -> Work:
    await files(rig)
    return repeated(lambda number: rig.one.stat(f"/d/{number}"))


@row("open, read and close a 4 KiB file")
async def read_files(rig: Rig) -> Work:
    await files(rig, PAGE)
    return repeated(lambda number: read(rig.one, f"/d/{number}"))


@row("`chmod`")
async def chmod(rig: Rig) -> Work:
    await files(rig)
    return repeated(lambda number: rig.one.chmod(f"/d/{number}", 0o600))


@row("`rename`")
async def rename(rig: Rig) -> Work:
    await files(rig)
    return repeated(lambda number: rig.one.rename(f"/d/{number}", f"/d/new {number}"))


@row("`unlink` a 4 KiB file")
async def unlink(rig: Rig) -> Work:
    await files(rig, PAGE)
    return repeated(lambda number: rig.one.unlink(f"/d/{number}"))


@row("list a directory of 10 files")
async def listing(rig: Rig) -> Work:
    await rig.one.mkdir("/d")
    for number in range(10):
        await create(rig.one, f"/d/{number}")
    return repeated(lambda _: rig.one.listdir("/d"))


@row("append 64 KiB")
async def append(rig: Rig) -> Work:
    file = await one_file(rig, 0)
    return repeated(lambda _: rig.one.write(file, 16 * PAGE))


@row("overwrite 4 KiB, with `fdatasync`")
async def synced_overwrite(rig: Rig) -> Work:
    file = await one_file(rig, TIMES)

    async def step(number: int) -> None:
        await rig.one.pwrite(file, PAGE, scattered(number))
        await rig.one.fsync(file, data_only=True)

    return repeated(step)


@row("`flock` and unlock")
async def flock(rig: Rig) -> Work:
    file = await one_file(rig, 1)

    async def step(_number: int) -> None:
        await rig.one.flock(file, F_WRLCK, wait=True)
        await rig.one.flock(file, F_UNLCK, wait=False)

    return repeated(step)


# --- two nodes -------------------------------------------------------------------------------------------------------


@row("`stat` a file of the other node")
async def foreign_stat(rig: Rig) -> Work:
    await files(rig)
    return repeated(lambda number: rig.two.stat(f"/d/{number}"))


@row("read a 4 KiB file of the other node")
async def foreign_read(rig: Rig) -> Work:
    await files(rig, PAGE)
    return repeated(lambda number: read(rig.two, f"/d/{number}"))


@row("`unlink` a file of the other node")
async def foreign_unlink(rig: Rig) -> Work:
    await files(rig)
    return repeated(lambda number: rig.two.unlink(f"/d/{number}"))


@row("two nodes in turn: create in one directory")
async def create_in_turn(rig: Rig) -> Work:
    await rig.one.mkdir("/d")
    return repeated(lambda number: create((rig.one, rig.two)[number % 2], f"/d/{number}"))


async def in_turn(rig: Rig, step: Callable[[Calls, OpenFile], Awaitable[None]], flags: int = os.O_RDWR) -> Work:
    await create(rig.one, "/file", PAGE)
    turns = [(calls, await calls.open("/file", flags)) for calls in (rig.one, rig.two)]
    return repeated(lambda number: step(*turns[number % 2]))


@row("two nodes in turn: record lock and unlock")
async def locks_in_turn(rig: Rig) -> Work:
    async def step(calls: Calls, file: OpenFile) -> None:
        await calls.lock(file, F_WRLCK, 0, 99, wait=True)
        await calls.lock(file, F_UNLCK, 0, 99, wait=False)

    return await in_turn(rig, step)


@row("two nodes in turn: append under `flock`")
async def append_in_turn(rig: Rig) -> Work:
    async def step(calls: Calls, file: OpenFile) -> None:
        await calls.flock(file, F_WRLCK, wait=True)
        await calls.write(file, b"a line of a log\n")
        await calls.flock(file, F_UNLCK, wait=False)

    return await in_turn(rig, step, os.O_WRONLY | os.O_APPEND)


@row("two nodes in turn: read and write 8 bytes")
async def update_in_turn(rig: Rig) -> Work:
    async def step(calls: Calls, file: OpenFile) -> None:
        value = int.from_bytes(await calls.pread(file, 8, 0))
        await calls.pwrite(file, (value + 1).to_bytes(8), 0)

    return await in_turn(rig, step)


@row("append, and `stat` on the other node")
async def watched_writer(rig: Rig) -> Work:
    file = await one_file(rig, 0)

    async def step(number: int) -> None:
        await rig.one.write(file, b"x")
        assert (await rig.two.stat("/file")).size == number + 1

    return repeated(step)


# --- a guest ---------------------------------------------------------------------------------------------------------


class Guest:
    """Sends requests for an image that a node has opened with O_DIRECT, through the direct loop of its mount."""

    def __init__(self, rig: Rig, image: OpenFile, node: int = 1) -> None:
        self._rig, self._image, self._process = rig, image, rig.server(node).process
        self._calls, self._kernel = (rig.one, rig.two)[node - 1], rig.points[node].kernel
        self._pump = SimulatedPump(self._process.world, rig.server(node).native.filesystem)

    async def _directly(self, opcode: int, *request: Any) -> bool:
        is_answered = await self._process.call(self._pump.call(opcode, self._image.handle, *request)) is not PASSED_ON
        self._rig.seen["requests"] += is_answered
        return is_answered

    async def read(self, offset: int) -> None:
        if not await self._directly(p.READ, offset, BLOCK):
            await self._calls.pread(self._image, BLOCK, offset)

    async def write(self, offset: int) -> None:
        """Linux sends asynchronous direct writes without waiting for each other, which the model's `pwrite` cannot."""

        def request(fs: Any) -> Any:
            ino, handle = self._image.inode.ino, self._image.handle
            return fs.write(ino, handle, offset, PAGE, append=False, from_cache=False, kill_suidgid=False)

        if not await self._directly(p.WRITE, offset, BLOCK, PAGE):
            assert await self._calls._call(self._kernel.request("write", request)) == BLOCK

    async def write_and_flush(self, *offsets: int) -> None:
        """Sends the writes at once, and a flush when all have ended."""
        await asyncio.gather(*map(self.write, offsets))
        if not await self._directly(p.FSYNC):
            await self._calls.fsync(self._image, data_only=True)


def in_flight(depth: int, step: Callable[[int], Awaitable[None]]) -> Work:
    """Like `repeated`, but `depth` steps are under way, and the next one begins as soon as one has ended."""
    numbers = iter(range(TIMES))

    async def one_by_one() -> None:
        for number in numbers:
            await step(number)

    async def work() -> None:
        await asyncio.gather(*(one_by_one() for _ in range(depth)))

    return work


async def guest(rig: Rig, request: Callable[[Guest, int], Awaitable[None]], depth: int = 1) -> Work:
    running = Guest(rig, await rig.one.open("/image", os.O_RDWR | os.O_DIRECT))
    if depth > 1:
        await request(running, 0)  # Otherwise all requests of the first batch come before the grant.
    return in_flight(depth, lambda number: request(running, scattered(number)))


async def thin_guest(rig: Rig, node: int = 1) -> Guest:
    """Returns a guest that has made its first write, at the end of a thin image."""
    calls = (rig.one, rig.two)[node - 1]
    await create(calls, "/image")
    await calls.truncate("/image", 1024 * MIB)
    running = Guest(rig, await calls.open("/image", os.O_RDWR | os.O_DIRECT), node)
    await running.write_and_flush(1023 * MIB)
    return running


@row("guest: read 4 KiB")
async def guest_reads(rig: Rig) -> Work:
    await create(rig.one, "/image", TIMES * PAGE)
    return await guest(rig, Guest.read)


@row("guest: overwrite 4 KiB")
async def guest_writes(rig: Rig) -> Work:
    await create(rig.one, "/image", TIMES * PAGE)
    return await guest(rig, Guest.write)


@row("guest: overwrite 4 KiB and flush")
async def guest_flushes(rig: Rig) -> Work:
    await create(rig.one, "/image", TIMES * PAGE)
    return await guest(rig, Guest.write_and_flush)


@row("guest: write 4 KiB into a hole")
async def guest_fills(rig: Rig) -> Work:
    await create(rig.one, "/image")
    await rig.one.truncate("/image", 1 << 30)
    return await guest(rig, Guest.write)


@row("guest: write 4 KiB into a clone")
async def guest_copies(rig: Rig) -> Work:
    template, image = await one_file(rig, 256), await rig.one.open("/image", os.O_RDWR | os.O_CREAT)
    server = rig.server(1)
    cloning = server.native.filesystem.clone(template.handle, 0, image.handle, 0, 256 * BLOCK, kill_suidgid=False)
    assert await server.process.call(cloning) == 256 * BLOCK
    await rig.one.close(image)
    return await guest(rig, Guest.write)


@row("guest: fill a hole in sequence, and flush each 4 KiB", LARGE)
async def guest_fills_flushed(rig: Rig) -> Work:
    running = await thin_guest(rig)
    return repeated(lambda number: running.write_and_flush(number * BLOCK))


@row("guest, 32 in flight: read 4 KiB")
async def deep_reads(rig: Rig) -> Work:
    await create(rig.one, "/image", TIMES * PAGE)
    return await guest(rig, Guest.read, DEPTH)


@row("guest, 32 in flight: overwrite 4 KiB")
async def deep_writes(rig: Rig) -> Work:
    await create(rig.one, "/image", TIMES * PAGE)
    return await guest(rig, Guest.write, DEPTH)


@row("guest, 32 in flight: write 4 KiB into a new MiB", LARGE)
async def deep_first_writes(rig: Rig) -> Work:
    running = await thin_guest(rig)
    return in_flight(DEPTH, lambda number: running.write(scattered(number, MIB)))


@row("guest, 32 in flight: write 4 KiB into a new MiB, and flush after 32", LARGE)
async def deep_first_writes_flushed(rig: Rig) -> Work:
    running = await thin_guest(rig)

    async def work() -> None:
        for numbers in batched(range(TIMES), DEPTH, strict=False):
            await running.write_and_flush(*(scattered(number, MIB) for number in numbers))

    return work


# --- a failure -------------------------------------------------------------------------------------------------------


@row("once: recover a node with 200 new files and 100 commits", LARGE, nodes=3)
async def recovery(rig: Rig) -> Work:
    await rig.two.mkdir("/d")
    for number in range(200):
        await create(rig.two, f"/d/{number}", PAGE)
    running = await thin_guest(rig, 2)
    await repeated(lambda number: running.write_and_flush(scattered(number, MIB)))()

    async def work() -> None:
        rig.points[2].machine.power_cut()
        await create(rig.one, "/d/after", PAGE, sync=True)
        assert any(rig.server(node).native.filesystem.recovery.replayed for node in (1, 3))

    return work
