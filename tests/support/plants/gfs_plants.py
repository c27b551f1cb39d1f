"""Bugs the crash tests exist for, planted one at a time: each must be caught within 50 seeds."""

from collections.abc import Callable, Iterator, Sequence
from heapq import heappush
from types import SimpleNamespace
from typing import Any

import pytest

from corral.base.ids import MemberId
from corral.base.time import FOREVER, Instant
from corral.base.world import Write
from corral.gfs.admin import discards
from corral.gfs.admin.recovery import JournalRecovery
from corral.gfs.cache.data import DataCache, FileData
from corral.gfs.cache.grants import Grant, Grants
from corral.gfs.cache.inode import Inode
from corral.gfs.demotion import Demotion
from corral.gfs.disk.device import Device
from corral.gfs.disk.extentnode import END
from corral.gfs.disk.rgrp import Rgrp, first_free, free_run
from corral.gfs.filelocks.deadlocks import RecordDeadlocks
from corral.gfs.filelocks.recordlocks import RecordLocks
from corral.gfs.journal import replay
from corral.gfs.journal.journal import Journal, Transaction
from corral.gfs.journal.ordered import OrderedWrites
from corral.gfs.journal.replay import JournalState
from corral.gfs.locking.glock import IDLE, INVALIDATING, Glock, GlockTable
from corral.gfs.locking.glocks import Glocks
from corral.gfs.ops.content import Content
from corral.gfs.ops.direct import Direct
from corral.gfs.ops.thin import Thin
from corral.gfs.space.allocation import HeldGroups
from tests.support.gfs import discards as discard_checks
from tests.support.plants.source import rewrite

Plant = Callable[[pytest.MonkeyPatch], None]


def commit_without_flush(patch: pytest.MonkeyPatch) -> None:
    """Nothing ever flushes the device."""

    right = Device.write_in_order

    async def hasty(self: Device) -> None:
        self._written = 0

    async def write_in_order(self: Device, writes: Sequence[Write]) -> None:
        await right(self, [Write(offset, buffers) for offset, buffers, _ in writes if buffers])
        self._written = 0

    patch.setattr(Device, "flush", hasty)
    patch.setattr(Device, "write_in_order", write_in_order)


async def _nothing(*, flush: bool = False) -> None:
    return


def trust_torn_commits(patch: pytest.MonkeyPatch) -> None:
    """The replay does not verify the images of the newest commit."""
    patch.setattr(replay, "_is_image", lambda image, number, checksum: True)


def replay_what_may_be_lost(patch: pytest.MonkeyPatch) -> None:
    """Commits that a killed node had not flushed are put in place before they are durable."""
    real = replay.scan

    async def hasty(device: Device, *arguments: Any) -> Any:
        same = {name: getattr(device, name) for name in ("read", "read_readable", "in_parallel", "blocks", "world")}
        return await real(SimpleNamespace(**same, flush=_nothing), *arguments)  # type: ignore[arg-type]

    patch.setattr(replay, "scan", hasty)


def clean_before_durable(patch: pytest.MonkeyPatch) -> None:
    """The journal of the dead is marked clean before what it held is durable in its place."""
    real = replay.put_in_place

    async def hasty(device: Device, state: JournalState) -> None:
        await real(SimpleNamespace(write_runs=device.write_runs, flush=_nothing), state)  # type: ignore[arg-type]

    patch.setattr(replay, "put_in_place", hasty)


def data_after_commit(patch: pytest.MonkeyPatch) -> None:
    """File data is left to later: the commit that makes it reachable does not wait for it."""

    async def later(self: Journal, writes: OrderedWrites, transaction: Transaction) -> bool:
        return False

    patch.setattr(Journal, "_add_data", later)


def no_revokes(patch: pytest.MonkeyPatch) -> None:
    """A freed metadata block is not revoked: replay writes it over what the block is used for now."""

    def forgetful(self: Journal, number: int, meta: Any = None) -> None:
        if meta is not None:
            meta.freed = True

    patch.setattr(Journal, "free", forgetful)


