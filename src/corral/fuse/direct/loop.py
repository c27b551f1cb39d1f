"""The direct loop: serves the reads, writes and flushes that a grant covers, from /dev/fuse to the disk and back.

`receive` reads requests until one is not covered, and submits the covered ones with one system call. `completed`
answers them. The data of a request stays in the slot into which the kernel has put it. Only a write into unwritten or
shared blocks calls the filesystem (docs/internals/design/direct.md). For shared blocks, the slot first reads the units
around the data, then writes them to their new place, and then waits for the remap.

The loop handles only success. A transfer that has failed, or for which the filesystem would have to wait, is handed to
the session as if it had just arrived. So the rules for errors, repeats and waiting requests exist once.

Where the direct threads exist, they read the connection from the loop's first transfer on (control.py). The loop
then gets only the requests and the results that they leave to it, in their slots.

This module has the rules, and makes no system call, so the simulator runs it too. A real mount has pump.py below it.

  FUSE-12  The loop and the threads submit a write only while the mount may write and corrald holds no writes. They
           reply only while the session may reply. A write that has failed keeps its grant until the disk's watch has
           let it go.
"""

import errno
import logging
import os
from functools import partial
from typing import Final, final

from corral.api.stalls import HUNG_NS
from corral.base.time import MICROSECOND, Instant, Nanoseconds
from corral.base.world import World
from corral.fuse import protocol as p
from corral.fuse.direct.control import Permission, ThreadControl
from corral.fuse.direct.parts import Calls, Counters, DirectDisk, DiskWatch, Granter, Pump, Replier
from corral.fuse.direct.table import Recalled, Results
from corral.gfs.cache.grants import BlockRange, Grant, Grants
from corral.gfs.disk.device import Device
from corral.gfs.disk.format import BLOCK
from corral.gfs.ops.copies import Copy

SLOTS: Final = 192  # One slot is for the next request, and the others are for transfers.
THREAD_SLOTS: Final = 1280  # These slots follow those of the loop. The threads use 1024 of them for transfers.
BYTES_MAX: Final = 16 << 20  # While so many bytes are under way, no transfer above SMALL begins.
LARGE_SLOTS: Final = 20  # These slots keep all their memory. The others keep only SMALL bytes after a request.
SMALL: Final = 64 << 10
BATCH_MAX: Final = 64  # After so many requests, the loop looks for other work.
BATCH_BYTES: Final = 512 << 10  # When so many bytes are to be moved, their transfers begin, so that the disk is busy.
SECTOR: Final = 512
LINGER_NS: Final = 300 * MICROSECOND  # The loop polls for so long before other work of the event loop gets its turn.

_UNSUPPORTED: Final = (errno.EOPNOTSUPP, errno.EINVAL)
_NOT_BEGUN: Final = (errno.EAGAIN, *_UNSUPPORTED)

log = logging.getLogger("corral.fuse")


@final
class _Slot:
    """The fields of the request in one slot. `grant` is set while the loop serves it."""

    def __init__(self, index: int) -> None:
        self.index: Final = index
        self.grant: Grant | None = None
        self.entry: Final = BlockRange()
        self.file = 0
        self.opcode = 0
        self.length = 0  # This is the length of the request, and `size` that of its data.
        self.offset = 0
        self.size = 0
        self.is_durable = False  # The request is a write with O_DSYNC.
        self.moved = 0  # This is the length of its transfer. It is -1 when the grant no longer counts it.
        self.copy: Copy | None = None  # The request writes to shared blocks.
        self.saved = b""  # This is the data of the request while the slot has the units around it.
        self.spread = 0  # This is the length of these units.
        self.reads_unit = False
        self.waits = False  # The transfer was submitted without RWF_NOWAIT.
        self.converts = False  # The request writes to unwritten blocks.
        self.covers = 0  # A flush covers so many writes of the loop.
        self.clearance = 0
        self.sent = 0  # This is 0 unless the disk has the transfer.
        self.arrived = 0  # This is the time of the request's first transfer.


