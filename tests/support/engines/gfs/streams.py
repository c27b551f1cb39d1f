"""Sequential readers on three mounts, while the blocks before them change in every way.

The other models read a file at once, so they begin no read-ahead. Here chunks, buffers and read-aheads have a few
blocks, and a read of the disk often returns long after it has taken its bytes. Between two reads of a stream, the
programs of `clones.py` write, punch, cut or clone the file, on the same mount or on another one. Each read must return
the bytes of the model (GFS-171), and the disk must not get the poison of an unused buffer (GFS-170).

On every third seed the disk is almost full, and a search for free blocks skips ahead after one full group.
"""

from contextlib import ExitStack, contextmanager
from random import Random
from unittest.mock import patch

from corral.api.gfs import O_DIRECT, O_RDONLY, O_RDWR
from corral.gfs.cache import data
from corral.gfs.disk import device
from corral.gfs.ops import reading, sharing
from corral.gfs.space import fullgroups
from tests.support.engines.gfs import clones
from tests.support.engines.gfs.crash import ViolationError
from tests.support.engines.gfs.nodes import cluster_of, sleep
from tests.support.gfs.world import BLOCK

READS = 30  # of one stream


@contextmanager
def small_chunks(rng):
    """Scales the cache and the read-ahead down to the files of `clones.py`."""
    blocks, ahead, take = rng.choice([1, 2, 4]), rng.choice([4, 4, 8]), device.BufferPool.take
    chunk = {"CHUNK_BLOCKS": blocks, "CHUNK": blocks * BLOCK}
    cache = {"CLEAN_MAX": rng.choice([0, 12, 1000]) * BLOCK, "POOLED_MIN": rng.choice([1, blocks]) * BLOCK}
    patches = (
        patch.multiple(data, **chunk, **cache, _FULL=(1 << blocks) - 1, STREAM_FROM=1),
        patch.multiple(reading, **chunk, READ_AHEAD=ahead, AHEAD_SHARE=rng.choice([1, 4])),
        patch.multiple(device, BUFFER_BLOCKS=blocks, POOLED_RUN=rng.choice([1, 2])),
        patch.multiple(device.BufferPool, take=lambda pool: take(pool)[: blocks * BLOCK]),
        patch.multiple(sharing, UNIT=rng.choice([1, 4])),
        patch.multiple(fullgroups, MISSES_MAX=1, SAMPLES=rng.choice([1, 8])),
    )
    with ExitStack() as stack:
        for each in patches if data.__file__.endswith(".py") else ():  # Compiled code keeps its constants.
            stack.enter_context(each)
        yield


class Play(clones.Play):
    overtaken = 0  # So many changes began while the mount of the reader was reading ahead.

    def prepare(self, node):
        super().prepare(node)
        disk = node.filesystem.volume.device.disk
        read = disk.read

        async def late(offset, length):
            content = await read(offset, length)
            if self.rng.random() < 0.3:
                await sleep(node.world, self.rng.randrange(600))
            return content

        disk.read = late

    async def stream(self, history, other):
        """Reads a file in small steps, and begins again at its end. `other` is the second file of clones."""
        rng, node, at = self.rng, self.rng.choice(self.cluster.nodes), 0
        file = await clones.Opened(self, node, history).open(rng.choice([O_RDONLY, O_RDWR]))
        size = rng.choice([3000, BLOCK, 2 * BLOCK, 4 * BLOCK])
        for _ in range(READS):
            found = b"".join(await node.filesystem.read(file.ino, file.handle, at, size))
            if found != history.content[at : at + size]:
                raise ViolationError(f"GFS-171 slot {node.slot} reads wrong bytes of {history.name!r} at {at}")
            at = at + size if found else 0
            self.operations += 1
            is_ahead = node.filesystem.content.reading._ahead > 0
            if rng.random() < (0.4 if is_ahead else 0.1):
                self.overtaken += is_ahead
                await self.disturb(rng.choice([node, node, *self.cluster.nodes]), history, other)
        await file.close()

    async def disturb(self, node, history, other):
        rng, direct = self.rng, self.rng.random() < 0.25
        file = await clones.Opened(self, node, history).open(O_RDWR | O_DIRECT * direct)
        if rng.random() < 0.2:
            second = await clones.Opened(self, node, other).open()
            await (file.clone_from(second) if rng.random() < 0.5 else second.clone_from(file))
            await second.close()
        else:
            write = file.write_directly if direct else file.write
            await rng.choice([write, write, write, file.fallocate, file.fallocate, file.truncate])()
        if rng.random() < 0.5:
            await file.sync()  # The cache may then drop the new blocks.
        await file.close()

    async def rewrite(self, history):
        file = await clones.Opened(self, self.rng.choice(self.cluster.nodes), history).open()
        content = self.rng.randbytes(clones.FILE_BLOCKS * BLOCK - self.rng.randrange(BLOCK))
        await file.change(clones.overlaid(history.content, 0, content), file.put(0, content), len(content))
        await file.close()

    async def streams(self, pair, count):
        for _ in range(count):
            self.rng.shuffle(pair)
            await self.rewrite(pair[0])
            await self.stream(*pair)

    async def run(self, steps):
        cluster = self.cluster
        await cluster.begin()
        for node in cluster.nodes:
            self.prepare(node)
        await self.each_file(clones.Opened.compare)  # This creates the files while there is room.
        if self.is_full:
            await self.fill(cluster.nodes[0].filesystem, self.rng.randrange(200, 900))
        pairs = self.histories[:2], self.histories[2:4]
        for task in [cluster.world.spawn(self.streams(pair, steps), "program") for pair in pairs]:
            await task
        await self.each_file(clones.Opened.compare)
        await cluster.unmount()
        await cluster.check()
        if any(kind == "write" and b"POISON" in content for kind, _, content in cluster.disk.log):
            raise ViolationError("GFS-170 the earlier bytes of a buffer were written to the disk")


def run(seed, steps=5, story=None):
    """Raises ViolationError with the seed."""
    with cluster_of(seed) as (cluster, rng), small_chunks(Random(seed + 4)):
        cluster.story, cluster.disk.log = story, []
        play = Play(cluster, rng, is_full=seed % 3 == 2, has_quotas=False)
        try:
            cluster.world.run(play.run(steps))
        except ViolationError as error:
            raise ViolationError(f"{error} (seed {seed})") from error
    return {"seed": seed, "operations": play.operations, "blasts": cluster.manager.blasts, "overtaken": play.overtaken}