def reuse_at_once(patch: pytest.MonkeyPatch) -> None:
    """A freed block is given out before the commit that freed it is durable."""
    real = HeldGroups.free_run

    def hasty(self: HeldGroups, number: int, count: int) -> None:
        real(self, number, count)
        rgrp = self.group_of(number)
        rgrp.make_available(number, count)

    patch.setattr(HeldGroups, "free_run", hasty)
    make_available = Rgrp.make_available

    def once(self: Rgrp, number: int, count: int) -> None:
        if self.pending >= count:
            make_available(self, number, count)

    patch.setattr(Rgrp, "make_available", once)


def tail_too_early(patch: pytest.MonkeyPatch) -> None:
    """Images count as in place before they were written: the tail passes commits that are still needed."""

    async def lazy(self: Journal, writes: OrderedWrites, numbers: Any) -> None:
        for number in list(numbers):
            self.pending.pop(number).unpin()

    patch.setattr(Journal, "_put_in_place", lazy)
    rewrite(patch, Journal, "_write_slice", "await writes.add_runs(", "list(")


def half_an_operation(patch: pytest.MonkeyPatch) -> None:
    """The first object of each transaction is left out of its commit."""
    real = Journal._commit

    async def careless(self: Journal, writes: OrderedWrites, *, hands_over: bool) -> None:
        if len(self.running.metas) > 2:
            meta = self.running.metas.pop(0)
            meta.dirty = False
            meta.glock.dirty -= 1
        await real(self, writes, hands_over=hands_over)

    patch.setattr(Journal, "_commit", careless)


def lost_write_back(patch: pytest.MonkeyPatch) -> None:
    """A write-back pass forgets its last block."""
    real = DataCache._collect

    def careless(self: DataCache, data: Any, into: Any) -> None:
        real(self, data, into)
        if len(into.runs) > 1:
            into.runs.pop()

    patch.setattr(DataCache, "_collect", careless)


def freed_and_counted_still(patch: pytest.MonkeyPatch) -> None:
    """A dinode that is freed goes on to be counted as unlinked."""
    right = Rgrp.free_dinode

    def free_dinode(self: Rgrp, number: int) -> None:
        right(self, number)
        self.unlinked += 1

    patch.setattr(Rgrp, "free_dinode", free_dinode)


def dirty_beyond_the_end(patch: pytest.MonkeyPatch) -> None:
    """A truncation leaves what was cached of the blocks it frees."""
    patch.setattr(FileData, "cut", lambda self, first, end=END: None)


def lowered_in_use(patch: pytest.MonkeyPatch) -> None:
    """A lock is lowered as soon as another node requests it, even while operations here hold it."""
    right = GlockTable.blocking

    def blocking(self: GlockTable, now: int, glock: Glock, mode: int) -> None:
        right(self, now, glock, mode)
        if glock.blocked and glock.phase == IDLE and glock.holders:
            self._demote(now, glock)

    async def wait_drained(self: Glocks, glock: Glock) -> None:
        return

    patch.setattr(GlockTable, "blocking", blocking)
    patch.setattr(Glocks, "wait_drained", wait_drained)


def keep_stale_caches(patch: pytest.MonkeyPatch) -> None:
    """A glock goes to UN and what it protected stays cached."""

    def keep(self: Demotion, glock: Any) -> None:
        return

    patch.setattr(Demotion, "_forget_cached", keep)


def hand_over_nothing(patch: pytest.MonkeyPatch) -> None:
    """A glock leaves EX with its metadata still in memory and in the journal only."""

    async def lazy(self: Journal, glock: Any) -> None:
        glock.dirty = 0
        glock.logged.clear()

    patch.setattr(Journal, "handover", lazy)


def hand_over_without_data(patch: pytest.MonkeyPatch) -> None:
    """A glock leaves EX before the file data written under it is on the device."""

    right = Demotion._leave_exclusive

    async def lose(self: Demotion, glock: Glock, target: int) -> None:
        if isinstance(glock.cached, Inode) and glock.cached.data is not None:
            glock.cached.data.cut(0)
        await right(self, glock, target)

    patch.setattr(Demotion, "_leave_exclusive", lose)


def hand_over_without_revokes(patch: pytest.MonkeyPatch) -> None:
    """Images of blocks that another node owns now stay replayable in our journal."""

    async def lazy(self: Journal, writes: OrderedWrites, glocks: Any) -> None:
        numbers = sorted(set().union(*(glock.logged for glock in glocks)))
        await self._put_in_place(writes, [number for number in numbers if number in self.pending])
        for glock in glocks:
            glock.logged.clear()

    patch.setattr(Journal, "_hand_over", lazy)


