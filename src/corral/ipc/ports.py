"""The messages on the port socket, and the packets that programs exchange through it (docs/internals/format/ports.md).

One connection is one member of a port or a service. Tags and fields are append-only.
"""

from typing import Annotated, Final, Literal

import msgspec

from corral.api.service import SLOTS_MAX
from corral.base.limits import SERVICE_GROUP_MAX, WAITS_MAX
from corral.base.view import Round
from corral.port.events import Delivered, Joined, Left, Taken
from corral.port.wire import Body
from corral.wire.codec import Codec

QUEUE_WINDOW: Final = 8 << 20  # A program sends nothing while corrald has not taken packets of this cost.
BELOW_MAX: Final = 64
PORT_PREFIX: Final = "port/"

GroupName = Annotated[str, msgspec.Meta(min_length=1, max_length=SERVICE_GROUP_MAX)]
Text = Annotated[str, msgspec.Meta(max_length=WAITS_MAX)]
Delay = Literal["failed", "handler", "below", "members"]  # The first ones are the more exact causes.

# --- to corrald ------------------------------------------------------------------------------------------------------


class Open(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """The first message."""

    name: GroupName  # begins with `port/` or `service/`
    slots: Annotated[int, msgspec.Meta(ge=1, le=SLOTS_MAX)] = SLOTS_MAX  # for a service, how many members it can have
    # for a service, the service groups below it
    below: Annotated[list[GroupName], msgspec.Meta(max_length=BELOW_MAX)] = []


class Send(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """The member sends a packet."""

    sessions: Annotated[list[int], msgspec.Meta(max_length=8192)]  # those of the receivers
    body: Body  # a Packet


class Close(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """The member leaves without a failure. corrald answers with Ended."""


class Started(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """The member of a service has started in this round."""

    round: int


class Delayed(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5):
    """The start of a round waits for a cause from now on."""

    round: int
    cause: Delay  # After `failed`, corrald requests a new round.
    detail: Text  # a text for operators
    awaited: tuple[int, int] | None = None  # the node and the pid of a member for which this one waits


class Resumed(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=6):
    """The handler has returned from its finish."""


ToPorts = Open | Send | Close | Started | Delayed | Resumed
TO_PORTS: Final = Codec[ToPorts]((Open, Send, Close, Started, Delayed, Resumed))

# --- from corrald ----------------------------------------------------------------------------------------------------


class Welcome(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=32):
    """This follows the first sessions."""

    page_slot: int = 0  # for a service, the line of the shared page that has the lease
    page_serial: int = 0  # the serial in that line


class Stop(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=37):
    """The round of a service has ended."""


class Start(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=38):
    """A round of a service begins."""

    round: Round


class Finish(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=39):
    """All members of a service have started in this round."""

    round: int


class Ended(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=40):
    """The membership is over, and the program closes the connection."""

    reason: str


FromPorts = Welcome | Joined | Left | Delivered | Taken | Stop | Start | Finish | Ended
FROM_PORTS: Final = Codec[FromPorts]((Welcome, Joined, Left, Delivered, Taken, Stop, Start, Finish, Ended))

# --- between programs ------------------------------------------------------------------------------------------------

MESSAGES: Final = 1
REQUEST: Final = 2
REPLY: Final = 3
CREDIT: Final = 4
BARRIER: Final = 5
UNHEARD: Final = 6  # This answers a request to a member with `receive=False`.
STOPPED: Final = ""  # The members reach the barrier of this name when they have stopped, before their start.
ITEM_COST: Final = 32  # An item counts this much in a window, besides its bytes.


class Packet(msgspec.Struct, array_like=True, gc=False):
    """The body of Send and Delivered. The meaning of `number` and `items` depends on `kind`."""

    kind: int
    number: int
    items: list[bytes]


PACKETS: Final = Codec[Packet]((Packet,))
