"""The messages of ports between corralds, on PORT_PORTS (docs/internals/format/ports.md). Tags and fields are
append-only."""

from typing import Annotated, Final

import msgspec

from corral.base.limits import SERVICE_GROUP_MAX
from corral.wire.codec import Codec

BODY_MAX: Final = (1 << 20) + 4096  # bytes
Number = Annotated[int, msgspec.Meta(gt=0, lt=1 << 62)]
Body = Annotated[bytes, msgspec.Meta(max_length=BODY_MAX)]


class Opened(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """The sender has this member. Each session begins with one such message for each of its members."""

    number: Number  # the member's number on its node, by which the other messages name it
    serial: Number  # of its member id
    name: Annotated[str, msgspec.Meta(max_length=SERVICE_GROUP_MAX)]  # of the port or the service
    pid: int


class Closed(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """This follows the last Data of a member."""

    number: Number  # as in Opened
    clean: bool  # it has left without a failure


class Data(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """A packet of a member for members on the receiving node."""

    number: Number  # of the sending member
    targets: list[int]  # the numbers of the receivers
    quorate: bool  # whether the sender's node was quorate
    body: Body  # a Packet, which only programs read


class Passed(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """The sender has passed Data on to its programs."""

    cost: Annotated[int, msgspec.Meta(ge=0, lt=1 << 40)]  # of the Data since the last such message, at least 256 KiB


PortWire = Opened | Closed | Data | Passed
CODEC: Final = Codec[PortWire]((Opened, Closed, Data, Passed))


def cost_of(body: int, targets: int) -> int:
    """Returns what a packet counts in a window, by the length of its body and the number of its receivers."""
    return body + 8 * targets + 64
