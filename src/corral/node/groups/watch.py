"""Finds state transfers in which the donor gives nothing.

A donor *owes* a part when the receiver has taken all earlier ones and the last one has not come. Both corralds count
the ticks for which that lasts. Ticks and not times, because a corrald that was stopped itself must not blame a program.
"""

from typing import Final, NamedTuple, final

from corral.api.group import GroupMember
from corral.group.wire import StatePart, StateTaken

TICKS: Final = 10  # in the time `recover`


class StateSource(NamedTuple):
    position: int
    donor: GroupMember


@final
class Progress:
    """The progress of one transfer. `idle`: the ticks for which the donor has owed a part."""

    __slots__ = ("_complete", "_untaken", "idle")

    def __init__(self) -> None:
        self.idle = 0
        self._untaken = 0  # bytes
        self._complete = False

    def given(self, part: StatePart) -> None:
        self.idle = 0
        self._untaken += len(part.part)
        self._complete = part.last

    def taken(self, answer: StateTaken) -> None:
        self._untaken -= answer.taken

    def tick(self) -> int:
        """Returns `idle`."""
        self.idle += self._untaken <= 0 and not self._complete
        return self.idle


@final
class Arrivals:
    """The states for members on this node, by their numbers. The first parts of a state can arrive before this node has
    reached its place in the order."""

    def __init__(self) -> None:
        self.expected: Final[dict[int, StateSource]] = {}
        self._progress: dict[int, dict[StateSource, Progress]] = {}

    def expect(self, number: int, source: StateSource) -> None:
        self.expected[number] = source
        known = self._progress.get(number, {})
        self._progress[number] = {other: known[other] for other in known if other.position >= source.position}
        self._progress[number].setdefault(source, Progress())

    def forget(self, number: int) -> None:
        self.expected.pop(number, None)
        self._progress.pop(number, None)

    def given(self, part: StatePart) -> None:
        known = self._progress.setdefault(part.receiver.number, {})
        known.setdefault(StateSource(part.position, part.donor), Progress()).given(part)

    def taken(self, answer: StateTaken) -> None:
        number, source = answer.receiver.number, StateSource(answer.position, answer.donor)
        progress = self._progress.get(number, {}).get(source)
        if progress is not None:
            progress.taken(answer)
        if answer.whole and self.expected.get(number) == source:
            del self.expected[number], self._progress[number][source]

    def tick(self) -> list[tuple[int, GroupMember]]:
        """Returns the members that have waited for twice `recover`, with their donors. A donor is replaced after half
        of that time if another member has the state."""
        return [
            (number, source.donor)
            for number, source in self.expected.items()
            if self._progress[number][source].tick() == 2 * TICKS
        ]
