"""The records that a session keeps of the requests that wait."""

import asyncio
import os
import sys
import time
from collections.abc import Callable, Iterator
from mmap import mmap
from typing import Final, final

from corral.api.gfs import WaitingRequest
from corral.api.stalls import Patience
from corral.base.coroutines import awaited_by
from corral.base.world import Buffer
from corral.fuse import protocol as p
from corral.fuse.coherence.applied import Asking
from corral.fuse.heldreplies import HeldReplies
from corral.fuse.interrupts import READ_ONLY
from corral.fuse.ioctl import freezing, growing
from corral.fuse.restart.backlog import interrupt_of

# The next process can begin these again, however far they have got.
_REPEATABLE: Final = READ_ONLY | {p.SETLK, p.SETLKW, p.FLUSH}
# These commands of ioctl are the exception: their repetition would add journals again, end another freeze, or report
# that there is nothing to grow.
_ONLY_ONCE: Final = frozenset({p.IOCTL_ADD_JOURNALS, freezing.IOCTL.command, growing.IOCTL.command})
_COMMAND_AT: Final = p.HEADER_SIZE + 12


@final
class Waiting:
    """A request whose handler is suspended. `signalled`: its caller has received a signal. `interrupted`: the handler
    was cancelled for that, or for the reply `instead`. `head` and `rest` are its bytes. `patience` and `is_put_off`
    belong to repeats.py."""

    __slots__ = (
        "head", "instead", "interrupted", "is_put_off", "mapping", "node", "opcode", "patience", "pid", "rest",
        "signalled", "since", "size", "task", "unique",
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
        self.instead = b""
        self.head = b""
        self.rest: Buffer = b""
        self.patience: Patience | None = None
        self.is_put_off = False
        self.mapping: mmap | None = None
        self.task: asyncio.Task[None] | None = None

    def can_pass(self, keeps_waiting: Callable[[object], bool]) -> bool:
        """Returns whether the next process may serve this request from its beginning, unless it `runs_once`."""
        return not self.interrupted and (self.opcode in _REPEATABLE or keeps_waiting(awaited_by(self.task)))

    @property
    def runs_once(self) -> bool:
        """Returns whether this is a command that no process may begin a second time (RESTART-24)."""
        command = self.head[_COMMAND_AT : _COMMAND_AT + 4]
        return self.opcode == p.IOCTL and int.from_bytes(command, sys.byteorder) in _ONLY_ONCE

    @property
    def is_own(self) -> bool:
        """Returns whether a thread of this process has made the request."""
        return bool(self.pid) and os.path.exists(f"/proc/self/task/{self.pid}")

    def as_backlog(self) -> list[bytes]:
        return [self.head + bytes(self.rest), *[interrupt_of(self.unique)] * self.signalled]


@final
class OpenRequests:
    """The requests that wait for the filesystem, and the replies that wait for the lease. `waits_for_thaw(future)`
    returns whether a request that awaits this future is a change that has not begun."""

    def __init__(self) -> None:
        self.waiting: Final[dict[int, Waiting]] = {}
        self.held: HeldReplies | None = None
        self.waits_for_thaw: Callable[[object], bool] | None = None

    @property
    def runs_command(self) -> bool:
        """Returns whether a request is under way that a restart would refuse."""
        return any(each.runs_once for each in self.waiting.values())

    def asking(self, since_ns: int) -> Iterator[Asking]:
        waiting = self.waiting.values()
        return ((each.opcode, each.node, each.pid) for each in waiting if each.since > since_ns)

    def frozen(self, node: int) -> Iterator[Asking]:
        waiting = self.waiting.values()
        return ((each.opcode, node, each.pid) for each in waiting if each.node == node and self.is_frozen(each.unique))

    def holds_setattr(self, node: int) -> bool:
        return self.held is not None and self.held.has(p.SETATTR, node)

    def held_threads(self) -> set[int]:
        return set() if self.held is None else {reply.pid for reply in self.held.replies}

    def is_frozen(self, unique: int) -> bool:
        waiting, waits_for_thaw = self.waiting.get(unique), self.waits_for_thaw
        return waiting is not None and waits_for_thaw is not None and waits_for_thaw(awaited_by(waiting.task))

    def listed(self) -> list[WaitingRequest]:
        """Returns the waiting requests and those whose replies are held, the longest wait first. The filesystem knows
        what each request waits for."""
        now, held = time.monotonic_ns(), () if self.held is None else self.held.replies
        found = [
            WaitingRequest(p.OPCODE_NAMES[each.opcode], each.node, each.pid, now - each.since, awaited_by(each.task))
            for each in self.waiting.values()
        ]
        found += [WaitingRequest(p.OPCODE_NAMES[it.opcode], it.node, it.pid, now - it.since) for it in held if it.node]
        return sorted(found, key=lambda each: -each.waited_ns)
