"""An operation that lacks space hurries the deletions of all mounts, and waits for them (GFS-186, GFS-187)."""

from contextlib import suppress
from errno import EDQUOT, ENOSPC
from random import Random
from unittest import mock

import pytest

from corral.api.gfs import (
    FALLOC_KEEP_SIZE,
    FALLOC_PUNCH_HOLE,
    O_DIRECT,
    O_RDWR,
    RENAME_WHITEOUT,
    ROOT,
    XATTR_CREATE,
    Caller,
    Changes,
)
from corral.base.time import MILLISECOND, SECOND
from corral.gfs.cache.deletions import Deletions
from corral.gfs.disk.extentnode import END
from corral.gfs.ops import freeing, pacing
from corral.gfs.ops.content import Content
from corral.gfs.ops.sharing import Sharing
from corral.gfs.space.shortage import PATIENCE, Shortage
from tests.support.engines.gfs.nodes import ME, Cluster
from tests.support.gfs.aged import fallocate
from tests.support.gfs.clones import clone_whole, free
from tests.support.gfs.enginelocks import Engines
from tests.support.gfs.mounted import Mounted, fails
from tests.support.gfs.world import BLOCK, World
from tests.support.plants.beside import caught_by
from tests.support.plants.source import rewrite

pytestmark = pytest.mark.interpreted

RUNS = 20  # The snapshot frees its own blocks after so many shared runs.
OWN = 300
OLD, NEW = b"A" * BLOCK, b"N" * 40 * BLOCK
LONG = b"n" * 255


class Site:
    """Two mounts of a full filesystem. The first has a guest. Its image and its snapshot share the end, which a
    deletion releases first, because its search for exclusive blocks finds nothing here. Each step of that takes
    `step_ns`, and with its rests the deletion takes over 5 s. `prepare` gets the second mount while there is space."""

    def __init__(self, monkeypatch, *, left=0, step_ns=10 * MILLISECOND, engines=False, prepare=None):
        self.world = world = World()
        self.cluster = Cluster(world, Random(1), Engines(world) if engines else None)
        self.cluster.commit_ns = 5 * SECOND
        self.run = world.run
        self.run(self.cluster.begin(2))
        self.one, self.two = (node.filesystem for node in self.cluster.nodes)
        self.prepared = prepare and self.run(prepare(self.two))
        self.run(self._fill(left))

        async def slowly(*arguments, release=Sharing.release_step, **options):
            await world.sleep_until(world.now() + step_ns)
            return await release(*arguments, **options)

        async def stays_roomy(_pacing):
            """The totals of a mount lag behind the writes of other nodes."""

        monkeypatch.setattr(Sharing, "release_step", slowly)
        monkeypatch.setattr(Sharing, "find_exclusive", mock.AsyncMock(return_value=(END, [])))
        monkeypatch.setattr(pacing.Pacing, "_count_room", stays_roomy)
        monkeypatch.setattr(freeing, "TURN_STEPS", 1)
        for name, value in {"PACED_MIN": 1, "SLOWER": 100, "REST_MAX": SECOND}.items():
            monkeypatch.setattr(pacing, name, value)

    async def _fill(self, left):
        one, handles = self.one, {}
        for name in (b"image", b"snapshot", b"filler", b"log", b"guest"):
            flags = O_RDWR | O_DIRECT * (name == b"guest")
            handles[name] = (await one.create(ROOT, name, 0o100600, flags, ME))[1].handle
        image, snapshot, filler, log, self.guest = handles.values()
        await write(one, image, 0, OLD * (100 + 2 * RUNS))
        for block in range(100, 100 + 2 * RUNS, 2):
            await one.fallocate(0, image, block * BLOCK, BLOCK, FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE)
        one.clones.least = 0
        await one.clone(image, 0, snapshot, OWN * BLOCK, 1 << 30, kill_suidgid=False)
        kept = (await one.create(ROOT, b"kept", 0o100600, O_RDWR, ME))[1].handle
        await one.clone_whole(image, kept, kill_suidgid=False)
        await write(one, snapshot, 0, OLD * OWN)
        await write(one, log, 0, OLD)
        await one.fallocate(0, log, 0, (1 + left) * BLOCK, FALLOC_KEEP_SIZE)
        await write(one, self.guest, 0, OLD)
        size, at = 1024, 0
        while size:
            try:
                await one.fallocate(0, filler, at * BLOCK, size * BLOCK, 0)
                at += size
            except OSError:
                size //= 2
        with suppress(OSError):
            for number in range(100):  # These take the blocks that data cannot get.
                await one.mknod(ROOT, b"%d" % number, 0o100600, 0, ME)
        for handle in (image, snapshot, filler, log, kept):
            await one.release(0, handle, None)
        await one.sync()

    def wait(self, ns):
        self.run(self.world.sleep_until(self.world.now() + ns))

    def delete(self):
        ino = self.run(self.two.lookup(ROOT, b"snapshot", ME)).ino
        self.two.forget(ino, 1)
        self.run(write(self.one, self.guest, 0, OLD))
        self.run(self.one.unlink(ROOT, b"snapshot", ME))
        self.one.forget(ino, 1)
        self.wait(50 * MILLISECOND)
        assert self.one.volume.grants.by_file, "only a mount with guests rests"

    def open(self, fs, name, flags=0):
        ino = self.run(fs.lookup(ROOT, name, ME)).ino
        return ino, self.run(fs.open(ino, O_RDWR | flags, ME)).handle

    def read(self, fs, name, offset, size):
        ino, handle = self.open(fs, name)
        return b"".join(map(bytes, self.run(fs.read(ino, handle, offset, size))))

    def end(self):
        self.run(self.cluster.unmount())
        self.run(self.cluster.check())


