"""The questions of fencing about the files of this machine. `corral.real.disk.hostfiles` answers them."""

from collections.abc import Sequence
from typing import NamedTuple, Protocol


class MountedDisk(NamedTuple):
    """The disk that a mount wants to use. `number` is the number of the block device, or 0 for an image file."""

    path: str
    number: int


class HostFiles(Protocol):
    async def stamps(self, programs: Sequence[str]) -> object:
        """A value that changes when one of these programs is installed, removed or changed. A name without a directory
        is looked up in PATH."""

    async def device_number(self, path: str) -> int:
        """The number of the block device at that path; 0 if there is none."""

    async def units(self, device_number: int) -> frozenset[str]:
        """The logical units on which a block device keeps its data. A unit has one name, whichever partition, path or
        mapping leads to it. Raises OSError."""
