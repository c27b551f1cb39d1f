"""The ioctl by which `corral gfs freeze` and `thaw` reach the process that serves a mount
(docs/internals/format/mounts.md)."""

from typing import Final, Protocol

import msgspec

from corral.fuse.ioctl.framing import Ioctl, unpack
from corral.ipc.freezes import FreezeReply, FreezeRequest, ThawRequest

IOCTL: Final = Ioctl(3, 4096)


class Freezes(Protocol):
    """The server's side. `descriptor` is the handle of the directory on which the ioctl was made."""

    async def freeze(self, request: FreezeRequest, descriptor: int, /) -> FreezeReply: ...
    async def thaw(self, request: ThawRequest, /) -> FreezeReply: ...
    def closed(self, descriptor: int, /) -> None: ...


async def serve(freezes: Freezes | None, descriptor: int, data: bytes) -> bytes:
    """Carries out a request, and returns the reply. Raises OSError(EINVAL) for an invalid request."""
    request: FreezeRequest | ThawRequest = unpack(data, FreezeRequest | ThawRequest)
    if freezes is None:
        return IOCTL.pack(
            FreezeReply(None, "this mount reads without a cluster, and cannot reach the mounts that write")
        )
    if isinstance(request, FreezeRequest):
        return IOCTL.pack(await freezes.freeze(request, descriptor))
    return IOCTL.pack(await freezes.thaw(request))


def ask(directory: int, request: FreezeRequest | ThawRequest) -> FreezeReply:
    """Sends the request to the mount that has the open directory, and returns the reply. Raises OSError."""
    return msgspec.json.decode(IOCTL.call(directory, IOCTL.pack(request)), type=FreezeReply)
