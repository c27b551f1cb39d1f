"""Clones that are made together have one moment, and keep no writer waiting beyond their limit (GFS-205)."""

from asyncio import CancelledError
from contextlib import suppress
from errno import ENOSPC
from itertools import chain, count, takewhile
from random import Random

import pytest

from corral.api.gfs import FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, O_DIRECT, O_RDONLY, O_RDWR, ROOT
from corral.api.moments import Together, digest_of
from corral.base.time import SECOND
from corral.fuse import protocol as p
from corral.gfs.disk import extent
from corral.gfs.locking.glock import EX
from corral.gfs.ops import moments
from corral.gfs.ops.clones import Clones
from tests.support.engines.direct_pump import PASSED_ON, SimulatedPump
from tests.support.engines.gfs.crash import crash_image, forget_removed, survey
from tests.support.engines.gfs.nodes import ME, Cluster, cluster_of, sleep
from tests.support.forms import sized
from tests.support.gfs.world import BLOCK, World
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


# --- a full disk, and a crash -----------------------------------------------------------------------------------------

# These are a file inside its dinode, one that is copied, and two that are shared. Each second block is a hole.
CONTENTS = {
    b"note": b"note",
    b"small": b"s" * BLOCK + bytes(BLOCK) + b"end",
    b"image": b"".join(b"%4096d" % block + bytes(BLOCK) for block in range(6)) + b"end",
    b"other": b"".join(b"%-4096d" % block + bytes(BLOCK) for block in range(6)) + b"end",
}


@pytest.fixture
def small_nodes(monkeypatch):
    monkeypatch.setattr(extent, "ROOT_ITEMS", 3)
    monkeypatch.setattr(extent, "NODE_ITEMS", 4)


def write(filesystem, handle, content):
    return filesystem.write(0, handle, 0, content, append=False, from_cache=False, kill_suidgid=False)


class Draft:
    """Two mounts. The first has opened the files of CONTENTS, and a target for each."""

    def __init__(self):
        self.cluster = cluster = Cluster(World(), Random(1))
        self.world, self.run, cluster.commit_ns = cluster.world, cluster.world.run, SECOND
        self.run(cluster.begin(2))
        self.here, self.there = (node.filesystem for node in cluster.nodes)
        self.here.clones.least = 4 * BLOCK
        self.request = self.run(self._open(self.here))

    async def _open(self, here):
        top, pairs, entries = (await here.mkdir(ROOT, b"top", 0o755, ME)).ino, [], []
        for name, content in CONTENTS.items():
            entry, file = await here.create(top, name, 0o644, O_RDWR, ME)
            await write(here, file.handle, content)
            for hole in range(BLOCK, len(content), 2 * BLOCK):
                await here.fallocate(0, file.handle, hole, BLOCK, FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE)
            pairs.append((file.handle, (await here.create(ROOT, name, 0o644, O_RDWR, ME))[1].handle))
            entries.append((top, name, entry.ino))
        await here.sync()
        return Together(pairs, [top], digest_of(entries), 0)

    async def fill(self):
        """The second mount takes all blocks. Returns names that have one block each."""
        there, names = self.there, [b"%d" % number for number in range(60)]
        for name in names:
            await there.mknod(ROOT, name, 0o100644, 0, ME)
        handle, at = (await there.create(ROOT, b"filler", 0o644, O_RDWR, ME))[1].handle, 0
        for size in (512, 32, 1):
            with suppress(OSError):
                while True:
                    await there.fallocate(0, handle, at * BLOCK, size * BLOCK, 0)
                    at += size
        with suppress(OSError):
            while True:
                await there.tmpfile(ROOT, 0o644, O_RDWR, ME)
        return names

    async def remove(self, *names):
        for name in names:
            await self.there.unlink(ROOT, name, ME)
        await forget_removed(self.there)

    async def read(self, *path):
        """Reads on the second mount, which would wait for a hold that is left."""
        parent = (await self.there.lookup(ROOT, path[0], ME)).ino if path[1:] else ROOT
        ino, handle = await opened(self.there, parent, path[-1], O_RDONLY)
        content = b"".join(await self.there.read(ino, handle, 0, 1 << 20))
        await self.there.release(ino, handle, None)
        return content

    def clones(self):
        assert {name: self.run(self.read(b"top", name)) for name in CONTENTS} == CONTENTS
        return {name: self.run(self.read(name)) for name in CONTENTS}

    def end(self):
        self.run(self.cluster.unmount())
        self.run(self.cluster.check())


