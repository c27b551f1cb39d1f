"""The direct threads (fuse/direct/_threads.c) in Python, without threads and system calls.

The simulator runs this twin, and tests/unit/fuse/test_threads.py compares it with the C on random requests. It has no
bounds, so no request waits for its turn.
"""

import errno
from collections import deque
from dataclasses import dataclass

from corral.fuse import protocol as p
from corral.fuse.direct.table import MAY_FLUSH, MAY_WRITE, REPORTS_WRITE
from corral.gfs.disk.format import BLOCK, SHARED

SEGMENT = 1 << 18


@dataclass
class Transfer:
    index: int
    length: int
    file: int
    opcode: int
    handle: int
    offset: int
    size: int
    is_durable: bool
    begun: tuple = ()  # These are the time, the clearance and the count of writes at its admission.

    @property
    def blocks(self):
        return self.offset // BLOCK, -(-(self.offset + self.size) // BLOCK)

    @property
    def needs_flush(self):
        return self.opcode == p.FSYNC or self.is_durable


class File:
    def __init__(self):
        self.rights, self.handles, self.under_way = 0, set(), {}
        self.extents = []  # Each has its first block, its end, its distance to the disk, and whether it is writable.

    def cut(self, first, end):
        parts = [((low, min(high, first), *rest), (max(low, end), high, *rest)) for low, high, *rest in self.extents]
        if first < end:
            self.extents = [each for pair in parts for each in pair if each[0] < each[1]]


class TwinThreads:
    """Implements `table.Threads`. The caller brings requests by `arrive`, and their results by `end`."""

    def __init__(self, now, has_lease=lambda: True):
        self.is_reading, self.files, self.lent = False, {}, set()
        self._now, self._has_lease = now, has_lease
        self._clearance = self._writes_until = self._can_flush = self._sector = self._written = self._durable = 0
        self._queued, self._results, self._reported, self._usage = deque(), [], {}, {}
        self._has_failure = False

    # --- what the threads do by themselves ---------------------------------------------------------------------------

    def arrive(self, transfer):
        """Returns the offset on the disk of a transfer that begins, and None for a request that is queued."""
        file = self.files.get(transfer.file)
        transfer.begun = (self._now(), self._clearance, self._written)
        may_submit = self._may_reply(transfer) and (transfer.opcode == p.READ or self._now() < self._writes_until)
        place = self._look_up(file, transfer) if may_submit and file and transfer.handle in file.handles else None
        if place is None:
            self._queued.append(transfer)
            return None
        file.under_way[transfer.index] = transfer
        if transfer.opcode == p.WRITE and file.rights & REPORTS_WRITE:
            self._reported[transfer.file] = None
        return place

    def end(self, transfer, result):
        """Returns whether the threads answer a transfer. Otherwise `take_results` has it."""
        if result < 0 and result != -errno.EAGAIN:
            self._has_failure, self._clearance = True, 0
        if not self._has(transfer) or result != transfer.size or not self._may_reply(transfer):
            self._results.append((transfer, result))
            return False
        del self.files[transfer.file].under_way[transfer.index]
        usage, at = self._usage.setdefault(transfer.file, [0] * 6), (p.READ, p.WRITE, p.FSYNC).index(transfer.opcode)
        usage[2 * at] += 1
        usage[2 * at + 1] += transfer.size
        is_cached = transfer.opcode == p.WRITE and not transfer.is_durable
        self.count_writes(is_cached, transfer.begun[2] if transfer.opcode == p.FSYNC else 0)
        return True

    def _has(self, transfer):
        return transfer.file in self.files and transfer.index in self.files[transfer.file].under_way

    def _may_reply(self, transfer):
        is_clear = self._has_lease() and 0 < transfer.begun[1] == self._clearance
        return is_clear and (self._can_flush or not transfer.needs_flush)

    def _look_up(self, file, transfer):
        writes, (first, end) = transfer.opcode == p.WRITE, transfer.blocks
        if (MAY_WRITE * writes | MAY_FLUSH * transfer.needs_flush) & ~file.rights:
            return None
        if transfer.opcode == p.FSYNC:
            return 0
        if not transfer.size or (transfer.offset | transfer.size) % self._sector:
            return None
        for low, high, shift, is_writable in file.extents:
            if (
                low <= first
                and end <= high
                and (is_writable or not writes)
                and first % SEGMENT + end - first <= SEGMENT
            ):
                return transfer.offset + shift * BLOCK
        return None

    def _recall(self, transfers):
        for each in transfers:
            del self.files[each.file].under_way[each.index]
        return [(each.index, each.length, each.file, *each.begun) for each in transfers]

    # --- what Python calls -------------------------------------------------------------------------------------------

    def start(self):
        self.is_reading = True

    def stop(self):
        self.is_reading, self._clearance = False, 0

    def permit(self, clearance, writes_until, can_flush, sector):
        self._clearance = 0 if self._has_failure else clearance
        self._writes_until, self._can_flush, self._sector = writes_until, can_flush, sector

    def stalls(self):
        return 0, 0

    def errors_handled(self):
        pass

    def allow(self, file, handle, rights):
        found = self.files.setdefault(file, File())
        found.rights = rights
        found.handles.add(handle)
        return bool(found.under_way)

    def publish(self, file, first, end, is_writable, starts, places, sizes):
        found = self.files.get(file, File())
        found.cut(first, end)
        for start, place, size in zip(starts, places, sizes, strict=True):
            flags, count = divmod(size, 1 << 32)
            if flags in (0, SHARED):
                found.extents.append(
                    (max(first, start), min(end, start + count), place - start, is_writable and not flags)
                )

    def revoke(self, file, first, end):
        found = self.files.get(file, File())
        found.cut(first, end)
        return self._recall(
            [each for each in found.under_way.values() if each.blocks[0] < end and first < each.blocks[1]]
        )

    def remove(self, file):
        recalled = self._recall(list(self.files.get(file, File()).under_way.values()))
        self.files.pop(file, None)
        return recalled, self._reported.pop(file, False) is None

    def take(self):
        if not self._queued:
            return None
        transfer = self._queued.popleft()
        self.lent.add(transfer.index)
        return transfer.index, transfer.length, bool(self._reported)

    def take_results(self):
        results, self._results, self._has_failure = self._results, [], False
        self.lent.update(each.index for each, _ in results)
        recalled = self._recall([each for each, _ in results if self._has(each)])
        return recalled, [(each.index, result) for each, result in results]

    def give_back(self, index):
        self.lent.remove(index)

    def take_written(self):
        file = next(iter(self._reported), 0)
        if file:
            del self._reported[file]
            self.files[file].rights &= ~REPORTS_WRITE
        return file

    def take_usage(self):
        usage, self._usage = self._usage, {}
        return [(file, *counts[:5], ([], 0)) for file, counts in usage.items()], ([], 0)

    def count_writes(self, written, durable):
        self._written, self._durable = self._written + written, max(self._durable, durable)
        return self._written, self._durable
