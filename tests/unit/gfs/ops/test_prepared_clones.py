"""A clone that is prepared beside the writers of its source has one moment, and its last hold is short (GFS-158)."""

from random import Random

import pytest

from corral.api.gfs import FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE, O_DIRECT, O_RDONLY, O_RDWR
from corral.fuse import protocol as p
from corral.gfs.disk import extent, extentmap
from corral.gfs.disk.extent import ExtentTree
from corral.gfs.ops import clones, preparation
from corral.gfs.ops.clones import Clones
from tests.support.engines.direct_pump import PASSED_ON, SimulatedPump
from tests.support.gfs.aged import fallocate
from tests.support.gfs.clones import MIB, clone_whole, free, inode_of
from tests.support.gfs.mounted import Mounted
from tests.support.gfs.world import BLOCK
from tests.support.plants import source
from tests.support.plants.beside import caught_by

pytestmark = pytest.mark.interpreted

BLOCKS = 600


class Guest:
    """An image with an extent for every second block, and an open target."""

    def __init__(self, flags=O_RDWR | O_DIRECT):
        self.m = m = Mounted(8192)
        m.write("image", b"A" * BLOCKS * BLOCK)
        for block in range(1, BLOCKS - 1, 2):
            fallocate(m, "image", block, 1, FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE)
        m.touch("clone")
        m.sync()
        self.image, self.reader, self.writer = (
            m.open("image", flags)[1],
            m.open("image", O_RDONLY)[1],
            m.open("clone")[1],
        )

    def write(self, block, data):
        return self.m.fs.write(0, self.image, block * BLOCK, data, append=False, from_cache=False, kill_suidgid=False)

    def prepare(self):
        while not self.m.run(self.m.fs.prepare_whole(self.reader, self.writer)):
            assert self.m.stat("clone").size == 0, "GFS-154"

    def finish(self):
        self.m.run(self.m.fs.clone_whole(self.reader, self.writer, kill_suidgid=False))
        assert self.m.read("clone") == self.m.read("image"), "GFS-158"

    def end(self):
        for handle in (self.image, self.reader, self.writer):
            self.m.close(handle)
        assert not getattr(inode_of(self.m, "image").extents, "watchers", ())
        self.m.unmount_clean()


@pytest.fixture(autouse=True)
def small_nodes(monkeypatch):
    monkeypatch.setattr(extent, "ROOT_ITEMS", 4)
    monkeypatch.setattr(extent, "NODE_ITEMS", 12)
    monkeypatch.setattr(clones, "HOLD_EXTENTS", 12)
    monkeypatch.setattr(clones, "CALL_HOLDS", 4)


def steps_of(monkeypatch):
    steps, step = [], Clones._step
    monkeypatch.setattr(Clones, "_step", lambda *arguments: steps.append(arguments[4]) or step(*arguments))
    return steps


def hand_over(guest, name="image"):
    inode = inode_of(guest.m, name)
    guest.m.volume.locks.give_up(inode.glock)
    guest.m.world.settle()
    assert not inode.loaded


CHANGES = {
    "overwrite": lambda it: it.m.run(it.write(4, b"B" * BLOCK)),
    "part of a block": lambda it: it.m.run(it.write(4, b"B" * 512)),
    "write into a hole": lambda it: it.m.run(it.write(5, b"B" * BLOCK)),
    "append": lambda it: it.m.run(it.write(BLOCKS, b"B" * 5000)),
    "punch": lambda it: fallocate(it.m, "image", 2, 100, FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE),
    "zero": lambda it: fallocate(it.m, "image", 2, 5, FALLOC_ZERO_RANGE),
    "cut": lambda it: it.m.truncate("image", MIB + 100),
    "cut and grow": lambda it: (it.m.truncate("image", MIB + 100), it.m.truncate("image", 3 * MIB)),
    "cut to little": lambda it: it.m.truncate("image", 100),
    "new content": lambda it: (it.m.truncate("image", 0), it.m.write("image", b"B" * MIB)),
    "another family": lambda it: (
        it.m.truncate("image", 0), it.m.write("x", b"B" * MIB), clone_whole(it.m, "x", "image")
    ),
    "hand-over": lambda it: (it.m.run(it.write(4, b"B" * BLOCK)), hand_over(it)),
    "a change of the target": lambda it: it.m.truncate("clone", 0),
}  # fmt: skip


@pytest.mark.parametrize("flags", [O_RDWR, O_RDWR | O_DIRECT], ids=["buffered", "direct"])
@pytest.mark.parametrize("change", CHANGES)
def test_each_later_change_reaches_the_clone(change, flags):
    guest = Guest(flags)
    guest.prepare()
    CHANGES[change](guest)
    if flags & O_DIRECT:
        guest.prepare()
        guest.m.run(guest.write(8, b"C" * BLOCK))
    guest.finish()
    guest.end()


def test_a_later_overwrite_reaches_the_clone():
    test_each_later_change_reaches_the_clone("overwrite", O_RDWR)


@caught_by("GFS-158", test_a_later_overwrite_reaches_the_clone)
def test_plant_a_moved_block_is_not_noted(monkeypatch):
    source.rewrite(monkeypatch, ExtentTree, "_remap", "mark != SHARE", "not place and mark != SHARE")


def test_the_last_hold_does_only_what_has_changed(monkeypatch):
    guest = Guest()
    guest.prepare()
    guest.m.run(guest.write(100, b"B" * BLOCK))
    steps = steps_of(monkeypatch)
    guest.finish()
    assert steps == [100 * BLOCK]