@pytest.mark.interpreted
def test_a_lack_of_space_at_any_step_leaves_all_targets_empty(small_nodes):
    draft, failures = Draft(), []
    for name in draft.run(draft.fill()):
        try:
            draft.run(draft.here.clone_together(draft.request))
            break
        except OSError as error:
            failures.append(error.errno)
        assert not any(draft.clones().values()), "GFS-205"
        draft.run(draft.remove(name))
    assert (draft.clones(), set(failures), len(failures) > 10) == (CONTENTS, {ENOSPC}, True)
    draft.end()


@pytest.mark.interpreted
def test_a_snapshot_that_has_waited_for_space_has_the_moment_of_its_last_attempt(small_nodes):
    draft = Draft()
    names, deletions, changed = draft.run(draft.fill()), draft.there.volume.deletions, {b"note": b"NOTE"}
    draft.run(draft.remove(*names[:8]))
    deletions.has_releases = lambda: True  # The second mount announces space.
    deletions.show()
    call = draft.world.spawn(draft.here.clone_together(draft.request), "snapshot")
    draft.run(sleep(draft.world, 3 * SECOND))
    draft.run(write(draft.here, draft.request.pairs[0][0], changed[b"note"]))
    assert not call.done(), "GFS-186"
    draft.run(draft.remove(*names[8:]))
    draft.run(sleep(draft.world, SECOND))
    assert call.done(), "GFS-186"
    assert {name: draft.run(draft.read(name)) for name in CONTENTS} == CONTENTS | changed, "GFS-205"
    draft.end()


@pytest.mark.interpreted
def test_emptied_clones_are_prepared_again_before_the_next_hold(small_nodes, monkeypatch):
    async def fails_once(clones, original, writer, *, fill=Clones.fill, **options):
        filled.append(writer.preparation)
        if len(filled) == len(CONTENTS):
            raise OSError(ENOSPC, "no space left")
        await fill(clones, original, writer, **options)

    async def notes_work(clones, original, writer, advance=Clones.advance):
        is_ready.append(writer.preparation is not None and writer.preparation.is_ready)
        return await advance(clones, original, writer)

    draft, filled, is_ready = Draft(), [], []
    monkeypatch.setattr(Clones, "fill", fails_once)
    monkeypatch.setattr(Clones, "advance", notes_work)
    draft.run(draft.here.clone_together(draft.request))
    assert (is_ready[-2:], draft.clones()) == ([True, True], CONTENTS)


def crashed_at(number):
    """Kills the first mount before this write of a snapshot that commits at each step. The second one recovers it,
    and removes the targets. Returns the finished ones, or None if there are fewer writes."""

    async def snapshot():
        journal = draft.here.volume.journal
        journal.wait_for_room = journal.commit
        await draft.here.clone_together(draft.request)
        await draft.here.sync()

    def kills(_offset):
        if next(writes) == number:
            failed.extend(cluster.kill(node))
            images.append(crash_image(base, log, len(log), Random(number)))
        return bool(failed)

    draft, writes, failed, images = Draft(), count(), [], []
    cluster, node, disk = draft.cluster, draft.cluster.nodes[0], draft.here.volume.device.disk
    base, log = bytearray(disk.content), []
    disk.log, disk.fail_writes = log, kills
    node.world.spawn(snapshot(), "snapshot")
    draft.run(sleep(draft.world, SECOND // 2))
    if not failed:
        return None
    draft.run(cluster.recover(failed, []))
    clones = draft.clones()
    _, unpowered = survey(images[0], number % 2)  # This is the disk if the array has lost its cache too.
    for name, content in CONTENTS.items():
        assert {clones[name], unpowered[b"/" + name]} <= {b"", content}, "GFS-154"
        assert unpowered[b"/top/" + name] == content
    draft.run(draft.remove(*CONTENTS))
    assert {name: draft.run(draft.read(b"top", name)) for name in CONTENTS} == CONTENTS
    draft.end()
    return [name for name in CONTENTS if clones[name]]


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_crash_at_any_write_leaves_each_target_empty_or_complete(small_nodes):
    finished = list(takewhile(lambda each: each is not None, map(crashed_at, count())))
    assert len(set(map(len, finished))) > 2
