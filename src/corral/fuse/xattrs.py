"""The handlers of the requests for extended attributes (getxattr(2) and its relatives)."""

import errno
import os
from typing import Any, Final, final

from corral.api.gfs import Caller, ExtendedAttributes
from corral.fuse import protocol as p
from corral.fuse import replies


@final
class XattrOperations:
    """`handlers` has the entries for the table of `FuseOperations`."""

    def __init__(self, filesystem: ExtendedAttributes) -> None:
        self._filesystem: Final = filesystem
        self.handlers: Final = {
            p.GETXATTR: self._get,
            p.LISTXATTR: self._list,
            p.SETXATTR: self._set,
            p.REMOVEXATTR: self._remove,
        }

    async def _get(self, node: int, head: p.Head, body: tuple[Any, ...]) -> bytes:
        value = await self._filesystem.getxattr(node, body[2])
        if value is None:
            raise OSError(errno.ENODATA, os.strerror(errno.ENODATA))
        return _fitting(value, body[0])

    async def _list(self, node: int, head: p.Head, body: tuple[Any, ...]) -> bytes:
        """Lists the names that the caller may know. The request does not show privileges, so only root has them."""
        names = await self._filesystem.listxattr(node)
        return _fitting(b"".join(n + b"\0" for n in names if not (head[4] and n.startswith(b"trusted."))), body[0])

    async def _set(self, node: int, head: p.Head, body: tuple[Any, ...]) -> bytes:
        flags, extra, name, value = body
        # Before Linux 5.13 the request does not show whether the caller has the file's group as a supplementary one.
        kill_sgid = bool(head[4] if extra is None else extra & p.SETXATTR_ACL_KILL_SGID)
        caller = Caller(head[4], head[5], head[6])
        await self._filesystem.setxattr(node, name, value, flags, caller, kill_sgid=kill_sgid)
        return b""

    async def _remove(self, node: int, head: p.Head, body: tuple[Any, ...]) -> bytes:
        await self._filesystem.removexattr(node, body[0], Caller(head[4], head[5], head[6]))
        return b""


def _fitting(value: bytes, size: int) -> bytes:
    """Returns the reply for a caller with a buffer of `size` bytes. A caller without one asks for the length."""
    if not size:
        return replies.write_out(len(value))  # Both replies have the same layout.
    if len(value) > size:
        raise OSError(errno.ERANGE, "the buffer is too small")
    return value
