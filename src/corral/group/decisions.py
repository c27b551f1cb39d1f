"""The confirmations of own entries that are SAFE and need a quorum: *decisions*.

A node that loses its quorum skips the decisions that it does not know to be stable (GROUP-7). So a decision that is
delivered here may still be skipped by all other nodes, which can form a quorum without it. Its confirmation therefore
waits until a later MARK entry of this node is stable: every node that has the mark has delivered the decision
(GROUP-8). One mark serves all decisions before it.
"""

from typing import Final, final

from corral.group.events import Confirm
from corral.group.wire import QUORUM, SAFE, Entry

_DECISION: Final = SAFE | QUORUM


def is_decision(entry: Entry) -> bool:
    return entry.flags & _DECISION == _DECISION


@final
class Decisions:
    """The windows of the programs limit their number."""

    def __init__(self) -> None:
        self._waiting: list[Confirm] = []
        self._covered = 0  # the number of waiting decisions before the mark in transit
        self._sequence = 0  # of that mark
        self._number = 0  # of that mark, when it has one

    def delivered(self, confirm: Confirm) -> None:
        self._waiting.append(confirm)

    @property
    def need_mark(self) -> bool:
        return bool(self._waiting) and not self._covered

    def marked(self, mark: Entry) -> None:
        self._covered, self._sequence, self._number = len(self._waiting), mark.sequence, 0

    def numbered(self, number: int, entry: Entry) -> None:
        """An own entry has received its number."""
        if entry.sequence == self._sequence:
            self._number = number

    def settled(self, stable: int) -> list[Confirm]:
        """Returns the confirmations that are due."""
        if not 0 < self._number <= stable:
            return []
        due, self._waiting = self._waiting[: self._covered], self._waiting[self._covered :]
        self.forget_mark()
        return due

    def forget_mark(self) -> None:
        """Forgets the mark. This is also done when a view change begins, because a node that gets the mark in it may
        never deliver the decisions."""
        self._covered = self._sequence = self._number = 0

    def view_ended(self, *, lost: bool, quorate: bool) -> list[Confirm]:
        """Returns the confirmations that are due. With a quorum, the decisions wait for a mark in the next view."""
        if lost or not quorate:
            self._waiting = [confirm._replace(certain=False, unknown=not quorate) for confirm in self._waiting]
        if quorate:
            return []
        due, self._waiting = self._waiting, []
        return due
