"""The messages with which mounts search for deadlocks among record locks (docs/internals/format/mounts.md)."""

import msgspec

from corral.base.ids import MemberId


class RecordWait(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A process of `member` that waits for a record lock. `number` identifies the call that waits; `began_ns` is when
    it began to wait, by the clock of its node. `owner` identifies the process, or the open file for F_OFD_SETLKW.
    `holders`: members with locks that block it, or with a mark in the table of the file."""

    member: MemberId
    number: int
    began_ns: int
    owner: int
    pid: int
    file: int
    start: int
    end: int
    type: int
    waited_ns: int
    holders: list[MemberId]


class RecordHolder(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An owner whose locks block a wait, and the calls of that owner that wait. Its locks in the file have not changed
    while `change` stays the same."""

    owner: int
    pid: int
    change: int
    waits: list[RecordWait]


class FindHolders(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """Asks a member for its processes whose locks block this wait, and for their waits."""

    number: int
    wait: RecordWait


class Holders(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """The answer to FindHolders."""

    number: int
    holders: list[RecordHolder]
