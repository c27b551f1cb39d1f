"""Invalidation of the kernel's caches: a glock is given up only after a pass without a read, and nothing deadlocks.

Two mounts share a disk. Requests of the second take the locks of the first, and the notifier stands for the first one's
kernel.
"""

from typing import Any

import pytest

from corral.api.gfs import O_DIRECT, ROOT, Changes
from corral.base.time import SECOND
from corral.gfs.cache.inode import Inode
from corral.gfs.cache.kernel import caches
from corral.gfs.cache.kernel.caches import FOREVER_VALID, KernelCaches
from corral.gfs.locking.glock import EX, INODE, INVALIDATING, IO, IOPEN, SH, UN
from tests.support.engines.gfs.nodes import ME
from tests.support.plants.beside import caught_by
from tests.unit.gfs.pair import O_APPEND, O_RDONLY, O_RDWR, O_WRONLY, Pair, until


@pytest.fixture
def pair() -> Pair:
    return Pair()


def test_reading_elsewhere_keeps_our_pages_and_writing_elsewhere_drops_them(pair: Pair) -> None:
    ino = pair.file(b"old")
    assert pair.read(pair.two, ino) == b"old"
    assert pair.state(ino) == SH
    assert ino not in pair.kernel.inodes
    pair.overwrite_by_two(b"new")
    assert ino in pair.kernel.inodes
    assert pair.state(ino) == UN
    assert pair.read(pair.one, ino) == b"new"


def test_the_kernel_knows_the_size_of_a_file_that_grew_elsewhere_before_getattr_is_answered(pair: Pair) -> None:
    ino = pair.file(b"old")
    assert pair.attributes(ino) == (3, FOREVER_VALID)
    assert pair.kernel.sizes == []
    pair.overwrite_by_two(b"longer")
    assert pair.attributes(ino) == (6, FOREVER_VALID)
    assert pair.attributes(ino) == (6, FOREVER_VALID)
    assert pair.kernel.sizes == [6]
    pair.overwrite_by_two(b"change")
    assert pair.attributes(ino) == (6, FOREVER_VALID)
    assert pair.kernel.sizes == [6], "the kernel has that size already"
    pair.truncate_by_two(2)
    assert pair.attributes(ino) == (2, 0)
    pair.overwrite_by_two(b"four")
    assert pair.attributes(ino)[0] == 4
    assert pair.kernel.sizes == [6, 4], "the answer before the last may have lowered the size"


def test_what_is_written_here_needs_no_notification(pair: Pair) -> None:
    ino = pair.file(b"old")
    pair.overwrite_by_two(b"longer")
    pair.attributes(ino)
    opened = pair.run(pair.one.open(ino, O_RDWR, ME))
    pair.run(pair.write(pair.one, opened.handle, b"longer than before"))
    assert pair.attributes(ino) == (18, FOREVER_VALID)
    assert pair.kernel.sizes == [6]


def test_an_answer_that_lowers_the_size_is_not_overtaken(pair: Pair) -> None:
    ino = pair.file(b"long")
    pair.truncate_by_two(2)
    sent = len(pair.kernel.inodes)
    assert pair.attributes(ino) == (2, 0)
    pair.truncate_by_two(1)
    assert len(pair.kernel.inodes) == sent, "nothing was cached, so nothing is invalidated"
    assert pair.read(pair.one, ino) == b"l"
    assert pair.kernel.learned, "the kernel may have ignored the short answer"
    assert pair.attributes(ino)[1] > 0
    pair.run(pair.one.setattr(ino, Changes(size=1), None, ME))
    assert pair.attributes(ino) == (1, FOREVER_VALID)
    pair.overwrite_by_two(b"new")
    assert len(pair.kernel.inodes) > sent


def test_attributes_are_not_kept_where_an_invalidation_could_wait_for_a_write(pair: Pair) -> None:
    """A file that is open for writing here, while others read it: a WRITE has locked its pages and waits for EX."""
    ino = pair.file(b"old")
    opened = pair.run(pair.one.open(ino, O_RDWR, ME))
    pair.overwrite_by_two(b"new")
    sent = list(pair.kernel.inodes)
    assert pair.attributes(ino) == (3, 0)
    assert pair.state(ino) == SH
    pair.overwrite_by_two(b"newer")
    assert pair.kernel.inodes == sent
    pair.run(pair.write(pair.one, opened.handle, b"x"))
    assert pair.attributes(ino) == (5, FOREVER_VALID)


def test_the_size_after_an_append_is_told_when_the_old_pages_are_dropped(pair: Pair) -> None:
    """With the new size, another process would read zeros behind the old end from the last page."""
    ino = pair.file(b"old")
    pair.read(pair.one, ino)
    opened = pair.run(pair.one.open(ino, O_WRONLY | O_APPEND, ME))
    dropped = pair.world.future()
    pair.kernel.during = [lambda: until(dropped)]
    write = pair.one.write(ino, opened.handle, 3, b"er", append=True, from_cache=False, kill_suidgid=False)
    writing = pair.world.spawn(write, "write")
    pair.world.settle()
    assert pair.attributes(ino) == (3, 0)
    dropped.set_result(None)
    pair.run(until(writing))
    assert pair.attributes(ino)[0] == 5


