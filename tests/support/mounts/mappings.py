"""Programs on all nodes store through mappings of one page, on kernels that write pages back late (GFS-200)."""

import os

from corral.base.time import MILLISECOND
from tests.simulator.kernel import PAGE
from tests.simulator.simulation import Simulation
from tests.support.mounts.mounts import Application, MountCluster, shared
from tests.support.nodes.nodes import Violation


class Mapper(Application):
    """Counts in a byte of its own, and leaves it to the kernel when the page is written."""

    think_ns = 150 * MILLISECOND

    def work(self):
        return [self.store]

    async def store(self) -> None:
        if not self.kept:
            self.kept[0] = await self.calls.open("/page", os.O_RDWR | os.O_CREAT)
            await self.calls.pwrite(self.kept[0], b"\0", self.number)
        file = self.kept[0]
        if self.world.rng.random() < 0.3:
            await self.calls.fsync(file)
        if (found := await self.calls.pread(file, 1, self.number)) != bytes([self.record]):
            raise Violation(f"GFS-200 {self.name} has stored {self.record}, and reads {found!r}")
        self.record = (self.record + 1) % 256
        await self.calls.map_write(file, bytes([self.record]), self.number)
        self.done()


class Writer(Application):
    """Writes to another page, so it often has the kernel's lock of the file while it waits for a hand-over."""

    suffix = "w"

    def work(self):
        return [self.write]

    async def write(self) -> None:
        if not self.kept:
            self.kept[0] = await self.calls.open("/page", os.O_WRONLY | os.O_CREAT)
        await self.calls.pwrite(self.kept[0], b"w", PAGE)


class MappingCluster(MountCluster):
    applications = (Mapper, Writer)


async def calm_mappings(sim: Simulation) -> dict[str, int]:
    return await shared(sim, faults=False, quiet_seconds=0, kind=MappingCluster)