def write(fs, handle, offset, data, *, append=False, from_cache=False):
    return fs.write(0, handle, offset, data, append=append, from_cache=from_cache, kill_suidgid=False)


async def whole(writing):
    assert await writing == len(NEW), "GFS-186: the write is short"


def begin(site, fs, kind):
    """Returns a call that needs space, and the place at which its file then has NEW."""
    name, offset = (b"image", 0) if kind.endswith(("copying", "mapped", "cut")) else (b"log", BLOCK)
    ino, handle = site.open(fs, name, O_DIRECT * kind.startswith("direct"))
    if kind == "fallocate":
        return fs.fallocate(ino, handle, offset, len(NEW), 0), None
    if kind == "cut":  # The second call must copy the last block.
        site.run(fs.setattr(ino, Changes(size=(100 + 2 * RUNS) * BLOCK - 1), handle, ME))
        return fs.setattr(ino, Changes(size=1 << 20), handle, ME), None
    call = write(fs, handle, offset, NEW, append=kind.endswith("append"), from_cache=kind == "mapped")
    return whole(call), (name, offset, len(NEW))


KINDS = ["buffered", "direct", "copying", "direct copying", "append", "direct append", "mapped", "fallocate", "cut"]


def succeeds(site, fs, kind):
    call, place = begin(site, fs, kind)
    site.delete()
    began = site.world.now()
    site.run(call)
    assert RUNS * 5 * MILLISECOND < site.world.now() - began < SECOND, "GFS-186"
    assert place is None or site.read(site.one if fs is site.two else site.two, *place) == NEW


@pytest.mark.parametrize("kind", KINDS)
def test_a_write_gets_the_space_of_a_deletion_on_another_node(monkeypatch, kind):
    site = Site(monkeypatch)
    succeeds(site, site.two, kind)
    site.end()


@pytest.mark.parametrize("kind", ["buffered", "direct copying"])
def test_a_write_gets_the_space_of_a_deletion_on_its_own_node(monkeypatch, kind):
    site = Site(monkeypatch)
    succeeds(site, site.one, kind)
    site.end()


@pytest.mark.parametrize("kind", ["buffered", "direct", "append"])
def test_a_write_with_room_for_a_part_is_not_short(monkeypatch, kind):
    site = Site(monkeypatch, left=5, engines=True)
    succeeds(site, site.two, kind)


@pytest.mark.parametrize("kind", ["buffered", "direct copying", "append", "fallocate"])
def test_without_a_deletion_a_full_disk_fails_at_once(monkeypatch, kind):
    site = Site(monkeypatch)
    site.run(site.one.freezing.drain())  # This publishes the totals.
    site.run(site.one.freezing.thaw())
    call, began = begin(site, site.two, kind)[0], site.world.now()
    with fails(ENOSPC):
        site.run(call)
    assert site.world.now() - began < MILLISECOND, "GFS-187"


@pytest.mark.parametrize("kind", ["direct copying", "append"])
def test_all_writes_fail_after_five_seconds_if_the_deletion_takes_longer(monkeypatch, kind):
    async def fail(call):
        with fails(ENOSPC):
            await call
        ends.append(site.world.now() - began)

    site = Site(monkeypatch, step_ns=SECOND)
    calls, ends = [begin(site, site.two, kind)[0] for _ in range(3)], []
    site.delete()
    began = site.world.now()
    for call in calls:
        site.world.spawn(fail(call), "write")
    site.wait(2 * PATIENCE)
    assert [round(end / SECOND, 1) for end in ends] == [5] * 3, "GFS-187"


