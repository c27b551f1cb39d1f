"""Reads metadata blocks for fsck, and writes them to the overlay of the repair.

A block that is not the expected one may have a *substitute*: the same block with one bit corrected, or its image in a
damaged journal. A substitute is written only when its block is claimed as metadata, because it may be a file's data.
"""

from functools import cache
from struct import Struct
from typing import Any, Final, final

import google_crc32c

from corral.base.world import World
from corral.gfs.disk import format as fmt
from corral.gfs.disk.device import Device
from corral.gfs.disk.extentnode import NO_STAMP, Stamp, may_belong
from corral.gfs.disk.format import BLOCK, CLUSTER, BlockDamaged
from corral.gfs.disk.meta import Meta, Read
from corral.gfs.disk.overlay import Overlay
from corral.gfs.disk.superblock import Superblock

WINDOWS: Final = 32  # clusters of dinodes that stay in memory: 8 MiB
ALONE: Final = 512  # dinodes of directories that stay in memory until their turn in the walk

_WORD: Final = Struct("<Q")
_HEADER: Final = Struct("<QIIQ").unpack_from  # magic and type, checksum, fsid, and number
_DINODE: Final = fmt.HEADER.pack(fmt.MAGIC, fmt.DINODE, 0, 0, 0)[:12]
_DINODE_CRC: Final[int] = google_crc32c.value(_DINODE)
_DINODE_START: Final = int.from_bytes(_DINODE[:8], "little")
_extend_crc: Final = google_crc32c.extend
# These kinds have their owner at this offset. For a dinode and a family, that is the formal number.
_OWNER_AT: Final = {
    fmt.DINODE: 32, fmt.FAMILY: 32, fmt.XATTR: 32, fmt.EXTENT_NODE: 40, fmt.COUNT_NODE: 40, fmt.TABLE: 40, fmt.LEAF: 48,
}  # fmt: skip


def kind_of(block: bytes) -> int:
    return int(fmt.HEADER.unpack_from(block)[1])


def number_of(block: bytes) -> int:
    return int(fmt.HEADER.unpack_from(block)[3])


def generation_of(block: bytes) -> int:
    return int(fmt.HEADER.unpack_from(block)[4])


def owner_of(block: bytes) -> int:
    at = _OWNER_AT.get(kind_of(block))
    return 0 if at is None else int(_WORD.unpack_from(block, at)[0])


def stamp_of(block: bytes) -> Stamp:
    """Returns the stamp of the file to which a dinode or an extent node belongs. Other blocks have none."""
    if kind_of(block) == fmt.EXTENT_NODE:
        head = fmt.NODE_HEAD.unpack_from(block, fmt.HEADER_SIZE)
        return head[3], head[4]
    if kind_of(block) == fmt.DINODE:
        head = fmt.DINODE_HEAD.unpack_from(block, fmt.HEADER_SIZE)
        return head[0], head[10]
    return NO_STAMP


def formal_of(block: bytes) -> int:
    return stamp_of(block)[0]


def changed_at(dinode: bytes) -> int:
    return int(fmt.DINODE_HEAD.read(dinode, fmt.HEADER_SIZE)["ctime_ns"])


def seems_former(dinode: bytes, superblock: Superblock) -> bool:
    """Returns whether a dinode has no fsid, and was last changed before mkfs. It is then a remnant of a former
    filesystem, unless a clock was wrong."""
    return not fmt.fsid_of(dinode) and changed_at(dinode) < superblock.created_ns


@cache
def _flips() -> dict[int, int]:
    """Returns a table that maps a difference between two checksums to the one flipped bit that causes it."""
    flips: dict[int, int] = {}
    block, plain = bytearray(BLOCK), google_crc32c.value(fmt.ZERO_BLOCK)
    for bit in range(8 * BLOCK):
        block[bit >> 3] = 1 << (bit & 7)
        flips[1 << bit - 64 if 64 <= bit < 96 else google_crc32c.value(bytes(block)) ^ plain] = bit
        block[bit >> 3] = 0
    return flips


