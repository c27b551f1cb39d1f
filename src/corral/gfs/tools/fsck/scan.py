"""The stage scan: searches unclaimed blocks for dinodes, leaves and extent nodes. Each of them has a checksum and its
own address, and the latter two have their owner."""

from array import array
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Final, final

from corral.gfs.disk import format as fmt
from corral.gfs.disk.device import Device
from corral.gfs.disk.directory import Leaf
from corral.gfs.disk.extentnode import MARK
from corral.gfs.disk.format import BLOCK, DINODE_STATE, FREE, UNLINKED, USED
from corral.gfs.locking.glock import INODE, Glock
from corral.gfs.tools.fsck.blocks import changed_at, corrected, kind_of, number_of, owner_of
from corral.gfs.tools.fsck.claims import Range, merged, overlaps, ranges_in, select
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
    """Raises BlockDamaged."""
    leaf = Leaf(number_of(block), Glock(INODE, owner_of(block)), owner_of(block), 0)
    leaf.load(bytearray(block))
    return [Name(each.name, *each[2:]) for each in leaf.area.listing()]


@final
class Found:
    """The blocks that a scan has found. `leaves` and `nodes` map each inode to the blocks that name it as their
    owner."""

    def __init__(self) -> None:
        self.dinodes: Final[array[int]] = array("Q")
        self.quotas: Final[list[int]] = []
        self.leaves: Final[dict[int, list[int]]] = {}
        self.nodes: Final[dict[int, list[int]]] = {}

    def add(self, number: int, block: bytes) -> None:
        kind = kind_of(block)
        if kind == fmt.DINODE:
            self.dinodes.append(number)
        elif kind == fmt.QUOTA_BLOCK:
            self.quotas.append(number)
        elif kind in (fmt.LEAF, fmt.EXTENT_NODE):
            (self.leaves if kind == fmt.LEAF else self.nodes).setdefault(owner_of(block), []).append(number)


async def _suspects(survey: Survey, groups: Groups, disputes: set[Range]) -> set[int]:
    """Returns the files that may be outdated: those from a journal, and those that a bitmap or a file contradicts."""
    suspects = set(filter(survey.is_entered, (survey.blocks.lost | survey.guessed) - survey.reserved))
    disputed = [*survey.claims.contested, *disputes]
    for index in groups.differing():
        disputed += await groups.misrecorded(index)
    if disputed:
        suspects.update([parts.inode.number async for parts, _ in claimants(survey, merged(disputed))])
    return suspects


async def _hidden(survey: Survey, groups: Groups, history: History, suspects: set[int]) -> dict[int, bytes]:
    """Returns the dinodes and extent nodes in the extents of files that may have freed these blocks. Reserved space may
    still have an earlier one, which does not count. Nor does one that a guest can have forged."""
    blocks, indexes = survey.blocks, {*groups.differing(), *groups.doubted}
    hidden: dict[int, bytes] = {}
    for owner in sorted(suspects):
        parts = await survey.reader.parts(owner)
        written = merged([range_of(each) for each in parts.tree.items if not each[1] & MARK])
        ranges = [each for each in map(range_of, parts.tree.items) if survey.claims.index_of(each[0]) in indexes]
        runs = [(at, min(PIECE, end - at)) for first, end in merged(ranges) for at in range(first, end, PIECE)]
        for at in range(0, len(runs), PIECES):
            survey.progress("blocks of an outdated file", at, len(runs))
            for number, kind, block in await _metadata_of(blocks.device, runs[at : at + PIECES]):
                if kind not in (fmt.DINODE, fmt.EXTENT_NODE) or survey.is_entered(number):
                    continue
                has_replaced_data = overlaps(number, number + 1, written) and number not in survey.replayed
                is_later = has_replaced_data or (kind == fmt.DINODE and changed_at(block) > parts.inode.ctime_ns)
                is_genuine = fmt.fsid_of(block) == blocks.fsid or await history.has_copy(block)
                if (is_later and is_genuine) or (kind == fmt.DINODE and await groups.vouches_for(number)):
                    hidden[number] = block
    return hidden


async def unclaimed_runs(
    survey: Survey, groups: Groups, is_empty: Callable[[int, int], bool]
) -> AsyncIterator[list[tuple[int, int]]]:
    """Yields batches of runs that cover the unclaimed blocks, except those that a trusted bitmap records as free."""
    indexes = sorted({*groups.differing(), *groups.doubted})
    done, total = 0, sum(map(groups.unsearched, indexes))
    for index in indexes:
        _, first, count = survey.claims.groups[index]
        if is_empty(first, first + count):
            total -= groups.unsearched(index)
            continue
        wanted = select(survey.claims.states(index), (FREE,)) & select(survey.shared.states(index), (FREE,))
        if index not in groups.doubted:
            wanted &= select(await groups.states(index) or b"", (USED, UNLINKED, DINODE_STATE))
        runs = [
            (at, min(PIECE, end - at))
            for begin, end in merged(ranges_in(wanted, first), GAP)
            for at in range(begin, end, PIECE)
            if not is_empty(at, at + PIECE)
        ]
        for at in range(0, len(runs), PIECES):
            survey.progress("unclaimed blocks", min(done, total), total)
            batch = runs[at : at + PIECES]
            done += sum(length for _, length in batch)
            yield batch


async def scan(
    survey: Survey, groups: Groups, history: History, is_empty: Callable[[int, int], bool], disputes: set[Range]
) -> Found:
    """The files with blocks in `disputes` are searched too, because an earlier search has missed leaves."""
    found, blocks = Found(), survey.blocks
    async for runs in unclaimed_runs(survey, groups, is_empty):
        for number, _, block in await _metadata_of(blocks.device, runs):
            if blocks.is_ours(block) and number not in blocks.pending and survey.is_unclaimed(number):
                found.add(number, block)
    hidden = await _hidden(survey, groups, history, await _suspects(survey, groups, disputes))
    for number, block in sorted(hidden.items()):
        found.add(number, block)
        if kind_of(block) == fmt.EXTENT_NODE:
            survey.covered.add(number)
    for number, image in sorted(blocks.pending.items()):
        if survey.is_unclaimed(number):
            found.add(number, image)
            placed = corrected(bytes(await blocks.device.read(number)))
            if placed is not None and kind_of(placed) != kind_of(image) and number_of(placed) == number:
                found.add(number, placed)
    return found
