"""The ioctl by which `corral gfs freeze` and `thaw` reach the process that serves a mount
(docs/internals/format/mounts.md)."""

import errno
import fcntl
from typing import Final, Protocol

import msgspec

from corral.ipc.freezes import FreezeReply, FreezeRequest, ThawRequest

SIZE: Final = 4096  # The request and the reply each have this size.
COMMAND: Final = 3 << 30 | SIZE << 16 | ord("j") << 8 | 3  # _IOWR('j', 3, char[SIZE])


class Freezes(Protocol):
    """The server's side. `descriptor` is the handle of the directory on which the ioctl was made."""

    async def freeze(self, request: FreezeRequest, descriptor: int, /) -> FreezeReply: ...
    async def thaw(self, request: ThawRequest, /) -> FreezeReply: ...
    def closed(self, descriptor: int, /) -> None: ...


def _pack(message: msgspec.Struct) -> bytes:
    return msgspec.json.encode(message).ljust(SIZE)


async def serve(freezes: Freezes | None, descriptor: int, data: bytes) -> bytes:
    """Carries out a request, and returns the reply. Raises OSError(EINVAL) for an invalid request."""
    try:
        request: FreezeRequest | ThawRequest = msgspec.json.decode(data, type=FreezeRequest | ThawRequest)
    except (ValueError, msgspec.DecodeError) as error:
        raise OSError(errno.EINVAL, str(error)) from None
    if freezes is None:
        return _pack(FreezeReply(None, "this mount reads without a cluster, and cannot reach the mounts that write"))
    if isinstance(request, FreezeRequest):
        return _pack(await freezes.freeze(request, descriptor))
    return _pack(await freezes.thaw(request))


def ask(directory: int, request: FreezeRequest | ThawRequest) -> FreezeReply:
    """Sends the request to the mount that has the open directory, and returns the reply. Raises OSError."""
    buffer = bytearray(_pack(request))
    fcntl.ioctl(directory, COMMAND, buffer)
    return msgspec.json.decode(buffer, type=FreezeReply)
