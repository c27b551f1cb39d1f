"""Finds the commits of a journal whose dinode or extent nodes are lost, and whose place does not follow from mkfs.

A log header has its slot and its position in the ring. The descriptors and revokes of its commit have its sequence
number, and the descriptors name each image by its checksum. So the blocks of a commit can be put in order wherever they
lie. The replay checks them as it checks any journal.
"""

from collections.abc import Callable
from itertools import pairwise
from typing import Final, final

from corral.gfs.disk import format as fmt
from corral.gfs.journal.replay import LogHeader
from corral.gfs.journal.ring import Ring
from corral.gfs.tools.fsck.blocks import generation_of, kind_of, number_of
from corral.gfs.tools.fsck.groups import Groups
from corral.gfs.tools.fsck.replay import OF_THE_RING, sound_blocks
from corral.gfs.tools.fsck.scan import searched_runs
from corral.gfs.tools.fsck.space import ring_over
from corral.gfs.tools.fsck.survey import Survey

BLOCKS_MAX: Final = 1 << 20  # blocks of lost journals that are kept: 4 GiB. A journal with more counts as damaged.

# This identifies a block of a commit: (home block, checksum) for an image, and (kind, sequence) for any other block.
_Key = tuple[int, int]


async def search_rings(survey: Survey, groups: Groups, is_empty: Callable[[int, int], bool]) -> dict[int, Ring]:
    """Returns a ring for each slot that has commits in unclaimed blocks. Only the positions of these commits are
    certain, so such a ring must not be written."""
    pieces = _Pieces(survey)
    async for runs in searched_runs(survey, groups, is_empty):
        area = ring_over([(first, first + count) for first, count in runs])
        async for address, block in sound_blocks(survey.blocks.device, area, 0, area.blocks):
            pieces.add(address, block)
    return {slot: ring for slot in sorted(pieces.headers) if (ring := await pieces.ring(slot)) is not None}


@final
class _Pieces:
    """Collects the journal blocks that a search finds, and orders them into rings."""

    def __init__(self, survey: Survey) -> None:
        self._survey: Final = survey
        self.headers: Final[dict[int, dict[LogHeader, int]]] = {}  # This has their addresses, by the slot.
        self._keys: Final[dict[int, _Key]] = {}
        self._places: Final[dict[_Key, int]] = {}

    def add(self, address: int, block: bytes) -> None:
        """Takes the sound blocks in the order of their addresses."""
        survey, kind = self._survey, kind_of(block)
        if len(self._keys) >= BLOCKS_MAX or not survey.is_unclaimed(address) or not survey.blocks.is_ours(block):
            return
        if number_of(block) != address:
            key = self._keys[address] = number_of(block), fmt.checksum_of(block)
            self._places[key] = address
        elif kind in OF_THE_RING:
            key = self._keys[address] = kind, generation_of(block)
            if kind == fmt.LOG_HEADER:
                head, header = fmt.LOG_HEAD.read(block, fmt.HEADER_SIZE), LogHeader(block)
                most = min(BLOCKS_MAX, survey.blocks.end)
                if head["uuid"] == survey.superblock.uuid and header.position < most and header.plausible(most):
                    self.headers.setdefault(head["slot"], {})[header] = address
            elif self._keys.get(address - 1, (0, 0))[1] != key[1]:
                # A block that directly follows one with the same sequence is found by its position instead.
                self._places[key] = address

    async def ring(self, slot: int) -> Ring | None:
        """Builds the ring of a slot. Returns None if the commit with the highest sequence is not the newest by its
        time, because the commits may then be of two different rings."""
        headers = sorted(self.headers[slot], key=lambda header: (header.sequence, header.wall_ns))
        if headers[-1].wall_ns < max(header.wall_ns for header in headers):
            return None
        length = max(header.position + header.length for header in headers)
        for one, after in pairwise(headers):
            if after.sequence == one.sequence + 1 and after.position < one.position:
                length = max(one.position + one.length - after.position, one.position + 1)
        known: dict[int, int] = {}
        for header in headers:
            for position, address in enumerate(await self._commit(header, self.headers[slot][header]), header.position):
                known[position % length] = address
        # The other positions get the first blocks of the device, which contain no metadata.
        addresses = (known.get(position) or position % fmt.IDENTITY_AT for position in range(length))
        return ring_over([(address, address + 1) for address in addresses])

    async def _commit(self, header: LogHeader, address: int) -> list[int]:
        """Returns the addresses of a commit. Each block follows the one before it, unless it is found elsewhere. A
        block that neither a descriptor nor its fsid confirms may be the data of a guest, and gets the address 0."""
        blocks, addresses = self._survey.blocks, [address]
        kinds = [fmt.LOG_DESCRIPTOR] * header.descriptors + [fmt.LOG_REVOKES] * header.revoke_blocks
        keys: list[_Key] = [(kind, header.sequence) for kind in kinds]
        for index in range(header.length - 1):
            address = min(address + 1, blocks.end - 1)
            if index < len(keys) and self._keys.get(address) != keys[index]:
                address = self._places.get(keys[index], address)
            is_listed = index < len(keys) and self._keys.get(address) == keys[index]
            is_ours = is_listed or (address in self._keys and fmt.fsid_of(await blocks.device.read(address)))
            addresses.append(address if is_ours else 0)
            if index < header.descriptors and is_listed:
                block = await blocks.device.read(address)
                keys += [
                    fmt.LOG_TAG.unpack_from(block, at)[:2] for at in range(fmt.LOG_AT, fmt.BLOCK, fmt.LOG_TAG.size)
                ]
        return addresses
