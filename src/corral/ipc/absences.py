"""The messages by which a recipe asks the corralds for its absent members (docs/format/replicas.md).

They are messages of a process group, so corralds of earlier versions pass them on.
"""

from typing import Final

import msgspec

GROUP: Final = "corral:absent"
KEEPER_MIN: Final = 1 << 40  # A member of that group with such a number is a corrald that remembers absent members.

Seat = tuple[int, int, int]  # node, incarnation and number of a member


class Ask(msgspec.Struct, frozen=True, array_like=True):
    """`newcomer`: the seat of the sender in that group, if it has never had the content. `begins`: it begins with empty
    content now."""

    group: str
    newcomer: Seat | None
    begins: bool


class Absent(msgspec.Struct, frozen=True, array_like=True):
    """A member that has lost its corrald `seconds` ago. `awaited`: it may come back. `passed`: another process has
    begun with empty content since. The answer to an Ask is an array of these."""

    seat: Seat
    pid: int
    seconds: float
    awaited: bool
    passed: bool
