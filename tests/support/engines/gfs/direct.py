"""Direct reads and writes of one image on three mounts, with many in flight, beside everything that ends a grant.

Each program sends a request to the direct loop first, and to the filesystem if the loop passes it on.
Other programs punch and truncate the image, use it through the cache, and fill another file with the blocks that it has
given up. One node is killed. Each block that is written carries its place in the file and the number of its write.
"""

import struct
from dataclasses import dataclass
from math import inf

from corral.api.gfs import O_DIRECT, O_RDWR, ROOT, Changes
from corral.fuse import protocol as p
from corral.gfs.locking.glock import EX
from tests.support.engines.direct_pump import PASSED_ON, SimulatedPump
from tests.support.engines.gfs.crash import ViolationError
from tests.support.engines.gfs.nodes import ME, cluster_of
from tests.support.gfs.world import BLOCK

BLOCKS = 600  # of the image: more than two units
BUSY = (0, 250, 500, 588)  # Requests begin near these blocks, so that they meet.
TAG = struct.Struct("<4sII")
PUNCH, ZERO = 0x3, 0x11
OTHER = b"o" * 8 * BLOCK  # the content of other files


def content(block, serial):
    return TAG.pack(b"data", block, serial).ljust(BLOCK, bytes([serial % 251]))


@dataclass
class Change:
    """A write, or with `serial` 0 a call that makes zeros. The times count the events of the run."""

    serial: int
    slot: int
    begun: int
    ended: float = inf
    synced: float = inf


class Image:
    def __init__(self, cluster, rng):
        self.cluster, self.rng = cluster, rng
        self.clock = 0
        self.changes = [[Change(0, -1, 0, 0, 0)] for _ in range(BLOCKS)]
        self.others = {}  # the time when each was synced, by name
        self.pumps = {}
        self.landed = set()
        self.places = {}  # the offset on the device where each block has landed last
        self.admitted = 0
        self.ino = 0

    def tick(self):
        self.clock += 1
        return self.clock

    def watch(self, node):
        """Gives a node its direct loop, and checks each write of a grant at the moment when it has landed."""
        disk, volume = node.filesystem.volume.device.disk, node.filesystem.volume
        write = disk.write

        async def checked(offset, buffers, *, flush=False):
            data = b"".join(buffers)
            granted = isinstance(buffers[0], memoryview) and isinstance(buffers[0].obj, bytes)
            await write(offset, buffers, flush=flush)
            for at in range(0, len(data), BLOCK):
                magic, block, serial = TAG.unpack_from(data, at)
                if magic != b"data":
                    continue
                self.landed.add((block, serial))
                self.places[block] = offset + at
                inode = volume.inodes.by_number.get(self.ino)
                if not granted:
                    continue
                if inode is None or inode.glock.state != EX or inode.extents is None:
                    raise ViolationError(f"GFS-38 slot {node.slot} writes block {block} without the glock")
                if inode.extents.places(block, 1)[0][1] != (offset + at) // BLOCK:
                    raise ViolationError(f"GFS-38 slot {node.slot} writes block {block}, which the file has given up")

        async def from_the_cache(writes, may_go_on):
            """A commit writes cached data, whose buffers can look like those of a grant."""
            return await in_order([(at, [*map(bytes, buffers)], flush) for at, buffers, flush in writes], may_go_on)

        in_order, disk.write_in_order, disk.write = disk.write_in_order, from_the_cache, checked
        self.pumps[node] = SimulatedPump(node.world, node.filesystem, threads=node.slot != 1)

    def range(self):
        return self.rng.choice(BUSY) + self.rng.randrange(8), self.rng.randrange(1, 5)

    async def change(self, node, first, count, serial, call):
        change = Change(serial, node.slot, self.tick())
        for block in range(first, first + count):
            self.changes[block].append(change)
        await call
        change.ended = self.tick()
        return change

    def check(self, first, count, data, begun):
        for block in range(first, first + count):
            found = data[(block - first) * BLOCK : (block - first + 1) * BLOCK].ljust(BLOCK, b"\0")
            newest = max(each.begun for each in self.changes[block] if each.ended < begun)
            allowed = [each.serial for each in self.changes[block] if each.ended >= newest]
            if not any(found == (content(block, serial) if serial else bytes(BLOCK)) for serial in allowed):
                raise ViolationError(f"GFS-39 block {block} has {TAG.unpack_from(found)}, and not one of {allowed}")

    # --- requests ----------------------------------------------------------------------------------------------------

    async def request(self, node, handle, offset, size, data=None):
        filesystem = node.filesystem
        found = await self.pumps[node].call(p.READ if data is None else p.WRITE, handle, offset, size, data)
        if found is not PASSED_ON:
            self.admitted += 1
            return found
        if data is None:
            return b"".join(await filesystem.read(self.ino, handle, offset, size))
        written = await filesystem.write(
            self.ino, handle, offset, data, append=False, from_cache=False, kill_suidgid=False
        )
        assert written == size
        return None

    async def write(self, node, handle, *, direct):
        (first, count), serial = self.range(), self.tick()
        data = b"".join(content(block, serial) for block in range(first, first + count))
        request = self.request(node, handle, first * BLOCK, len(data), data)
        change = await self.change(node, first, count, serial, request)
        for block in range(first, first + count) if direct else ():
            alone = all(each is change or each.ended < change.begun for each in self.changes[block])
            if alone and (block, serial) not in self.landed:
                raise ViolationError(f"GFS-40 the write of block {block} has returned before it reached the device")
        return first, count

    async def read(self, node, handle):
        (first, count), begun = self.range(), self.tick()
        self.check(first, count, await self.request(node, handle, first * BLOCK, count * BLOCK), begun)

    async def sync(self, node, handle):
        begun = self.tick()
        if await self.pumps[node].call(p.FSYNC, handle) is PASSED_ON:
            await node.filesystem.fsync(self.ino, handle, data_only=True)
        ended = self.tick()
        for changes in self.changes:
            for each in changes:
                if each.slot == node.slot and each.ended < begun:
                    each.synced = min(each.synced, ended)

    # --- programs ----------------------------------------------------------------------------------------------------

    async def guest(self, node, handle, steps):
        for _ in range(steps):
            choice = self.rng.random()
            if choice < 0.5:
                await self.write(node, handle, direct=True)
            elif choice < 0.95:
                await self.read(node, handle)
            else:
                await self.sync(node, handle)

    async def disturb(self, node, steps):
        filesystem, rng, world = node.filesystem, self.rng, node.world
        for _ in range(steps):
            await world.sleep_until(world.now() + rng.randrange(3000))
            kind = rng.choice(("punch", "punch", "truncate", "cache", "cache", "other"))
            flags = O_RDWR | (0 if kind == "cache" else O_DIRECT)
            handle = (await filesystem.open(self.ino, flags, ME)).handle
            if kind == "punch":
                first, count = self.range()
                call = filesystem.fallocate(self.ino, handle, first * BLOCK, count * BLOCK, rng.choice((PUNCH, ZERO)))
                await self.change(node, first, count, 0, call)
            elif kind == "truncate":
                first = rng.choice(BUSY[1:]) + 4
                await self.change(node, first, BLOCKS - first, 0, self.cut(filesystem, first))
            elif kind == "cache":
                for _ in range(3):
                    await (self.read(node, handle) if rng.random() < 0.7 else self.write(node, handle, direct=False))
            else:
                await self.use_free_blocks(node)
            await filesystem.release(self.ino, handle, None)

    async def cut(self, filesystem, blocks):
        """Truncates the image. Later writes extend it again, and blocks behind its end count as zeros."""
        await filesystem.setattr(self.ino, Changes(size=blocks * BLOCK), None, ME)

    async def use_free_blocks(self, node):
        filesystem, name = node.filesystem, b"other%d" % self.tick()
        entry, opened = await filesystem.create(ROOT, name, 0o644, O_RDWR, ME)
        await filesystem.write(entry.ino, opened.handle, 0, OTHER, append=False, from_cache=False, kill_suidgid=False)
        await filesystem.fsync(entry.ino, opened.handle, data_only=False)
        self.others[name] = self.tick()
        await filesystem.release(entry.ino, opened.handle, None)

    async def open(self, node):
        await node.filesystem.lookup(ROOT, b"image", ME)
        return (await node.filesystem.open(self.ino, O_RDWR | O_DIRECT, ME)).handle

    def lose(self, node):
        """The changes of a killed node that it has not synced may have happened or not."""
        for changes in self.changes:
            for each in changes:
                if each.slot == node.slot and each.synced == inf:
                    each.ended = inf


