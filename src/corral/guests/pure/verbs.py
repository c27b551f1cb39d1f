"""The requests of `corral guest` to a service, and its reply.

A request travels as JSON, with the name of its class in lower case in the field `verb`. That and its fields are a
released format. A service ignores a field that it does not know, so a new field that must not be ignored needs a verb.
"""

import msgspec

from corral.guests.pure import records
from corral.snapshots.replicas.results import Replica


class Request(msgspec.Struct, tag_field="verb", tag=str.lower):
    name: str = ""  # This is the name or the UUID of the guest.


class Find(Request):
    """The reply has the `xml` of the guest in this libvirt, and whether it `is_active`."""


class Check(Request):
    xml: str = ""


class Rules(Request):
    priority: int = 0
    apart: str | None = None  # With None, this and `hosts` stay as they are.
    hosts: tuple[int, ...] | None = None


class Protect(Rules):
    xml: str = ""


class Unprotect(Request):
    """Removes the record."""


class Start(Request):
    force: bool = False


class Stop(Request):
    force: bool = False


class Migrate(Request):
    node: int = 0  # With 0, the service chooses the destination.


class Drain(Request):
    """Moves one guest off this host."""


class Stay(Request):
    """Lets a guest stay where it is after the maintenance of its former host."""


class Snapshot(Request):
    """Creates the overlays of `corral guest snapshot`."""


class Merge(Request):
    """Merges those overlays."""


class Take(Request):
    snapshot: str = ""
    keep: dict[str, int] | None = None


class Restore(Request):
    snapshot: str = ""


class Copy(Request):
    snapshot: str = ""
    new: str = ""  # This is the name of the guest that is made from the snapshot.


class Schedule(Request):
    schedule: records.Schedule | None = None
    force: bool = False  # Without this, the request only asks for the schedule.


class Sent(Request, kw_only=True):
    replica: Replica  # A command has made this replica, and the service records it.


class Move(Request):
    order: records.MoveOrder | None = None  # Without this, the request only asks about the last move.


class Abort(Request):
    """Ends a move."""


class Vacate(Request, kw_only=True):
    order: records.MoveOrder  # The records leave the source of this order.


AnyRequest = (
    Find | Check | Rules | Protect | Unprotect | Start | Stop | Migrate | Drain | Stay | Snapshot | Merge | Take
    | Restore | Copy | Schedule | Sent | Move | Abort | Vacate
)  # fmt: skip


class Reply(msgspec.Struct, frozen=True):
    """The answer to a Request has `lines` for the operator, or an `error`."""

    lines: list[str] = []
    error: str = ""
    xml: str = ""
    is_active: bool = False
    version: int = 0  # `Start` has found the record in this version, or a `Move` has left it so.
    progress: str = ""  # A `Move` has not ended yet.
