"""The members of a group at one place of its stream."""

from collections.abc import Sequence
from typing import final

from corral.api.group import GroupChange, GroupMember


@final
class Roster:
    """Oldest first. A new member is nearly always the youngest, so a change seldom costs a sort."""

    def __init__(self) -> None:
        self._members: dict[tuple[int, int], GroupMember] = {}  # by node and number

    def add(self, members: Sequence[GroupMember]) -> None:
        youngest = next(reversed(self._members.values()), None)
        for member in members:
            self._members[member.node, member.number] = member
        if youngest is not None and any(member < youngest for member in members):  # a partition has ended
            self._members = dict(sorted(self._members.items(), key=lambda item: item[1]))

    def apply(self, change: GroupChange) -> None:
        self.add(change.joined)
        for departure in change.left:
            self._members.pop((departure.member.node, departure.member.number), None)

    def members(self) -> tuple[GroupMember, ...]:
        return tuple(self._members.values())