@final
class DirectLoop:
    """The direct loop of one mount. `watch` is None for a mount without a cluster."""

    def __init__(
        self,
        world: World,
        grants: Grants,
        granter: Granter,
        device: Device,
        disk: DirectDisk,
        watch: DiskWatch | None,
        pump: Pump,
        session: Replier,
    ) -> None:
        self.reads = 0  # These five count the answered requests, and those of the threads after `count_threads`.
        self.writes = 0
        self.flushes = 0
        self.read_bytes = 0
        self.write_bytes = 0
        self.by_threads = 0  # The threads have answered so many of these reads and writes.
        self.flushing = 0  # So many flushes are under way. Each needs a thread of the kernel, on this processor.
        self.lost: dict[int, int] = {}  # The session serves the flushes of these files, to report a loss (FUSE-17).
        self.off_because = ""  # This is empty while the loop works.
        self._world: Final = world
        self._now: Final = world.now
        self._granter: Final = granter
        self._grants: Final = grants
        self._granted: Final = grants.by_handle
        self._device: Final = device
        self._disk: Final = disk
        self._watch: Final = watch
        self._pump: Final = pump
        self._session: Final = session
        self._hitters: Final = session.hitters
        self._written = self._durable = 0  # Only a mount without the threads has the counts of `count_writes` here.
        self._is_open = False
        self._is_closed = False
        self._sector = SECTOR  # This becomes BLOCK when the disk refuses a transfer of sectors.
        self._in_thread = False  # The device does not support RWF_NOWAIT.
        # The filesystem under an image refuses RWF_NOWAIT for each write that changes the image's times.
        self._always_waits: Final = not disk.is_device
        self._calls: Calls
        self._slots: Final = [_Slot(index) for index in range(SLOTS)]
        self._large: Final = self._slots[:LARGE_SLOTS]  # These two lists have the free slots.
        self._small: Final = self._slots[LARGE_SLOTS:]
        self._under_way = 0
        self._bytes = 0
        self._admitted = 0
        self._passed_on = 0
        self.threads: Final = ThreadControl(pump, session, self._permission)
        grants.abandon_reads = self._abandon_reads

    @property
    def is_wanted(self) -> bool:
        """Returns whether requests should be read by `receive`."""
        if not self._granted or self._is_closed or self.off_because:
            return self.threads.reading is not None
        return self._is_open or self._open()

    @property
    def has_grants(self) -> bool:
        """A withdrawn grant counts until it is drained, because the threads cannot end beside a transfer."""
        return (bool(self._granted) or self.is_busy) and not self._is_closed and not self.off_because

    @property
    def is_busy(self) -> bool:
        """Returns whether a slot has a request without a reply. An abandoned read keeps its slot without a grant."""
        return self._under_way > 0

    def count_writes(self) -> tuple[int, int]:
        """Returns the number of writes that the disk has completed into its cache, and of those that a flush of the
        loop or the threads has covered."""
        table = self.threads.table
        return (self._written, self._durable) if table is None else table.threads.count_writes(0, 0)

    def ages(self) -> list[tuple[Nanoseconds, bool]]:
        """Returns the age of each transfer that the disk has not answered, and whether it writes. Of those of the
        threads, it has only the oldest read and the oldest write."""
        table = self.threads.table
        read, write = (0, 0) if table is None else table.threads.oldest()
        now = self._now()
        slots = self._slots if self._under_way else []
        ages = [(now - slot.sent, slot.opcode != p.READ) for slot in slots if slot.sent]
        return ages + [(now - sent, writes) for sent, writes in [(read, False), (write, True)] if sent]

    def stalls(self) -> tuple[Nanoseconds, Nanoseconds]:
        """Returns the ages of the two results of `Threads.stalls`, or 0 for each that is absent."""
        table = self.threads.table
        reply, turn = (0, 0) if table is None else table.threads.stalls()
        now = self._now()
        return reply and max(1, now - reply), turn and max(1, now - turn)

    def _open(self) -> bool:
        calls = self._pump.open(self.completed)
        if isinstance(calls, str):
            self._give_up(calls)
        else:
            self._calls, self._is_open = calls, True
            self._disk.failing, self._disk.flushed = self.threads.doubt_disk, self.take_results
            if self.threads.open(self._grants, self._adopt, self.take_results) is not None:
                self._slots.extend([_Slot(index) for index in range(SLOTS, SLOTS + THREAD_SLOTS)])
        return self._is_open

    def _give_up(self, cause: str) -> None:
        if not self.off_because:
            self.off_because = cause
            log.warning("reads and writes with O_DIRECT are slower on this mount, because %s", cause)

    def close(self) -> None:
        """Takes no further request, sends no further reply, and closes the pump when the last transfer has ended."""
        if not self._is_closed:
            self._is_closed = True
            self.threads.stop()
            for slot in self._slots:
                if slot.copy is not None and slot.moved < 0:  # Its remap may wait for a lock that never comes.
                    self._pass_on(slot)
        if self._is_open and not self._under_way:
            self._is_open = False
            self._pump.close()

    # --- the direct threads ------------------------------------------------------------------------------------------

    def permit_threads(self) -> None:
        self.threads.permit()

    def _permission(self) -> Permission:
        clearance = self._clearance(writes=False) if not self.off_because and self._session.may_reply() else 0
        until = self._grants.owned_until() if self._device.may_write() and self._clearance(writes=True) else 0
        return clearance, until, self._disk.can_flush, self._sector

    def count_threads(self) -> None:
        """Adds what the threads have answered to the figures of the loop, the device and the files."""
        if (table := self.threads.table) is None:
            return
        usages, latencies = table.threads.take_usage()
        device = self._device
        device.latencies.add_all(latencies)
        for file, reads, read_bytes, writes, write_bytes, flushes, latencies in usages:
            transfers = self._session.count_uses(file, reads + writes + flushes)
            transfers.latencies.add_all(latencies)
            transfers.threaded += reads + writes
            self.flushes += flushes
            self.by_threads += reads + writes
            counters: list[Counters] = [self, device, transfers]
            for each in counters:
                each.reads += reads
                each.read_bytes += read_bytes
                each.writes += writes
                each.write_bytes += write_bytes

    def _publish(self, slot: _Slot, grant: Grant, handle: int) -> None:
        """Lets the threads serve the next requests of the kind that the loop has just admitted."""
        if (table := self.threads.start()) is None:
            return
        grant.flush_suffices = grant.number not in self.lost and self._granter.needs_only_a_flush(grant)
        table.publish(grant, handle, -1 if slot.opcode == p.FSYNC else slot.offset // BLOCK)
        self.threads.permit()

    def _adopt(self, grant: Grant, recalled: Recalled) -> None:
        slot = self._slots[recalled[0]]
        _, length, slot.file, slot.sent, slot.clearance, slot.covers = recalled
        slot.length, slot.opcode, _, slot.offset, slot.size, slot.is_durable = self._calls.examine(slot.index, length)
        slot.grant, slot.moved, slot.arrived, slot.converts, slot.waits = grant, slot.size, slot.sent, False, True
        grant.adopt(slot.entry, slot.offset, slot.size)
        self._under_way += 1
        self._bytes += slot.size
        self.flushing += slot.opcode == p.FSYNC

    def take_results(self) -> None:
        """Handles the transfers of the loop and of the threads that have ended."""
        if self._is_open and (results := self.threads.take_results() + self._calls.collect()):
            self.completed(results)
            self.threads.permit()

    # --- requests ----------------------------------------------------------------------------------------------------

    def receive(self, may_linger: bool) -> int:
        """Serves the requests that grants cover. It returns and raises as `FuseDevice.receive` does, with the first
        other request.

        With `may_linger`, it then polls for results and further requests, because a turn of the event loop costs more
        than a request. It ends this as soon as the session has got a request, which may need such a turn."""
        admitted, passed_on = self._admitted, self._passed_on
        length = self._receive_batch()
        if not may_linger or admitted == self._admitted:
            return length
        until = self._now() + LINGER_NS
        is_idle = False
        while not length and passed_on == self._passed_on and not self.flushing:
            if self._now() >= until or not self._pump.linger(is_idle):
                break
            admitted = self._admitted
            results = self._calls.collect()
            if results:
                self.completed(results)
            if passed_on == self._passed_on:
                length = self._receive_batch()
            is_idle = not results and admitted == self._admitted
        return length

    def _receive_batch(self) -> int:
        batch: list[_Slot] = []
        other: _Slot | None = None
        moved, passed_on = 0, self._passed_on
        try:
            for _ in range(BATCH_MAX):
                free, ahead = self._large or self._small, self.threads.reading
                if ahead is None:
                    slot = free[-1]
                    request = self._calls.receive(slot.index)
                elif (queued := ahead.threads.take()) is not None:
                    slot = self._slots[queued[0]]
                    request = self._calls.examine(queued[0], queued[1])
                    if queued[2]:  # This request may ask for the times of a file that was written before it.
                        ahead.note_writes()
                else:
                    break
                if request is None:
                    break
                slot.length, slot.opcode, handle, slot.offset, slot.size, slot.is_durable = request
                if not self._has_room(slot.size) or not self._admit(slot, handle):
                    other = slot
                    break
                batch.append(free.pop() if ahead is None else slot)
                self._admitted += 1
                self._under_way += 1
                self._bytes += slot.size
                moved += slot.moved
                if moved >= BATCH_BYTES:
                    full, batch, moved = batch, [], 0
                    self._submit(full, in_thread=self._in_thread)
                    if passed_on != self._passed_on or self._is_closed:  # The session may have stopped reading.
                        break
        finally:
            if batch:
                self._submit(batch, in_thread=self._in_thread)
        if other is None:
            return 0
        self._pump.take(other.index, other.length)  # This comes last, because `_submit` may use the session's buffers.
        if other.index < SLOTS:
            self._shrink(other, other.length)
        else:
            self.threads.give_back(other.index)
        return other.length

    def _has_room(self, size: int) -> bool:
        return self._under_way < SLOTS - 1 and (size <= SMALL or self._bytes < BYTES_MAX)

    def _admit(self, slot: _Slot, handle: int) -> bool:
        """Begins the transfer for the request in a slot, if a grant covers it."""
        grant = self._granted.get(handle) if slot.opcode else None
        if grant is None or self.off_because:
            return False
        if grant.needs_times and slot.opcode == p.WRITE:
            self._grants.note_write(grant)
        slot.converts, slot.moved, slot.arrived = False, slot.size, 0
        if slot.opcode == p.FSYNC or slot.is_durable:
            if not grant.is_active or not self._may_flush() or grant.number in self.lost:
                return False
            if not self._granter.needs_only_a_flush(grant):
                return False
        if slot.opcode == p.FSYNC:
            place = 0
            grant.begin(slot.size)
            slot.covers = self._written if self.threads.table is None else self.count_writes()[0]
            self.flushing += 1
            self._pump.rest()
        elif (slot.offset | slot.size) % self._sector:
            return False
        else:
            place = grant.admit(slot.entry, slot.offset, slot.size, slot.opcode == p.WRITE)
            if not place and slot.opcode == p.WRITE and not slot.is_durable:
                slot.converts = True
                place = grant.admit(slot.entry, slot.offset, slot.size, True, False)
            if not place:
                return slot.converts and self._admit_copy(slot, grant)
        slot.grant, slot.file = grant, grant.number
        self._calls.prepare(slot.index, place)
        if self.threads.table is not None and not slot.converts:
            self._publish(slot, grant, handle)
        return True

    def _admit_copy(self, slot: _Slot, grant: Grant) -> bool:
        copy = self._granter.begin_copy(grant, slot.entry, slot.offset, slot.size)
        if copy is None:
            return False
        slot.grant, slot.file, slot.converts = grant, grant.number, False
        slot.copy, slot.moved = copy, copy.aside.count * BLOCK
        grant.begin(slot.moved)
        if slot.moved == slot.size:
            self._calls.prepare(slot.index, copy.aside.place * BLOCK)
        else:
            slot.saved, slot.reads_unit = bytes(self._pump.data(slot.index)[: slot.size]), True
            slot.spread = slot.moved
            self._calls.prepare_unit(slot.index, copy.former * BLOCK, slot.moved, False)
        return True

    def _may_flush(self) -> bool:
        """Returns False after a failed flush, and while another error may be on its way to the watch (DISK-3)."""
        return self._disk.can_flush and not self.threads.doubts_left

    def _clearance(self, *, writes: bool) -> int:
        return 1 if self._watch is None else self._watch.clearance(writes=writes)

    def _submit(self, batch: list[_Slot], *, in_thread: bool) -> None:
        waits = in_thread or self._always_waits
        for_reads = for_writes = -1
        now = self._now()
        indexes: list[int] = []
        uncleared: list[_Slot] = []
        for slot in batch:
            if slot.opcode == p.READ:
                if for_reads < 0:
                    for_reads = self._clearance(writes=False)
                slot.clearance = for_reads
            else:
                if for_writes < 0:
                    for_writes = self._clearance(writes=True) if self._device.may_write() else 0
                slot.clearance = for_writes
            if slot.clearance:
                slot.sent, slot.waits, slot.arrived = now, waits, slot.arrived or now
                indexes.append(slot.index)
            else:
                uncleared.append(slot)
        if in_thread and indexes:
            self._pump.submit_in_thread(indexes)
        elif refused := self._calls.submit(indexes, waits):
            self.completed(refused)
        for slot in uncleared:
            self._pass_on(slot)

    # --- replies -----------------------------------------------------------------------------------------------------

    def completed(self, results: Results) -> None:
        """Answers the transfers that have ended."""
        table = self.threads.table
        if self.flushing:  # Any error that is older than a flush voids it (DISK-3).
            self._disk.take_results()
            if table is not None:
                results = results + table.take_results()
        for index, result in results:  # Errors come first, because they can void a flush of the same batch.
            if result < 0 and -result not in _NOT_BEGUN:
                self._fail(self._slots[index], OSError(-result, os.strerror(-result)))
        if table is not None:
            table.threads.errors_handled()
        clearance = self._clearance(writes=False) if not self._is_closed and self._session.may_reply() else 0
        again: list[_Slot] = []
        units: list[_Slot] = []
        others: list[_Slot] = []
        now, latencies = self._now(), self._device.latencies
        for index, result in results:
            slot = self._slots[index]
            if result >= 0:
                latencies.add(now - slot.sent)
            slot.sent = 0
            if result < 0:
                if -result in _NOT_BEGUN:
                    (again if self._may_try_waiting(slot, -result) else others).append(slot)
            elif result != slot.moved or slot.clearance != clearance:
                others.append(slot)
            elif slot.reads_unit:
                units.append(self._fill_unit(slot))
            elif not (self._finish(slot, now) if slot.copy is None else self._remap(slot, slot.copy)):
                others.append(slot)
        if units:
            self._submit(units, in_thread=self._in_thread)
        if again:
            self._submit(again, in_thread=True)
        for slot in others:  # These come last, because the session can take long.
            self._pass_on(slot)

    def _finish(self, slot: _Slot, now: Instant) -> bool:
        """Counts and answers a transfer that has succeeded. Returns False if it must not be answered."""
        size, device, grant = slot.size, self._device, slot.grant
        assert grant is not None
        if (slot.opcode == p.FSYNC or slot.is_durable) and not self._may_flush():
            return False  # Another request may have taken the error of this one.
        if slot.opcode == p.READ:
            if not self._session.reply_in_thread(*self._pump.outcome(slot.index, size)):
                return False
            self.reads += 1
            self.read_bytes += size
            device.reads += 1
            device.read_bytes += size
        elif slot.opcode == p.WRITE:
            if slot.copy is None:
                self._count_written(slot)
            if grant.pages is not None and grant.has_pages(slot.offset, size):
                return False  # A buffered read has come since the write began.
            if slot.converts and not self._granter.mark_written(grant, slot.offset, size):
                return False
            self.writes += 1
            self.write_bytes += size
        else:
            self.flushes += 1
            if (table := self.threads.table) is None:
                self._durable = max(self._durable, slot.covers)
            else:
                table.threads.count_writes(0, slot.covers)
        self._count_use(slot, now)
        if slot.opcode != p.READ:
            self._calls.reply(slot.index, 0)  # The session learns of the end of the connection when it reads.
        self._free(slot)
        return True

    def _fill_unit(self, slot: _Slot) -> _Slot:
        """Puts the data of a request into the unit that has been read, and prepares the write of the unit."""
        copy = slot.copy
        assert copy is not None
        self._device.reads += 1
        self._device.read_bytes += slot.moved
        at, slot.reads_unit = slot.offset - copy.first * BLOCK, False
        self._pump.data(slot.index)[at : at + slot.size] = slot.saved
        self._calls.prepare_unit(slot.index, copy.aside.place * BLOCK, slot.moved, True)
        return slot

    def _remap(self, slot: _Slot, copy: Copy) -> bool:
        """Ends the transfer of a copy, because its remap needs the glock, whose holder may wait for the transfers."""
        self._count_written(slot)
        copy.grant.end(slot.moved)
        slot.moved = -1
        self._passed_on += 1
        return self._granter.end_copy(copy, partial(self._remapped, slot, copy))

    def _remapped(self, slot: _Slot, copy: Copy, result: bool | OSError) -> None:
        if slot.copy is not copy:
            return  # The loop was closed meanwhile.
        may_reply = result is True and self._session.may_reply() and slot.clearance == self._clearance(writes=False)
        if not (may_reply and self._finish(slot, self._now())):
            self._pass_on(slot)

    def _count_written(self, slot: _Slot) -> None:
        self._device.writes += 1
        self._device.write_bytes += slot.moved
        if not slot.is_durable:
            if (table := self.threads.table) is None:
                self._written += 1
            else:
                table.threads.count_writes(1, 0)

    def _count_use(self, slot: _Slot, now: Instant) -> None:
        hitters = self._hitters
        hitters.left -= 1
        if not hitters.left:
            self._session.sample_use(slot.file)
        if slot.opcode != p.FSYNC:
            hitters.transferred(slot.file, slot.opcode == p.WRITE, slot.size, now - slot.arrived)

    # --- everything but success --------------------------------------------------------------------------------------

    def _abandon_reads(self, grant: Grant) -> None:
        """Lets the withdrawal of a grant go on without its reads that hang, among them those recalled from the threads.
        No result equals their `moved`, so the session gets each of them when the disk answers (GFS-210)."""
        before = self._now() - HUNG_NS
        for slot in self._slots:
            if slot.grant is grant and slot.opcode == p.READ and slot.moved >= 0 and slot.arrived <= before:
                grant.end(slot.moved)
                grant.leave(slot.entry)
                slot.moved = -1

    def _may_try_waiting(self, slot: _Slot, number: int) -> bool:
        """Returns whether a transfer that the kernel has refused is to be submitted again, by a thread."""
        if number == errno.EINVAL and (slot.offset | slot.size) % BLOCK:
            self._sector = BLOCK
            return False
        if number in _UNSUPPORTED:
            self._in_thread = True
            if slot.waits:
                self._give_up(f"the disk refuses asynchronous I/O ({os.strerror(number)})")
        return not slot.waits and not self._is_closed

    def _fail(self, slot: _Slot, error: OSError) -> None:
        self.threads.doubt_disk()
        syncs_image = slot.is_durable and not self._disk.is_device and error.errno != errno.ENOSPC
        if slot.opcode == p.FSYNC or syncs_image:  # The kernel reports the error of a sync only once.
            self._disk.flush_failed(error)
        if self._watch is not None:
            self._watch.note_failure(error)
        self._world.spawn(self._wait_after(slot, error), "fuse: wait after a failed transfer")

    async def _wait_after(self, slot: _Slot, error: OSError) -> None:
        may_repeat = self._watch is not None and await self._watch.wait_after(error, writes=slot.opcode != p.READ)
        if may_repeat or slot.opcode != p.FSYNC or self._is_closed:
            self._pass_on(slot)
        else:  # A second flush could succeed without the data that this one has lost.
            self._calls.reply(slot.index, errno.EIO)
            self._free(slot)

    def _pass_on(self, slot: _Slot) -> None:
        """Hands a request to the session. Its caller has no reply yet, so a write may be carried out again."""
        self._passed_on += 1
        if slot.saved:
            self._pump.data(slot.index)[: slot.size] = slot.saved
        self._pump.take(slot.index, slot.length)
        self._free(slot)
        self._session.serve(slot.length)

    def _free(self, slot: _Slot) -> None:
        grant, slot.grant = slot.grant, None
        self._under_way -= 1
        self._bytes -= slot.size
        self.flushing -= slot.opcode == p.FSYNC
        if slot.spread > SMALL and not (slot.index < LARGE_SLOTS or 0 <= slot.index - SLOTS < LARGE_SLOTS):
            self._pump.shrink(slot.index)
        if slot.index < SLOTS:
            if slot.size > SMALL:
                self._shrink(slot, slot.size)
            (self._large if slot.index < LARGE_SLOTS else self._small).append(slot)
        else:
            self.threads.give_back(slot.index)
        assert grant is not None
        if slot.copy is not None:
            slot.copy.aside.put_back()
            slot.copy, slot.saved, slot.reads_unit, slot.spread = None, b"", False, 0
        if slot.moved >= 0:
            grant.end(slot.moved)
        grant.leave(slot.entry)
        if self._is_closed:
            self.close()

    def _shrink(self, slot: _Slot, used: int) -> None:
        if used > SMALL + p.HEADER_BUFFER and slot.index >= LARGE_SLOTS:
            self._pump.shrink(slot.index)