def test_a_lock_stays_until_the_pages_that_an_append_made_old_are_dropped(pair: Pair) -> None:
    ino = pair.file(b"old")
    pair.read(pair.one, ino)
    opened = pair.run(pair.one.open(ino, O_WRONLY | O_APPEND, ME))
    dropped = pair.world.future()

    async def wait() -> None:
        await dropped

    pair.kernel.during = [wait]
    appending = pair.world.spawn(
        pair.one.write(ino, opened.handle, 3, b"er", append=True, from_cache=False, kill_suidgid=False), "append"
    )
    elsewhere = pair.world.spawn(pair.two.volume.hold(pair.two.volume.inodes.known(ino), EX), "hold")
    for _ in range(200):
        pair.world.step()
    assert not appending.done()
    assert not elsewhere.done()
    dropped.set_result(None)
    pair.world.run(until(elsewhere))


def test_a_pass_that_met_a_read_is_repeated(pair: Pair) -> None:
    ino = pair.file(b"old")
    opened = pair.run(pair.one.open(ino, O_RDONLY, ME))
    seen: list[bytes] = []

    async def read_during() -> None:
        assert pair.one.volume.locks.table.get(INODE, ino).phase == INVALIDATING
        seen.append(b"".join(bytes(part) for part in await pair.one.read(ino, opened.handle, 0, 100)))

    pair.kernel.during = [read_during, read_during]
    pair.overwrite_by_two(b"new")
    assert seen == [b"old", b"old"]
    assert pair.kernel.inodes.count(ino) == 3
    assert b"".join(bytes(p) for p in pair.run(pair.one.read(ino, opened.handle, 0, 100))) == b"new"


def test_a_read_that_waits_for_ex_does_not_hold_up_an_invalidation_after_the_last_writer_has_closed(pair: Pair) -> None:
    """The invalidation waits for the page of the read, and the read would wait for the end of the demotion."""
    ino = pair.file(b"old")
    reader = pair.run(pair.one.open(ino, O_RDONLY, ME)).handle
    pair.read(pair.two, ino)
    assert pair.state(ino) == SH

    async def close_during_a_read() -> None:
        inode = pair.one.volume.inodes.known(ino)
        inode.opens += 1  # An open would wait for the demotion, so this stands for one that came before it.
        writer = pair.one.handles.add(inode, O_RDWR).handle
        read = pair.world.spawn(pair.one.read(ino, reader, 0, 100), "read")
        await pair.world.sleep_until(pair.world.now() + SECOND)
        assert not read.done()
        pair.world.spawn(pair.one.release(ino, writer, None), "close")
        await read

    pair.kernel.during = [close_during_a_read]
    pair.overwrite_by_two(b"new")
    assert not pair.kernel.during


def test_a_demotion_to_sh_waits_for_the_request_that_it_serves(pair: Pair) -> None:
    ino = pair.file(b"old")
    volume, world = pair.one.volume, pair.world
    inode = volume.inodes.known(ino)
    pair.run(volume.hold(inode, EX))
    theirs = world.spawn(pair.two.lookup(ROOT, b"file", ME), "lookup")
    served = world.spawn(volume.hold(inode, EX, IO), "read")
    for _ in range(2):
        pair.run(world.sleep_until(world.now() + SECOND))
        assert not theirs.done()
        volume.drop(inode, EX)
    pair.run(until(theirs))
    assert served.done()
    assert pair.state(ino) == SH


def test_a_direct_read_does_not_prolong_a_hand_over(pair: Pair) -> None:
    ino = pair.file(b"old")
    direct = pair.run(pair.one.open(ino, O_RDONLY | O_DIRECT, ME)).handle
    reads: list[Any] = []

    async def read_during() -> None:
        reads.append(pair.world.spawn(pair.one.read(ino, direct, 0, 100), "read"))
        await pair.world.sleep_until(pair.world.now() + SECOND)
        assert not reads[0].done()

    pair.kernel.during = [read_during]
    pair.truncate_by_two(1)
    pair.run(until(reads[0]))
    assert pair.kernel.inodes.count(ino) == 1


def test_attributes_on_their_way_to_a_caller_are_dropped_when_they_have_arrived(pair: Pair) -> None:
    ino = pair.file(b"old")
    pair.kernel.unknown = {ino}
    elsewhere = pair.world.spawn(pair.two.volume.hold(pair.two.volume.inodes.known(ino), EX), "hold")
    for _ in range(200):
        pair.world.step()
    assert pair.kernel.inodes.count(ino) > 1
    assert not elsewhere.done()
    pair.kernel.unknown.clear()
    pair.world.run(until(elsewhere))


