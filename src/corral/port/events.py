"""The decisions of the switch for the members on its node. They travel to the programs as they are (ipc/ports.py)."""

import msgspec

from corral.base.ids import MemberId


class Joined(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=33):
    """A session begins. The first one of each member is that with itself."""

    session: int
    member: MemberId
    pid: int


class Left(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=34):
    """A session ends."""

    session: int
    reason: str


class Delivered(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=35):
    """A packet arrives."""

    session: int
    quorate: bool  # whether the sender's node was quorate
    body: bytes  # a Packet


class Taken(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=36):
    """Packets have left the node or were dropped."""

    cost: int  # of these packets


PortEvent = Joined | Left | Delivered | Taken
