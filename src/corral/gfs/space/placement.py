"""The order in which a slot fills the resource groups.

Two nodes that take blocks from the same group pass its lock back and forth, with a commit each time, which is ten times
as slow. So each slot has its own share of the groups, and fills it first, from its beginning. Then it goes through the
shares of the others in long strides, and each slot has another stride. If two nodes meet in one group, they part again
when that group is full. With the same stride they would go on together from group to group.
"""

from math import gcd
from typing import Final, final


@final
class GroupOrder:
    """The order of `count` groups for one of `slots` slots. The slot's own share is [first, end)."""

    def __init__(self, slot: int, slots: int, count: int) -> None:
        self.slots: Final = slots
        self.count: Final = count
        self.first: Final = slot % slots * count // slots
        self.end: Final = (slot % slots + 1) * count // slots
        self._own: Final = self.end - self.first
        self._others: Final = max(1, count - self._own)
        self._stride: Final = _stride(slot, self._others)
        self._inverse: Final[int] = pow(self._stride, -1, self._others)

    def group_at(self, place: int) -> int:
        if place < self._own:
            return self.first + place
        return (self.end + (place - self._own + 1) * self._stride % self._others) % self.count

    def place_of(self, group: int) -> int:
        if self.first <= group < self.end:
            return group - self.first
        return self._own + ((group - self.end) % self.count * self._inverse - 1) % self._others


def _stride(slot: int, groups: int) -> int:
    """Returns a slot's stride. It has no common divisor with the number of groups, so it reaches each group once."""
    stride = 1 + groups // 3
    for _ in range(slot + 1):
        stride += 1
        while gcd(stride, groups) != 1:
            stride += 1
    return stride
