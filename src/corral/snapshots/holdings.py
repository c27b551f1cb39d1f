"""The permanent status with the space that the snapshots on one datastore hold. This is pure code.

Health and the dashboard show it. It is only a report: no snapshot is deleted because of it.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Annotated, Final

import msgspec

PREFIX: Final = "corral:snapshots:"  # The name of the datastore follows.
SUBJECT_MAX: Final = 200  # A path is cut to this length, because a permanent status is small.

Count = Annotated[int, msgspec.Meta(ge=0)]
Time = Annotated[float, msgspec.Meta(ge=0, lt=1 << 36)]


class Named(msgspec.Struct, frozen=True):
    """The snapshot `name` of a guest or a directory, which was made at this time of day."""

    subject: str
    name: str
    time: Time


class Holding(msgspec.Struct, frozen=True):
    """`subjects` counts the subjects with snapshots on a datastore, and `uncounted` those whose space is not known. The
    others hold up to `held_bytes`, and the subject `largest` the most. Writes after the time of day `counted` may be
    missing in that figure. The sum was made at the time `summed`."""

    held_bytes: Count
    counted: Time
    summed: Time
    subjects: Count
    uncounted: Count = 0
    largest: str = ""
    oldest_by_hand: Named | None = None


def holding_name(datastore: str) -> str:
    return PREFIX + datastore


def holding_on(datastore: str, statuses: Mapping[str, bytes]) -> Holding | None:
    """Returns the report about a datastore among the permanent statuses."""
    with suppress(KeyError, msgspec.DecodeError, ValueError, RecursionError):
        return msgspec.json.decode(statuses[holding_name(datastore)], type=Holding)
    return None
