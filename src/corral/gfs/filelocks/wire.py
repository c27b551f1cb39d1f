"""The messages with which mounts search for deadlocks among record locks (docs/internals/format/mounts.md)."""

import msgspec

from corral.base.ids import MemberId


class RecordWait(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A call of fcntl that waits for a record lock (F_SETLKW)."""

    member: MemberId  # the mount of the process
    number: int  # of the call; its mount uses each number once
    began_ns: int  # when it began to wait: ns since 1970, by the clock of its node
    owner: int  # of its locks: a process or, for F_OFD_SETLKW, an open file; a number of its mount
    pid: int  # on its node
    file: int  # number of the dinode block
    start: int  # first byte
    end: int  # last byte
    type: int  # 0 F_RDLCK, 1 F_WRLCK
    waited_ns: int  # until this message
    # the mounts with locks that block it, and all other mounts with a mark in the table of the file
    holders: list[MemberId]


class RecordHolder(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An owner whose locks block a wait."""

    owner: int  # as in RecordWait
    pid: int  # of the process that locked last
    change: int  # its locks in this file have not changed while this number stays the same
    waits: list[RecordWait]  # calls of this owner that wait


class FindHolders(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """Asks a member with locks that block a wait for the processes that have them, and for their waits."""

    number: int  # repeated in the answer
    wait: RecordWait  # the call that is blocked


class Holders(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """The answer to FindHolders."""

    number: int  # of the FindHolders
    holders: list[RecordHolder]  # at most 256, first those that wait themselves
