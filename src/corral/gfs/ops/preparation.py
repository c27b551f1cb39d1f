"""What a prepared clone still has to do (docs/internals/design/clones.md). clones.py makes the steps.

No write goes to a shared block (GFS-67). So each later change of a range that the target has got changes the extents of
the source, whose tree notes it.

Invariant GFS-158: a prepared clone differs from its source only in the ranges that the next round returns.
"""

from typing import Final, final

from corral.gfs.cache.grants import BlockRange, Grant
from corral.gfs.cache.inode import Inode
from corral.gfs.disk.extent import ExtentTree
from corral.gfs.disk.extentmap import ChangedRanges
from corral.gfs.disk.extentnode import END

FEW: Final = 32  # The last hold can do so many ranges, which take a few milliseconds.
ROUNDS: Final = 24  # After so many rounds the last hold does the rest, however much that is.
LOSSES: Final = 3  # It also does if another node has taken one of the files so often.


@final
class Preparation:
    """The state of one open target. `ranges` has the blocks that this round must still compare, the next ones last.
    `losses` counts how often it had to begin again."""

    def __init__(self, source: Inode, target: Inode, losses: int) -> None:
        self.ranges: list[tuple[int, int]] = [(0, END)]
        self.rounds = 0
        self.losses = losses
        self._source: Final = source
        self._version: Final = target.content_version
        self._watched: ExtentTree | None = None
        self._changed: Final = ChangedRanges()
        self._weight = 0  # The changes had this weight at the last hold.
        self._tail = END  # A step has taken the blocks from here on for lying behind the end of the source.

    def has_target(self, target: Inode) -> bool:
        """Returns whether nothing else has changed the target, and no other node has had it."""
        return target.content_version == self._version

    def fits(self, source: Inode, target: Inode) -> bool:
        """Returns whether it can go on with these files."""
        have_families = source.family and target.family
        is_related = not have_families or source.family_formal == target.family_formal
        return source is self._source and self.has_target(target) and is_related

    def begin_hold(self, extents: ExtentTree, blocks: int) -> int:
        """Begins a hold that is not the last one, and returns the weight of the changes since the one before. The
        source has these extents and so many blocks."""
        weight = self._changed.weight - self._weight
        if not self.ranges:
            self.next_round(extents)
        self._tail = min(self._tail, blocks)
        if extents is not self._watched:
            self.losses += self._watched is not None
            self.end()
            self._watched, self.ranges = extents, [(0, END)]
            extents.watchers += (self._changed,)
        self._weight = self._changed.weight
        return weight

    def next_round(self, extents: ExtentTree) -> None:
        """Adds the ranges that may have changed since the last round. A file can grow without a change of its extents,
        because a crash leaves written blocks behind its end."""
        if extents is self._watched:
            self.ranges += [(self._tail, END), *self._changed.take()]
        else:
            self.ranges = [(0, END)]
        self._tail = END
        self.rounds += 1

    @property
    def is_ready(self) -> bool:
        """Returns whether the last hold should come next."""
        is_small = not self._changed.is_full and self._changed.weight <= FEW
        return self.losses >= LOSSES or (not self.ranges and (is_small or self.rounds >= ROUNDS))

    def end(self) -> None:
        if (extents := self._watched) is not None:
            extents.watchers = tuple([each for each in extents.watchers if each is not self._changed])
        self._watched = None
        self._changed.take()


@final
class Exclusion:
    """Keeps the transfers of a grant out of the range on which a step works (GFS-71)."""

    def __init__(self) -> None:
        self.entry: Final = BlockRange()
        self._grant: Grant | None = None

    def take(self, grant: Grant | None, first: int, end: int) -> BlockRange | None:
        """Takes the start of the blocks [first, end), which `entry` then has. Returns a range for which the caller must
        wait first, without a glock. The entry stays meanwhile, so that later requests cannot keep it waiting."""
        entry = self.entry
        if grant is None or grant is not self._grant or entry.first != first or entry.end > end:
            self.leave()
            while grant is not None and (other := grant.excluding(first, end)) is not None:
                if other.first <= first:
                    return other
                end = other.first
            entry.first, entry.end = first, end
            if grant is None:
                return None
            grant.enter(entry, first, end, is_exclusive=True)
            self._grant = grant
        return grant.overlapping(first, entry.end, entry)

    def leave(self) -> None:
        if self._grant is not None:
            self._grant.leave(self.entry)
            self._grant = None
