"""Replies that may not be sent yet, because this node may not act (FUSE-3).

They are sent in order when `may_reply` returns True again. If a request has changed nothing and its caller is being
killed, its reply becomes EINTR. An operation that has changed something, or has taken a lock, is never reported as
interrupted, because the kernel would continue to cache the state from before. Its caller waits, killed or not, until
the reply may be sent or the mount withdraws.

FUSE-42  A program closes a file without waiting for the lease, unless that open file has a record lock or unsynced
         changes.
"""

import asyncio
import errno
import time
from collections import deque
from collections.abc import Callable
from typing import Final, final

from corral.fuse import protocol as p
from corral.fuse.operations import Payload

POLL_S: Final = 0.005  # from one call of `may_reply` to the next


def reports_state(opcode: int, error: int) -> bool:
    """Returns whether a reply may depend on the state of the filesystem. The kernel ignores the reply to a release, but
    some kernels wait for it on a fuseblk, and no signal ends that wait."""
    return error != errno.ENOSYS and opcode != p.RELEASE and opcode != p.RELEASEDIR


@final
class HeldReply:
    __slots__ = ("error", "node", "opcode", "payload", "pid", "since", "unique")

    def __init__(self, unique: int, opcode: int, node: int, pid: int, error: int, payload: Payload) -> None:
        self.unique = unique
        self.opcode = opcode
        self.node = node
        self.pid = pid
        self.error = error
        self.since = time.monotonic_ns()
        # The buffers of a READ belong to the filesystem's cache and may change before the reply is sent.
        self.payload = payload if isinstance(payload, bytes) else b"".join(payload)


@final
class HeldReplies:
    """The queue of held replies. `send` writes a reply as it is, and `give_up` writes EINTR in its place. Both may end
    the session, which calls `close`."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        may_reply: Callable[[], bool],
        send: Callable[[HeldReply], None],
        give_up: Callable[[HeldReply], None],
    ) -> None:
        self.replies: deque[HeldReply] = deque()
        self.may_reply = may_reply
        self._loop = loop
        self._send = send
        self._give_up = give_up
        self._timer: asyncio.TimerHandle | None = None

    def hold(self, reply: HeldReply) -> None:
        self.replies.append(reply)
        if self._timer is None:
            self._timer = self._loop.call_later(POLL_S, self._poll)

    def has(self, opcode: int, node: int) -> bool:
        return any(reply.node == node and reply.opcode == opcode for reply in self.replies)

    def find(self, unique: int) -> HeldReply | None:
        for reply in self.replies:
            if reply.unique == unique:
                return reply
        return None

    def let_pass(self, unique: int) -> None:
        """Sends the reply that was held last, if it belongs to this request and reports no error."""
        if self.replies and self.replies[-1].unique == unique and not self.replies[-1].error:
            self._send(self.replies.pop())

    def end(self, reply: HeldReply) -> None:
        """Gives up a held reply, because the caller of its request is being killed."""
        self.replies.remove(reply)
        self._give_up(reply)

    def close(self) -> list[int]:
        """Drops all held replies, and returns the requests whose replies will not be sent."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        unanswered = [reply.unique for reply in self.replies]
        self.replies.clear()
        return unanswered

    def _poll(self) -> None:
        self._timer = None
        while self.replies and self.may_reply():
            self._send(self.replies.popleft())
        if self.replies:
            self._timer = self._loop.call_later(POLL_S, self._poll)
