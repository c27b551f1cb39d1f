"""The records that a session keeps of its requests: those that wait, and the counts of all."""

import asyncio
import os
import time
from collections.abc import Callable
from mmap import mmap
from typing import Final, NamedTuple, final

from corral.api.gfs import FileUse
from corral.base.coroutines import awaited_by
from corral.base.hitters import HeavyHitters
from corral.base.world import Buffer
from corral.fuse import protocol as p
from corral.fuse.backlog import interrupt_of
from corral.fuse.interrupts import READ_ONLY

# The next process can begin these again, however far they have got.
_REPEATABLE: Final = READ_ONLY | {p.SETLK, p.SETLKW, p.FLUSH}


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
    direct: int = 0  # reads and writes that the direct loop has served


def most_used(hitters: HeavyHitters[int], limit: int) -> list[FileUse]:
    """Returns the most used files first, without their paths."""
    now = time.monotonic_ns()
    return [
        FileUse(
            file=hitter.key,
            count=hitter.count,
            counted_ns=now - hitter.since,
            read_bytes=hitter.read_bytes,
            write_bytes=hitter.write_bytes,
            waited_ns=hitter.waited_ns,
            waiting=hitter.waiting,
        )
        for hitter in hitters.top(now, limit)
    ]


@final
class Waiting:
    """A request whose handler is suspended. `signalled`: its caller has received a signal. `interrupted`: the handler
    was cancelled for that. `head` and `rest` are its bytes."""

    __slots__ = (
        "head", "interrupted", "mapping", "node", "opcode", "pid", "rest", "signalled", "since", "size", "task",
        "unique",
    )  # fmt: skip

    def __init__(self, unique: int, opcode: int, node: int, pid: int, size: int) -> None:
        self.unique = unique
        self.size = size  # the bytes of a read or write
        self.opcode = opcode
        self.node = node
        self.pid = pid
        self.since = time.monotonic_ns()
        self.signalled = False
        self.interrupted = False
        self.head = b""
        self.rest: Buffer = b""
        self.mapping: mmap | None = None
        self.task: asyncio.Task[None] | None = None

    def can_pass(self, keeps_waiting: Callable[[object], bool]) -> bool:
        """Returns whether the next process may serve this request from its beginning."""
        return not self.interrupted and (self.opcode in _REPEATABLE or keeps_waiting(awaited_by(self.task)))

    @property
    def is_own(self) -> bool:
        """Returns whether a thread of this process has made the request."""
        return bool(self.pid) and os.path.exists(f"/proc/self/task/{self.pid}")

    def as_backlog(self) -> list[bytes]:
        return [self.head + bytes(self.rest), *[interrupt_of(self.unique)] * self.signalled]