def test_too_many_changes_count_as_a_change_of_everything(monkeypatch):
    monkeypatch.setattr(extentmap, "CHANGES_MAX", 2)
    guest = Guest()
    guest.prepare()
    for block in range(0, 40, 4):
        guest.m.run(guest.write(block, b"B" * BLOCK))
    guest.finish()


@pytest.mark.parametrize("name", ["image", "clone"])
def test_a_preparation_ends_although_another_node_takes_a_file_again_and_again(name):
    guest = Guest()
    for _ in range(preparation.LOSSES):
        assert not guest.m.run(guest.m.fs.prepare_whole(guest.reader, guest.writer))
        hand_over(guest, name)
    assert guest.m.run(guest.m.fs.prepare_whole(guest.reader, guest.writer))
    guest.finish()


@pytest.mark.slow
def test_a_long_sequential_change_is_no_small_rest_and_no_single_hold(monkeypatch):
    guest = Guest()
    guest.prepare()
    for block in range(0, BLOCKS, 8):
        guest.m.run(guest.write(block, b"B" * 8 * BLOCK))
    assert not guest.m.fs.content.handles.get(guest.writer).preparation.is_ready
    monkeypatch.setattr(clones, "HOLD_EXTENTS_MAX", 80)
    assert not guest.m.run(guest.m.fs.prepare_whole(guest.reader, guest.writer))
    guest.finish()


def test_a_waiting_copy_whose_extent_has_grown_revokes_all_its_blocks():
    """A step merges the extent of the copy with its neighbour, which the threads then get."""

    async def request(opcode, block, data=None):
        if (result := await pump.call(opcode, image, block * BLOCK, len(data or b"") or BLOCK, data)) is not PASSED_ON:
            return result
        if data is None:
            return b"".join(await m.fs.read(0, image, block * BLOCK, BLOCK))
        return await m.fs.write(0, image, block * BLOCK, data, append=False, from_cache=False, kill_suidgid=False)

    async def slow_read(offset, length):
        if (offset, length) == (slow * BLOCK, BLOCK):
            await answered
        return await read(offset, length)

    def begin(*arguments):
        m.world.spawn(request(*arguments), "guest")
        m.run(m.world.sleep_until(m.world.now() + 5000))

    def prepare():
        while not m.run(m.fs.prepare_whole(reader, writer)):
            pass

    m = Mounted(8192)
    for name in ("image", "clone"):
        m.touch(name)
    m.truncate("image", 4 * MIB)
    image, reader, writer = m.open("image", O_RDWR | O_DIRECT)[1], m.open("image", O_RDONLY)[1], m.open("clone")[1]
    pump, read, answered = SimulatedPump(m.world, m.fs, threads=True), m.disk.read, m.world.future()
    m.run(request(p.WRITE, 0, b"A" * 4 * BLOCK))
    prepare()
    m.run(request(p.WRITE, 4, b"B" * 4 * BLOCK))
    slow, m.disk.read = inode_of(m, "image").extents.find(0)[1] + 1, slow_read
    begin(p.READ, 1)
    begin(p.WRITE, 2, b"C" * BLOCK)
    prepare()
    m.run(request(p.READ, 5))
    answered.set_result(None)
    m.run(m.world.sleep_until(m.world.now() + 5000))
    m.run(request(p.WRITE, 7, b"D" * 2 * BLOCK))
    assert m.run(request(p.READ, 7))[:1] == b"D", "FUSE-40"


def test_a_file_without_a_writer_on_this_node_is_left_to_one_hold(monkeypatch):
    guest, steps = Guest(O_RDONLY), steps_of(monkeypatch)
    guest.prepare()
    assert not steps


def test_an_abandoned_clone_gives_all_its_blocks_back():
    guest = Guest()
    guest.prepare()
    guest.m.run(guest.write(0, b"B" * BLOCK))
    guest.m.rm("clone")
    guest.end()
    guest.m.mount()
    guest.m.rm("image")
    guest.m.remount()
    assert free(guest.m) == free(Mounted(8192))


@pytest.mark.parametrize("seed", [1, 2])
def test_busy_writers_get_turns_and_do_not_stay_ahead(seed, monkeypatch):
    async def write():
        while is_running:
            await guest.write(rng.randrange(BLOCKS), bytes([len(written) % 250 + 1]) * BLOCK)
            written.append(1)

    monkeypatch.setattr(preparation, "FEW", 8)
    guest, rng, written, is_running = Guest(), Random(seed), [], True
    for _ in range(4):
        guest.m.world.spawn(write(), "guest")
    guest.prepare()
    rounds = guest.m.fs.content.handles.get(guest.writer).preparation.rounds
    assert len(written) > 20
    assert rounds < preparation.ROUNDS
    is_running = False
    guest.m.world.settle()
    guest.finish()
    guest.end()


def test_only_blocks_with_one_reference_count_as_exclusive():
    def exclusive(name):
        handle, total, offset = m.open(name, O_RDONLY)[1], 0, 0
        while True:
            counted, offset = m.run(m.fs.exclusive_bytes(handle, offset))
            total += counted
            if not offset:
                return total // BLOCK

    guest = Guest()
    m = guest.m
    assert (exclusive("image"), exclusive("clone")) == (BLOCKS // 2 + 1, 0)
    guest.finish()
    m.run(guest.write(4, b"B" * BLOCK))
    fallocate(m, "image", 10, 5, FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE)
    assert (exclusive("image"), exclusive("clone")) == (1, 4)
