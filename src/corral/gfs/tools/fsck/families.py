"""Counts the references to shared blocks again, and compares them with the families (GFS-68, GFS-69).

A family contains nothing that does not follow from the extents of its files. So a repair writes a wrong or damaged one
anew, and loses nothing.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from itertools import pairwise
from typing import Final, Protocol, final

from corral.gfs.disk.extentnode import Extent
from corral.gfs.disk.family import Family
from corral.gfs.disk.format import USED, BlockDamaged
from corral.gfs.disk.inode import Inode
from corral.gfs.disk.meta import Meta
from corral.gfs.locking.glock import FAMILY, Glock
from corral.gfs.tools.fsck.bitmap import Bitmaps, Findings

Claim = Callable[[int, int, int, int], None]  # claims (first block, count, state) for an inode


class Checker(Findings, Protocol):
    """The parts of `check.Checker` that this module uses."""

    bitmaps: Bitmaps
    formals: dict[int, int]

    def read_inode(self, number: int, lost: list[tuple[int, BlockDamaged]]) -> Awaitable[Inode]: ...
    def write_meta(self, meta: Meta) -> Awaitable[None]: ...


@final
class Counted:
    """One family as its files show it. `files` has the block and the formal number that each of them names."""

    def __init__(self) -> None:
        self.files: Final[dict[int, tuple[int, int]]] = {}
        self.borders: Final[Counter[int]] = Counter()  # The count changes by so much at each end of an extent.

    def runs(self) -> list[Extent]:
        """Returns the fewest runs of which every extent consists, each as (first block, references, length)."""
        runs: list[Extent] = []
        references = 0
        for first, end in pairwise(sorted(self.borders)):
            references += self.borders[first]
            if references:
                runs.append((first, references, end - first))
        return runs

    def overlaps(self, other: "Counted") -> bool:
        ranges = sorted((first, first + count) for first, _, count in (*self.runs(), *other.runs()))
        return any(before[1] > after[0] for before, after in pairwise(ranges))


@final
class _Nodes:
    """The `BlockSource` of a new family. It raises StopIteration if no block is left."""

    def __init__(self, numbers: Iterator[int]) -> None:
        self._numbers: Final = numbers

    def allocate_block(self) -> int:
        return next(self._numbers)

    def free_block(self, meta: Meta) -> None:
        raise AssertionError("GFS-10: a growing tree frees no node")

    def add(self, meta: Meta) -> None:
        """Ignores a changed node of the tree, because the repair writes the whole new family at its end."""


@final
class FamilyCheck:
    """Collects the shared extents of all files, and then claims each shared block once."""

    def __init__(self, checker: Checker, claim: Claim) -> None:
        self._checker: Final = checker
        self._claim: Final = claim
        self._by_formal: Final[dict[int, Counted]] = {}
        self._strays: Final[list[Counted]] = []  # Each is a file with shared extents that names no family.

    def add(self, inode: Inode) -> set[Extent]:
        """Counts the shared extents of a file, and returns them. The caller does not claim their blocks."""
        shared = inode.extents.shared() if inode.extents is not None else []
        if inode.family and inode.family_formal:
            counted = self._by_formal.setdefault(inode.family_formal, Counted())
        elif shared or inode.family:
            counted = Counted()
            self._strays.append(counted)
        else:
            return set()
        counted.files[inode.number] = inode.family, inode.family_formal
        for _, physical, count in shared:
            counted.borders[physical] += 1
            counted.borders[physical + count] -= 1
        return set(shared)

    async def run(self, blocks: int) -> None:
        """Checks all families, after every other block has been claimed. `blocks`: the size of the filesystem."""
        checker = self._checker
        self._place_strays()
        for counted in self._by_formal.values():
            for first, _, count in counted.runs():
                self._claim(first, count, USED, min(counted.files))
        wrong: list[tuple[int, BlockDamaged]] = []
        for formal, counted in sorted(self._by_formal.items()):
            checker.formals.setdefault(formal, min(counted.files))
            try:
                await self._compare(formal, counted, blocks)
            except BlockDamaged as error:
                wrong.append((formal, error))
        for formal, damage in wrong:  # Only now is it known which blocks are unused.
            counted = self._by_formal[formal]
            repaired = checker.repair and await self._write_anew(formal, counted)
            message = f"the counts of the blocks that inode {min(counted.files)} shares are wrong: {damage}"
            checker.found("family", damage.number, message, repaired=repaired)

    def _place_strays(self) -> None:
        """Puts each file without a family into the one that has its blocks, or into a new one."""
        for stray in self._strays:
            home = next((counted for counted in self._by_formal.values() if counted.overlaps(stray)), None)
            if home is None:
                self._by_formal[max([*self._checker.formals, *self._by_formal]) + 1] = stray
            else:
                home.files.update(stray.files)
                home.borders.update(stray.borders)

    async def _compare(self, formal: int, counted: Counted, blocks: int) -> None:
        """Claims the blocks of a family that is right. Raises BlockDamaged otherwise."""
        bitmaps = self._checker.bitmaps
        number = next(iter(counted.files.values()))[0]
        for inode, named in counted.files.items():
            if named != (number, formal) or not bitmaps.covers(number):
                raise BlockDamaged(inode, "does not name the block of its family")
        family = Family(number, Glock(FAMILY, formal), formal)
        family.take(await bitmaps.device.read(number), blocks)
        lost: list[tuple[int, BlockDamaged]] = []
        await family.counts.load_sound(bitmaps.device.read, lost)
        if lost:
            raise lost[0][1]
        if family.files != len(counted.files):
            raise BlockDamaged(number, f"counts {family.files} files instead of {len(counted.files)}")
        if family.counts.wrong_entries or _joined(family.counts.extents(), counted) != counted.runs():
            raise BlockDamaged(number, "its runs differ from the extents of its files")
        numbers = [number, *(node.number for node in family.counts.nodes())]
        if not all(map(bitmaps.is_unclaimed, numbers)):
            raise BlockDamaged(number, "has a block that belongs to something else")
        for each in numbers:
            bitmaps.claim(each, 1, USED)

    async def _write_anew(self, formal: int, counted: Counted) -> bool:
        """Writes a family to unclaimed blocks, which include those that it had. Returns False if they are too few, or
        if an extent lies outside the resource groups."""
        checker, runs = self._checker, counted.runs()
        if not all(checker.bitmaps.covers(first, count) for first, _, count in runs):
            return False
        nodes = _Nodes(checker.bitmaps.take_unclaimed())
        try:
            family = Family(nodes.allocate_block(), Glock(FAMILY, formal), formal)
            for first, references, count in runs:
                family.counts.add(nodes, first, count, references)
        except StopIteration:
            return False
        family.files = len(counted.files)
        for meta in (*family.counts.nodes(), family):
            await checker.write_meta(meta)
        for number in counted.files:
            inode = await checker.read_inode(number, [])
            inode.family, inode.family_formal = family.number, formal
            await checker.write_meta(inode)
        return True


def _joined(recorded: list[Extent], counted: Counted) -> list[Extent]:
    """Joins the recorded runs between which no extent begins or ends any more."""
    runs: list[Extent] = []
    for first, references, count in recorded:
        if runs and first not in counted.borders and runs[-1][1:] == (references, first - runs[-1][0]):
            runs[-1] = (runs[-1][0], references, runs[-1][2] + count)
        else:
            runs.append((first, references, count))
    return runs