def test_a_surplus_lookup_delays_one_hand_over_and_hides_no_later_reply(pair: Pair) -> None:
    def seconds_of_hand_over() -> int:
        pair.attributes(ino)
        begun = pair.world.now()
        pair.overwrite_by_two(b"new")
        return (pair.world.now() - begun) // SECOND

    pair.kernel.unknown = {ino := pair.file(b"old")}
    (inode := pair.one.volume.inodes.known(ino)).view.inherited(1, 3, 3)
    assert [seconds_of_hand_over() for _ in range(2)] == [10, 0]
    assert inode.in_use(), "no node may free the file"
    pair.run(pair.one.lookup(ROOT, b"file", ME))
    assert seconds_of_hand_over() == 10


def test_a_file_stays_until_replies_to_setattr_are_applied_and_its_attributes_can_be_asked_for(pair: Pair) -> None:
    """lseek() has locked the file while it asks for the attributes, so the kernel applies no reply before that."""
    ino = pair.file(b"old")
    pair.run(pair.one.setattr(ino, Changes(mode=0o600), None, ME))
    pair.kernel.late = pair.world.future()
    elsewhere = pair.world.spawn(pair.two.volume.hold(pair.two.volume.inodes.known(ino), EX), "hold")
    for _ in range(200):
        pair.world.step()
    assert not elsewhere.done()
    assert pair.attributes(ino) == (3, 0)
    pair.kernel.late.set_result(None)
    pair.world.run(until(elsewhere))


def test_a_working_directory_that_another_node_has_removed_keeps_its_number(pair: Pair) -> None:
    """GFS-27: the other node makes many directories, and one of them would get the same block."""
    gone = pair.run(pair.one.mkdir(ROOT, b"gone", 0o755, ME)).ino
    pair.run(pair.two.rmdir(ROOT, b"gone", ME))
    pair.run(pair.two.volume.wait_freed(SECOND))
    pair.run(pair.two.sync())
    assert gone not in [pair.run(pair.two.mkdir(ROOT, b"%d" % number, 0o755, ME)).ino for number in range(100)]
    assert pair.run(pair.one.getattr(gone, None))[0].nlink == 0
    for call in (pair.one.lookup(gone, b"x", ME), pair.one.mkdir(gone, b"x", 0o755, ME)):
        with pytest.raises(FileNotFoundError):
            pair.run(call)


def test_a_direct_read_sees_what_a_mapping_has_changed(pair: Pair) -> None:
    """The invalidation makes the kernel write the page back."""
    ino = pair.file(b"old")
    mapped = pair.run(pair.one.open(ino, O_RDWR, ME))
    pair.run(pair.one.read(ino, mapped.handle, 0, 100))
    appending = pair.run(pair.one.open(ino, O_RDWR | O_APPEND, ME))
    pair.kernel.during = [lambda: pair.write(pair.one, mapped.handle, b"new", from_cache=True)]
    parts = pair.run(pair.one.read(ino, appending.handle, 0, 100))
    assert b"".join(map(bytes, parts)) == b"new"
    pair.run(pair.one.release(ino, mapped.handle, None))
    pair.kernel.inodes.clear()
    pair.run(pair.one.read(ino, appending.handle, 0, 100))
    assert pair.kernel.inodes == []


def test_pages_read_through_a_direct_handle_wait_for_no_invalidation(pair: Pair) -> None:
    """A private mapping of a file for appends, or sendfile: the kernel has locked the pages that this read fills."""
    ino = pair.file(b"old")
    mapped = pair.run(pair.one.open(ino, O_RDWR, ME))
    pair.run(pair.one.read(ino, mapped.handle, 0, 100))
    appending = pair.run(pair.one.open(ino, O_RDWR | O_APPEND, ME))
    sent = len(pair.kernel.inodes)
    assert bytes(pair.run(pair.one.read(ino, appending.handle, 0, 100, paged=True))[0]) == b"old"
    assert len(pair.kernel.inodes) == sent


def test_a_failed_direct_write_leaves_the_kernel_with_the_size_of_the_file(pair: Pair) -> None:
    """After a failed write of io_uring or libaio, the kernel cuts the file to the size that it knows. That is the size
    from before the write, although the first of its requests has succeeded."""
    ino = pair.file(b"x" * 4096)
    direct = pair.run(pair.one.open(ino, O_RDWR | O_DIRECT, ME)).handle
    pair.run(write(pair, ino, direct))
    sent = len(pair.kernel.sizes)
    with pytest.raises(OSError, match="too large"):
        pair.run(pair.one.write(ino, direct, 1 << 60, b"x", append=False, from_cache=False, kill_suidgid=False))
    assert pair.kernel.sizes[sent:] == [4096]


