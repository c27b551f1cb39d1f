"""The aborts on one unit that may have removed a key and left its writes running
(docs/internals/design/reservations.md).

The members exchange their doubts in each key round. Of two reports about the same sender and key, the one with the
higher number counts, and with equal numbers the one that has ended. So reports may arrive in any order.

FENCE-36  The members know of an abort before it is sent, so its doubt outlives the sender.
FENCE-37  The resets of a unit begin at least `recover` apart, whichever members send them.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple, final

from corral.base.ids import NodeId, NodeIncarnation
from corral.base.time import FOREVER, Instant, Nanoseconds

DOUBTS_MAX: Final = 1024
ENDED_MAX: Final = 64  # A member that has missed the end of an older doubt causes at most one needless reset.


class Doubt(NamedTuple):
    """An abort of the key `victim`. `number` rises with each abort of the sender on this unit."""

    sender: NodeIncarnation
    victim: int
    number: int
    has_ended: bool = False  # no write under the key is left, or another proof has taken the place of that one


@final
class Doubts:
    """The doubts about one unit that this node knows. It keeps them also if it does not use the unit."""

    def __init__(self) -> None:
        self._known: dict[tuple[NodeIncarnation, int], Doubt] = {}  # The newest change is last.
        self._number = 0

    @property
    def known(self) -> tuple[Doubt, ...]:
        return tuple(self._known.values())

    def open(self, concerns: Callable[[int], bool] = lambda key: True) -> list[Doubt]:
        """Returns the doubts that have not ended, about the keys for which `concerns` is true."""
        return [doubt for doubt in self._known.values() if not doubt.has_ended and concerns(doubt.victim)]

    def begin(self, me: NodeIncarnation, victims: Iterable[int]) -> None:
        self._number += 1
        self.learn(Doubt(me, victim, self._number) for victim in victims)

    def end(self, doubts: Iterable[Doubt]) -> None:
        """Ends these doubts, but not those about later aborts of the same keys."""
        self.learn(doubt._replace(has_ended=True) for doubt in doubts)

    def learn(self, doubts: Iterable[Doubt]) -> None:
        for doubt in doubts:
            name = doubt.sender, doubt.victim
            if name not in self._known or doubt > self._known[name]:
                self._known.pop(name, None)
                self._known[name] = doubt
        ended = [name for name, doubt in self._known.items() if doubt.has_ended]
        for name in ended[: max(0, len(ended) - ENDED_MAX, len(self._known) - DOUBTS_MAX)]:
            del self._known[name]
        for name in list(self._known)[:-DOUBTS_MAX]:
            del self._known[name]


@final
class ResetTurns:
    """Decides when this node resets a unit. A reset ends the commands of all hosts, so the members take turns."""

    def __init__(self) -> None:
        self.count = 0  # the resets that this node has begun
        self._own_at: Instant | None = None
        self._newest_at: Instant | None = None  # This is of any member, also of one that has failed since.

    def age(self, now: Instant) -> Nanoseconds:
        """Returns the time since this node has begun its newest reset."""
        return FOREVER if self._own_at is None else now - self._own_at

    def take(self, now: Instant, me: NodeId, ages: Mapping[NodeId, Nanoseconds], apart_ns: Nanoseconds) -> bool:
        """Returns whether this node begins a reset now. `ages` has the `age` of each other member that can send one.
        The member whose reset is the oldest has the turn, so one with a broken path does not keep it."""
        begun = [now - age for age in ages.values() if age != FOREVER]
        self._newest_at = max([*begun, *([] if self._newest_at is None else [self._newest_at])], default=None)
        if self._newest_at is not None and now - self._newest_at < apart_ns:
            return False
        if any((age, -node) > (self.age(now), -me) for node, age in ages.items()):
            return False
        self._own_at = self._newest_at = now
        self.count += 1
        return True
