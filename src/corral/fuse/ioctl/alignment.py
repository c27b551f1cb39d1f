"""The ioctl XFS_IOC_DIOINFO, by which QEMU asks for the alignment that O_DIRECT needs.

A mount takes any alignment. Without an answer, QEMU concludes from this that it cannot find the right one, assumes 4096
bytes, and refuses a raw image whose size is not a multiple of that.
"""

import errno
import struct
from typing import Final

from corral.fuse.direct.loop import SECTOR

# These are the letter and the number of the command. Its other bits depend on the architecture.
COMMAND: Final[int] = ord("X") << 8 | 30

# These are the alignment of the memory, and the least and the greatest size of a transfer.
_ANSWER: Final = struct.pack("=III", SECTOR, SECTOR, (1 << 31) - SECTOR)


def serve(size: int) -> bytes:
    if size != len(_ANSWER):
        raise OSError(errno.ENOSYS, "no such ioctl")
    return _ANSWER
