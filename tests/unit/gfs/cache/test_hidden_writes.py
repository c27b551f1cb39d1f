"""GFS-94 to GFS-96, GFS-202: writes of which a request shows only a part, because of a mapping or a call's flag."""

import errno
from contextlib import nullcontext
from itertools import product

import pytest

from corral.api.gfs import (
    FLAG_IMMUTABLE,
    O_DIRECT,
    QUEUED_APPEND,
    QUEUED_UNSEEN,
    ROOT,
    RWF_APPEND,
    RWF_NOAPPEND,
    Changes,
    Privileges,
)
from corral.base.time import SECOND
from corral.gfs.cache.kernel.outdated import OutdatedBytes
from corral.gfs.cache.kernel.view import KernelView
from corral.gfs.cache.kernel.waits import CALL_PATIENCE, KernelWaits
from corral.gfs.disk.format import BLOCK
from corral.gfs.ops.kernel.lostpages import REMEMBERED, LostPages
from tests.support.engines.gfs.nodes import ME
from tests.support.plants.beside import caught_by
from tests.unit.gfs.pair import O_APPEND, O_RDWR, Kernel, Pair, until

THREAD = 70


def write(filesystem, handle, offset, data, *, append=False, from_cache=False):
    how = {"append": append, "from_cache": from_cache, "kill_suidgid": False, "thread": 0 if from_cache else THREAD}
    return filesystem.write(0, handle, offset, data, **how)


def mapped_and_direct(pair):
    """Returns a file of two pages that the kernel has read, and its handles for a mapping and for direct writes."""
    ino = pair.file(b"o" * 2 * BLOCK)
    mapped, direct = (pair.run(pair.one.open(ino, O_RDWR | flag, ME)).handle for flag in (0, O_DIRECT))
    pair.run(pair.one.read(ino, mapped, 0, 2 * BLOCK))
    return ino, mapped, direct


def test_a_mapped_page_does_not_undo_a_direct_write():
    pair = Pair()
    ino, mapped, direct = mapped_and_direct(pair)
    page = b"m" + b"o" * (BLOCK - 2) + b"m"
    pair.kernel.during.append(lambda: write(pair.one, mapped, 0, page, from_cache=True))
    pair.run(write(pair.one, direct, 512, b"d" * 512))
    assert pair.read(pair.one, ino)[:BLOCK] == page[:512] + b"d" * 512 + page[1024:], "GFS-94"

    pair.run(write(pair.one, mapped, 0, page, from_cache=True))  # The mark has ended with the write.
    assert pair.read(pair.one, ino)[:BLOCK] == page


def test_a_page_that_was_filled_after_a_direct_write_is_taken_whole():
    pair = Pair()
    ino, mapped, direct = mapped_and_direct(pair)

    async def change_both_pages():
        await pair.one.read(ino, mapped, 0, BLOCK)
        await write(pair.one, mapped, 0, b"m" * 2 * BLOCK, from_cache=True)

    pair.kernel.during.append(change_both_pages)
    pair.run(write(pair.one, direct, 0, b"d" * 2 * BLOCK))
    assert pair.read(pair.one, ino) == b"m" * BLOCK + b"d" * BLOCK


def test_a_copy_that_an_older_kernel_has_queued_does_not_undo_a_direct_write():
    pair = Pair()
    pair.kernel.waits_for_writes = pair.kernel.drops_overwritten = False
    ino, mapped, direct = mapped_and_direct(pair)
    pair.kernel.queued.append(write(pair.one, mapped, 0, b"m" * BLOCK, from_cache=True))
    pair.run(write(pair.one, direct, 0, b"d" * 512))
    assert pair.read(pair.one, ino)[:BLOCK] == b"d" * 512 + b"m" * (BLOCK - 512)


