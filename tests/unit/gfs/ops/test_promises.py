"""GFS-195 to GFS-198: the space of mapped pages is promised when the kernel reads them."""

from contextlib import suppress
from errno import EDQUOT, ENOSPC
from random import Random

import pytest

from corral.api.gfs import FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, O_DIRECT, O_RDONLY, O_RDWR, ROOT, Changes
from corral.api.mappings import Unpromised
from corral.base.time import SECOND
from corral.gfs.cache.kernel.promised import PageSet
from corral.gfs.disk.format import BLOCK
from corral.gfs.locking.changes import DRAINING
from corral.gfs.locking.glock import EX
from corral.gfs.ops.kernel import promises
from corral.gfs.ops.kernel.promises import OVERDRAFT, RESERVE, Promises
from corral.gfs.ops.reading import Reading
from corral.gfs.space.escrow import Escrow
from corral.gfs.space.totals import FLOOR_MAX
from tests.support.engines.gfs.nodes import ME
from tests.support.engines.gfs.scrubs import found, scrub
from tests.support.gfs.mounted import Mounted, fails
from tests.support.plants.beside import caught_by
from tests.unit.gfs.pair import Kernel, Pair

PAGES = 600
PLAIN = {"append": False, "from_cache": False, "kill_suidgid": False}


class Paging(Kernel):
    """A kernel with the pages of one sparse file, which it writes back only when it must."""

    def __init__(self, world, fs, parent=ROOT, pages=PAGES):
        super().__init__(world)
        self.fs, self.pages, self.changed = fs, set(), set()
        fs.volume.kernel.notifier = self
        entry, opened = world.run(fs.create(parent, b"sparse", 0o644, O_RDWR, ME))
        self.ino, self.handle = entry.ino, opened.handle
        world.run(fs.setattr(self.ino, Changes(size=pages * BLOCK), None, ME))

    def fill(self, page, *, is_mapped=True):
        async def read():
            try:
                return await self.fs.read(self.ino, self.handle, page * BLOCK, BLOCK)
            except Unpromised:
                return await self.fs.read_unpromised(self.ino, self.handle, page * BLOCK, BLOCK, is_mapped=is_mapped)
            finally:
                self.pages.add(page)

        try:
            return b"".join(self.world.run(read()))
        except OSError:
            self.pages.discard(page)
            raise

    def store(self, pages):
        for page in pages:
            if page not in self.pages:
                self.fill(page)
            self.changed.add(page)

    async def race(self, page):
        """Reads a page without a mapping. A mapping changes it before the mount can drop it."""
        await self.fs.read_unpromised(self.ino, self.handle, page * BLOCK, BLOCK, is_mapped=False)
        self.pages.add(page)
        self.changed.add(page)

    async def invalidate_inode(self, ino, offset=0, length=0):
        end = (offset + length + BLOCK - 1) // BLOCK if length else 1 << 40
        for page in sorted(self.pages) if ino == self.ino and offset >= 0 else ():
            if offset // BLOCK <= page < end:
                self.pages.discard(page)
                if page in self.changed:
                    self.changed.remove(page)
                    with suppress(OSError):
                        await self.fs.write(
                            ino, self.handle, page * BLOCK, b"m" * BLOCK, **PLAIN | {"from_cache": True}
                        )
        return await super().invalidate_inode(ino, offset, length)

    def stored(self):
        """Writes the changed pages back, and returns the pages that the file has."""
        self.world.run(self.invalidate_inode(self.ino))
        self.close()
        handle = self.world.run(self.fs.open(self.ino, O_RDONLY, ME)).handle
        content = b"".join(self.world.run(self.fs.read(self.ino, handle, 0, 1 << 30)))
        assert not self.fs.content.lost_pages.count_files(), "GFS-195"
        return [page for page, byte in enumerate(content[::BLOCK]) if byte == ord("m")]

    def close(self):
        self.world.run(self.fs.release(self.ino, self.handle, None))

    def open(self, flags):
        self.handle = self.world.run(self.fs.open(self.ino, flags, ME)).handle


def available(world, fs):
    return world.run(fs.statfs()).blocks_available


def wait(world):
    world.run(world.sleep_until(world.now() + 3 * SECOND))


