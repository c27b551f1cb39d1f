"""The stage scan: searches unclaimed blocks for dinodes, leaves and extent nodes. Each of them has a checksum and its
own address, and the latter two have their owner."""

from array import array
from bisect import bisect_left
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Final, final

from corral.gfs.disk import format as fmt
from corral.gfs.disk.device import Device
from corral.gfs.disk.directory import Leaf
from corral.gfs.disk.extentnode import MARK
from corral.gfs.disk.format import BLOCK, DINODE_STATE, FREE, UNLINKED, USED
from corral.gfs.locking.glock import INODE, Glock
from corral.gfs.tools.fsck.blocks import changed_at, corrected, kind_of, number_of, owner_of, stamp_of
from corral.gfs.tools.fsck.claims import Range, merged, ranges_in, select
from corral.gfs.tools.fsck.conflicts import claimants
from corral.gfs.tools.fsck.evidence.history import History
from corral.gfs.tools.fsck.groups import Groups
from corral.gfs.tools.fsck.names import Name
from corral.gfs.tools.fsck.parts import range_of
from corral.gfs.tools.fsck.survey import Survey

PIECE: Final = 256  # blocks in one read: 1 MiB, which the disk copies only once
PIECES: Final = 64  # reads between two reports of progress
GAP: Final = 32  # So many claimed blocks are read too, instead of beginning another read.

_MAGIC: Final = fmt.MAGIC.to_bytes(4, "little")


def metadata_in(content: bytearray, first: int) -> Iterator[tuple[int, int, bytes]]:
    """Yields the number, the kind and the content of each metadata block that lies at its own address. `first` is the
    first block of `content`. One of two bytes of the magic is enough for a closer look, because a bit may have
    flipped."""
    likely: set[int] = set()
    for at in (0, 1):
        column, index = content[at::BLOCK], -1
        while (index := column.find(_MAGIC[at], index + 1)) >= 0:
            likely.add(index)
    for index in sorted(likely):
        block = corrected(bytes(content[index * BLOCK : (index + 1) * BLOCK]))
        if block is not None and number_of(block) == first + index:
            yield first + index, kind_of(block), block


async def _metadata_of(device: Device, runs: list[tuple[int, int]]) -> list[tuple[int, int, bytes]]:
    """Returns the metadata in these runs, in order. Each run is dropped at once, so the next one reuses its memory."""
    metadata: list[tuple[int, int, bytes]] = []

    async def search(run: tuple[int, int]) -> None:
        metadata.extend(metadata_in(await device.read(*run), run[0]))

    await device.in_parallel(runs, search)
    return sorted(metadata)


def names_in_leaf(block: bytes) -> list[Name]:
    """Returns the entries of a directory leaf. Raises BlockDamaged."""
    leaf = Leaf(number_of(block), Glock(INODE, owner_of(block)), owner_of(block), 0)
    leaf.load(bytearray(block))
    return [Name(each.name, *each[2:]) for each in leaf.area.listing()]


@final
class Found:
    """The blocks that a scan has found. `attributes`, `leaves` and `nodes` map each inode to the blocks that name it as
    their owner. An entry of `nodes` is removed when its file is completed, and `all_nodes` keeps it."""

    def __init__(self) -> None:
        self.dinodes: Final[array[int]] = array("Q")
        self.others: Final[array[int]] = array("Q")  # These are the found blocks that are not dinodes.
        self.quotas: Final[list[int]] = []
        self.attributes: Final[dict[int, list[int]]] = {}
        self.leaves: Final[dict[int, list[int]]] = {}
        self.nodes: Final[dict[int, list[int]]] = {}
        self.all_nodes: Final[dict[int, list[int]]] = {}

    def add(self, number: int, block: bytes) -> None:
        kind = kind_of(block)
        (self.dinodes if kind == fmt.DINODE else self.others).append(number)
        if kind == fmt.QUOTA_BLOCK:
            self.quotas.append(number)
        elif kind == fmt.XATTR:
            self.attributes.setdefault(owner_of(block), []).append(number)
        elif kind == fmt.LEAF:
            self.leaves.setdefault(owner_of(block), []).append(number)
        elif kind == fmt.EXTENT_NODE:
            nodes = self.nodes[owner_of(block)] = self.all_nodes.setdefault(owner_of(block), [])
            nodes.append(number)