def test_a_waiting_write_keeps_neither_its_file_nor_a_freeze_waiting(monkeypatch):
    site = Site(monkeypatch, step_ns=200 * MILLISECOND)
    call, place = begin(site, site.two, "copying")
    site.delete()
    writing = site.world.spawn(call, "write")
    site.wait(SECOND)
    began = site.world.now()
    assert site.read(site.one, b"image", 0, BLOCK) == OLD
    site.run(site.two.freezing.drain())
    assert site.world.now() - began < 100 * MILLISECOND, "GFS-187"
    site.run(site.two.freezing.thaw())
    site.wait(PATIENCE)
    assert writing.done()
    assert site.read(site.one, *place) == NEW


@pytest.mark.parametrize("kind", ["direct copying", "fallocate"])
def test_a_freeze_that_begins_during_an_attempt_fails_no_write_of_a_guest(monkeypatch, kind):
    async def freezes_first(shortage, *arguments, hurry=Shortage.hurry, **options):
        monkeypatch.setattr(Shortage, "hurry", hurry)
        site.world.spawn(site.two.freezing.drain(), "freeze")
        await site.world.sleep_until(site.world.now() + 1)
        return await hurry(shortage, *arguments, **options)

    site = Site(monkeypatch)
    call = begin(site, site.two, kind)[0]
    site.delete()
    monkeypatch.setattr(Shortage, "hurry", freezes_first)
    writing = site.world.spawn(call, "write")
    site.wait(SECOND)
    assert (writing.done(), site.two.volume.changes.under_way) == (False, 0), "GFS-187"
    site.run(site.two.freezing.thaw())
    site.wait(SECOND)
    assert writing.done(), "GFS-186"


def test_waiting_appends_keep_their_order(monkeypatch):
    site = Site(monkeypatch)
    handle = site.open(site.two, b"log", O_DIRECT)[1]
    site.delete()
    for number in range(1, 9):
        site.world.spawn(write(site.two, handle, number * BLOCK, b"%4096d" % number, append=True), "append")
        site.wait(23 * MILLISECOND)
    site.wait(SECOND)
    assert site.read(site.one, b"log", BLOCK, 8 * BLOCK).split() == [b"%d" % number for number in range(1, 9)]


def test_a_deletion_is_shown_until_its_end_also_during_a_freeze(monkeypatch):
    site = Site(monkeypatch)
    deletions = site.one.volume.deletions
    site.delete()
    files, first = deletions.pending()
    site.wait(PATIENCE)
    site.run(site.one.freezing.drain())
    assert deletions.pending()[0] == files == 1
    assert OWN * BLOCK < deletions.pending()[1] < first < (OWN + 200) * BLOCK
    site.run(site.one.freezing.thaw())
    site.run(begin(site, site.two, "buffered")[0])
    site.wait(SECOND)
    assert (deletions.pending(), deletions.is_hurried) == ((0, 0), False)
    assert not site.run(site.two.volume.deletions.hurry(site.world.now() + SECOND)), "GFS-187"


def test_a_write_does_not_wait_for_the_deletion_of_a_failed_mount(monkeypatch):
    site = Site(monkeypatch)
    site.delete()
    site.cluster.kill(site.cluster.nodes[0])
    assert not site.run(site.two.volume.deletions.hurry(site.world.now() + SECOND)), "GFS-187"