def fill_disk(world, fs, name=b"filler", *, hurries=False):
    """Takes all blocks that it can get. Unless it `hurries`, no mount gives promises up for it."""
    entry, opened = world.run(fs.create(ROOT, name, 0o644, O_RDWR, ME))
    inode, size = fs.handles.get(opened.handle).inode, 0

    async def take():
        await fs.volume.hold(inode, EX)
        try:
            return await fs.content.write_held(inode, size, bytes(256 * BLOCK))
        finally:
            fs.volume.drop(inode, EX)

    with fails(ENOSPC):
        while True:
            size += world.run(
                fs.write(entry.ino, opened.handle, size, bytes(256 * BLOCK), **PLAIN) if hurries else take()
            )
    return size // BLOCK


def alone():
    m = Mounted(blocks=4096)
    return m, Paging(m.world, m.fs)


def on_a_full_disk():
    m, kernel = alone()
    m.fs.totals.floor = FLOOR_MAX  # These groups are too small to have one.
    fill_disk(m.world, m.fs)
    return m, kernel


def test_a_set_of_pages_agrees_with_a_plain_set():
    rng, pages, plain = Random(1), PageSet(), set()
    for _ in range(300):
        first, adds = rng.randrange(300), rng.random() < 0.5
        end = first + rng.choice((1, 2, 64, 130))
        assert pages.overlaps(first, end) == bool(plain & set(range(first, end)))
        (pages.add if adds else pages.remove)(first, end)
        plain = plain | set(range(first, end)) if adds else plain - set(range(first, end))
        runs = pages.runs()
        assert ([page for run in runs for page in range(*run)], pages.count) == (sorted(plain), len(plain))
        assert all(end not in plain for _, end in runs)


def test_another_node_cannot_take_promised_space():
    pair = Pair()
    kernel = Paging(pair.world, pair.one)
    kernel.store(range(0, PAGES, 2))  # So many extents need nodes too.
    fill_disk(pair.world, pair.two)
    assert kernel.stored() == list(range(0, PAGES, 2)), "GFS-195"


@caught_by("GFS-195", test_another_node_cannot_take_promised_space)
def test_plant_a_promise_is_only_in_memory(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Escrow, "usable", 1 << 30)


@pytest.mark.slow
def test_a_store_without_space_is_refused_and_all_earlier_ones_are_kept():
    m = Mounted(blocks=4096)
    room = available(m.world, m.fs)
    kernel, done = Paging(m.world, m.fs, pages=2 * room), 0
    with fails(ENOSPC):
        while True:
            kernel.store([done])
            done += 1
    assert room - RESERVE - 64 < done
    assert kernel.stored() == list(range(done))
    m.unmount_clean()


def test_pages_from_before_the_first_writable_open_are_dropped():
    m, kernel = alone()
    kernel.close()
    kernel.open(O_RDONLY)
    before = available(m.world, m.fs)
    kernel.fill(7)
    assert available(m.world, m.fs) == before
    kernel.open(O_RDWR)
    kernel.store([7])
    fill_disk(m.world, m.fs)
    assert kernel.stored() == [7], "GFS-196"


@caught_by("GFS-196", test_pages_from_before_the_first_writable_open_are_dropped)
def test_plant_an_open_keeps_the_pages_of_holes(patch: pytest.MonkeyPatch) -> None:
    async def never(*_):
        return False

    patch.setattr(Promises, "_may_lack_blocks", never)


def test_a_file_without_holes_keeps_its_pages_and_needs_no_escrow():
    m, kernel = alone()
    m.put(kernel.handle, 0, bytes(PAGES * BLOCK))
    kernel.close()
    kernel.open(O_RDONLY)
    kernel.fill(7)
    kernel.open(O_RDWR)
    kernel.fill(8)
    assert (kernel.pages, m.fs.allocation.escrow.files) == ({7, 8}, {})


def test_direct_reads_need_no_escrow():
    m, kernel = alone()
    kernel.close()
    kernel.open(O_RDWR | O_DIRECT)
    kernel.fill(7)
    assert not m.fs.allocation.escrow.files


