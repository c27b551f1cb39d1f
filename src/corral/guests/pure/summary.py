"""The permanent statuses from which the cluster knows its guests, also while no service reports them.

They only add warnings and refusals. No start is admitted because of one or of its absence, because it can be outdated:
a host may fail after a change of the records, and before it has counted them. So the reports of services come first.
"""

import zlib
from collections.abc import Sequence
from contextlib import suppress
from typing import Annotated, Final

import msgspec

from corral.guests.pure.records import NAME, TARGETS_MAX, Records
from corral.guests.pure.status import UNPACKED_MAX, Overview, Unprotected, reporters

RECORD_SUMMARY: Final = f"{NAME}:records"  # The status has this name.
LOST_LUN: Final = "docs/recover/troubleshooting.md"  # This page has the steps after a loss of the records.
TARGET_MAX: Final = 200  # A target is cut to this length, because a permanent status is small.
UNPROTECTED: Final = f"{NAME}:unprotected:{{}}"  # Each node with unprotected guests has a status of this name.
UNPROTECTED_MAX: Final = 4000  # All permanent statuses share a small space, so each of these has at most 4,000 bytes.


class RecordSummary(msgspec.Struct, frozen=True):
    """This `datastore` has the records, and `guests` is their number. `targets` has the first targets of their
    replicas."""

    datastore: str
    guests: Annotated[int, msgspec.Meta(ge=1)]
    targets: tuple[str, ...] = ()


def summary_of(records: Records, datastore: str) -> RecordSummary | None:
    """Returns the status for these records, or None if there is no record."""
    targets = sorted({each[:TARGET_MAX] for guest in records.guests.values() for each in guest.targets})
    guests = len(records.guests) + len(records.damaged)
    return RecordSummary(datastore, guests, tuple(targets[:TARGETS_MAX])) if guests else None


def decode_summary(data: bytes) -> RecordSummary | None:
    with suppress(msgspec.DecodeError, ValueError, RecursionError):
        return msgspec.json.decode(data, type=RecordSummary)
    return None


class UnprotectedList(msgspec.Struct, frozen=True):
    """The state of each unprotected guest of one host by its name. `omitted` counts those that have not fitted."""

    states: dict[str, str] = {}
    omitted: int = 0


def pack_unprotected(guests: Sequence[Unprotected]) -> bytes | None:
    """Returns the permanent status for the unprotected guests of a host, or None if it has none."""
    kept = sorted((each.name, each.state) for each in guests)
    while kept:
        packed = zlib.compress(msgspec.json.encode(UnprotectedList(dict(kept), len(guests) - len(kept))))
        if len(packed) <= UNPROTECTED_MAX:
            return packed
        del kept[len(kept) * 7 // 8 :]
    return None


def unpack_unprotected(data: bytes) -> UnprotectedList:
    with suppress(zlib.error, msgspec.DecodeError, ValueError, RecursionError):
        return msgspec.json.decode(zlib.decompressobj().decompress(data, UNPACKED_MAX), type=UnprotectedList)
    return UnprotectedList()


def is_accounted_for(summary: RecordSummary, seen: Overview) -> bool:
    """Returns whether the services report the records that a summary has counted, even if those have moved since."""
    return any(summary.datastore in (host.records, *host.locations) for host in reporters(seen))
