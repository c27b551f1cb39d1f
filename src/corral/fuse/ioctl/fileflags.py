"""The ioctls of chattr(1) and lsattr(1). Linux has two forms of them, and uses both for one change."""

import errno
import struct
from typing import Final

from corral.api.gfs import FLAG_APPEND, FLAG_IMMUTABLE, FLAG_NOATIME, FLAG_NODUMP, Caller, Flagged

# These are the letter and the number of each command. Its other bits depend on the architecture.
GET_FLAGS: Final = ord("f") << 8 | 1
SET_FLAGS: Final = ord("f") << 8 | 2
GET_FSXATTR: Final = ord("X") << 8 | 31
SET_FSXATTR: Final = ord("X") << 8 | 32
COMMANDS: Final = frozenset({GET_FLAGS, SET_FLAGS, GET_FSXATTR, SET_FSXATTR})
SETTING: Final = frozenset({SET_FLAGS, SET_FSXATTR})

_WORD: Final = struct.Struct("=I")  # The flags are the first word in both forms.
_XFLAGS: Final = {FLAG_IMMUTABLE: 0x08, FLAG_APPEND: 0x10, FLAG_NOATIME: 0x40, FLAG_NODUMP: 0x80}


async def serve(filesystem: object, node: int, command: int, request: bytes, size: int, caller: Caller) -> bytes:
    """Returns the `size` bytes that the ioctl writes."""
    if not isinstance(filesystem, Flagged):
        raise OSError(errno.ENOSYS, "no such ioctl")
    if max(size, len(request)) < _WORD.size or (command in SETTING) != bool(request):
        raise OSError(errno.EINVAL, "the argument has a wrong size")
    if command not in SETTING:
        flags = await filesystem.get_flags(node)
        if command == GET_FSXATTR:
            flags = sum(xflag for flag, xflag in _XFLAGS.items() if flags & flag)
        return _WORD.pack(flags).ljust(size, b"\0")
    (flags,) = _WORD.unpack_from(request)
    if command == SET_FSXATTR:
        if flags & ~sum(_XFLAGS.values()) or any(request[_WORD.size :]):
            raise OSError(errno.EOPNOTSUPP, "the filesystem has no such flags, extent sizes or project ids")
        flags = sum(flag for flag, xflag in _XFLAGS.items() if flags & xflag)
    await filesystem.set_flags(node, flags, caller)
    return b""