def no_replay(patch: pytest.MonkeyPatch) -> None:
    """The gate opens without the dead node's journal."""

    async def skip(self: JournalRecovery, slot: int) -> None:
        return

    patch.setattr(JournalRecovery, "_recover", skip)


def no_gate(patch: pytest.MonkeyPatch) -> None:
    """Survivors go on with the dead node's locks as soon as the lock manager gives them, whatever its journal holds."""
    patch.setattr(GlockTable, "close_gate", lambda self: None)


def cut_before_written(patch: pytest.MonkeyPatch) -> None:
    """Blocks cut off a file are not written, although a commit under way still contains them."""
    real = FileData.cut

    def cut(self: FileData, first: int, end: int = END) -> None:
        extents, waiting = self.inode.extents, self.cache._next
        if extents is not None and waiting is not None:
            gone = {place + at for _, place, count in extents.runs(first, 64) if place for at in range(count)}
            waiting.runs = [run for run in waiting.runs if run[0] not in gone]
        real(self, first, end)

    patch.setattr(FileData, "cut", cut)


def write_over_what_was_cut_off(patch: pytest.MonkeyPatch) -> None:
    """The last block is written in place while a crash can still bring back the bytes that a truncation cut off it."""

    async def hasty(self: Content, inode: Any) -> None:
        return

    patch.setattr(Content, "_settle_end", hasty)


def write_over_an_unread_table(patch: pytest.MonkeyPatch) -> None:
    """The table of a file's record locks came when its reader had been interrupted; the one from before goes on."""
    right = RecordLocks.leaving

    def leaving(self: RecordLocks, glock: Glock, target: int) -> None:
        if glock.cached is not None:
            glock.cached.value = glock.value
        right(self, glock, target)

    patch.setattr(RecordLocks, "leaving", leaving)


def void_all_after_a_death(patch: pytest.MonkeyPatch) -> None:
    """A survivor's copy of the record locks is ignored."""

    async def keepers(self: Glocks, glock: Glock) -> frozenset[MemberId]:
        return frozenset()

    patch.setattr(Glocks, "keepers", keepers)


def believe_a_survivors_copy(patch: pytest.MonkeyPatch) -> None:
    """A survivor's copy of the record locks is used as it is, however old."""

    async def keepers(self: Glocks, glock: Glock) -> None:
        return None

    patch.setattr(Glocks, "keepers", keepers)


def locks_outlive_their_open_file(patch: pytest.MonkeyPatch) -> None:
    """The last close of an open file leaves what was locked by F_OFD_SETLK."""

    async def drop_handle(self: RecordLocks, kind: int, number: int, handle: int) -> None:
        return

    patch.setattr(RecordLocks, "drop_handle", drop_handle)


def search_record_locks_once(patch: pytest.MonkeyPatch) -> None:
    """A cycle that closes later, or whose first search met a lock in motion, stands for ever."""

    def began(self: RecordDeadlocks, now: Instant, number: int) -> None:
        heappush(self._due, (now + self._search_ns, number, FOREVER))

    patch.setattr(RecordDeadlocks, "began", began)


def every_range_is_alone(patch: pytest.MonkeyPatch) -> None:
    """A write that copies blocks, or fills a part of one, does not wait for the other requests on these blocks."""
    patch.setattr(Grant, "excluding", lambda *_: None)
    patch.setattr(Grant, "overlapping", lambda *_: None)


def withdraw_without_a_drain(patch: pytest.MonkeyPatch, *, in_hand_overs: bool = True) -> None:
    """A transfer under way lands after the glock has left, or after its block was freed."""
    withdraw = Grants.withdraw

    async def hasty(self: Grants, number: int) -> None:
        grant = self.by_file.get(number)
        if grant is not None and (grant.extents.glock.phase == INVALIDATING) == in_hand_overs:
            grant.weight = 0
        await withdraw(self, number)

    end = Grant.end
    patch.setattr(Grant, "end", lambda self, size: end(self, size) if self.weight else None)
    patch.setattr(Grants, "withdraw", hasty)


