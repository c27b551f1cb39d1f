"""Several programs at once on one mount, and power fails: of each there is what was there after some step of its own.

`run(seed)`: each program appends to files of its own, shortens, renames and removes them, and syncs now and then, while
commits and write-back for the others are under way. The log of the disk is cut as in `gfs_crash`. Then

  * the files of each program are, to the byte, what they were after one of its steps: no half of a write, nothing of
    what was in the blocks before;
  * that step is not before the last one it had synced; fsck is clean.
"""

from random import Random
from typing import Any

from corral.api.gfs import ROOT, Caller, Changes
from corral.gfs.filesystem import GfsFilesystem
from corral.gfs.mount import mount
from corral.gfs.tools import mkfs
from corral.gfs.volume import VolumeOptions
from tests.support.engines.gfs.crash import (
    BLOCKS,
    HOW,
    ViolationError,
    crash_image,
    forget_removed,
    power_lost,
    second_crash,
    survey,
)
from tests.support.engines.gfs.story import told
from tests.support.engines.notation import Story
from tests.support.gfs.limits import small_limits
from tests.support.gfs.world import MemoryDisk, World

ME = Caller(0, 0, 1)
PROGRAMS = 6
CUTS = 8
SIZES = [10, 700, 3000, 4096, 5000, 9000, 30_000]

Files = dict[bytes, bytes]


class Program:
    def __init__(self, world: World, filesystem: GfsFilesystem, log: list[Any], identity: int, rng: Random) -> None:
        self.world = world
        self.filesystem = filesystem
        self.log = log
        self.identity = identity
        self.rng = rng
        self.files: Files = {}
        self.inos: dict[bytes, int] = {}
        self.changed: dict[bytes, int] = {}  # step that last changed it
        self.steps: list[tuple[int, Files]] = [(0, {})]  # log length before it, all files after it
        self.synced: list[tuple[int, int]] = [(0, 0)]  # log length, step: from there on that step must survive

    async def run(self, steps: int) -> None:
        made = await self.filesystem.mkdir(ROOT, b"%d" % self.identity, 0o755, ME)
        self.top = made.ino
        await self.filesystem.sync()
        self.synced.append((len(self.log), 0))
        actions = [self.append, self.append, self.append, self.shorten, self.remove, self.rename, self.sync]
        for _ in range(steps):
            await self.rng.choice(actions)()
            await forget_removed(self.filesystem)
            await self.world.sleep_until(self.world.now() + self.rng.choice([0, 0, 0, 0, 0, 20]))

    def _step(self, name: bytes, files: Files) -> None:
        self.files = files
        self.changed[name] = len(self.steps)
        self.steps.append((len(self.log), files))

    def _any(self) -> bytes | None:
        return self.rng.choice(sorted(self.files)) if self.files else None

    async def append(self) -> None:
        name = b"f%d" % self.rng.randrange(6)
        if name not in self.files:
            self._step(name, {**self.files, name: b""})
            entry = await self.filesystem.mknod(self.top, name, 0o100644, 0, ME)
            self.inos[name] = entry.ino
        piece = b"%5d%5d" % (self.identity, len(self.steps)) * 3000
        piece = piece[: self.rng.choice(SIZES)]
        self._step(name, {**self.files, name: self.files[name] + piece})
        opened = await self.filesystem.open(self.inos[name], 1, ME)
        await self.filesystem.write(
            self.inos[name], opened.handle, 0, piece, append=True, from_cache=False, kill_suidgid=False
        )
        await self.filesystem.release(self.inos[name], opened.handle, None)

    async def shorten(self) -> None:
        name = self._any()
        if name is None:
            return
        size = self.rng.choice([0, self.rng.randrange(len(self.files[name]) + 1)])
        self._step(name, {**self.files, name: self.files[name][:size]})
        await self.filesystem.setattr(self.inos[name], Changes(size=size), None, ME)

    async def remove(self) -> None:
        name = self._any()
        if name is None:
            return
        self._step(name, {other: data for other, data in self.files.items() if other != name})
        del self.inos[name]
        await self.filesystem.unlink(self.top, name, ME)

    async def rename(self) -> None:
        name, new = self._any(), b"f%d" % self.rng.randrange(6)
        if name is None or name == new:
            return
        self._step(new, {**{other: data for other, data in self.files.items() if other != name}, new: self.files[name]})
        self.inos[new] = self.inos.pop(name)
        await self.filesystem.rename(self.top, name, self.top, new, 0, ME)

    async def sync(self) -> None:
        name = self._any()
        if name is not None:
            await self._fsync(name)

    async def _fsync(self, name: bytes) -> None:
        await self.filesystem.fsync(self.inos[name], 0, data_only=False)
        self.synced.append((len(self.log), self.changed[name]))

    def check(self, cut: int, found: Files) -> None:
        least = max(step for at, step in self.synced if at <= cut)
        possible = [files for at, files in self.steps[least:] if at <= cut]
        if found not in possible:
            closest = min(possible, key=lambda files: sum(files.get(n) != found.get(n) for n in {*files, *found}))
            wrong = sorted(n for n in {*closest, *found} if closest.get(n) != found.get(n))
            said = [(name, difference(closest.get(name), found.get(name))) for name in wrong]
            raise ViolationError(
                f"BUSY-PREFIX {self.identity}: no state from step {least} on; the next differs in {said}"
            )


