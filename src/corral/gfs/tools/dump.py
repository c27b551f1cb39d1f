"""A dump: the metadata blocks that a check reads, without any data, for a bug report (docs/internals/format/undo.md).
fsck reads a dump as it reads a device, and finds the same."""

from array import array
from bisect import bisect_left
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import suppress
from errno import EINVAL, ENODATA, EROFS
from struct import Struct
from typing import IO, Final, final

from corral.base.world import Buffer, Disk
from corral.gfs.disk import format as fmt
from corral.gfs.disk.device import Device
from corral.gfs.disk.format import BLOCK, HEADER_SIZE, SUPERBLOCK_AT, BlockDamaged
from corral.gfs.disk.label import LABEL
from corral.gfs.disk.overlay import DiskWrapper
from corral.gfs.disk.xattrs import XattrChain
from corral.gfs.journal.ring import Ring
from corral.gfs.locking.glock import INODE, Glock
from corral.gfs.tools.disguise import Disguise
from corral.gfs.tools.fsck.blocks import corrected, kind_of, number_of, owner_of
from corral.gfs.tools.fsck.findings import Findings
from corral.gfs.tools.fsck.locate import NO_CHOICE, Choice, locate
from corral.gfs.tools.fsck.replay import sound_blocks
from corral.gfs.tools.fsck.survey import Unrepairable
from corral.gfs.tools.fsck.verify import Means, Repair
from corral.gfs.tools.readable import Readable

MAGIC: Final = b"corral dump 1\n"
ROW: Final = 64  # So many neighbouring blocks share one mask, and are read together.

_NUMBER: Final = Struct("<Q")
_RECORD: Final = Struct("<QB")  # the number of a block, and one of these:
_CONTENT: Final = 0  # The block follows.
_UNREADABLE: Final = 1
_END: Final = 2


