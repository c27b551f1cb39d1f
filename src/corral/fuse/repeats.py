"""Puts off the requests that change nothing, while the disk hangs and other nodes wait for locks (api/stalls.py).

Such a request is cancelled as if its caller were killed, so it drops all its locks, and nothing awaits its reads any
more. It gets no reply yet, and is served from its beginning when the disk answers (GFS-210). Until then, a request
costs nothing here.
"""

from collections.abc import Awaitable, Container, Mapping, Sequence
from typing import Final, final

from corral.api.gfs import Filesystem
from corral.api.stalls import Patience, Stalling
from corral.fuse import protocol as p
from corral.fuse.operations import Body, Handler, Payload
from corral.fuse.requests import Waiting
from corral.fuse.restart.losses import is_sync_by_open

# A sync is left out, because the cancellation of a flush that has failed would end the mount.
_OPENING: Final = frozenset({p.OPEN, p.OPENDIR})
_REPEATED: Final = _OPENING | {
    p.LOOKUP, p.GETATTR, p.READLINK, p.READ, p.STATFS, p.READDIR, p.READDIRPLUS, p.LSEEK, p.GETXATTR, p.LISTXATTR
}  # fmt: skip


@final
class Repeats:
    """Cancels the reading requests of a session while its disk hangs, and serves them again afterwards. `direct_reads`
    maps each waiting read with O_DIRECT to the bytes that are reserved for its reply (readreplies.py)."""

    def __init__(
        self,
        filesystem: Filesystem,
        handlers: Sequence[Handler | None],
        waiting: Mapping[int, Waiting],
        direct_reads: Mapping[int, int],
    ) -> None:
        self._filesystem: Final = filesystem if isinstance(filesystem, Stalling) else None
        self._handlers: Final = handlers
        self._waiting: Final = waiting
        self._direct_reads: Final = direct_reads
        if self._filesystem is not None:
            self._filesystem.report_stalls(self._put_off)

    def _put_off(self, wanted: Container[int]) -> None:
        for waiting in self._waiting.values():
            if waiting.task is not None and not waiting.is_put_off and self._may_be_in_the_way(waiting, wanted):
                waiting.patience = waiting.patience or Patience()
                waiting.is_put_off = waiting.patience.runs_out() and waiting.task.cancel()

    def _may_be_in_the_way(self, waiting: Waiting, wanted: Container[int]) -> bool:
        """A READ holds only its own file, and nothing before it has room for its reply."""
        if waiting.opcode == p.READ:
            return waiting.node in wanted and self._direct_reads.get(waiting.unique) != 0
        if waiting.opcode in _OPENING:
            return not is_sync_by_open(_decode(waiting)[1][0], waiting.pid)
        return waiting.opcode in _REPEATED

    def again(self, waiting: Waiting) -> Awaitable[Payload] | None:
        """Returns the next attempt at a request whose task was cancelled, or None if that had another reason too."""
        if waiting.task is None or not waiting.is_put_off or waiting.task.uncancel() or waiting.interrupted:
            return None
        return self._serve(waiting)

    async def _serve(self, waiting: Waiting) -> Payload:
        head, body = _decode(waiting)
        handler = self._handlers[waiting.opcode]
        assert handler is not None
        assert self._filesystem is not None
        locks_pages = waiting.opcode == p.READ and waiting.unique not in self._direct_reads
        try:
            await self._filesystem.wait_for_disk(waiting.node, *(body[1:3] if locks_pages else (0, 0)))
        finally:
            waiting.is_put_off = False
        payload: Payload = await handler(waiting.node, head, body)
        return payload


def _decode(waiting: Waiting) -> tuple[p.Head, Body]:
    request = waiting.head
    head: p.Head = p.HEADER.unpack_from(request)
    header, rest = bytearray(request[: p.HEADER_BUFFER]), memoryview(request)[p.HEADER_BUFFER :]
    body = p.decode(waiting.opcode, head[0] - 8 * head[7], header, rest)
    assert body is not None
    return head, body
