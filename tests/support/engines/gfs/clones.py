"""Files that share blocks, on three mounts, against a model: at each read, after a kill, and after a power loss.

Programs on all mounts clone, write, map, punch, zero, cut and remove five files at the same time. One program uses a
file at a time, so each file has one history. On every third seed the disk is almost full, and on every fourth the
files count for quotas. On two seeds of five, whole clones are prepared while their sources change (GFS-158). One mount
is killed. Then the log of the device is cut as in `gfs_crash`:

  * a read returns exactly the model's bytes, so no change of one file shows in another (GFS-67);
  * after a crash or ENOSPC, each byte is that of the version that was synced last, or of a later one (GFS-70, GFS-71);
  * the clone of a whole file is complete or empty, also after a crash or ENOSPC (GFS-154);
  * fsck finds nothing, so the counts are right (GFS-68, GFS-69), and the removal of all files frees all their blocks.
"""

from contextlib import suppress
from errno import ENOSPC, EOPNOTSUPP
from random import Random
from unittest.mock import patch

from corral.api.gfs import FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE, O_DIRECT, O_RDWR, ROOT, Changes
from corral.fuse import protocol as p
from corral.gfs.ops import sharing
from corral.gfs.space import families
from tests.support.engines.direct_pump import PASSED_ON, SimulatedPump
from tests.support.engines.gfs.crash import (
    HOW,
    SECTOR,
    ViolationError,
    before_flush,
    crash_image,
    forget_removed,
    power_lost,
    second_crash,
    survey,
)
from tests.support.engines.gfs.nodes import ME, NODES, cluster_of, sleep
from tests.support.engines.gfs.thin import after_power_loss
from tests.support.gfs.world import BLOCK, used_disk

DISK_BLOCKS = 4096
FILE_BLOCKS = 24
NAMES = [b"f%d" % number for number in range(5)]
CUTS = 16
PUNCH = FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE


class History:
    """The versions of one file, each with the length of the device's log before its change began."""

    def __init__(self, name, log):
        self.name, self.log = name, log
        self.versions = [(0, b"")]
        self.synced = [(0, 0)]  # From this length of the log on, no earlier version may come back.
        self.user = None
        self.whole_clones = []

    @property
    def content(self):
        return self.versions[-1][1]

    def begin(self, content):
        self.versions.append((len(self.log), bytes(content)))

    def possible(self, cut):
        least = max(index for at, index in self.synced if at <= cut)
        return [content for at, content in self.versions[least:] if at <= cut]

    def is_whole_clone(self, version):
        return any(version is each for each in self.whole_clones)

    def check(self, found, versions, promise):
        sizes = [len(each) for each in versions]
        if not min(sizes) <= len(found) <= max(sizes):
            raise ViolationError(
                f"{promise} {self.name!r} has {len(found)} bytes, and its versions {sorted(set(sizes))}"
            )
        if found and found not in versions and all(self.is_whole_clone(each) for each in versions if each):
            raise ViolationError(f"GFS-154 {self.name!r} has {len(found)} bytes, which are no whole clone")
        for at in range(0, len(found), SECTOR):
            sector = found[at : at + SECTOR]
            if not any(each.startswith(sector, at) for each in versions):
                for place, byte in enumerate(sector, at):
                    if all(each[place : place + 1] != bytes([byte]) for each in versions):
                        raise ViolationError(f"{promise} {self.name!r} has the byte {byte} at {place}, as no version")


def overlaid(content, offset, data):
    return content[:offset].ljust(offset, b"\0") + data + content[offset + len(data) :]


