"""Clones that are made together have one moment, and keep no writer waiting beyond their limit (GFS-205)."""

from asyncio import CancelledError
from itertools import chain, count

import pytest

from corral.api.gfs import O_DIRECT, O_RDONLY, O_RDWR, ROOT
from corral.api.moments import Together, digest_of
from corral.fuse import protocol as p
from corral.gfs.locking.glock import EX
from corral.gfs.ops import moments
from tests.support.engines.direct_pump import PASSED_ON, SimulatedPump
from tests.support.engines.gfs.nodes import ME, cluster_of, sleep
from tests.support.forms import sized
from tests.support.gfs.world import BLOCK
from tests.support.plants import source
from tests.support.plants.beside import caught_by

MOUNTS = (0, 0, 0, 0, 1, 0, 2, 0)  # Each file has the mount of its writer.
FILES = len(MOUNTS)
MIXED, DIRECT = slice(0, FILES, 2), slice(1, FILES, 2)
SNAPSHOTS = 6


async def opened(filesystem, parent, name, flags):
    ino = (await filesystem.lookup(parent, name, ME)).ino
    return ino, (await filesystem.open(ino, flags, ME)).handle


class Directory:
    """Two programs write the number of their round into their files, in their order. The first one then moves a name
    with that number to the other directory. The second one writes only under grants. Mount 0 makes the snapshots."""

    def __init__(self, cluster, rng):
        self.cluster, self.rng, self.numbers = cluster, rng, count()
        self.here, self.files, self.writes, self.is_running = None, [], 0, True

    async def make(self):
        await self.cluster.begin()
        here = self.here = self.cluster.nodes[0].filesystem
        here.clones.least = self.rng.choice([1, 1 << 20])
        self.top = (await here.mkdir(ROOT, b"top", 0o755, ME)).ino
        self.places = self.top, (await here.mkdir(self.top, b"below", 0o755, ME)).ino
        await here.mknod(self.top, b"round 0", 0o100644, 0, ME)
        for index in self.rng.sample(range(FILES), FILES):
            await here.mknod(self.top, b"%d" % index, 0o100644, 0, ME)
        pumps = [SimulatedPump(node.world, node.filesystem) for node in self.cluster.nodes]
        for index, slot in enumerate(MOUNTS):
            filesystem = self.cluster.nodes[slot].filesystem
            await filesystem.lookup(ROOT, b"top", ME)
            await filesystem.lookup(self.top, b"below", ME)
            flags = O_RDWR | (O_DIRECT if index else 0)
            self.files.append((filesystem, pumps[slot], *await opened(filesystem, self.top, b"%d" % index, flags)))
        await self.write_all(0)

    async def write_all(self, number, files=slice(None)):
        data = (b"%d" % number).ljust(2 * BLOCK)
        for filesystem, pump, ino, handle in self.files[files]:
            if await pump.call(p.WRITE, handle, 0, len(data), data) is PASSED_ON:
                await filesystem.write(ino, handle, 0, data, append=False, from_cache=False, kill_suidgid=False)
            self.writes += 1

    async def program(self, files):
        for number in count(1):
            await self.write_all(number, files)
            if files is MIXED:
                old, new = self.places[::-1] if number % 2 == 0 else self.places
                filesystem = self.rng.choice(self.cluster.nodes).filesystem
                await filesystem.rename(old, b"round %d" % (number - 1), new, b"round %d" % number, 0, ME)
            if not self.is_running:
                return

    async def entries(self):
        found = []
        for place in self.places:
            listed = await self.here.readdir(place, 0, 2, 1 << 16, plus=False)
            found += [(place, each.name, each.ino) for each in listed]
        return found

    async def pairs(self):
        found = []
        for index in range(FILES):
            await self.here.mknod(ROOT, name := b"clone-%d" % next(self.numbers), 0o100644, 0, ME)
            _, reader = await opened(self.here, self.top, b"%d" % index, O_RDONLY)
            found.append((reader, (await opened(self.here, ROOT, name, O_RDWR))[1]))
        return found

    async def snapshot(self):
        pairs = await self.pairs()
        for pair in self.rng.sample(pairs, 2):
            await self.here.prepare_whole(*pair)
        while True:
            entries = await self.entries()
            await sleep(self.cluster.world, self.rng.choice([1, 30, 1500]))
            moment = await self.here.clone_together(Together(pairs, [*self.places[::-1]], digest_of(entries), 0))
            if moment.files:
                break
        assert [size for size, _ in moment.files] == [2 * BLOCK] * FILES
        numbers = [int(b"".join(await self.here.read(0, writer, 0, 2 * BLOCK))) for _, writer in pairs]
        moved = [int(name[6:]) for _, name, _ in entries if name.startswith(b"round ")]
        assert len(moved) == 1, "GFS-205"
        for each in (numbers[MIXED] + moved, numbers[DIRECT]):
            assert each == sorted(each, reverse=True), "GFS-205"
            assert each[0] - each[-1] <= 1, "GFS-205"

    async def end(self, *programs):
        self.is_running = False
        for program in programs:
            await program
        await self.cluster.unmount()
        await self.cluster.check()


