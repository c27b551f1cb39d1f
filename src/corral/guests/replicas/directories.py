"""The results of the transfers of directories, for health and the metrics. This is pure code.

A directory has no record as a protected guest has. So the command that sends it reads the results of all nodes, adds
its own, and leaves them all with its corrald as a permanent status. For each directory and target, the newest counts.
"""

import zlib
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from corral import ClusterError, ProgramStatus
from corral.guests.records import TEXT_MAX, Replica
from corral.guests.status import PACKED_MAX

NAME: Final = "corral:replicas"
UNWATCHED_MAX: Final = 500  # So many results without a period are kept.
NO_ROOM: Final = "the output of `corral snapshot send` has the cause"


class Result(msgspec.Struct, frozen=True):
    """The last transfer of the directory `path`, which `subject` identifies on all nodes. `order` is the time of day of
    this result, but always higher than that of the one before. An empty replica replaces one that is forgotten."""

    subject: str
    path: str
    replica: Replica
    order: int


Results = dict[tuple[str, str], Result]  # The key has the subject and the target.


def merged(statuses: Iterable[ProgramStatus]) -> Results:
    found: list[Result] = []
    for status in statuses:
        with suppress(zlib.error, msgspec.DecodeError):
            found += msgspec.json.decode(zlib.decompress(status.data), type=list[Result])
    return {(each.subject, each.replica.target): each for each in sorted(found, key=lambda each: each.order)}


def replicas_in(results: Results) -> list[tuple[str, Replica]]:
    """Returns each replica that exists or is expected, after the path of its directory."""
    return [(each.path, each.replica) for each in results.values() if each.replica.time or each.replica.every]


def sent(results: Results, new: Result) -> Results:
    """Adds a result. A failure keeps the time of the last point, and a transfer by hand keeps the period of the timer.
    A mistyped target of such a transfer leaves no entry."""
    old = results.get(key := (new.subject, new.replica.target), new)
    time, every = new.replica.time or old.replica.time, new.replica.every or old.replica.every
    if not (time or every):
        return results
    replica = Replica(new.replica.target, time, new.replica.error[:TEXT_MAX], every)
    return results | {key: replace(new, replica=replica, order=max(new.order, old.order + 1))}


def forgotten(results: Results, path: str, now: int) -> Results:
    return results | {
        key: replace(each, replica=Replica(each.replica.target), order=max(now, each.order + 1))
        for key, each in results.items()
        if each.path == path
    }


def pack(results: Results) -> bytes:
    """Returns the status. If that is too large, it replaces the errors, and at last raises ClusterError."""
    ordered = sorted(results.values(), key=lambda each: each.order)
    kept = [it for it in ordered if it.replica.every] + [it for it in ordered if not it.replica.every][-UNWATCHED_MAX:]
    short = [replace(it, replica=replace(it.replica, error=it.replica.error and NO_ROOM)) for it in kept]
    for each in (kept, short):
        if len(packed := zlib.compress(msgspec.json.encode(each))) <= PACKED_MAX:
            return packed
    raise ClusterError("too many directories have replicas; forget one with `corral snapshot schedule DIRECTORY --off`")
