"""Whole nodes under faults, as in files.py, whose mounts also share the extended attributes of one file (GFS-58)."""

from contextlib import suppress
from errno import EOPNOTSUPP

from corral.api.gfs import RENAME_WHITEOUT, ROOT
from corral.base.ids import NodeId
from corral.base.time import SECOND
from corral.base.world import World
from corral.gfs.filesystem import GfsFilesystem
from corral.participant.filesystem.mount import NativeMount
from corral.participant.participant import Participant
from tests.simulator.simulation import Simulation
from tests.support.mounts import files
from tests.support.mounts.files import CALLER, O_RDWR, FileCluster, Worker
from tests.support.nodes.nodes import Violation


class AttributeCluster(FileCluster):
    def __init__(self, sim: Simulation, count: int) -> None:
        self.serial = 0
        self.synced: dict[bytes, int] = {}  # This has the newest durable serial number of each attribute.
        super().__init__(sim, count)

    async def use(self, world: World, participant: Participant, member: NativeMount, number: NodeId) -> str:
        world.spawn(self._work(Worker(self, world, participant, self.mounts[number], number, 9)), "work on attributes")
        return await super().use(world, participant, member, number)

    async def _work(self, worker: Worker) -> None:
        world = worker.world
        while not worker.participant.lost.done() and worker.fs.withdrawn is None:
            try:
                await self._compare_and_set(worker, (await worker.fs.lookup(ROOT, b"log", CALLER)).ino)
                await _leave_a_whiteout(worker.fs, b"made%d" % worker.number)
            except OSError as error:
                # The feature cannot begin while another mount is still joining.
                is_early = error.errno == EOPNOTSUPP and not self.synced
                if not is_early and not worker.participant.lost.done() and worker.fs.withdrawn is None:
                    raise Violation(f"GFS-58 {worker.name}: an operation failed: {error}") from error
            await world.sleep_until(world.now() + world.rng.randrange(SECOND))

    async def _compare_and_set(self, worker: Worker, ino: int) -> None:
        for name, floor in list(self.synced.items()):
            words = set((await worker.fs.getxattr(ino, name) or b"0").split())
            if await worker.reply() and (len(words) != 1 or int(min(words)) < floor):
                raise Violation(f"GFS-58 {worker.name} reads {words} in {name!r}; {floor} was acknowledged")
        self.serial += 1
        name, serial = b"user.%d" % worker.number, self.serial
        await worker.fs.setxattr(ino, name, b"%d " % serial * worker.world.rng.choice([1, 900, 3000]), 0, CALLER)
        await worker.fs.fsync(ino, 0, data_only=False)
        if await worker.reply():
            self.synced[name] = serial


async def _leave_a_whiteout(fs: GfsFilesystem, name: bytes) -> None:
    """Names a temporary file and moves it. The final fsck finds what an interrupted step has left wrong."""
    with suppress(FileNotFoundError):
        await fs.unlink(ROOT, name, CALLER)
    entry, opened = await fs.tmpfile(ROOT, 0o600, O_RDWR, CALLER)
    await fs.link(entry.ino, ROOT, name, CALLER)
    await fs.release(entry.ino, opened.handle, None)
    fs.forget(entry.ino, 2)
    await fs.rename(ROOT, name, ROOT, b"moved", RENAME_WHITEOUT, CALLER)


async def shared(sim: Simulation) -> dict[str, int]:
    return await files.shared(sim, kind=AttributeCluster)
