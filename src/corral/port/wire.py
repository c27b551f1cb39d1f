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
    """The sender has this member. Each session begins with one such message for each of its members.
    The other messages name the member by its `number`."""

    number: Number
    serial: Number
    name: Annotated[str, msgspec.Meta(max_length=SERVICE_GROUP_MAX)]
    pid: int


class Closed(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """This follows the last Data of a member."""

    number: Number
    clean: bool


class Data(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """A packet of a member for members on the receiving node. Only programs read `body`."""

    number: Number
    targets: list[int]
    quorate: bool
    body: Body


class Passed(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """The sender has passed Data of this cost on to its programs."""

    cost: Annotated[int, msgspec.Meta(ge=0, lt=1 << 40)]


PortWire = Opened | Closed | Data | Passed
CODEC: Final = Codec[PortWire]((Opened, Closed, Data, Passed))


def cost_of(body: int, targets: int) -> int:
    """Returns what a packet counts in a window, by the length of its body and the number of its receivers."""
    return body + 8 * targets + 64
