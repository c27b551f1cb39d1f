"""Counts the requests of a session, and finds its most used files."""

import time
from typing import Final, NamedTuple, final

from corral.api.gfs import FileUse
from corral.base.hitters import HeavyHitters, Hitter, Transfers
from corral.fuse import protocol as p
from corral.fuse.direct.loop import DirectLoop
from corral.fuse.operations import FuseOperations, Payload


class FuseStatistics(NamedTuple):
    requests: dict[str, int]
    inline: int  # requests with an immediate reply
    suspended: int  # requests that had to wait and became tasks
    waiting: int  # the tasks that wait now
    held: int  # replies that `may_reply` holds back now
    interrupted: int
    malformed: int
    unsupported: int
    refused: int  # for lack of room
    undone: int  # replies that the kernel did not accept
    forgets_excessive: int
    notifications: int
    nodes_known: int
    longest_ns: int  # the longest time for which one request blocked the loop
    minor: int
    read_bytes: int  # bytes that programs have read, except from the kernel's cache
    write_bytes: int
    direct: int = 0  # reads and writes that the direct loop or the direct threads have served
    threaded: int = 0  # the part of `direct` that the threads have served


@final
class Counts:
    """The counters behind FuseStatistics. The direct loop has its own, which are added when they are read."""

    def __init__(self) -> None:
        self.requests: Final = [0] * p.OPCODES
        self.hitters: Final[HeavyHitters[int]] = HeavyHitters()  # the most used files, by node id
        self.direct: DirectLoop | None = None
        self.inline = self.suspended = self.interrupted = self.malformed = 0
        self.unsupported = self.refused = self.undone = 0
        self._longest_ns = self._read_bytes = self._write_bytes = 0

    def use(self, node: int) -> None:
        hitters = self.hitters
        hitters.left -= 1
        if not hitters.left:
            hitters.take(time.monotonic_ns(), node)

    def transferred(self, node: int, opcode: int, size: int, payload: Payload, took_ns: int) -> None:
        """Counts a read or a write of `size` bytes that has succeeded. A read may have returned fewer."""
        if opcode == p.WRITE:
            self._write_bytes += size
        else:
            size = len(payload) if isinstance(payload, bytes) else sum(map(len, payload))
            self._read_bytes += size
        self.hitters.transferred(node, opcode == p.WRITE, size, took_ns)

    def wait(self, node: int, change: int) -> None:
        """Changes the number of the requests that wait for a file."""
        hitter = self.hitters.get(node)
        waiting = change if hitter is None else hitter.waiting + change
        self.hitters.wait(time.monotonic_ns(), node, max(0, waiting))

    def took(self, since: int) -> int:
        """Records that one request has blocked the loop from `since` until now, and returns the time."""
        now = time.monotonic_ns()
        if now - since > self._longest_ns:
            self._longest_ns = now - since
        return now

    def received(self) -> int:
        """Returns the number of requests that have reached Python."""
        direct = self.direct
        return sum(self.requests) + (0 if direct is None else direct.reads + direct.writes - direct.by_threads)

    def statistics(self, operations: FuseOperations, waiting: int, held: int, sent: int, minor: int) -> FuseStatistics:
        counts, direct = list(self.requests), self.direct
        if direct is not None:
            direct.count_threads()
            counts[p.READ] += direct.reads
            counts[p.WRITE] += direct.writes
            counts[p.FSYNC] += direct.flushes
        return FuseStatistics(
            requests={p.OPCODE_NAMES.get(code, str(code)): count for code, count in enumerate(counts) if count},
            inline=self.inline,
            suspended=self.suspended,
            waiting=waiting,
            held=held,
            interrupted=self.interrupted,
            malformed=self.malformed,
            unsupported=self.unsupported,
            refused=self.refused,
            undone=self.undone,
            forgets_excessive=operations.forgets_excessive,
            notifications=sent,
            nodes_known=len(operations.known),
            longest_ns=self._longest_ns,
            minor=minor,
            read_bytes=self._read_bytes + (0 if direct is None else direct.read_bytes),
            write_bytes=self._write_bytes + (0 if direct is None else direct.write_bytes),
            direct=0 if direct is None else direct.reads + direct.writes,
            threaded=0 if direct is None else direct.by_threads,
        )

    def file_uses(self, limit: int) -> list[FileUse]:
        """Returns the most used files first, without their paths."""
        if self.direct is not None:
            self.direct.count_threads()
        now = time.monotonic_ns()
        return [_use_of(hitter, now) for hitter in self.hitters.top(now, limit)]


def _use_of(hitter: Hitter[int], now: int) -> FileUse:
    transfers = hitter.transfers or Transfers()
    return FileUse(
        file=hitter.key,
        count=hitter.count,
        counted_ns=now - hitter.since,
        read_bytes=transfers.read_bytes,
        write_bytes=transfers.write_bytes,
        waited_ns=hitter.waited_ns,
        waiting=hitter.waiting,
        reads=transfers.reads,
        writes=transfers.writes,
        latencies=transfers.latencies.counts(),
        latency_ns=transfers.latencies.total_ns,
        threaded=transfers.threaded,
    )
