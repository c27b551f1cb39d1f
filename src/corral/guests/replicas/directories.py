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
UNWATCHED_MAX: Final = 500  # So many results without a period are kept, and as many forgotten ones.
NO_ROOM: Final = "the output of `corral snapshot send` has the cause"


class Result(msgspec.Struct, frozen=True):
    """The last transfer of the directory `path`, which `subject` identifies on all nodes. `order` is the time of day of
    this result, but always higher than that of the one before. `forgotten` is the order of the last
    request to forget the replica, which leaves an empty one."""

    subject: str
    path: str
    replica: Replica
    order: int
    forgotten: int = 0

    @property
    def key(self) -> tuple[str, str]:
        return self.subject, self.replica.target


Results = dict[tuple[str, str], Result]


def _after(old: Result, new: Result) -> Result:
    """A failure keeps the time of the last point, and a transfer by hand keeps the period of the timer."""
    if old.order < new.forgotten:
        return new
    time, every = new.replica.time or old.replica.time, new.replica.every or old.replica.every
    return replace(new, replica=replace(new.replica, time=time, every=every), forgotten=old.forgotten)


def merged(statuses: Iterable[ProgramStatus]) -> Results:
    found: list[Result] = []
    for status in statuses:
        with suppress(zlib.error, msgspec.DecodeError):
            found += msgspec.json.decode(zlib.decompress(status.data), type=list[Result])
    results: Results = {}
    for each in sorted(dict.fromkeys(found), key=lambda each: each.order):
        results[each.key] = _after(results.get(each.key, each), each)
    return results


def replicas_in(results: Results) -> list[tuple[str, Replica]]:
    """Returns each replica that exists or is expected, after the path of its directory."""
    return [(each.path, each.replica) for each in results.values() if each.replica.time or each.replica.every]


def sent(results: Results, new: Result) -> Results:
    """Adds a result. A mistyped target of a transfer by hand leaves no entry."""
    old, replica = results.get(new.key, new), replace(new.replica, error=new.replica.error[:TEXT_MAX])
    new = _after(old, replace(new, replica=replica, order=max(new.order, old.order + 1)))
    return results | {new.key: new} if new.replica.time or new.replica.every else results


def expected(results: Results, new: Result) -> Results:
    """Adds the period of a timer before its first transfer, which may never end."""
    return results if new.key in results and results[new.key].replica.every else sent(results, new)


def forgotten(results: Results, path: str, now: int) -> Results:
    def emptied(old: Result) -> Result:
        order = max(now, old.order + 1)
        return Result(old.subject, path, Replica(old.replica.target), order, order)

    return results | {key: emptied(each) for key, each in results.items() if each.path == path}


def pack(results: Results) -> bytes:
    """Returns the status. If that is too large, it replaces the errors, and at last raises ClusterError."""
    ordered = sorted(results.values(), key=lambda each: each.order)
    kept, others = [it for it in ordered if it.replica.every], [it for it in ordered if not it.replica.every]
    for exists in (True, False):
        kept += [it for it in others if bool(it.replica.time) == exists][-UNWATCHED_MAX:]
    short = [replace(it, replica=replace(it.replica, error=it.replica.error and NO_ROOM)) for it in kept]
    for each in (kept, short):
        if len(packed := zlib.compress(msgspec.json.encode(each))) <= PACKED_MAX:
            return packed
    raise ClusterError("too many directories have replicas; forget one with `corral snapshot schedule DIRECTORY --off`")
