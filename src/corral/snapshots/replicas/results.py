"""The orders and the results of transfers, for health and the metrics. This is pure code.

A directory has no record as a protected guest has. So the command that sends it sets a permanent status, one for each
directory and target.
"""

import hashlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

import msgspec

TEXT_MAX: Final = 500
PREFIX: Final = "corral:replica:"
UNWATCHED_MAX: Final = 500  # At most this number of results without a period are kept.
ERRORS_MAX: Final = 100  # Only this number of results keep their error text, so that all have room for a failure.
NO_ROOM: Final = "the output of `corral snapshot send` has the cause"
DAMAGED: Final = "damaged"
UNREAD: Final = "unread"
PARTIAL: Final = "partial"
OLD_RECEIVER: Final = "unchecked"  # Only version 0.5.0 stores this, because later ones refuse that receiver.
UNKNOWN: Final = "unknown"
UNREAD_S: Final = 14 * 86400
DOUBTS: Final = {
    DAMAGED: "a check has found damage in its points; check the disks of the receiver",
    UNREAD: "it has not been read completely for two weeks; run `corral snapshot verify` on the receiver",
    PARTIAL: "no guest could run from it alone, because it lacks a disk that is on no datastore, or a template",
    OLD_RECEIVER: "its receiver was older than 0.5.0 at the last transfer; upgrade corral on that machine",
    UNKNOWN: "a version before 0.5.0 has sent it, and has stored no result of a check; send it again",
}


def explained(doubt: str) -> str:
    """Returns the cause and the next step for the `doubt` of a replica, also for one of a later release."""
    return doubt and DOUBTS.get(doubt, f"the receiver doubts it ({doubt!a}); run `corral snapshot list` there")


def sendable(text: str) -> str:
    """Escapes the bytes of a path that are no UTF-8, which JSON cannot carry."""
    return text.encode(errors="backslashreplace").decode()


class Replica(msgspec.Struct, frozen=True):
    """The last point of a guest in `target` has the snapshot of this time of day, or `time` is 0. The last transfer has
    failed with `error`. In a status, `every` is the period of the schedule, if that has this target.

    The receiver has last read all its data at the time of day `read_at`, or that is 0. `doubt` is a key of DOUBTS,
    or empty, and no further transfer need end it. A result that a version before 0.5.0 has stored lacks both."""

    target: str
    time: int = 0
    error: str = ""
    every: int = 0
    read_at: int = 0
    doubt: str = UNKNOWN

    @property
    def may_be_partial(self) -> bool:
        return self.doubt in (PARTIAL, UNKNOWN)

    def doubt_at(self, now: float) -> str:
        """Returns the doubt at this time of day. The receiver reports its doubts only during a transfer, so this also
        finds a replica that has not been read because the transfers have stopped."""
        is_unread = bool(self.read_at) and now - self.read_at > UNREAD_S + self.every
        return (self.doubt or (UNREAD if is_unread else "")) if self.time else ""

    def after(self, result: Replica) -> Replica:
        """Returns this replica with the result of a transfer. A failure keeps all that is known of the last point."""
        known = result if result.time else self
        return msgspec.structs.replace(known, error=result.error[:TEXT_MAX], every=result.every or self.every)


class Sending(msgspec.Struct, frozen=True):
    """The order for a scheduled transfer. `mounts` has the mount point of each datastore that works. `was_sent`
    is set if the record of the guest shows a point in the target."""

    uuid: str
    target: str
    bandwidth: int
    mounts: dict[str, str]
    was_sent: bool = False


class Result(msgspec.Struct, frozen=True):
    """The state of a replica after the last transfer. `path` is the directory on the host that has sent it."""

    path: str
    replica: Replica


def status_name(directory: str, target: str) -> str:
    """`directory` is a text that identifies the directory on all nodes."""
    return PREFIX + hashlib.sha256(f"{directory}\0{target}".encode(errors="surrogateescape")).hexdigest()[:24]


def results_in(statuses: Mapping[str, bytes]) -> dict[str, Result]:
    """Returns the results among the permanent statuses, keyed by status name."""
    found = {}
    for name, data in statuses.items():
        if name.startswith(PREFIX):
            with suppress(msgspec.DecodeError, UnicodeDecodeError):
                found[name] = msgspec.json.decode(data, type=Result)
    return found


def updated(copies: Sequence[Replica], new: Replica) -> Replica | None:
    """Returns the state of a replica after a transfer, or None if there is nothing to store. `copies` has its earlier
    state on each node. `new` without a time and without an error announces a transfer, which may never end.

    A failure keeps the time of the last point, and a transfer by hand keeps the period of the timer. A mistyped target
    of a transfer by hand leaves no result."""
    old = max(copies, key=lambda each: (bool(each.every), each.time), default=Replica(new.target))
    if not new.time and not new.error:
        return None if old.every == new.every else msgspec.structs.replace(old, every=new.every)
    new = old.after(new)
    return new if new.time or new.every else None


def surplus(results: Mapping[str, Result]) -> list[str]:
    """Returns the names of the oldest results without a period, so that transfers by hand never use up the room."""
    unwatched = sorted((each.replica.time, name) for name, each in results.items() if not each.replica.every)
    return [name for _, name in unwatched[:-UNWATCHED_MAX]]


def fitted(results: Mapping[str, Result], new: Replica) -> Replica:
    """Returns `new`, but with a short text in place of its error if ERRORS_MAX results have their own already."""
    is_crowded = sum(each.replica.error not in ("", NO_ROOM) for each in results.values()) >= ERRORS_MAX
    return msgspec.structs.replace(new, error=NO_ROOM) if new.error and is_crowded else new