def difference(wanted: bytes | None, found: bytes | None) -> str:
    if wanted is None or found is None:
        return "is there" if wanted is None else "is missing"
    at = next((at for at, (one, other) in enumerate(zip(wanted, found, strict=False)) if one != other), -1)
    return f"{len(wanted)} bytes, {len(found)} found, first wrong {at}: {found[at : at + 20] if at >= 0 else b''}"


def play(seed: int, steps: int, story: Story | None = None) -> tuple[list[Program], bytearray, list[Any]]:
    rng = Random(seed)
    world = World(Random(seed + 1), delay=rng.random() < 0.5)
    disk = MemoryDisk(world, BLOCKS)
    size = rng.choice([160, 256, 512])
    world.run(mkfs.format(world, disk, cluster="c", name="n", journals=2, journal_blocks=size, rgrp_blocks=1024))
    options = VolumeOptions(commit_ns=rng.choice([10, 100, 10_000]))
    filesystem = world.run(mount(world, disk, None, slot=0, options=options))
    world.run(filesystem.start(None))
    filesystem.finish(None)
    world.run(filesystem.go_live())
    base = bytearray(disk.content)
    log: list[Any] = []
    disk.log = log
    programs = [
        Program(world, told(filesystem, f"program {number}", log.__len__, story), log, number, Random(rng.random()))
        for number in range(PROGRAMS)
    ]
    working = [world.spawn(program.run(steps), "program") for program in programs]

    async def all_of_them() -> None:
        for one in working:
            await one

    world.run(all_of_them())
    return programs, base, log


def run(seed: int, steps: int = 40, cuts: int = CUTS, story: Story | None = None) -> dict[str, int]:
    """Raises ViolationError with the seed and the cut."""
    rng = Random(seed + 2)
    with small_limits(seed):
        programs, base, log = play(seed, steps, story)
    for _ in range(cuts):
        cut = rng.randrange(len(log) + 1)
        fail = rng.choice([crash_image, crash_image, second_crash])
        with power_lost(seed, log, cut, story, HOW[fail]):
            tree, contents = survey(fail(base, log, cut, rng), rng.randrange(2))
            for program in programs:
                top = b"/%d/" % program.identity
                found = {path[len(top) :]: data for path, data in contents.items() if path.startswith(top)}
                if top[:-1] in tree or found:
                    program.check(cut, found)
    return {"seed": seed, "writes": len(log), "cuts": cuts, "operations": sum(len(one.steps) for one in programs)}