@pytest.mark.slow
def test_each_snapshot_is_a_state_that_the_directory_has_had():
    async def play(directory):
        await directory.make()
        programs = [directory.cluster.world.spawn(directory.program(each), "program") for each in (MIXED, DIRECT)]
        for _ in range(SNAPSHOTS):
            await directory.snapshot()
        assert directory.writes > FILES * SNAPSHOTS
        await directory.end(*programs)

    for seed in range(sized(3, 200)):
        with cluster_of(seed) as (cluster, rng):
            cluster.world.run(play(Directory(cluster, rng)))


@caught_by("GFS-205", test_each_snapshot_is_a_state_that_the_directory_has_had)
def test_plant_the_entries_are_not_compared(monkeypatch):
    source.rewrite(monkeypatch, moments.Hold, "_hold_all", "!= self._request.digest", "is None")


@caught_by("GFS-205", test_each_snapshot_is_a_state_that_the_directory_has_had)
def test_plant_grants_outlast_the_moment(monkeypatch):
    source.rewrite(monkeypatch, moments.Hold, "_hold_all", "await volume.grants.withdraw(file.number)", "pass")
    late = "await self._volume.grants.withdraw(reader.inode.number)"
    source.rewrite(monkeypatch, moments.Hold, "_clone_all", "await self._volume.throttle()", late)


@pytest.mark.parametrize("has_writer", [True, False])
def test_the_limit_ends_a_hold_only_if_it_keeps_a_change_waiting(monkeypatch, has_writer):
    """Another mount does not give up the last file."""

    async def play(directory):
        await directory.make()
        world, other = directory.cluster.world, directory.cluster.nodes[2].filesystem
        last = (await other.mknod(directory.top, b"last", 0o100644, 0, ME)).ino
        await directory.here.mknod(ROOT, b"target", 0o100644, 0, ME)
        _, reader = await opened(directory.here, directory.top, b"last", O_RDONLY)
        pairs = [*await directory.pairs(), (reader, (await opened(directory.here, ROOT, b"target", O_RDWR))[1])]
        request = Together(pairs, [*directory.places], digest_of(await directory.entries()), 10_000)
        await other.volume.hold(stuck := other.volume.inodes.known(last), EX)
        call = world.spawn(directory.here.clone_together(request), "snapshot")
        await sleep(world, 20_000)
        if has_writer:
            began = world.now()
            await directory.write_all(1)
            assert 10_000 <= world.now() - began < 20_000
        assert not call.done()
        other.volume.drop(stuck, EX)
        moment = await call
        assert (len(moment.files), moment.slow) == ((0, FILES) if has_writer else (FILES + 1, None))
        await directory.end()

    monkeypatch.setattr(moments, "LOOK", 1000)
    with cluster_of(1) as (cluster, rng):
        cluster.world.run(play(Directory(cluster, rng)))


@pytest.mark.slow
@pytest.mark.interpreted  # Only with the small limits of its seed does the call last for many steps.
def test_a_killed_caller_leaves_no_hold_and_no_damage():
    async def play(directory):
        await directory.make()
        here, sizes = directory.here, set()
        here.clones.least = 1
        for steps in range(0, 600, sized(60, 5)):
            await directory.write_all(steps)
            pairs = await directory.pairs()
            call = here.clone_together(Together(pairs, [*directory.places], digest_of(await directory.entries()), 0))
            call.send(None)
            await sleep(directory.cluster.world, steps)
            with pytest.raises(CancelledError):
                call.throw(CancelledError())
            sizes.add(sum(here.handles.get(writer).inode.size for _, writer in pairs))
            for handle in chain(*pairs):
                await here.release(0, handle, None)
        assert len(sizes) > 2
        await directory.end()

    with cluster_of(2) as (cluster, rng):
        cluster.world.run(play(Directory(cluster, rng)))
