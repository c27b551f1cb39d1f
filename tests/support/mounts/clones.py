"""Mounts whose processes clone the same files to and from each other, through the model of the kernel.

    python -m tests.simulator tests.support.mounts.clones:clones SEED [--nasty] [--trace FILE]

Every page of a common file has the content of its place, or is a hole. Only a private clone ever gets other content.

  GFS-67  a write to a private clone shows in no other file
  GFS-71  a clone has what its source had, also from a mapping, and also where the kernel had cached a hole

All nodes use the same families, so a private clone often parks its extents. fsck judges these in the end (GFS-190).
"""

import errno
import os
from collections.abc import Callable, Coroutine
from typing import Any

from corral.api.gfs import CLONE_MIN, FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE
from corral.base.time import MILLISECOND
from tests.simulator.kernel import PAGE
from tests.simulator.openfiles import OpenFile
from tests.simulator.simulation import Simulation
from tests.support.mounts.mounts import RDWR, Application, MountCluster, shared
from tests.support.nodes.nodes import Violation

COMMON = ("/common0", "/common1", "/common2")
PLACES = (0, PAGE, 2 * PAGE, CLONE_MIN, CLONE_MIN + PAGE)
SIZE = PLACES[-1] + PAGE


def page_at(place: int) -> bytes:
    return b"%*d" % (PAGE, place)


class Cloner(Application):
    suffix = ".c"
    think_ns = 150 * MILLISECOND

    def work(self) -> list[Callable[[], Coroutine[Any, Any, None]]]:
        return [self.fill, self.exchange, self.diverge, self.run_guest]

    async def clone(self, source: OpenFile, target: OpenFile) -> int:
        try:
            return await self.calls.clone(source, target, SIZE)
        except OSError as error:
            if error.errno != errno.EOPNOTSUPP:
                raise
            return 0

    async def clone_whole(self, source: OpenFile, target: OpenFile) -> None:
        try:
            await self.calls.clone(source, target, None)
        except OSError as error:
            if error.errno not in (errno.EINVAL, errno.EPROTO):  # Another node has filled the target, or is joining.
                raise

    async def check(self, file: OpenFile, place: int) -> None:
        found = await self.calls.pread(file, PAGE, place)
        if found.strip(b"\0") and found != page_at(place):
            raise Violation(f"GFS-67 {self.name} reads {found[:20]!r} at {place} of a common file")

    async def fill(self) -> None:
        file, place = await self.calls.open(self.world.rng.choice(COMMON), RDWR), self.world.rng.choice(PLACES)
        await self.check(file, place)
        for each in (place, PLACES[-1]):
            await self.calls.pwrite(file, page_at(each), each)
        await self.calls.close(file)
        self.done()

    async def exchange(self) -> None:
        """Replaces a common file by a clone of another, while other nodes may do the reverse."""
        origin, name = self.world.rng.sample(COMMON, 2)
        source, target = await self.calls.open(origin, RDWR), await self.calls.open(name, RDWR | os.O_TRUNC)
        await self.world.rng.choice([self.clone, self.clone_whole])(source, target)
        await self.check(target, self.world.rng.choice(PLACES))
        await self.calls.close(source)
        await self.calls.close(target)
        self.done()

    async def diverge(self) -> None:
        """Changes a private clone of a common file, clones that again, and changes it once more."""
        calls, rng = self.calls, self.world.rng
        common, place = await calls.open(rng.choice(COMMON), RDWR), rng.choice(PLACES)
        first, second = [await calls.open(f"/{name}{self.number}", RDWR | os.O_TRUNC) for name in ("first", "second")]
        if await self.clone(common, first) == SIZE:
            store = rng.choice([calls.pwrite, calls.map_write])
            await store(first, b"a" * PAGE, place)
            if rng.random() < 0.5:
                await calls.clone(first, second, None)
            else:
                await calls.ftruncate(second, SIZE)
                await calls.pread(second, PAGE, place)
                if await self.clone(first, second) != SIZE:
                    raise Violation(f"GFS-71 {self.name} cannot clone its own file into a hole")
            await store(first, b"b" * PAGE, place)
            await calls.fsync(first)
            if (found := await calls.pread(second, PAGE, place)) != b"a" * PAGE:
                raise Violation(f"GFS-71 {self.name} reads {found[:20]!r} in a clone")
            await self.check(common, place)
            self.done()
        for file in (common, first, second):
            await calls.close(file)

    async def run_guest(self) -> None:
        """Changes a private clone page by page, while other nodes take its family."""
        calls, rng = self.calls, self.world.rng
        common = await calls.open(rng.choice(COMMON), RDWR)
        image = await calls.open(f"/first{self.number}", RDWR | os.O_TRUNC)
        if await self.clone(common, image) == SIZE:
            pages = {place: await calls.pread(image, PAGE, place) for place in PLACES}
            for place in rng.sample(PLACES, 3):
                await self.world.sleep_until(self.world.now() + rng.randrange(self.think_ns))
                pages[place] = rng.choice([b"g" * PAGE, bytes(PAGE)])
                if any(pages[place]):
                    await rng.choice([calls.pwrite, calls.map_write])(image, pages[place], place)
                else:
                    await calls.fallocate(image, place, PAGE, FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE)
                await calls.fsync(image)
                await self.check(common, place)
            self.kernel.drop_caches()
            if pages != {place: await calls.pread(image, PAGE, place) for place in PLACES}:
                raise Violation(f"GFS-190 {self.name} does not read what it has written to a clone")
            self.done()
        for file in (common, image):
            await calls.close(file)


class CloneCluster(MountCluster):
    busy = 0.2

    @property
    def applications(self) -> tuple[type[Application], ...]:
        return (Cloner,)


async def clones(sim: Simulation, *, faults: bool = True, **options: int) -> dict[str, int]:
    """Files that all nodes clone to and from each other."""
    counts = []

    class Counted(CloneCluster):
        def opened(self, filesystem: Any) -> Any:
            counts.append(filesystem.volume.counts)
            return filesystem

    result = await shared(sim, faults=faults, kind=Counted, **options)
    return result | {"parked": sum(each["parked"] for each in counts)}


async def calm_clones(sim: Simulation) -> dict[str, int]:
    return await clones(sim, faults=False, quiet_seconds=0)