async def play(cluster, rng, steps):
    await cluster.begin()
    image, first = Image(cluster, rng), cluster.nodes[0]
    entry = await first.filesystem.mknod(ROOT, b"image", 0o100644, 0, ME)
    image.ino = entry.ino
    await first.filesystem.setattr(entry.ino, Changes(size=BLOCKS * BLOCK), None, ME)
    await first.filesystem.sync()
    tasks, handles = {}, {}
    for node in cluster.nodes:
        image.watch(node)
        handles[node] = await image.open(node)
    guests = cluster.nodes[: rng.choice((1, 1, 2))]
    for node in cluster.nodes:
        programs = [image.guest(node, handles[node], steps) for _ in range(8 if node in guests else 0)]
        tasks[node] = [node.world.spawn(each, "program") for each in (*programs, image.disturb(node, steps // 10))]
    if rng.random() < 0.5:
        await cluster.world.sleep_until(cluster.world.now() + rng.randrange(300 * steps))
        image.lose(first)
        await cluster.recover(cluster.kill(first), [])
        del tasks[first]
    for task in (task for each in tasks.values() for task in each):
        await task
    for node in tasks:
        begun = image.tick()
        image.check(0, BLOCKS, await image.request(node, handles[node], 0, BLOCKS * BLOCK), begun)
    await cluster.unmount()
    await cluster.check()
    return image.admitted


def run(seed, steps=60, story=None):
    """Raises ViolationError with the seed. `operations` counts the requests that went past the filesystem."""
    with cluster_of(seed) as (cluster, rng):
        cluster.story = story
        try:
            admitted = cluster.world.run(play(cluster, rng, steps))
        except ViolationError as error:
            raise ViolationError(f"{error} (seed {seed})") from error
    return {"seed": seed, "operations": admitted, "blasts": cluster.manager.blasts}