@final
class _Recorder(DiskWrapper):
    """Notes the blocks that are read and that may be metadata: they have the magic or their own address."""

    def __init__(self, disk: Disk) -> None:
        super().__init__(disk)
        self.rows: Final[dict[int, int]] = {}

    async def read(self, offset: int, length: int) -> bytearray:
        content = await self.disk.read(offset, length)
        for at in range(0, length, BLOCK):
            magic, _, _, address, _ = fmt.HEADER.unpack_from(content, at)
            number = (offset + at) // BLOCK
            if (magic ^ fmt.MAGIC).bit_count() + (address ^ number).bit_count() <= 1 and number >= SUPERBLOCK_AT:
                self.rows[number // ROW] = self.rows.get(number // ROW, 0) | 1 << number % ROW
        return content


async def dump(means: Means, disk: Disk, out: IO[bytes], *, keeps_names: bool, choice: Choice = NO_CHOICE) -> int:
    """Writes a dump, and returns the number of its blocks. Raises as a check does."""
    recorder = _Recorder(disk)
    readable = Readable(recorder)
    device = Device(means.world, readable)
    located = await locate(device, choice, means.progress, means.is_empty)
    repair = Repair(means, readable, located.superblock, Findings(means.scratch()))
    with suppress(Unrepairable):
        await repair.prepare()
    dumper = _Dumper(device, repair, Disguise(means.world.random_bytes(16), keeps_names=keeps_names))
    out.write(MAGIC + _NUMBER.pack(device.blocks))
    count = 0
    if not located.is_overwritten:  # Otherwise the first block has data of another program.
        out.write(_RECORD.pack(0, _CONTENT) + LABEL)
    masks = dict(recorder.rows)  # The dumper reads too, and must not record a block of a journal again.
    for ring in repair.rings_found.values():
        async for number, block in dumper.journal(ring):
            masks[number // ROW] = masks.get(number // ROW, 0) & ~(1 << number % ROW)
            count += out.write(_RECORD.pack(number, _CONTENT) + block) // BLOCK
    rows = sorted(masks.items())
    for done, (index, mask) in enumerate(rows):
        means.progress("writing the dump", done, len(rows))
        numbers = [index * ROW + at for at in range(ROW) if mask >> at & 1]
        for number, content in zip(numbers, await device.read_blocks(numbers), strict=True):
            count += out.write(_RECORD.pack(number, _CONTENT) + await dumper.placed(number, bytes(content))) // BLOCK
    for number in sorted(readable.unreadable):
        out.write(_RECORD.pack(number, _UNREADABLE))
    out.write(_RECORD.pack(0, _END))
    return count


@final
class _Dumper:
    def __init__(self, device: Device, repair: Repair, disguise: Disguise) -> None:
        self._device: Final = device
        self._views: Final = [repair.blocks(repair.repaired), repair.blocks(repair.replayed)]
        self._master: Final = repair.superblock.master
        self._disguise: Final = disguise

    async def _disguised(self, block: bytes) -> bytes:
        attributes = await self._attributes(block) if kind_of(block) == fmt.XATTR else b""
        return self._disguise.block(block, attributes, is_system=owner_of(block) == self._master)

    async def _attributes(self, block: bytes) -> bytes:
        """Returns the part of the disguised attributes of an inode that lies in this block, if its dinode leads there.
        The attributes may contradict that dinode, because a check of the dump must find that too."""
        owner = owner_of(block)
        for view in self._views:
            chain = XattrChain(owner, Glock(INODE, owner))
            try:
                await chain.load((await view.head(owner))["xattr"], view.reader(fmt.XATTR, owner), view.end)
            except BlockDamaged:
                continue
            content, at = self._disguise.attributes(b"".join(each.content for each in chain.blocks)), 0
            for each in chain.blocks:
                if each.number == number_of(block) and block[fmt.XATTR_AT :].startswith(each.content):
                    return content[at : at + len(each.content)]
                at += len(each.content)
        return b""

    async def placed(self, number: int, block: bytes) -> bytes:
        """A flipped bit stays flipped. Of a block with other damage, only the header is left."""
        sound = corrected(block)
        if sound is None or number_of(sound) != number:
            return block[:HEADER_SIZE].ljust(BLOCK, b"\0") if number_of(block) == number else fmt.ZERO_BLOCK
        disguised = await self._disguised(sound)
        if sound == block:
            return disguised
        return bytes(new ^ right ^ wrong for new, right, wrong in zip(disguised, sound, block, strict=True))

    async def journal(self, ring: Ring) -> AsyncIterator[tuple[int, bytes]]:
        """Yields the sound blocks of a journal. Its descriptors get the checksums of the disguised images."""
        checksums: dict[tuple[int, int], int] = {}
        descriptors: list[tuple[int, bytes]] = []
        async for address, block in sound_blocks(self._device, ring, 0, ring.blocks):
            if kind_of(block) == fmt.LOG_DESCRIPTOR:
                descriptors.append((address, block))
                continue
            image = await self._disguised(block)
            checksums[number_of(block), fmt.checksum_of(block)] = fmt.checksum_of(image)
            yield address, image
        for address, block in descriptors:
            out = bytearray(block)
            for at in range(fmt.LOG_AT, BLOCK, fmt.LOG_TAG.size):
                number, checksum, flags = fmt.LOG_TAG.unpack_from(block, at)
                fmt.LOG_TAG.pack_into(out, at, number, checksums.get((number, checksum), 0), flags)
            _, kind, _, number, generation = fmt.HEADER.unpack_from(block)
            yield address, fmt.seal(out, kind, number, generation)


@final
class DumpDisk:
    """A dump as a disk that can only be read. `store` gets its blocks. Raises OSError if `file` is no whole dump."""

    block_size = BLOCK

    def __init__(self, file: IO[bytes], store: IO[bytes]) -> None:
        head = file.read(len(MAGIC) + _NUMBER.size)
        if len(head) != len(MAGIC) + _NUMBER.size or not head.startswith(MAGIC):
            raise OSError(EINVAL, "it is not a dump of `corral gfs dump`")
        self.size: Final[int] = _NUMBER.unpack_from(head, len(MAGIC))[0] * BLOCK
        self._store: Final = store
        self._unreadable: Final[set[int]] = set()
        places = sorted(number << 32 | index for index, number in enumerate(self._load(file)))
        self._numbers: Final = array("Q", (place >> 32 for place in places))
        self._places: Final = array("I", (place & 0xFFFFFFFF for place in places))

    def _load(self, file: IO[bytes]) -> Iterator[int]:
        while len(record := file.read(_RECORD.size)) == _RECORD.size:
            number, kind = _RECORD.unpack(record)
            if kind == _END:
                return
            if kind == _UNREADABLE:
                self._unreadable.add(number)
            elif self._store.write(file.read(BLOCK)) == BLOCK and kind == _CONTENT:
                yield number
            else:
                break
        raise OSError(EINVAL, "the dump is cut off or damaged")

    def _between(self, first: int, end: int) -> range:
        return range(bisect_left(self._numbers, first), bisect_left(self._numbers, end))

    def is_empty(self, first: int, end: int) -> bool:
        return not self._between(first, end)

    async def read(self, offset: int, length: int) -> bytearray:
        first, end = offset // BLOCK, (offset + length) // BLOCK
        if self._unreadable and not self._unreadable.isdisjoint(range(first, end)):
            raise OSError(ENODATA, "the device could not read this block")
        content = bytearray(length)
        for index in self._between(first, end):
            self._store.seek(self._places[index] * BLOCK)
            at = (self._numbers[index] - first) * BLOCK
            content[at : at + BLOCK] = self._store.read(BLOCK)
        return content

    async def write(self, offset: int, buffers: Sequence[Buffer], *, flush: bool = False) -> None:
        raise OSError(EROFS, "a dump cannot be changed")

    async def write_in_order(self, writes: object, may_go_on: object) -> int:
        raise OSError(EROFS, "a dump cannot be changed")

    async def flush(self) -> None:
        """Does nothing, because nothing is written."""

    async def discard(self, offset: int, length: int) -> bool:
        return False

    def close(self) -> None:
        self._store.close()