def convert_without_a_flush(patch: pytest.MonkeyPatch) -> None:
    """The commit that marks blocks as written can overtake their content in the device's cache."""
    convert = Thin._convert

    def hasty(self: Thin, *arguments: Any) -> None:
        running = self.volume.journal.running
        before = running.flush_first
        convert(self, *arguments)
        running.flush_first = before

    patch.setattr(Thin, "_convert", hasty)
    patch.setattr(Device, "unflushed", property(lambda _: False))  # Otherwise other writes mostly cause the flush.


def discard_before_the_commit(patch: pytest.MonkeyPatch) -> None:
    """A freed block is discarded at once. The checker that looks at each discard is off, so only a crash shows it."""

    def runs(rgrp: Rgrp, start: int, end: int) -> Iterator[tuple[int, int]]:
        while start < end and (start := first_free(rgrp.bits, start, end)) >= 0:
            count = free_run(rgrp.bits, start, end - start)
            yield start, count
            start += count

    patch.setattr(discards, "free_runs", runs)
    patch.setattr(discard_checks, "_check", lambda *_: None)


def a_flush_is_always_enough(patch: pytest.MonkeyPatch) -> None:
    """An fdatasync under a grant does not commit the blocks that the file has got."""
    patch.setattr(Direct, "needs_only_a_flush", lambda *_: True)


def a_read_ahead_survives_a_change(patch: pytest.MonkeyPatch) -> None:
    """Blocks that were read before a change of their file enter the cache after it."""
    before_change = Content.before_change

    async def unnoticed(self: Content, inode: Inode, *, keeps_grant: bool = False) -> None:
        await before_change(self, inode, keeps_grant=keeps_grant)
        inode.content_version -= 1

    patch.setattr(Content, "before_change", unnoticed)


THIN_FIRST = 7  # This seed is short, and shows each of the THIN_PLANTS.
# With what must catch them.
THIN_PLANTS: dict[str, tuple[Plant, str]] = {
    "convert_without_a_flush": (convert_without_a_flush, "GFS-41"),
    "discard_before_the_commit": (discard_before_the_commit, "GFS-44"),
    "a_flush_is_always_enough": (a_flush_is_always_enough, "GFS-52"),
}
DEADLOCK_PLANTS: dict[str, tuple[Plant, str]] = {
    "search_record_locks_once": (search_record_locks_once, "GFS-19"),
}
RECORD_PLANTS: dict[str, tuple[Plant, str]] = {
    "write_over_an_unread_table": (write_over_an_unread_table, "GFS-16"),
    "void_all_after_a_death": (void_all_after_a_death, "GFS-16"),
    "believe_a_survivors_copy": (believe_a_survivors_copy, "GFS-17"),
    "locks_outlive_their_open_file": (locks_outlive_their_open_file, "GFS-17"),
}
BUSY_PLANTS: dict[str, Plant] = {"cut_before_written": cut_before_written}
NODE_PLANTS: dict[str, Plant] = {
    "lowered_in_use": lowered_in_use,
    "keep_stale_caches": keep_stale_caches,
    "hand_over_nothing": hand_over_nothing,
    "hand_over_without_data": hand_over_without_data,
    "hand_over_without_revokes": hand_over_without_revokes,
    "no_replay": no_replay,
    "no_gate": no_gate,
}
POWER_PLANTS: dict[str, Plant] = {
    "clean_before_durable": clean_before_durable,
    "replay_what_may_be_lost": replay_what_may_be_lost,
}
PLANTS: dict[str, Plant] = {
    "commit_without_flush": commit_without_flush,
    "replay_what_may_be_lost": replay_what_may_be_lost,
    "data_after_commit": data_after_commit,
    "no_revokes": no_revokes,
    "reuse_at_once": reuse_at_once,
    "tail_too_early": tail_too_early,
    "half_an_operation": half_an_operation,
    "lost_write_back": lost_write_back,
    "trust_torn_commits": trust_torn_commits,
    "freed_and_counted_still": freed_and_counted_still,
    "dirty_beyond_the_end": dirty_beyond_the_end,
    "write_over_what_was_cut_off": write_over_what_was_cut_off,
}