@pytest.mark.interpreted
def test_a_write_in_between_does_not_keep_the_kernel_from_learning_the_size(pair: Pair) -> None:
    """Another write of the same program, while the pages of the failed one are dropped."""
    ino = pair.file(b"x" * 4096)
    direct = pair.run(pair.one.open(ino, O_RDWR | O_DIRECT, ME)).handle
    pair.run(pair.one.open(ino, O_WRONLY, ME))  # Beside this open file, direct writes go through the cache.
    pair.kernel.drops_overwritten = False
    pair.read(pair.one, ino)
    sent = len(pair.kernel.sizes)
    pair.kernel.during = [lambda: write(pair, ino, direct)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(type(pair.one.content), "write_held", short_once(type(pair.one.content).write_held))
        with pytest.raises(OSError, match="no space"):
            pair.run(write(pair, ino, direct))
    assert len(pair.kernel.sizes) > sent


@pytest.mark.interpreted
def test_a_truncation_after_a_failed_direct_write_has_the_last_word(pair: Pair) -> None:
    ino = pair.file(b"x" * 4096)
    direct = pair.run(pair.one.open(ino, O_RDWR | O_DIRECT, ME)).handle
    pair.run(pair.one.open(ino, O_WRONLY, ME))  # Beside this open file, direct writes go through the cache.
    pair.kernel.drops_overwritten = False
    pair.read(pair.one, ino)
    searched, dropped = pair.world.future(), pair.world.future()
    pair.kernel.during = [lambda: until(dropped)]

    async def write_held(self: Any, inode: Any, start: int, data: Any) -> int:
        await self.before_change(inode)
        await searched
        return 0

    async def fail() -> None:
        with pytest.raises(OSError, match="no space"):
            await write(pair, ino, direct)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(type(pair.one.content), "write_held", write_held)
        failing = pair.world.spawn(fail(), "write")
        pair.world.settle()
        truncated = pair.world.spawn(pair.one.setattr(ino, Changes(size=10), None, ME), "truncate")
        pair.world.settle()
        searched.set_result(None)
        pair.run(until(truncated))
        sent = len(pair.kernel.sizes)
        dropped.set_result(None)
        pair.run(until(failing))
        pair.world.settle()
    assert pair.kernel.sizes[sent:] == []


def short_once(right: Any) -> Any:
    """The filesystem is full in both attempts of the first write."""
    calls: list[int] = []

    async def write_held(self: Any, inode: Any, start: int, data: Any) -> int:
        calls.append(start)
        return 0 if len(calls) <= 2 else int(await right(self, inode, start, data))

    return write_held


def test_a_failed_direct_write_to_an_empty_file_is_only_an_error(pair: Pair) -> None:
    """There is no last byte by which a notification could raise the size."""
    ino = pair.file(b"")
    direct = pair.run(pair.one.open(ino, O_RDWR | O_DIRECT, ME)).handle
    with pytest.raises(OSError, match="too large"):
        pair.run(pair.one.write(ino, direct, 1 << 60, b"x", append=False, from_cache=False, kill_suidgid=False))
    assert pair.kernel.sizes == []


def throttled(pair: Pair, write: Any) -> Any:
    """Begins a write while there is too much dirty data, which the device does not take yet. Returns the future of the
    device."""
    volume, taken = pair.one.volume, pair.world.future()
    volume.device.guard = lambda: None if taken.done() else taken
    load = 2 * volume.data.dirty_limit.limit
    volume.data.dirty_limit.add(0, load)
    taken.when_done(lambda: volume.data.dirty_limit.remove({0: load}))
    pair.world.spawn(write, "write")
    pair.world.settle()
    return taken


def test_a_mapped_page_that_waits_for_room_is_written_before_the_file_is_given_up(pair: Pair) -> None:
    """Before Linux 6.16, the kernel does not wait for such a page."""
    pair.kernel.waits_for_writes = False
    ino = pair.file(b"old" * 2000)
    opened = pair.run(pair.one.open(ino, O_RDWR, ME))
    pair.run(pair.write(pair.one, opened.handle, b"o"))
    taken = throttled(pair, pair.write(pair.one, opened.handle, b"new", from_cache=True))
    elsewhere = pair.world.spawn(pair.two.getattr(ino, None), "stat")
    pair.world.settle()
    taken.set_result(None)
    pair.world.run(until(elsewhere))
    assert pair.one.withdrawn is None
    assert pair.read(pair.two, ino)[:6] == b"newold"


def test_a_mapped_page_that_was_being_written_back_is_taken_before_the_file_is_given_up(pair: Pair) -> None:
    """Before Linux 6.16, an invalidation does not wait for such a page."""
    pair.kernel.waits_for_writes = False
    ino = pair.file(b"old")
    opened = pair.run(pair.one.open(ino, O_RDWR, ME))
    pair.run(pair.one.read(ino, opened.handle, 0, 100))
    pair.kernel.queued = [pair.write(pair.one, opened.handle, b"new", from_cache=True)]
    assert pair.read(pair.two, ino) == b"new"
    assert pair.one.withdrawn is None


def test_parts_of_an_append_stay_in_their_order(pair: Pair) -> None:
    """The kernel sends all parts of a large asynchronous append at once."""
    ino = pair.file(b"begin " * 1000)
    opened = pair.run(pair.one.open(ino, O_RDWR | O_APPEND, ME))
    first, second = (
        pair.one.write(0, opened.handle, 0, part, append=True, from_cache=False, kill_suidgid=False)
        for part in (b"first ", b"second")
    )
    taken = throttled(pair, first)
    last = pair.world.spawn(second, "write")
    pair.world.settle()
    taken.set_result(None)
    pair.world.run(until(last))
    assert pair.read(pair.one, ino)[-12:] == b"first second"


def test_no_demotion_waits_for_a_kernel_that_has_forgotten(pair: Pair) -> None:
    ino = pair.file(b"old")
    pair.kernel.unknown = {ino}
    pair.one.forget(ino, 1)
    pair.run(pair.two.volume.hold(pair.two.volume.inodes.known(ino), EX))


def test_attributes_in_the_answer_to_a_link_are_not_kept(pair: Pair) -> None:
    ino = pair.file(b"x")
    assert pair.run(pair.one.link(ino, ROOT, b"other", ME)).attr_valid_ns == 0


def test_dirty_mapped_pages_are_taken_while_the_lock_is_still_held(pair: Pair) -> None:
    ino = pair.file(b"old")
    opened = pair.run(pair.one.open(ino, O_RDWR, ME))
    pair.run(pair.one.read(ino, opened.handle, 0, 100))
    assert pair.state(ino) == EX  # open for writing: pages under EX only

    async def write_back() -> None:
        await pair.write(pair.one, opened.handle, b"map", from_cache=True)

    pair.kernel.during = [write_back]
    assert pair.read(pair.two, ino) == b"map"


def test_open_for_writing_goes_straight_to_unlocked(pair: Pair) -> None:
    ino = pair.file(b"old")
    pair.run(pair.one.open(ino, O_RDWR, ME))
    assert pair.read(pair.two, ino) == b"old"  # asks for SH only
    assert pair.kernel.inodes == [ino]
    assert pair.state(ino) == UN


def test_a_write_from_the_cache_waits_for_the_lock(pair: Pair) -> None:
    ino = pair.file(b"old")
    opened = pair.run(pair.one.open(ino, O_RDWR, ME))
    pair.overwrite_by_two(b"new")
    pair.run(pair.write(pair.one, opened.handle, b"x", from_cache=True))
    assert pair.read(pair.two, ino) == b"xew"


@pytest.mark.parametrize("back", [False, True])
def test_before_linux_6_16_a_page_that_comes_too_late_fails_alone(pair: Pair, *, back: bool) -> None:
    """`back`: this node has the file again when the page comes."""
    pair.kernel.waits_for_writes = False
    ino = pair.file(b"old" * 3000)
    handle = pair.run(pair.one.open(ino, O_RDWR, ME)).handle
    pair.run(pair.one.read(ino, handle, 0, 4096))
    pair.overwrite_by_two(b"new")
    if back:
        pair.run(pair.one.read(ino, handle, 4096, 4096))
    with pytest.raises(OSError, match="GFS-12"):
        pair.run(pair.write(pair.one, handle, b"x", from_cache=True))
    assert pair.one.withdrawn is None
    assert pair.read(pair.two, ino)[:3] == b"new"
    pair.run(pair.one.read(ino, handle, 0, 4096))
    pair.run(pair.write(pair.one, handle, b"x", from_cache=True))
    assert pair.read(pair.two, ino)[:3] == b"xew"


@pytest.mark.parametrize(("flags", "waits"), [(O_RDWR, 1), (O_WRONLY, 0)])
def test_before_linux_6_16_no_page_is_filled_while_the_last_ones_are_taken(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, flags: int, waits: int
) -> None:
    """Otherwise a program that always writes would keep the file from another node."""
    pair.kernel.waits_for_writes = False
    ino = pair.file(b"old")
    handle = pair.run(pair.one.open(ino, flags, ME)).handle
    pair.run(write(pair, ino, handle))
    served = []

    async def requests_received(_ino: int) -> None:
        writing = pair.world.spawn(write(pair, ino, handle), "write")
        await pair.world.sleep_until(pair.world.now() + 1_000_000)
        served.append(writing.done())

    monkeypatch.setattr(pair.kernel, "requests_received", requests_received)
    assert pair.read(pair.two, ino) == b"new"
    assert served[:1] == [False] * waits
    assert not any(served)


@pytest.mark.interpreted
def test_a_program_that_queues_notifications_gets_an_error(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each failed write drops its pages, and the kernel does not finish these notifications."""
    monkeypatch.setattr(caches, "NOTIFYING_MAX", 3)
    ino = pair.file(b"old")
    handle = pair.run(pair.one.open(ino, O_RDWR, ME)).handle
    stalled = pair.world.future()
    pair.kernel.during = [lambda: until(stalled)] * 3
    for expected in ["too large"] * 3 + ["too many notifications"]:
        with pytest.raises(OSError, match=expected):
            pair.run(pair.one.write(ino, handle, 1 << 60, b"x", append=False, from_cache=False, kill_suidgid=False))
    stalled.set_result(None)
    pair.world.settle()
    assert pair.run(pair.write(pair.one, handle, b"new")) == 3


def test_a_mapping_does_not_bring_back_what_another_node_has_cut_off(pair: Pair) -> None:
    """The kernel writes the page back up to the size that it knows."""
    ino = pair.file(b"a long content")
    opened = pair.run(pair.one.open(ino, O_RDWR, ME))
    pair.truncate_by_two(3)
    assert pair.run(pair.write(pair.one, opened.handle, b"A long content", from_cache=True)) == 14
    assert pair.read(pair.two, ino) == b"A l"


@pytest.mark.interpreted
def test_a_mapping_over_holes_that_find_no_room_is_an_error(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel takes a page for written when the reply is no error, whatever length it has."""
    ino = pair.file(b"")
    opened = pair.run(pair.one.open(ino, O_RDWR, ME))
    content = pair.one.content

    async def write_held(_self: object, _inode: object, _start: int, data: bytes) -> int:
        return len(data) // 2

    monkeypatch.setattr(type(content), "write_held", write_held)
    pair.world.settle()
    pair.kernel.inodes.clear()
    with pytest.raises(OSError, match="no space left"):
        pair.run(pair.write(pair.one, opened.handle, bytes(8192), from_cache=True))
    pair.world.settle()
    assert len(pair.kernel.inodes) == 1, "the kernel must drop the pages, which it now takes for clean"


def write(pair: Pair, ino: int, handle: int) -> Any:
    """As a process on the first node."""
    return pair.one.write(ino, handle, 0, b"new", append=False, from_cache=False, kill_suidgid=False)


@pytest.mark.interpreted
def test_a_read_that_overtakes_a_write_does_not_keep_its_old_bytes(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel has the new bytes in a page before it sends the write. Another node makes it drop the page, and the
    read brings the page back without them."""
    ino = pair.file(b"old")
    writer, reader = (pair.run(pair.one.open(ino, O_RDWR, ME)).handle for _ in range(2))
    may_go_on = pair.world.future()
    monkeypatch.setattr(type(pair.one.volume), "must_throttle", property(lambda _self: True))
    monkeypatch.setattr(type(pair.one.volume), "throttle", lambda _self: until(may_go_on))
    writing = pair.world.spawn(write(pair, ino, writer), "write")
    pair.world.settle()
    monkeypatch.undo()
    pair.overwrite_by_two(b"two")
    pair.run(pair.one.read(ino, reader, 0, 10))
    dropped = pair.kernel.inodes.count(ino)
    may_go_on.set_result(None)
    pair.run(until(writing))
    pair.world.settle()
    assert pair.kernel.inodes.count(ino) == dropped + 1


def test_the_first_write_drops_pages_only_if_another_process_has_read_them(pair: Pair) -> None:
    """Its bytes may have been in a page that the kernel dropped before it sent the write."""
    ino = pair.file(b"old")
    writer, reader = (pair.run(pair.one.open(ino, O_RDWR, ME)).handle for _ in range(2))
    for readers, drops in (((writer,), 0), ((reader,), 1), ((writer, reader), 1)):
        pair.overwrite_by_two(b"new")
        for handle in readers:
            pair.run(pair.one.read(ino, handle, 0, 10))
        sent = pair.kernel.inodes.count(ino)
        for _ in range(2):
            pair.run(write(pair, ino, writer))
            pair.world.settle()
        assert pair.kernel.inodes.count(ino) == sent + drops


def test_a_write_that_fails_drops_its_pages(pair: Pair) -> None:
    ino = pair.file(b"old")
    handle = pair.run(pair.one.open(ino, O_RDWR, ME)).handle
    sent = pair.kernel.inodes.count(ino)
    with pytest.raises(OSError, match="too large"):
        pair.run(pair.one.write(ino, handle, 1 << 60, b"x", append=False, from_cache=False, kill_suidgid=False))
    pair.world.settle()
    assert pair.kernel.inodes.count(ino) == sent + 1


@pytest.mark.parametrize("drops", [True, False])
def test_a_direct_write_drops_cached_pages_where_the_kernel_does_not(pair: Pair, drops: bool) -> None:
    ino = pair.file(b"old")
    pair.kernel.drops_overwritten = drops
    direct = pair.run(pair.one.open(ino, O_WRONLY | O_DIRECT, ME)).handle  # It cannot be mapped.
    pair.run(write(pair, ino, direct))
    sent = pair.kernel.inodes.count(ino)
    pair.read(pair.one, ino)
    pair.run(write(pair, ino, direct))
    assert pair.kernel.inodes.count(ino) == sent + (not drops)


def test_a_name_made_elsewhere_is_found(pair: Pair) -> None:
    pair.file(b"x")
    pair.run(pair.two.mkdir(ROOT, b"made elsewhere", 0o755, ME))
    assert pair.run(pair.one.lookup(ROOT, b"made elsewhere", ME)).ino


def test_the_last_to_close_an_unlinked_file_frees_it_wherever_it_was_unlinked(pair: Pair) -> None:
    ino = pair.file(b"x" * 50_000)
    opened = pair.run(pair.one.open(ino, O_RDONLY, ME))
    pair.run(pair.two.unlink(ROOT, b"file", ME))
    pair.world.settle()
    content = b"".join(bytes(part) for part in pair.run(pair.one.read(ino, opened.handle, 0, 100)))
    assert content == b"x" * 100
    pair.run(pair.one.release(ino, opened.handle, None))
    pair.one.forget(ino, 1)
    for _ in range(200):
        pair.world.step()
    assert pair.one.volume.counts["reclaimed"] + pair.two.volume.counts["reclaimed"] == 1
    pair.run(pair.cluster.unmount())
    pair.run(pair.cluster.check())


def test_nothing_is_in_a_directory_that_another_node_has_removed(pair: Pair) -> None:
    pair.file(b"x")
    above = pair.run(pair.one.mkdir(ROOT, b"d", 0o755, ME)).ino
    below = pair.run(pair.one.mkdir(above, b"e", 0o755, ME)).ino
    pair.run(pair.one.opendir(below, O_RDONLY, ME))
    pair.run(pair.two.rmdir(pair.run(pair.two.lookup(ROOT, b"d", ME)).ino, b"e", ME))
    pair.run(pair.two.rmdir(ROOT, b"d", ME))
    pair.two.forget(above, 1)
    pair.world.settle()
    for call in (
        pair.one.lookup(above, b"x", ME),
        pair.one.mkdir(above, b"x", 0o755, ME),
        pair.one.rename(ROOT, b"file", above, b"x", 0, ME),
        pair.one.rename(ROOT, b"file", below, b"x", 0, ME),
    ):
        with pytest.raises(FileNotFoundError):
            pair.run(call)


def test_a_node_that_only_cached_the_open_lets_go_of_it(pair: Pair) -> None:
    ino = pair.file(b"x" * 50_000)
    pair.read(pair.two, ino)  # opened and closed there: its iopen stays cached
    pair.run(pair.one.unlink(ROOT, b"file", ME))
    pair.one.forget(ino, 1)
    for _ in range(400):
        pair.world.step()
    assert pair.one.volume.counts["reclaimed"] + pair.two.volume.counts["reclaimed"] == 1
    pair.run(pair.cluster.unmount())
    pair.run(pair.cluster.check())


def test_an_open_file_is_shown_to_others_only_when_its_glock_goes(pair: Pair) -> None:
    ino = pair.file(b"x")
    opened = pair.run(pair.one.open(ino, O_RDONLY, ME))
    again = pair.run(pair.one.open(ino, O_RDONLY, ME))
    iopen = pair.one.volume.locks.table.get(IOPEN, ino)
    assert (iopen.state, iopen.holders) == (UN, 0)
    pair.read(pair.two, ino)  # both read: to free it, a node needs the inode from here too
    assert (pair.state(ino), iopen.holders) == (SH, 0)
    pair.overwrite_by_two(b"y")
    assert (pair.state(ino), iopen.state, iopen.holders) == (UN, SH, 1)
    pair.run(pair.one.release(ino, opened.handle, None))
    assert iopen.holders == 1
    pair.run(pair.one.release(ino, again.handle, None))
    assert iopen.holders == 1
    pair.one.forget(ino, 1)
    assert iopen.holders == 0
    pair.run(pair.cluster.unmount())
    pair.run(pair.cluster.check())


def test_a_file_closed_while_its_glock_goes_is_shown_no_longer(pair: Pair) -> None:
    ino = pair.file(b"x")
    opened = pair.run(pair.one.open(ino, O_RDONLY, ME))
    iopen = pair.one.volume.locks.table.get(IOPEN, ino)
    pair.world.spawn(pair.two.unlink(ROOT, b"file", ME), "unlink")
    while not iopen.queue:
        pair.world.step()
    pair.one.forget(ino, 1)
    pair.run(pair.one.release(ino, opened.handle, None))
    pair.world.settle()
    for _ in range(400):
        pair.world.step()
    assert iopen.holders == 0
    assert pair.one.volume.counts["reclaimed"] + pair.two.volume.counts["reclaimed"] == 1
    pair.run(pair.cluster.unmount())
    pair.run(pair.cluster.check())


def test_a_directory_moved_elsewhere_loses_its_old_name_before_it_gets_a_new_one(pair: Pair) -> None:
    # The kernel cannot do both in a rename: `mv` of it failed with ESTALE.
    one, two = pair.one, pair.two
    left, right = (pair.run(one.mkdir(ROOT, name, 0o755, ME)).ino for name in (b"left", b"right"))
    pair.run(one.mkdir(left, b"moved", 0o755, ME))
    pair.run(two.rename(left, b"moved", right, b"moved", 0, ME))
    assert pair.kernel.names == []
    for _ in range(2):
        assert pair.run(one.lookup(right, b"moved", ME)).ino
        assert pair.kernel.names == [(left, b"moved")]
    pair.run(one.rename(right, b"moved", left, b"back", 0, ME))
    assert pair.run(one.lookup(left, b"back", ME)).ino
    assert len(pair.kernel.names) == 1, "the kernel has moved it itself"


def test_a_directory_removed_elsewhere_is_freed_when_the_last_here_has_left_it(pair: Pair) -> None:
    ino = pair.run(pair.one.mkdir(ROOT, b"d", 0o755, ME)).ino
    handle = pair.run(pair.one.opendir(ino, O_RDONLY, ME)).handle
    pair.run(pair.two.rmdir(ROOT, b"d", ME))
    pair.run(pair.one.releasedir(ino, handle))
    for _ in range(400):
        pair.world.step()
    assert pair.kernel.names == [(ROOT, b"d")]  # it was not notified
    pair.one.forget(ino, 1)
    for _ in range(400):
        pair.world.step()
    assert pair.one.volume.counts["reclaimed"] + pair.two.volume.counts["reclaimed"] == 1


def test_attributes_are_cached_until_they_are_invalidated_and_names_are_not(pair: Pair) -> None:
    # Whatever would make the kernel forget names also unmounts what is mounted on directories among them.
    pair.file(b"x")
    entry = pair.run(pair.one.lookup(ROOT, b"file", ME))
    assert (entry.entry_valid_ns, entry.attr_valid_ns > 0) == (0, True)


def test_a_listing_names_files_without_a_reference_that_would_keep_them_here(pair: Pair) -> None:
    """The process that lists may wait for one that looks up the same name, and this one for the other node."""
    ino = pair.file(b"x")
    pair.run(pair.one.sync())
    pair.one.forget(ino, 1)
    opened = pair.run(pair.one.opendir(ROOT, O_RDONLY, ME))
    listed = pair.run(pair.one.readdir(ROOT, opened.handle, 2, 1 << 16, plus=True))
    assert [(dirent.name, dirent.entry) for dirent in listed] == [(b"file", None)]
    pair.kernel.unknown = {ino}
    pair.overwrite_by_two(b"y")


def test_an_append_is_answered_when_no_old_page_shows_the_end_without_it() -> None:
    pair = Pair()
    ino = pair.file(b"x" * 100)
    opened = pair.run(pair.one.open(ino, O_WRONLY | O_APPEND, ME))
    assert opened.direct, "the kernel would put the bytes where it thinks the end is"

    def append(offset: int) -> None:
        pair.run(pair.one.write(ino, opened.handle, offset, b"y", append=True, from_cache=False, kill_suidgid=False))

    append(100)
    assert pair.kernel.inodes == []
    append(7)  # the kernel's idea of the size is old
    assert pair.kernel.inodes == [ino]
    assert pair.read(pair.one, ino) == b"x" * 100 + b"yy"
    append(102)  # a process has read the last page
    append(103)
    assert pair.kernel.inodes == [ino, ino]
    pair.run(pair.one.release(ino, opened.handle, None))


def test_writes_into_reserved_blocks_drop_no_pages_of_those_before(pair: Pair) -> None:
    ino = pair.file(b"")
    handle = pair.run(pair.one.open(ino, O_RDWR, ME)).handle
    pair.run(pair.one.setattr(ino, Changes(size=0), handle, ME))
    pair.run(pair.one.fallocate(ino, handle, 0, 1 << 20, 0))
    for block in range(8):
        page = pair.one.write(
            ino, handle, block * 4096, bytes(4096), append=False, from_cache=False, kill_suidgid=False
        )
        pair.run(page)
    assert pair.kernel.inodes == []


def test_a_glock_fetched_for_a_process_that_was_killed_is_not_kept() -> None:
    pair = Pair()
    ino = pair.file(b"x")
    theirs = pair.two.volume.inodes.known(ino)
    pair.run(pair.two.volume.hold(theirs, EX))
    fetched = pair.one.volume.locks.fetch(pair.one.volume.locks.table.get(INODE, ino), SH)
    pair.one.volume.locks.pump()
    pair.world.settle()
    fetched.set_result(None)  # as a cancellation would end it
    pair.two.volume.drop(theirs, EX)
    pair.world.settle()
    assert pair.one.volume.locks.table.get(INODE, ino).holders == 0
    pair.run(pair.two.volume.hold(theirs, EX))
    pair.two.volume.drop(theirs, EX)


def test_a_reply_during_an_invalidation_is_void_before_the_file_leaves() -> None:
    """Otherwise the kernel could take its size after another node has extended the file."""
    pair = Pair()
    ino = pair.file(b"old")
    pair.attributes(ino)
    invalidate, late = pair.kernel.invalidate_inode, []

    async def void(ino: int, offset: int = 0, length: int = 0) -> bool:
        if offset < 0 and not late:
            late.append(pair.world.spawn(pair.one.getattr(ino, None), "stat"))
            await pair.world.sleep_until(pair.world.now() + 100)
            assert not late[0].done(), "GFS-51"
        return await invalidate(ino, offset, length)

    pair.kernel.invalidate_inode = void
    pair.kernel.during = [lambda: pair.one.getattr(ino, None)]
    pair.truncate_by_two(1)
    assert pair.kernel.voided[:1] == [ino], "GFS-51"


@caught_by("GFS-51", test_a_reply_during_an_invalidation_is_void_before_the_file_leaves)
def test_plant_the_last_replies_stay_valid(patch: pytest.MonkeyPatch) -> None:
    async def nothing(_caches: KernelCaches, _inode: Inode) -> None:
        pass

    patch.setattr(KernelCaches, "void_last_replies", nothing)