def test_the_pages_of_a_file_that_is_cloned_get_promises():
    m, kernel = alone()
    m.put(kernel.handle, 0, bytes(PAGES * BLOCK))
    kernel.store([1, 2])
    m.touch("clone")
    _, target = m.open("clone")
    m.run(m.fs.clone_whole(kernel.handle, target, kill_suidgid=False))
    m.close(target)
    kernel.store([2, 3, 300])
    fill_disk(m.world, m.fs)
    assert kernel.stored() == [1, 2, 3, 300], "GFS-196"
    assert m.get(m.open("clone", O_RDONLY)[1])[::BLOCK][:4] == b"\0mm\0"


@caught_by("GFS-196", test_the_pages_of_a_file_that_is_cloned_get_promises)
def test_plant_a_clone_leaves_the_pages(patch: pytest.MonkeyPatch) -> None:
    async def nothing(*_):
        pass

    patch.setattr(Promises, "_drop_mapped", nothing)


def test_the_last_page_is_dropped_if_a_punch_frees_its_block():
    m, kernel = alone()
    m.truncate("sparse", BLOCK + 100)
    m.put(kernel.handle, BLOCK, b"x" * 100)
    kernel.fill(1)
    m.run(m.fs.fallocate(kernel.ino, kernel.handle, BLOCK, 100, FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE))
    wait(m.world)
    assert not kernel.pages, "GFS-196"


def test_a_read_on_a_full_disk_gets_pages_that_are_dropped():
    m, kernel = on_a_full_disk()
    assert kernel.fill(5, is_mapped=False) == bytes(BLOCK), "GFS-197"
    wait(m.world)
    assert not kernel.pages, "GFS-196"
    with fails(ENOSPC):
        kernel.store([5])


@caught_by("GFS-197", test_a_read_on_a_full_disk_gets_pages_that_are_dropped)
def test_plant_each_reader_counts_as_a_mapping(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Reading, "read_unpromised", lambda self, *place, is_mapped: self._insist(*place))


@pytest.mark.parametrize("is_frozen", [False, True])
def test_no_store_into_a_lent_page_is_lost_on_a_disk_that_was_full_before(is_frozen):
    m, kernel = on_a_full_disk()
    done = 0

    async def race():
        if is_frozen:
            m.volume.changes.close(DRAINING)
        await kernel.race(2 * done)
        m.volume.changes.open()

    with suppress(Unpromised):  # The floors are used up in the end.
        while done < PAGES // 2:
            m.run(race())
            done += 1
            wait(m.world)
    m.volume.changes.open()
    assert done > FLOOR_MAX, "GFS-197"
    assert kernel.stored() == list(range(0, 2 * done, 2)), "GFS-195"
    m.unmount_clean()


def test_a_reader_leaves_the_floors_to_those_on_other_nodes():
    pair = Pair()
    kernel = Paging(pair.world, pair.one, pages=4000)
    pair.two.volume.kernel.notifier = Kernel(pair.world)
    pair.one.totals.floor = pair.two.totals.floor = FLOOR_MAX
    entry, opened = pair.run(pair.two.create(ROOT, b"other", 0o644, O_RDWR, ME))
    pair.run(pair.two.setattr(entry.ino, Changes(size=PAGES * BLOCK), None, ME))
    fill_disk(pair.world, pair.two)
    with fails(ENOSPC):  # This takes all floors.
        pair.run(pair.one.read_unpromised(kernel.ino, kernel.handle, 0, 4000 * BLOCK, is_mapped=False))
    with fails(ENOSPC):  # A mapping gets none of them.
        pair.run(pair.one.read_unpromised(kernel.ino, kernel.handle, 0, 2 * BLOCK, is_mapped=True))
    kernel.fill(5, is_mapped=False)
    assert pair.run(pair.two.read_unpromised(entry.ino, opened.handle, 0, BLOCK, is_mapped=False)), "GFS-197"
    wait(pair.world)