def corrected(block: bytes) -> bytes | None:
    """Returns a sound block as it is, a block with one flipped bit corrected, and None for any other. CRC-32C never
    mistakes two flipped bits of a block for one."""
    if (int(fmt.HEADER.unpack_from(block)[0]) ^ fmt.MAGIC).bit_count() > 1:
        return None
    difference = google_crc32c.value(block[:8] + bytes(4) + block[12:]) ^ fmt.checksum_of(block)
    if difference:
        bit = _flips().get(difference)
        if bit is None:
            return None
        flipped = bytearray(block)
        flipped[bit >> 3] ^= 1 << (bit & 7)
        block = bytes(flipped)
    return block if fmt.verified(block) else None


@final
class Blocks:
    """Reads and writes the metadata blocks of one pass. `pending` has the images from damaged journals that may be
    newer than their blocks, and `unreadable` the blocks that the device cannot read."""

    def __init__(
        self, world: World, overlay: Overlay, superblock: Superblock, pending: dict[int, bytes], unreadable: set[int]
    ) -> None:
        self.device: Final = Device(world, overlay)
        self.overlay: Final = overlay
        self.fsid: Final = superblock.fsid
        self.end: Final = superblock.blocks
        self.pending: Final = pending
        self.unreadable: Final = unreadable
        self.proposed: Final[set[int]] = set()  # Their pending images replace whatever is in their places.
        self.lost: Final[set[int]] = set()  # Only their pending images are left, which may be of any age.
        self.substitutes: Final[dict[int, bytes]] = {}
        self._windows: Final[dict[int, bytes]] = {}
        self._alone: Final[dict[int, bytes]] = {}

    def is_ours(self, block: bytes) -> bool:
        """Returns whether a block may be of this filesystem."""
        fsid = fmt.fsid_of(block)
        return fsid in (0, self.fsid)

    def fits(self, block: bytes, number: int, kind: int, owner: int) -> bool:
        """Returns whether a sound block has this number, kind and owner. The owner 0 matches every owner."""
        is_placed = number_of(block) == number and kind_of(block) == kind
        return is_placed and self.is_ours(block) and (not owner or owner_of(block) == owner)

    async def read(self, number: int, kind: int, owner: int = 0, placed: bytes | None = None) -> bytearray:
        """Returns the block, or its substitute. A caller that has read the block already passes it as `placed`. Raises
        BlockDamaged if neither is of this kind and owner."""
        if not fmt.SUPERBLOCK_AT < number < self.end:
            raise BlockDamaged(number, "lies outside the filesystem")
        if placed is None:
            placed = self._alone.get(number)
        if placed is None and kind == fmt.DINODE:
            window = await self.load_window(number)
            placed = window[number % CLUSTER * BLOCK : (number % CLUSTER + 1) * BLOCK]
        elif placed is None:
            placed = bytes(await self.device.read(number))
        best = self._best(placed, number, kind, owner)
        if best is None:
            raise self._damage(placed, number, kind)
        if best != placed:
            self.substitutes[number] = best
        elif self.substitutes:
            self.substitutes.pop(number, None)
        return bytearray(best)

    def _best(self, placed: bytes, number: int, kind: int, owner: int) -> bytes | None:
        best = corrected(placed)
        if best is not None and (number_of(best) != number or not self.is_ours(best)):
            best = None
        image = self.pending.get(number)
        if image is not None and self.fits(image, number, kind, owner):
            is_proposed = number in self.proposed
            if best is None:
                self.lost.add(number)
            if best is None or is_proposed or _is_newer(image, best):
                return image
        if best is None or not self.fits(best, number, kind, owner):
            return None
        return best

    def reader(self, kind: int, owner: int) -> Read:
        async def read(number: int) -> bytearray:
            return await self.read(number, kind, owner)

        return read

    def _damage(self, block: bytes, number: int, kind: int) -> BlockDamaged:
        if number in self.unreadable and block == fmt.ZERO_BLOCK:
            return BlockDamaged(number, "cannot be read from the device")
        try:
            fmt.check(block, kind, number)
        except BlockDamaged as error:
            return error
        return BlockDamaged(number, f"belongs to another {'file' if self.is_ours(block) else 'filesystem'}")

    # --- dinodes, which are read with their neighbours ---------------------------------------------------------------

    async def load_window(self, number: int) -> bytes:
        """Returns the aligned run of blocks in which this one lies."""
        index = number // CLUSTER
        window = self._windows.pop(index, None)
        if window is None:
            first = index * CLUSTER
            window = bytes(await self.device.read(first, min(CLUSTER, self.end - first)))
            if len(self._windows) >= WINDOWS:
                del self._windows[next(iter(self._windows))]
        self._windows[index] = window
        return window

    async def load_alone(self, number: int) -> None:
        """Reads a dinode without its neighbours. Directories lie far apart, and their files are visited later."""
        if number // CLUSTER not in self._windows and fmt.SUPERBLOCK_AT < number < self.end:
            if len(self._alone) >= ALONE:
                del self._alone[next(iter(self._alone))]
            self._alone[number] = bytes(await self.device.read(number))

    def is_plain_dinode(self, window: bytes, number: int) -> bool:
        """Returns whether a block of a window is a sound dinode that needs no substitute. This runs for every file, so
        it must be fast."""
        at = number % CLUSTER * BLOCK
        header: tuple[int, int, int, int] = _HEADER(window, at)
        start, checksum, fsid, address = header
        if start != _DINODE_START or address != number or (fsid and fsid != self.fsid):
            return False
        computed: int = _extend_crc(_DINODE_CRC, window[at + 12 : at + BLOCK])
        return computed == checksum and not (self.pending and number in self.pending)

    async def head(self, number: int) -> dict[str, Any]:
        """Returns the fields of a dinode by name. Raises BlockDamaged."""
        return fmt.DINODE_HEAD.read(await self.read(number, fmt.DINODE), fmt.HEADER_SIZE)

    # --- writing -----------------------------------------------------------------------------------------------------

    def propose(self, number: int, image: bytes) -> None:
        """Lets reads of a vacant block return this dinode. It is written only if the block is then claimed."""
        self.pending[number] = image
        self.proposed.add(number)

    def put(self, number: int, block: bytes) -> None:
        self.overlay.put(number, block)
        self.pending.pop(number, None)
        self.substitutes.pop(number, None)
        self._alone.pop(number, None)
        window = self._windows.get(number // CLUSTER)
        if window is not None:
            at = number % CLUSTER * BLOCK
            self._windows[number // CLUSTER] = window[:at] + block + window[at + BLOCK :]

    def write(self, meta: Meta) -> None:
        self.put(meta.number, meta.seal(self.fsid))

    async def edit(self, number: int, fields: dict[str, int], payload: bytes | None = None) -> None:
        """Changes fields of a sound dinode, and its payload if one is given."""
        block = await self.read(number, fmt.DINODE)
        before = bytes(block)
        fmt.DINODE_HEAD.pack_into(
            block, fmt.HEADER_SIZE, *(fmt.DINODE_HEAD.read(block, fmt.HEADER_SIZE) | fields).values()
        )
        if payload is not None:
            block[fmt.PAYLOAD_AT :] = payload.ljust(fmt.PAYLOAD, b"\0")
        if block != before:
            self.put(number, fmt.seal(block, fmt.DINODE, number, (generation_of(before) + 1) % (1 << 63), self.fsid))

    def new_dinode(self, number: int, fields: dict[str, int]) -> bytes:
        """Returns an empty dinode that belongs to root, unless `fields` differ."""
        values = dict.fromkeys(fmt.DINODE_HEAD.names(), 0) | {"nlink": 1, "blocks": 1, "flags": fmt.STUFFED}
        values |= dict.fromkeys(["atime_ns", "mtime_ns", "ctime_ns", "btime_ns"], self.device.world.wall_ns())
        block = bytearray(BLOCK)
        fmt.DINODE_HEAD.pack_into(block, fmt.HEADER_SIZE, *(values | fields).values())
        return fmt.seal(block, fmt.DINODE, number, 1, self.fsid)


def _is_newer(image: bytes, placed: bytes) -> bool:
    """Returns whether an image is known to be later than the sound block in its place."""
    if kind_of(image) != kind_of(placed):
        return False
    if owner_of(image) == owner_of(placed):
        is_same = not formal_of(image) or may_belong(stamp_of(placed), stamp_of(image))
        return is_same and generation_of(image) > generation_of(placed)
    return kind_of(image) == fmt.DINODE and changed_at(image) > changed_at(placed)
