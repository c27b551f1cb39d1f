"""The guests of full.py write through mappings, while other programs fill the disk and clone their images.

  python -m tests.simulator tests.support.mounts.fullmappings:full_mappings SEED [--nasty] [--trace FILE]

GFS-195  no write-back fails, and each store that has succeeded is in the file
GFS-196  a page that is written back has a block of its own, a promise or a loan
GFS-197  no read fails
"""

import errno
from functools import partial
from typing import Any
from unittest import mock

from corral.gfs.ops.content import Content
from corral.gfs.ops.kernel.lostpages import LostPages
from corral.gfs.space.escrow import Escrow
from corral.gfs.space.totals import FLOOR_MAX, Totals
from tests.simulator.kernel import PAGE, SimKernel
from tests.simulator.openfiles import OpenFile
from tests.simulator.simulation import Simulation
from tests.support.mounts import full, mounts
from tests.support.mounts.full import PAGES, FullCluster, Guest, Model
from tests.support.nodes.nodes import Violation


class Mapper(Guest):
    async def change(self, image: OpenFile, model: Model) -> None:
        """Stores into a few pages, lets other programs act, and only then syncs."""
        rng, stored = self.world.rng, {}
        if image.direct or rng.random() < 0.2:
            await super().change(image, model)
            return
        if await self.calls.seek_end(image) < PAGES * PAGE:  # A failure has interrupted a cut.
            await self.calls.ftruncate(image, PAGES * PAGE)
        for step in rng.choices(("store", "fill", "snapshot", "read"), (8, 2, 1, 2), k=8):
            if step == "store":
                await self.store(image, model, stored)
            else:
                await (self.read(image) if step == "read" else self.fill() if step == "fill" else self.snapshot())
            self.done()
        await self.calls.fsync(image)
        for page, content in stored.items():
            model[page] = {content}

    async def store(self, image: OpenFile, model: Model, stored: dict[int, bytes]) -> None:
        self.record += 1
        page, content = self.world.rng.randrange(PAGES), f"{self.name} {self.record}".encode().rjust(PAGE)
        model[page].add(content)
        try:
            await self.calls.map_write(image, content, page * PAGE)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            self.cluster.counts["SIGBUS"] += 1
        else:
            stored[page] = content

    async def read(self, image: OpenFile) -> None:
        try:
            await self.calls.pread(image, 8 * PAGE, self.world.rng.randrange(PAGES) * PAGE)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            raise Violation(f"GFS-197 a read of {self.image} lacks space") from None


class MappersCluster(FullCluster):
    @property
    def applications(self) -> tuple[type[Guest], ...]:
        return (Mapper,)


async def full_mappings(sim: Simulation, **options: Any) -> dict[str, Any]:
    draws = 0

    def lost(_self: LostPages, inode: Any, error: OSError) -> None:
        if error.errno == errno.ENOSPC:
            raise Violation(f"GFS-195 a page of inode {inode.number} is lost: {error}")

    async def written_back(content: Content, write: Any, right: Any = Content._apply_pages) -> int:
        inode, page = write.inode, write.offset // PAGE
        if inode.extents is not None and write.offset < inode.size:
            await content.volume.load_extents(inode.extents, page, page + 1)
            covered = () if inode.promised is None else (inode.promised.pages, inode.promised.lent)
            is_promised = any(pages.overlaps(page, page + 1) for pages in covered)
            if not is_promised and (not inode.extents.find(page)[1] or inode.extents.is_shared(page)):
                raise Violation(f"GFS-196 page {page} of inode {inode.number} has no promise")
        return int(await right(content, write))

    def take(escrow: Escrow, *arguments: Any, right: Any = Escrow.take) -> Any:
        nonlocal draws
        draws += 1
        return right(escrow, *arguments)

    def with_floor(totals: Totals, *arguments: Any, right: Any = Totals.__init__) -> None:
        right(totals, *arguments)
        totals.floor = FLOOR_MAX  # The groups of a simulation are too small to have one.

    with (
        mock.patch.object(Totals, "__init__", with_floor),
        mock.patch.object(mounts, "SimKernel", partial(SimKernel, waits_for_writes=sim.seed % 3 != 0)),
        mock.patch.object(LostPages, "add", lost),
        mock.patch.object(Content, "_apply_pages", written_back),
        mock.patch.object(Escrow, "take", take),
        mock.patch.object(full, "FullCluster", MappersCluster),
        mock.patch.object(full, "ROOM", 3 * full.ROOM),  # Each mount has a reserve.
    ):
        result = await full.full(sim, **options)
    result["counts"]["draws"] = draws
    return result


async def calm_full_mappings(sim: Simulation) -> dict[str, Any]:
    return await full_mappings(sim, faults=False, quiet_seconds=8)