@caught_by("GFS-94", test_a_mapped_page_does_not_undo_a_direct_write)
def test_plant_pages_are_taken_whole(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(OutdatedBytes, "valid", lambda _self, start, end: [(start, end)])


def test_a_refused_page_is_reported_once_and_remembered_for_a_day():
    pair, logged = Pair(), []
    pair.one.volume.options.pages_lost = lambda *loss: logged.append(loss)
    ino, mapped, _ = mapped_and_direct(pair)
    lost = pair.one.content.lost_pages
    pair.run(pair.one.set_flags(ino, FLAG_IMMUTABLE, ME))
    with pytest.raises(PermissionError):
        pair.run(write(pair.one, mapped, 0, b"w"))
    assert not lost.count_files()  # The program has got that error.
    for _ in range(2):
        with pytest.raises(OSError, match="immutable") as refusal:
            pair.run(write(pair.one, mapped, 0, b"m" * BLOCK, from_cache=True))
    pair.run(pair.world.sleep_until(pair.world.now() + 1))  # The pages are dropped in the background.
    assert refusal.value.errno == errno.EPERM
    assert logged == [(f"/file (inode {ino})", refusal.value.strerror)], "GFS-95"
    assert (lost.count_files(), lost.file, lost.reason) == (1, *logged[0])
    pair.world._now += REMEMBERED
    assert not lost.count_files()


@caught_by("GFS-95", test_a_refused_page_is_reported_once_and_remembered_for_a_day)
def test_plant_only_the_kernel_hears_of_lost_pages(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LostPages, "add", lambda *_: None)


class Examining(Kernel):
    """A kernel whose callers are all in a pwritev2 with `flags`."""

    flags = examined = 0

    async def write_flags(self, thread, ino, offset):
        self.examined += 1
        return self.flags

    async def privileges(self, caller, owner, group):
        return Privileges()


def extended_by_two(flags):
    """Returns a file of one block that is open on the first node, and to which the second one has added a block."""
    pair = Pair()
    pair.one.volume.kernel.notifier = pair.kernel = Examining(pair.world)
    ino = pair.file(b"o" * BLOCK)
    handle = pair.run(pair.one.open(ino, O_RDWR | flags, ME)).handle
    other = pair.run(pair.two.open(pair.run(pair.two.lookup(ROOT, b"file", ME)).ino, O_RDWR, ME)).handle
    pair.run(write(pair.two, other, BLOCK, b"2" * BLOCK))
    return pair, ino, handle


def test_rwf_append_writes_behind_the_bytes_of_another_node():
    for flags in (0, O_DIRECT):
        for is_raised in (False, True):
            pair, ino, handle = extended_by_two(flags)
            if is_raised:  # The kernel learns the size after it has chosen the offset.
                pair.attributes(ino)
            pair.kernel.flags = RWF_APPEND
            pair.run(write(pair.one, handle, BLOCK, b"1" * BLOCK))
            assert pair.read(pair.two, ino)[::BLOCK] == b"o21", "GFS-96"


@caught_by("GFS-96", test_rwf_append_writes_behind_the_bytes_of_another_node)
def test_plant_the_offset_of_a_request_is_trusted(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(KernelView, "may_hide_flag", lambda *_, **__: False)


def test_rwf_append_writes_at_the_end_that_another_node_has_cut():
    pair, ino, handle = extended_by_two(0)
    pair.truncate_by_two(1)
    pair.kernel.flags = RWF_APPEND
    pair.run(write(pair.one, handle, BLOCK, b"1"))
    assert pair.read(pair.two, ino) == b"o1"


@pytest.mark.parametrize("flags", [0, O_DIRECT])
def test_other_writes_stay_in_place_and_only_the_first_ones_are_examined(flags):
    pair, ino, handle = extended_by_two(flags)
    for _ in range(5):
        pair.run(write(pair.one, handle, BLOCK, b"1" * BLOCK))
    assert pair.kernel.examined == 1
    assert bool(pair.one.volume.grants.by_handle) == bool(flags)
    assert pair.read(pair.two, ino)[::BLOCK] == b"o1"


def test_rwf_noappend_writes_at_its_offset():
    pair, ino, handle = extended_by_two(O_APPEND)
    pair.run(write(pair.one, handle, BLOCK, b"1", append=True))
    assert not pair.kernel.examined
    pair.kernel.flags = RWF_NOAPPEND
    pair.run(write(pair.one, handle, 0, b"n", append=True))
    assert pair.read(pair.two, ino)[::BLOCK] == b"n21"


@pytest.mark.slow
def test_an_asynchronous_write_fails_with_two_signs_of_an_append():
    for flags, is_raised, signs in product((0, O_DIRECT), (False, True), range(4)):
        pair, ino, handle = extended_by_two(flags)
        if is_raised:  # A guest or a database has asked for the size.
            pair.attributes(ino)
        pair.kernel.flags = signs * QUEUED_APPEND
        fails = signs.bit_count() + (not is_raised) >= 2
        with pytest.raises(BlockingIOError) if fails else nullcontext():
            pair.run(write(pair.one, handle, BLOCK, b"1" * BLOCK))
        assert pair.read(pair.two, ino)[::BLOCK] == (b"o2" if fails else b"o1"), "GFS-202"
        assert not fails or pair.kernel.sizes[-1] == 2 * BLOCK, "the repetition must find the end"


@caught_by("GFS-202", test_an_asynchronous_write_fails_with_two_signs_of_an_append)
def test_plant_the_old_end_is_no_sign(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(KernelView, "signs_of_append", lambda _self, _thread, _offset, flags, _size: flags.bit_count())


def test_a_lookup_takes_the_first_sign_away():
    pair, ino, handle = extended_by_two(O_DIRECT)
    pair.run(pair.one.lookup(ROOT, b"file", ME))
    pair.kernel.flags = QUEUED_UNSEEN
    pair.run(write(pair.one, handle, BLOCK, b"1" * BLOCK))
    assert pair.read(pair.two, ino)[::BLOCK] == b"o1"


def test_a_further_request_in_the_direct_path_does_not_end_the_wait_for_a_failed_write():
    pair, ino, handle = extended_by_two(O_DIRECT)
    pair.kernel.flags, pair.kernel.call = QUEUED_APPEND, pair.world.future()
    with pytest.raises(BlockingIOError):
        pair.run(write(pair.one, handle, BLOCK, b"1" * BLOCK))
    tasks = []
    for work in (pair.two.open(ino, O_RDWR, ME), write(pair.one, handle, 2 * BLOCK, b"1" * BLOCK)):
        tasks.append(pair.world.spawn(work, "request"))
        pair.run(pair.world.sleep_until(pair.world.now() + SECOND))
    assert [each.done() for each in tasks] == [False, True], "GFS-201"
    pair.run(pair.one.setattr(ino, Changes(size=2 * BLOCK), handle, ME))
    pair.kernel.call.set_result(None)
    pair.run(until(tasks[0]))
    assert pair.read(pair.two, ino)[::BLOCK] == b"o2"


def test_a_freeze_lets_the_append_end_that_has_begun_and_holds_the_next_one_back():
    pair = Pair()
    handle = pair.run(pair.one.open(pair.file(b""), O_RDWR | O_APPEND, ME)).handle

    def is_served():
        appending = pair.world.spawn(write(pair.one, handle, 0, b"1" * BLOCK, append=True), "append")
        pair.run(pair.world.sleep_until(pair.world.now() + SECOND))
        return appending.done()

    assert is_served()
    pair.kernel.call = pair.world.future()
    draining = pair.world.spawn(pair.one.freezing.drain(), "freeze")
    assert [is_served(), is_served(), draining.done()] == [True, True, False], "GFS-201"
    pair.kernel.call.set_result(None)
    assert [is_served(), draining.done()] == [False, True]
    pair.one.freezing.reopen()
    assert is_served()


@caught_by("GFS-201", test_a_freeze_lets_the_append_end_that_has_begun_and_holds_the_next_one_back)
def test_plant_a_freeze_holds_each_request_back(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(KernelWaits, "serves_call", lambda *_: False)


def test_the_further_requests_of_a_refused_append_fail_and_a_repeated_write_does_not():
    pair, ino, handle = extended_by_two(O_DIRECT)
    pair.kernel.flags = QUEUED_UNSEEN
    for offset in (BLOCK, BLOCK + 512):
        with pytest.raises(BlockingIOError):
            pair.run(write(pair.one, handle, offset, b"1" * 512))
    pair.run(pair.one.setattr(ino, Changes(size=2 * BLOCK), handle, ME))  # The kernel takes the write back.
    for offset in (BLOCK, BLOCK + 512, BLOCK + 1024):
        assert pair.run(write(pair.one, handle, offset, b"1" * 512)) == 512


def test_a_buffered_append_fails_again_if_it_chose_its_offset_before_the_kernel_learned_the_size():
    pair, _, handle = extended_by_two(0)
    pair.kernel.flags = QUEUED_UNSEEN
    for _ in range(2):
        with pytest.raises(BlockingIOError):
            pair.run(write(pair.one, handle, BLOCK, b"1"))
        pair.run(pair.world.sleep_until(pair.world.now() + 1))
    assert pair.run(write(pair.one, handle, BLOCK, b"1")) == 1, "this one knows the size, so it is no append"


def test_an_asynchronous_append_writes_at_the_end_that_another_node_has_cut():
    pair, ino, handle = extended_by_two(0)
    pair.truncate_by_two(1)
    pair.kernel.flags = QUEUED_APPEND | QUEUED_UNSEEN
    pair.run(write(pair.one, handle, BLOCK, b"1"))
    assert pair.read(pair.two, ino) == b"o1"


@pytest.mark.parametrize("ends", [True, False])
def test_a_file_stays_until_the_kernel_has_taken_a_failed_write_back(ends):
    pair, ino, handle = extended_by_two(O_DIRECT)
    pair.kernel.flags, pair.kernel.call = QUEUED_APPEND, pair.world.future()
    with pytest.raises(BlockingIOError):
        pair.run(write(pair.one, handle, BLOCK, b"1" * BLOCK))
    opening = pair.world.spawn(pair.two.open(ino, O_RDWR, ME), "open")
    pair.run(pair.world.sleep_until(pair.world.now() + SECOND))
    assert not opening.done(), "GFS-201"
    if ends:
        pair.run(pair.one.setattr(ino, Changes(size=2 * BLOCK), handle, ME))
        pair.kernel.call.set_result(None)
    pair.run(pair.world.sleep_until(pair.world.now() + (SECOND if ends else CALL_PATIENCE)))
    assert opening.done()