class Opened:
    """One file while one program has it open on one mount."""

    def __init__(self, play, node, history):
        self.play, self.rng, self.history = play, play.rng, history
        self.filesystem, self.pump = node.filesystem, play.pumps[node.world]
        self.ino = self.handle = 0

    async def open(self, flags=O_RDWR):
        try:
            self.ino = (await self.filesystem.lookup(ROOT, self.history.name, ME)).ino
        except FileNotFoundError:
            self.ino = (await self.filesystem.mknod(ROOT, self.history.name, 0o100644, 0, ME)).ino
        self.handle = (await self.filesystem.open(self.ino, flags, ME)).handle
        return self

    async def close(self):
        await self.filesystem.release(self.ino, self.handle, None)
        self.filesystem.forget(self.ino, 1)

    async def content(self):
        return b"".join(await self.filesystem.read(self.ino, self.handle, 0, 1 << 20))

    async def compare(self):
        self.history.check(await self.content(), [self.history.content], "GFS-67")

    async def adopt(self, versions, promise):
        """Takes the content that a failed or partial change has left as the next version."""
        found = await self.content()
        self.history.check(found, versions, promise)
        self.history.begin(found)

    async def change(self, content, call, whole=None):
        """Makes a call that gives the file this content, if it returns `whole`."""
        before = self.history.content
        self.history.begin(content)
        try:
            if await call == whole:
                return
        except OSError as error:
            if error.errno != ENOSPC or not self.play.is_full:
                raise
        self.play.refused += 1
        await self.adopt([before, content], "CLONES-FULL")

    def range(self, *, aligned=False):
        first, count = self.rng.randrange(FILE_BLOCKS) * BLOCK, self.rng.choice([1, 1, 2, 3, 9]) * BLOCK
        if aligned or self.rng.random() < 0.5:
            return first, count
        return first + self.rng.randrange(BLOCK), self.rng.randrange(1, count)

    def data(self, length):
        """Returns bytes that differ from those of the last writes, and from block to block. None of them is 255."""
        self.play.writes += 1
        return (bytes((self.play.writes * 7 + at) % 254 + 1 for at in range(5)) * (length // 5 + 1))[:length]

    def put(self, offset, data, *, append=False, from_cache=False):
        return self.filesystem.write(
            self.ino, self.handle, offset, data, append=append, from_cache=from_cache, kill_suidgid=False
        )

    async def write(self):
        content, (offset, length), kind = self.history.content, self.range(), self.rng.randrange(6)
        append, mapped = kind == 0 and len(content) < FILE_BLOCKS * BLOCK, kind == 1 and offset + length <= len(content)
        data = self.data(FILE_BLOCKS * BLOCK - offset if not content and offset < 20 * BLOCK else length)
        written = overlaid(content, len(content) if append else offset, data)
        await self.change(written, self.put(offset, data, append=append, from_cache=mapped), len(data))

    async def write_directly(self):
        """Sends requests to the direct loop first. The later ones find the grant of the first."""

        async def request(offset, data):
            if await self.pump.call(p.WRITE, self.handle, offset, len(data), data) is PASSED_ON:
                return await self.put(offset, data)
            return len(data)

        offset, length = self.range(aligned=True)
        for _ in range(3):
            data = self.data(length)
            await self.change(overlaid(self.history.content, offset, data), request(offset, data), length)
            offset = self.rng.choice([offset, self.range(aligned=True)[0]])

    async def truncate(self):
        size = self.rng.choice([0, self.range()[0], self.range()[0]])

        async def call():
            await self.filesystem.setattr(self.ino, Changes(size=size), self.handle, ME)

        await self.change(self.history.content[:size].ljust(size, b"\0"), call())

    async def fallocate(self):
        content, (offset, length) = self.history.content, self.range()
        mode = self.rng.choice([PUNCH, PUNCH, PUNCH, FALLOC_ZERO_RANGE, FALLOC_ZERO_RANGE | FALLOC_KEEP_SIZE, 0])
        size = len(content) if mode & FALLOC_KEEP_SIZE else max(len(content), offset + length)
        changed = overlaid(content, offset, bytes(length)) if mode else content.ljust(size, b"\0")
        await self.change(changed[:size], self.filesystem.fallocate(self.ino, self.handle, offset, length, mode))

    async def clone_from(self, source):
        rng, content = self.rng, self.history.content
        start = rng.choice([0, 0, self.range(aligned=True)[0]])
        offset = rng.choice([start, len(content) + -len(content) % BLOCK, self.range(aligned=True)[0]])
        length = rng.choice([1 << 40, 1 << 40, self.range()[1]]) if offset < FILE_BLOCKS * BLOCK else 0
        data = source.history.content[start : start + length]
        self.history.begin(overlaid(content, offset, data) if data else content)
        try:
            count = await self.filesystem.clone(source.handle, start, self.handle, offset, length, kill_suidgid=False)
        except OSError as error:
            if error.errno != EOPNOTSUPP and (error.errno != ENOSPC or not self.play.is_full):
                raise
            self.history.versions[-1] = (self.history.versions[-1][0], content)
        else:
            assert 0 < count <= len(data)
            self.play.clones += 1
            self.history.versions[-1] = (self.history.versions[-1][0], overlaid(content, offset, data[:count]))

    async def clone_whole(self, source):
        content = bytes(bytearray(source.history.content))  # This object stands for this version only.
        self.history.whole_clones.append(content)
        call = self.filesystem.clone_whole(source.handle, self.handle, kill_suidgid=False)
        await self.change(content, call, len(content))
        self.play.clones += 1

    async def prepare_beside(self, source, write):
        """Prepares a whole clone while its source changes, and abandons or finishes it."""

        async def prepare():
            try:
                while not await self.filesystem.prepare_whole(source.handle, self.handle):
                    pass
            except OSError as error:
                if error.errno != ENOSPC or not self.play.is_full:
                    raise

        async def read():
            """The checks of the pump judge these reads, which the writes must wait for."""
            for _ in range(self.rng.randrange(12)):
                offset, length = self.range(aligned=True)
                if await self.pump.call(p.READ, source.handle, offset, length) is PASSED_ON:
                    await self.filesystem.read(source.ino, source.handle, offset, length)

        for _ in range(self.rng.choice([1, 2, 3])):
            tasks = [self.filesystem.volume.world.spawn(each(), each.__name__) for each in (prepare, read)]
            for _ in range(self.rng.randrange(5)):
                await self.rng.choice([write, write, write, source.truncate, source.fallocate, source.sync])()
            for task in tasks:
                await task
        await self.compare()
        if self.rng.random() < 0.8:
            await self.clone_whole(source)
            await self.compare()

    async def sync(self):
        await self.filesystem.fsync(self.ino, self.handle, data_only=self.rng.random() < 0.5)
        self.history.synced.append((len(self.history.log), len(self.history.versions) - 1))


class Play:
    def __init__(self, cluster, rng, *, is_full, has_quotas, prepares=False):
        self.cluster, self.rng, self.is_full = cluster, rng, is_full
        self.histories = [History(name, cluster.disk.log) for name in NAMES]
        self.has_quotas, self.prepares = has_quotas, prepares
        self.pumps = {}
        self.writes = self.clones = self.refused = self.operations = 0

    def prepare(self, node):
        node.filesystem.clones.least = 1
        self.pumps[node.world] = SimulatedPump(node.world, node.filesystem, threads=node.slot != 1)

    async def program(self, node, steps):
        rng = self.rng
        for _ in range(steps):
            while len(unused := [each for each in self.histories if each.user is None]) < 2:
                await sleep(node.world, 40)
            used = rng.sample(unused, rng.choice([1, 1, 2]))
            used.sort(key=lambda each: -len(each.content) if rng.random() < 0.8 else 0)
            for each in used:
                each.user = node
            try:
                await (self.change(node, *used) if len(used) == 1 else self.clone(node, *used))
            except OSError as error:  # There is no block for the dinode of a removed file.
                if error.errno != ENOSPC or not self.is_full:
                    raise
            for each in used:
                each.user = None
            self.operations += 1

    async def change(self, node, history):
        direct = self.rng.random() < 0.3
        file = await Opened(self, node, history).open(O_RDWR | O_DIRECT * direct)
        for _ in range(self.rng.randrange(1, 4)):
            await self.rng.choice(
                [file.write_directly if direct else file.write] * 4 + [file.truncate, file.fallocate, file.fallocate]
            )()
        await self.finish(file)
        if self.rng.random() < 0.15:
            await self.remove(node, history)

    async def clone(self, node, origin, history):
        """Clones a file that may have just been written, and often changes both files before any commit."""
        rng, direct = self.rng, self.rng.random() < 0.3
        source = await Opened(self, node, origin).open(O_RDWR | O_DIRECT * direct)
        write = source.write_directly if direct else source.write
        try:
            if rng.random() < 0.4:
                await self.remove(node, history)
            target = await Opened(self, node, history).open()
        except OSError:
            await source.close()
            raise
        if rng.random() < 0.5 or not origin.content:
            await write()
        if self.prepares and not history.content:
            await target.prepare_beside(source, write)
        else:
            await (target.clone_whole if not history.content and rng.random() < 0.5 else target.clone_from)(source)
        for _ in range(rng.choice([0, 0, 2, 5])):
            await rng.choice(
                [write, write, target.write, target.truncate, target.fallocate, target.sync, source.sync]
            )()
        await self.finish(target)
        await self.finish(source)

    async def finish(self, file):
        if self.rng.random() < 0.4:
            await file.sync()
        if self.rng.random() < 0.5:
            await file.compare()
        await file.close()

    async def remove(self, node, history):
        history.begin(b"")
        with suppress(FileNotFoundError):
            await node.filesystem.unlink(ROOT, history.name, ME)
        await forget_removed(node.filesystem)

    async def fill(self, filesystem, spare):
        """Reserves all space but about `spare` blocks."""
        entry, opened = await filesystem.create(ROOT, b"ballast", 0o644, O_RDWR, ME)
        free = (await filesystem.statfs()).blocks_free
        await filesystem.fallocate(entry.ino, opened.handle, 0, (free - spare) * BLOCK, FALLOC_KEEP_SIZE)
        await filesystem.release(entry.ino, opened.handle, None)

    async def each_file(self, look):
        node = self.rng.choice([node for node in self.cluster.nodes if node.world.alive])
        for history in self.histories:
            history.user = None
            try:
                file = await Opened(self, node, history).open()
            except OSError as error:
                if error.errno != ENOSPC:
                    raise
                history.check(b"", history.possible(len(history.log)), "CLONES-KILL")
                history.begin(b"")
                continue
            await look(file)
            await file.close()

    async def run(self, steps):
        """Returns the length of the log when the programs began."""
        cluster, rng, log = self.cluster, self.rng, self.cluster.disk.log
        await cluster.begin()
        for node in cluster.nodes:
            self.prepare(node)
        if self.has_quotas:
            await cluster.nodes[0].filesystem.switch_quotas(on=True)
        if self.is_full:
            await self.fill(cluster.nodes[0].filesystem, rng.randrange(30, 90))
        await cluster.nodes[0].filesystem.sync()
        begun = len(log)
        await self.together([cluster.nodes[0], *cluster.nodes], steps)
        victim = rng.choice(cluster.nodes)
        victim.world.spawn(self.program(victim, 1000), "program")
        await sleep(cluster.world, rng.randrange(50, 1500))
        await cluster.recover(cluster.kill(victim), [])
        await self.each_file(lambda file: file.adopt(file.history.possible(len(log)), "CLONES-KILL"))
        survivors = [node for node in cluster.nodes if node is not victim]
        await self.together(survivors, steps // 2)
        await self.each_file(Opened.compare)
        for history in self.histories:
            await self.remove(rng.choice(survivors), history)
        await cluster.unmount()
        await cluster.check()
        for node in survivors:
            if node.filesystem.volume.counts.get("reclaim_failed"):
                raise ViolationError(f"GFS-69 slot {node.slot} could not free a removed file")
        return begun

    async def together(self, nodes, steps):
        for task in [node.world.spawn(self.program(node, steps), "program") for node in nodes]:
            await task

    def check_after_cut(self, cut, files):
        for history in self.histories:
            history.check(files.get(b"/" + history.name, b""), history.possible(cut), "CLONES-CRASH")


def newest_overtakes(base, log, cut, rng):
    """Returns the disk after a power loss, as `after_power_loss` chooses it."""
    flushed = max((covered for kind, covered, _ in log[:cut] if kind == "flush"), default=0)
    durable = crash_image(base, [*log[:flushed], ("flush", flushed, b"")], flushed + 1, rng)
    return after_power_loss(durable, [entry for entry in log[flushed:cut] if entry[0] == "write"], rng)


def parked_in(cluster):
    return sum(node.filesystem.volume.counts["parked"] for node in cluster.nodes)


def run(seed, steps=12, cuts=CUTS, story=None):
    """Raises ViolationError with the seed and the cut. With `cuts` None, the power fails before every flush."""
    with (
        cluster_of(seed) as (cluster, rng),
        patch.object(sharing, "UNIT", Random(seed).choice([1, 4, 4, 256])),
        patch.object(families, "FAMILIES_MAX", seed % 2 * 1024),
    ):
        cluster.disk = used_disk(cluster.world, DISK_BLOCKS)
        base = bytearray(cluster.disk.content)
        cluster.disk.log = log = []
        cluster.story, cluster.story_time = story, log.__len__
        play = Play(cluster, rng, is_full=seed % 3 == 2, has_quotas=seed % 4 == 1, prepares=seed % 5 > 2)
        try:
            begun = cluster.world.run(play.run(steps))
        except ViolationError as error:
            raise ViolationError(f"{error} (seed {seed}, no power lost)") from error
        moments = sorted({before_flush(log, at) for at in range(begun, len(log))})
        chosen = moments if cuts is None else sorted(rng.sample(moments, cuts))
        for cut in chosen:
            fail = second_crash if rng.random() < 0.1 else newest_overtakes
            with power_lost(seed, log, cut, story, HOW.get(fail, "")):
                play.check_after_cut(cut, survey(fail(base, log, cut, rng), rng.randrange(NODES))[1])
    return {
        "seed": seed,
        "cuts": len(chosen),
        "operations": play.operations,
        "clones": play.clones,
        "refused": play.refused,
        "parked": parked_in(cluster),
    }