async def other_changes(fs):
    """Returns the calls other than writes that need a block. Each has a directory that has no room for a long name."""

    async def crowded(name):
        ino = (await fs.mkdir(ROOT, name, 0o755, ME)).ino
        file = (await fs.mknod(ino, b"file", 0o100644, 0, ME)).ino
        while not fs.volume.inodes.known(ino).directory.growth(LONG, 0):
            await fs.link(file, ino, b"%250d" % fs.volume.inodes.known(file).nlink, ME)
        return ino, file

    async def pair(name):
        reader, writer = [(await fs.create(ROOT, name + end, 0o100644, O_RDWR, ME))[1].handle for end in (b"", b"2")]
        await write(fs, reader, 0, NEW)
        return reader, writer

    fs.clones.least = 0
    await fs.enable_clones()
    await fs.setxattr(ROOT, b"user.first", b"", 0, ME)
    linked, moved, whitened, other = [await crowded(name) for name in (b"linked", b"moved", b"whitened", b"other")]
    part, entire, prepared = [await pair(name) for name in (b"part", b"entire", b"prepared")]
    return {
        "create": lambda: fs.create(other[0], b"created", 0o100644, O_RDWR, ME),
        "tmpfile": lambda: fs.tmpfile(other[0], 0o100644, O_RDWR, ME),
        "mknod": lambda: fs.mknod(other[0], b"node", 0o100644, 0, ME),
        "mkdir": lambda: fs.mkdir(other[0], b"directory", 0o755, ME),
        "symlink": lambda: fs.symlink(other[0], b"symlink", b"t" * 4000, ME),
        "link": lambda: fs.link(linked[1], linked[0], LONG, ME),
        "rename": lambda: fs.rename(moved[0], b"file", moved[0], LONG, 0, ME),
        "whiteout": lambda: fs.rename(whitened[0], b"file", whitened[0], LONG, RENAME_WHITEOUT, ME),
        "setxattr": lambda: fs.setxattr(other[1], b"user.a", OLD, XATTR_CREATE, ME),
        "clone": lambda: fs.clone(part[0], 0, part[1], 0, len(NEW), kill_suidgid=False),
        "clone_whole": lambda: fs.clone_whole(*entire, kill_suidgid=False),
        "prepare_whole": lambda: fs.prepare_whole(*prepared),
        "switch_quotas": lambda: fs.switch_quotas(on=True),
    }


def ends_of(site, calls):
    """Begins all calls at once. Each name gets the error of its call or 0, and the seconds that the call has taken."""

    async def timed(name, call):
        try:
            await call()
            ends[name] = 0, (site.world.now() - began) // SECOND
        except OSError as error:
            ends[name] = error.errno, (site.world.now() - began) // SECOND

    ends, began = {}, site.world.now()
    for name, call in calls.items():
        site.world.spawn(timed(name, call), name)
    return ends


