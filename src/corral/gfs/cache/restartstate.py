"""The state that the process of a mount passes to its successor (docs/internals/format/restart.md).

The two processes can be of different releases, so fields are only ever appended.
"""

from typing import Annotated

import msgspec

from corral.gfs.cache.kernel.view import NO_SIZE

Number = Annotated[int, msgspec.Meta(ge=0)]
Offset = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
LockType = Annotated[int, msgspec.Meta(ge=0, le=1)]


class KnownFile(msgspec.Struct, array_like=True, gc=False):
    """A file that the kernel knows. The kernel's size of it lies between the two bounds. It has found the file last by
    `name` in the directory `parent`, which is 0 if that is not known."""

    node: Number
    generation: Number
    lookups: Number
    size_min: Number = 0
    size_max: Number = NO_SIZE
    parent: Number = 0
    name: bytes = b""


class OpenFile(msgspec.Struct, array_like=True, gc=False):
    handle: Number
    node: Number
    flags: Number
    is_directory: bool
    is_mappable: bool = False


class KernelState(msgspec.Struct, array_like=True):
    """The references of the kernel. It may still know the node ids in `retired`, which name no file any more."""

    files: list[KnownFile]
    opened: list[OpenFile]
    retired: list[Number]
    next_handle: Number


class KeptRange(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A lock of a program, as the other mounts know it. An flock covers the whole file."""

    file: Number  # number of the dinode block
    is_flock: bool  # false for a record lock
    type: LockType  # 0 F_RDLCK, 1 F_WRLCK
    start: Offset  # first byte
    end: Offset  # last byte


class HeldLock(msgspec.Struct, array_like=True, gc=False):
    range: KeptRange
    owner: Number
    handle: Number
    pid: Number


class OpenJournal(msgspec.Struct, frozen=True, array_like=True):
    """The newest header of a journal that has been left open."""

    slot: Number
    sequence: Number


class RestartState(msgspec.Struct, array_like=True):
    """`grace` is the id under which the other mounts keep the locks, at least until `deadline` on the clock of this
    machine. `journal` is set if there was no other mount."""

    grace: Number
    deadline: Number
    journal: OpenJournal | None
    locks: list[HeldLock]
    kernel: KernelState