def test_a_slow_reader_gets_its_lent_pages_in_the_end():
    m, kernel = on_a_full_disk()
    for _ in range(10):
        kernel.fill(5, is_mapped=False)
        m.run(m.world.sleep_until(m.world.now() + SECOND // 20))
        if kernel.pages:
            return
    pytest.fail("GFS-197")


def test_a_write_of_another_node_gets_the_space_of_pages_that_were_only_read():
    taken = []
    for pages in (0, PAGES):
        pair = Pair()
        kernel = Paging(pair.world, pair.one)
        for page in range(pages):
            kernel.fill(page)
        taken.append(fill_disk(pair.world, pair.two, hurries=True))
    assert taken[1] > taken[0] - RESERVE - 64, "GFS-198"


@caught_by("GFS-198", test_a_write_of_another_node_gets_the_space_of_pages_that_were_only_read)
def test_plant_promises_are_never_recalled(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Promises, "_begin_recall", lambda _self: None)


@pytest.mark.parametrize("node", ["one", "two"])
def test_a_new_directory_gets_the_space_of_pages_that_were_only_read(node):
    pair = Pair()
    kernel, fs = Paging(pair.world, pair.one), getattr(pair, node)
    pair.run(pair.one.read(kernel.ino, kernel.handle, 0, PAGES * BLOCK))
    fill_disk(pair.world, fs)
    for number in range(100):  # These are more than the blocks that data leaves free.
        pair.run(fs.mkdir(ROOT, b"%d" % number, 0o755, ME))


def test_a_pause_stores_promised_pages_on_a_full_disk():
    pair = Pair()
    kernel = Paging(pair.world, pair.one)
    kernel.store(range(50))
    fill_disk(pair.world, pair.two)
    pair.run(pair.one.pausing.give_up_idle())
    pair.run(pair.one.pausing.pause())
    assert pair.read(pair.two, kernel.ino)[::BLOCK].count(b"m") == 50, "GFS-195"


@pytest.mark.parametrize("end", ["close", "unmount", "crash"])
def test_the_escrow_returns(end):
    m, kernel = alone()
    before = available(m.world, m.fs)
    kernel.fill(5)
    m.sync()
    assert available(m.world, m.fs) < before - RESERVE
    {"close": kernel.close, "unmount": m.unmount_clean, "crash": m.crash}[end]()
    if end == "unmount":
        m.mount()
    wait(m.world)
    assert available(m.world, m.fs) == before, "GFS-198"
    m.unmount_clean()


def test_a_scrub_accepts_the_escrow():
    m, kernel = under_quota(100)
    kernel.store([5])
    m.sync()
    assert not found(m.run(scrub(m.fs)))


def test_the_promises_of_a_long_read_stay_within_their_limit(monkeypatch):
    monkeypatch.setattr(promises, "PROMISED_MIN", 100)
    m = Mounted(blocks=4096)
    before, kernel = available(m.world, m.fs), Paging(m.world, m.fs, pages=3000)
    for page in range(3000):
        kernel.fill(page)
        m.world.settle()
        assert available(m.world, m.fs) > before // 2, "GFS-198"


def under_quota(blocks):
    m = Mounted(blocks=4096)
    top = m.mkdir("limited")
    m.run(m.fs.switch_quotas(on=True))
    m.run(m.fs.set_quota("directory", top, blocks * BLOCK, 0))
    return m, Paging(m.world, m.fs, top)


def test_a_store_beyond_a_quota_is_refused():
    m, kernel = under_quota(102)  # The directory and the file have a dinode each.
    kernel.store(range(100))
    with fails(EDQUOT):
        kernel.store([100])
    assert kernel.fill(100, is_mapped=False) == bytes(BLOCK), "GFS-197"
    assert kernel.stored() == list(range(100))
    m.unmount_clean()


def test_a_quota_that_fills_later_refuses_no_promised_page():
    m, kernel = under_quota(102)
    kernel.store(range(50))
    m.touch("limited/other")
    m.put(m.open("limited/other")[1], 0, bytes(100 * BLOCK))
    assert kernel.stored() == list(range(50)), "GFS-195"
    m.unmount_clean()


def test_loans_end_before_their_pages_exceed_a_quota_by_much():
    m, kernel = under_quota(2)
    for page in range(OVERDRAFT):
        m.run(kernel.race(page))
        m.world.settle()
    with fails(EDQUOT):
        m.run(kernel.race(OVERDRAFT))
    assert kernel.stored() == list(range(OVERDRAFT)), "GFS-195"