def test_every_other_change_gets_the_space_of_a_deletion_and_keeps_nothing_waiting(monkeypatch):
    site = Site(monkeypatch, step_ns=150 * MILLISECOND, prepare=other_changes)
    site.delete()
    ends = ends_of(site, site.prepared)
    site.wait(SECOND // 2)
    began = site.world.now()
    for name in (b"linked", b"moved", b"whitened", b"other"):
        site.run(site.one.lookup(site.run(site.one.lookup(ROOT, name, ME)).ino, b"file", ME))
    site.run(site.two.freezing.drain())
    waited = site.world.now() - began
    site.run(site.two.freezing.thaw())
    site.wait(PATIENCE)
    assert ends == dict.fromkeys(site.prepared, (0, 3)), "GFS-186"
    assert waited < 100 * MILLISECOND, "GFS-187"
    assert site.read(site.one, b"part2", 0, 1 << 20) == site.read(site.one, b"entire2", 0, 1 << 20) == NEW
    site.end()


@pytest.mark.parametrize("is_deleting", [False, True])
def test_every_other_change_fails_when_no_space_comes(monkeypatch, is_deleting):
    site = Site(monkeypatch, step_ns=SECOND, prepare=other_changes)
    if is_deleting:
        site.delete()
    ends = ends_of(site, site.prepared)
    site.wait(2 * PATIENCE)
    assert ends == dict.fromkeys(site.prepared, (ENOSPC, 5 * is_deleting)), "GFS-187"
    site.end()


def test_attributes_that_are_too_large_for_any_file_wait_for_no_deletion(monkeypatch):
    async def prepare(fs):
        await fs.setxattr(ROOT, b"user.a", bytes(65536), 0, ME)

    site = Site(monkeypatch, prepare=prepare)
    site.delete()
    with fails(ENOSPC):
        site.run(site.two.setxattr(ROOT, b"user.b", bytes(65536), 0, ME))
    assert not site.one.volume.deletions.is_hurried
    assert site.one.volume.deletions.pending()[0] == 1, "GFS-187"


@pytest.mark.parametrize("is_own", [False, True])
def test_a_full_quota_waits_only_for_the_deletions_of_its_own_mount(monkeypatch, is_own):
    async def prepare(fs):
        await fs.switch_quotas(on=True)
        await fs.set_quota("group", 7, 0, 0)

    site, user = Site(monkeypatch, prepare=prepare), Caller(5, 7, 1)
    fs = site.one if is_own else site.two
    filler = site.run(fs.lookup(ROOT, b"filler", ME)).ino
    site.run(fs.setattr(filler, Changes(size=0), None, ME))
    snapshot = site.run(site.one.lookup(ROOT, b"snapshot", ME)).ino
    site.run(site.one.setattr(snapshot, Changes(gid=7), None, ME))
    site.one.forget(snapshot, 1)
    site.run(fs.setattr(filler, Changes(uid=5), None, ME))
    site.run(fs.set_quota("group", 7, 100 * BLOCK, 0))
    handle = site.run(fs.create(ROOT, b"own", 0o100644, O_RDWR, ME))[1].handle
    site.run(fs.setattr(0, Changes(uid=5, gid=7), handle, ME))
    site.delete()
    calls = {
        "write": lambda: whole(write(fs, handle, 0, NEW)),
        "mkdir": lambda: fs.mkdir(ROOT, b"directory", 0o755, user),
        "chgrp": lambda: fs.setattr(filler, Changes(gid=7), None, user),
    }
    ends = ends_of(site, calls)
    site.wait(SECOND)
    assert ends == dict.fromkeys(calls, (0 if is_own else EDQUOT, 0)), "GFS-186"
    assert site.one.volume.deletions.pending()[0] == (not is_own)


def deleting_on_a_full_disk(monkeypatch, *, is_own):
    """Returns a mount without a cluster. Only the start of its snapshot differs from the image, and the deletion needs
    8 s for the extents behind that."""

    async def slowly(*arguments, release=Sharing.release_step, **options):
        await m.world.sleep_until(m.world.now() + 20 * MILLISECOND)
        return await release(*arguments, **options)

    m = Mounted(4096)
    m.write("image", OLD * 1312)
    for block in range(512, 1312, 2):
        fallocate(m, "image", block, 1, FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE)
    clone_whole(m, "image", "snapshot")
    m.write("snapshot" if is_own else "image", OLD, 256 * BLOCK)
    m.touch("log")
    m.touch("filler")
    m.put(m.open("filler")[1], 0, OLD * 4096)
    assert free(m) < len(NEW) // BLOCK
    monkeypatch.setattr(Sharing, "release_step", slowly)
    monkeypatch.setattr(pacing, "PACED_MIN", 1)
    ino = m.ino("snapshot")
    m.run(m.fs.unlink(ROOT, b"snapshot", ME))
    m.fs.forget(ino, 1 << 20)
    return m


@pytest.mark.parametrize("is_own", [False, True], ids=["last reference", "never shared"])
def test_a_hurried_deletion_frees_its_exclusive_blocks_first(monkeypatch, is_own):
    m = deleting_on_a_full_disk(monkeypatch, is_own=is_own)
    content, handle, began = m.read("image"), m.open("log")[1], m.world.now()
    with suppress(OSError):
        m.put(handle, 0, NEW)
    assert (m.get(handle) == NEW, m.world.now() - began < SECOND // 2) == (True, True), "GFS-186"
    assert m.volume.deletions.pending()[0] == 1
    assert m.read("image") == content
    m.unmount_clean()


def test_on_a_full_disk_the_exclusive_blocks_go_first_before_a_write_waits(monkeypatch):
    m = deleting_on_a_full_disk(monkeypatch, is_own=False)
    m.run(m.world.sleep_until(m.world.now() + SECOND))
    assert (free(m) > 256, m.volume.deletions.is_hurried) == (True, False)


# --- planted bugs -----------------------------------------------------------------------------------------------------


def on_another_node(monkeypatch):
    test_a_write_gets_the_space_of_a_deletion_on_another_node(monkeypatch, "direct copying")


@caught_by("GFS-186", on_another_node)
def test_plant_other_mounts_are_not_hurried(patch):
    rewrite(patch, Deletions, "_ask", "NOQUEUE | NOQUEUEBAST", "NOQUEUE")


@caught_by("GFS-186", on_another_node)
def test_plant_a_deletion_is_not_shown(patch):
    patch.setattr(Deletions, "show", lambda _: None)


@caught_by("GFS-186", lambda monkeypatch: test_a_hurried_deletion_frees_its_exclusive_blocks_first(monkeypatch, False))
def test_plant_a_hurried_deletion_keeps_its_order(patch):
    patch.setattr(pacing.Pacing, "lacks_room", False)


@caught_by("GFS-187", lambda monkeypatch: test_without_a_deletion_a_full_disk_fails_at_once(monkeypatch, "buffered"))
def test_plant_every_full_disk_is_waited_for(patch):
    rewrite(patch, Shortage, "hurry", "or volume.expects_space", "or True")


@caught_by("GFS-187", test_a_waiting_write_keeps_neither_its_file_nor_a_freeze_waiting)
def test_plant_a_write_waits_with_its_glock(patch):
    rewrite(patch, Content, "_write_bytes", "if write.append or write.from_cache else None", "")