async def _hidden(survey: Survey, groups: Groups, history: History, claimed: list[int]) -> list[int]:
    """Returns the dinodes and extent nodes that outdated files hide. `claimed` lists those found in claimed blocks.

    A block must be newer than the file whose extent covers it, because reserved space may still contain old metadata.
    It also needs proof that no guest has forged it: the fsid, a copy in a journal, or a bitmap that records it."""
    hidden: set[int] = set()
    places = merged([(number, number + 1) for number in claimed])
    async for parts, extents in claimants(survey, places):
        for extent in extents:
            first, end = range_of(extent)
            for number in claimed[bisect_left(claimed, first) : bisect_left(claimed, end)]:
                block = await _placed(survey, number)
                is_dinode = kind_of(block) == fmt.DINODE
                has_replaced_data = not extent[1] & MARK and number not in survey.replayed
                time_ns = changed_at(block) if is_dinode else stamp_of(block)[1]
                is_later = has_replaced_data or time_ns > parts.inode.ctime_ns
                is_recorded = is_dinode and await groups.vouches_for(number)
                is_genuine = is_recorded or bool(fmt.fsid_of(block)) or await history.has_copy(block)
                if is_later and is_genuine:
                    hidden.add(number)
    return sorted(hidden)


async def _placed(survey: Survey, number: int) -> bytes:
    """Returns the sound block in this place, or zeros."""
    return corrected(bytes(await survey.blocks.device.read(number))) or fmt.ZERO_BLOCK


def _unclaimed(survey: Survey, index: int) -> int:
    """Returns the unclaimed blocks of a group, as a mask for `ranges_in`."""
    return select(survey.claims.states(index), (FREE,)) & select(survey.shared.states(index), (FREE,))


def _runs(ranges: list[Range], is_empty: Callable[[int, int], bool]) -> list[tuple[int, int]]:
    """Returns the reads that cover these ranges, each as its first block and its length."""
    return [
        (at, min(PIECE, end - at))
        for begin, end in merged(ranges, GAP)
        for at in range(begin, end, PIECE)
        if not is_empty(at, at + PIECE)
    ]


async def unclaimed_dinodes(survey: Survey, indexes: list[int], is_empty: Callable[[int, int], bool]) -> list[int]:
    """Returns the dinodes in the unclaimed blocks of these groups, whatever their bitmaps record."""
    dinodes: list[int] = []
    for done, index in enumerate(indexes):
        survey.progress("groups with nameless files", done, len(indexes))
        runs = _runs(ranges_in(_unclaimed(survey, index), survey.claims.groups[index][1]), is_empty)
        for at in range(0, len(runs), PIECES):
            for number, kind, block in await _metadata_of(survey.blocks.device, runs[at : at + PIECES]):
                if kind == fmt.DINODE and survey.blocks.is_ours(block) and survey.is_unclaimed(number):
                    dinodes.append(number)
    return dinodes


async def searched_runs(
    survey: Survey, groups: Groups, is_empty: Callable[[int, int], bool]
) -> AsyncIterator[list[tuple[int, int]]]:
    """Yields batches of runs that cover the unclaimed blocks, except those that a trusted bitmap records as free. For a
    wide search, they cover all blocks."""
    indexes = range(len(survey.claims.groups)) if groups.is_wide else sorted({*groups.differing(), *groups.doubted})
    done, total = 0, sum(map(groups.unsearched, indexes))
    for index in indexes:
        _, first, count = survey.claims.groups[index]
        if is_empty(first, first + count):
            total -= groups.unsearched(index)
            continue
        wanted = _unclaimed(survey, index)
        if index not in groups.doubted and not groups.is_wide:
            wanted &= select(await groups.states(index) or b"", (USED, UNLINKED, DINODE_STATE))
        runs = _runs([(first, first + count)] if groups.is_wide else ranges_in(wanted, first), is_empty)
        for at in range(0, len(runs), PIECES):
            survey.progress("all blocks" if groups.is_wide else "unclaimed blocks", min(done, total), total)
            batch = runs[at : at + PIECES]
            done += sum(length for _, length in batch)
            yield batch


async def scan(survey: Survey, groups: Groups, history: History, is_empty: Callable[[int, int], bool]) -> Found:
    """Searches the unclaimed blocks. A wide search also reads the data of files, because they may be outdated."""
    found, blocks = Found(), survey.blocks
    claimed: list[int] = []
    async for runs in searched_runs(survey, groups, is_empty):
        for number, kind, block in await _metadata_of(blocks.device, runs):
            if not blocks.is_ours(block):
                continue
            if survey.is_unclaimed(number):
                if number not in blocks.pending:
                    found.add(number, block)
            elif groups.is_wide and kind in (fmt.DINODE, fmt.EXTENT_NODE) and not survey.is_entered(number):
                claimed.append(number)
    for number in await _hidden(survey, groups, history, claimed) if claimed else ():
        block = await _placed(survey, number)
        found.add(number, block)
        if kind_of(block) == fmt.EXTENT_NODE:
            survey.covered.add(number)
    for number, image in sorted(blocks.pending.items()):
        if survey.is_unclaimed(number):
            found.add(number, image)
            placed = await _placed(survey, number)
            if kind_of(placed) != kind_of(image) and number_of(placed) == number:
                found.add(number, placed)
    return found
