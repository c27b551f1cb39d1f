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
ENDED_MAX: Final = 64  # in a message. A member that has missed the end of an older doubt gets it when it reports that.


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
        self._known: dict[tuple[NodeIncarnation, int], Doubt] = {}  # The one that the members need most is last.
        self._number = 0

    @property
    def known(self) -> tuple[Doubt, ...]:
        """The doubts for a message."""
        return (*self.open(), *[doubt for doubt in self._known.values() if doubt.has_ended][-ENDED_MAX:])

    def open(self, concerns: Callable[[int], bool] = lambda key: True) -> list[Doubt]:
        """Returns the doubts that have not ended, about the keys for which `concerns` is true."""
        return [doubt for doubt in self._known.values() if not doubt.has_ended and concerns(doubt.victim)]

    def begin(self, me: NodeIncarnation, victims: Iterable[int]) -> dict[int, Doubt]:
        """Returns, by key, the new doubts that may end if their abort is not sent. The others also stand for an earlier
        abort of this sender."""
        self._number += 1
        earlier = {doubt.victim for doubt in self.open() if doubt.sender == me}
        doubts = [Doubt(me, victim, self._number) for victim in victims]
        self.learn(doubts)
        return {doubt.victim: doubt for doubt in doubts if doubt.victim not in earlier}

    def end(self, doubts: Iterable[Doubt]) -> None:
        """Ends these doubts, but not those about later aborts of the same keys."""
        self.learn(doubt._replace(has_ended=True) for doubt in doubts)

    def learn(self, doubts: Iterable[Doubt]) -> None:
        for doubt in doubts:
            name = doubt.sender, doubt.victim
            if doubt != self._known.get(name):  # Either the report is new here, or its sender lacks the newer one.
                self._known[name] = max(doubt, self._known.pop(name, doubt))
        if len(self._known) > DOUBTS_MAX:
            for name in sorted(self._known, key=lambda name: not self._known[name].has_ended)[:-DOUBTS_MAX]:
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
