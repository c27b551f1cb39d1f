"""The system calls on the device of one path. All of them block."""

import ctypes
import fcntl
import mmap
import os
import platform
from typing import Final, Protocol, final

# These architectures give the size of an ioctl's argument one bit less, and number the directions differently.
_OTHER_LAYOUT: Final = platform.machine().startswith(("ppc", "mips", "sparc", "alpha"))
NO_DATA: Final = 1 << 29 if _OTHER_LAYOUT else 0
TO_KERNEL: Final = 1 << 31 if _OTHER_LAYOUT else 1 << 30
FROM_KERNEL: Final = 1 << 30 if _OTHER_LAYOUT else 1 << 31


def request(direction: int, group: str, number: int, size: int) -> int:
    """Returns the number of an ioctl, as the macro _IOC makes it."""
    return direction | size << 16 | ord(group) << 8 | number


class Buffer:
    """Memory that an ioctl reaches through a pointer in its argument."""

    def __init__(self, size: int, content: bytes = b"") -> None:
        self._memory = ctypes.create_string_buffer(content, size)
        self.address = ctypes.addressof(self._memory)

    def __bytes__(self) -> bytes:
        return self._memory.raw


class Device(Protocol):
    """An open block device. The kernel gives its number to no other disk while it is open."""

    @property
    def number(self) -> int: ...

    def ioctl(self, request: int, argument: bytearray) -> int:
        """Returns a result that is not negative, or raises OSError."""

    def rewrite(self, size: int) -> None:
        """Reads the first bytes from the disk, and writes the same bytes back."""

    def close(self) -> None: ...


@final
class RealDevice:
    """Opens the device only for reading, because udev examines a disk again whenever a writer closes it. Reservation
    commands need the rights of root, and no descriptor for writing."""

    def __init__(self, path: str) -> None:
        self._fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        self.number = os.fstat(self._fd).st_rdev

    def ioctl(self, request: int, argument: bytearray) -> int:
        result: int = fcntl.ioctl(self._fd, request, argument)
        return result

    def rewrite(self, size: int) -> None:
        fd = os.open(f"/proc/self/fd/{self._fd}", os.O_RDWR | os.O_DIRECT | os.O_CLOEXEC)
        try:
            with mmap.mmap(-1, size) as aligned:
                if os.preadv(fd, [aligned], 0) != size:
                    raise OSError("the disk has no first sector")
                os.pwritev(fd, [aligned], 0)
        finally:
            os.close(fd)

    def close(self) -> None:
        os.close(self._fd)
