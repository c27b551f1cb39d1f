"""Replaying a journal: finds its head, reads the commits from the tail on, and writes their images to their places.

Used by a mount for its own slot, by a survivor for the slot of a failed node, and by fsck. Everything that is read is
checked. The newest commit may be incomplete; any other damage raises JournalDamaged, and the journal is not changed.

The search for the head reads the whole ring, and the commits are checked in those same bytes. That is safe because the
owner of the journal is gone, so the ring does not change during a scan.

Invariant:
  GFS-220  A replay uses only bytes that the device has returned after the flush of this scan. The zeros that stand for
           an unreadable block never count as a torn commit.
"""

from collections.abc import Awaitable, Callable, Iterator
from errno import ENODATA
from typing import Final, final

from corral.gfs.disk import format as fmt
from corral.gfs.disk.device import Device
from corral.gfs.disk.owner import Writer
from corral.gfs.journal import logblocks
from corral.gfs.journal.ring import Ring
from corral.gfs.locking.yielding import Yielder

SCAN: Final = 256  # A ring is read in pieces of so many blocks.
WINDOW: Final = 4  # So many pieces are read at the same time.
KEPT_MAX: Final = 32  # A scan keeps at most so many pieces beside its window. That is all of a default journal.

Commit = tuple[list[tuple[int, bytes]], list[int]]  # A commit has images with their block numbers, and revokes.


class JournalDamaged(Exception):
    """A journal cannot be replayed. The message names the slot and the position, and tells the operator what to do."""


@final
class LogHeader:
    def __init__(self, block: bytes | bytearray) -> None:
        values = fmt.LOG_HEAD.unpack_from(block, fmt.HEADER_SIZE)
        self.sequence, self.flags, _, self.position, tail, tail_sequence = values[:6]
        self.length, self.descriptors, self.revoke_blocks, self.tags, self.revokes = values[6:11]
        self.tail: tuple[int, int] = (tail, tail_sequence)
        self.wall_ns: int = values[11]
        self.writer = Writer.read(block)

    def plausible(self, blocks: int) -> bool:
        return (
            0 < self.length <= blocks
            and self.length == 1 + self.descriptors + self.revoke_blocks + self.tags
            and self.descriptors == -(-self.tags // fmt.LOG_TAGS_MAX)
            and self.revoke_blocks == -(-self.revokes // fmt.LOG_REVOKES_MAX)
            and self.tail[0] < blocks
            and self.tail[1] <= self.sequence < 1 << 63
        )


@final
class JournalState:
    """The result of a scan. `clean`: there was nothing to replay. `next_sequence` is above every header in the ring;
    `next_position` follows the head."""

    def __init__(self, head: LogHeader, next_sequence: int, blocks: int) -> None:
        self.head = head
        self.clean = bool(head.flags & fmt.UNMOUNT)
        self.next_sequence = next_sequence
        self.next_position = (head.position + head.length) % blocks
        self.images: dict[int, bytes] = {}  # block -> newest image not revoked
        self.revoked_numbers: set[int] = set()


async def _read_ring(device: Device, ring: Ring, position: int, length: int) -> bytearray:
    content = bytearray()
    for number, count in ring.runs(position, length):
        content += await device.read(number, count)
    return content


@final
class _Reader:
    """Reads a ring in windows, and keeps up to `kept_max` of the pieces that a replay needs. `flawed` has the indexes
    of the pieces with an unreadable block."""

    def __init__(self, device: Device, ring: Ring, kept_max: int) -> None:
        self.device: Final = device
        self.ring: Final = ring
        self.flawed: Final[set[int]] = set()
        self._kept_max: Final = kept_max
        self._pieces: Final = range(-(-ring.blocks // SCAN))
        self._window: Final[dict[int, bytearray]] = {}
        self._kept: dict[int, bytearray] = {}

    async def headers(self, slot: int, uuid: bytes) -> list[LogHeader]:
        """Returns every valid log header in the ring that can be read, newest first."""
        headers: list[LogHeader] = []
        newest: LogHeader | None = None
        for first in self._pieces[::WINDOW]:
            await self._load(first)
            for index in sorted(self._window):
                for header in self._headers_in(index, slot, uuid):
                    headers.append(header)
                    if newest is None or header.sequence > newest.sequence:
                        newest = header
            self._keep(newest)
        return sorted(headers, key=lambda header: header.sequence, reverse=True)

    async def read(self, position: int, length: int) -> bytearray:
        """Returns blocks of the ring, from memory if possible. Raises ENODATA if one of them is unreadable."""
        content = bytearray()
        while length:
            index, at = divmod(position, SCAN)
            if index not in self._kept and index not in self._window:
                await self._load(index)
            count = min(length, SCAN - at, self.ring.blocks - position)
            if index in self.flawed:
                content += await _read_ring(self.device, self.ring, position, count)
            else:
                content += (self._kept.get(index) or self._window[index])[at * fmt.BLOCK : (at + count) * fmt.BLOCK]
            position, length = (position + count) % self.ring.blocks, length - count
        return content

    async def _load(self, first: int) -> None:
        self._window.clear()
        await self.device.in_parallel(self._pieces[first : first + WINDOW], self._load_piece)

    async def _load_piece(self, index: int) -> None:
        position, content = index * SCAN, bytearray()
        unreadable: list[int] = []
        for number, count in self.ring.runs(position, min(SCAN, self.ring.blocks - position)):
            content += await self.device.read_readable(number, count, unreadable)
        self._window[index] = content
        if unreadable:
            self.flawed.add(index)

    def _headers_in(self, index: int, slot: int, uuid: bytes) -> Iterator[LogHeader]:
        content = self._window[index]
        for position, at in enumerate(range(0, len(content), fmt.BLOCK), index * SCAN):
            magic, kind, *_ = fmt.HEADER.unpack_from(content, at)
            if magic == fmt.MAGIC and kind == fmt.LOG_HEADER:
                header = _header(content[at : at + fmt.BLOCK], self.ring, position, slot, uuid)
                if header is not None:
                    yield header

    def _keep(self, newest: LogHeader | None) -> None:
        """Keeps the pieces from the tail of the newest header so far to the end of its commit. A wrong choice only
        costs a second read."""
        pieces, blocks = self._kept | self._window, self.ring.blocks
        needed = sorted(pieces)
        if newest is not None:
            start = newest.tail[0] // SCAN * SCAN
            length = newest.tail[0] - start + (newest.position - newest.tail[0]) % blocks + newest.length
            needed = [index for index in needed if (index * SCAN - start) % blocks < length]
        self._kept = {index: pieces[index] for index in needed[: self._kept_max]}


async def replay_slot(
    device: Device,
    ring: Ring,
    slot: int,
    uuid: bytes,
    wall: int,
    before_clean: Callable[[JournalState], Awaitable[None]] | None = None,
    permit: Callable[[], Awaitable[None]] | None = None,
) -> JournalState:
    """Replays a journal unless it is clean, and returns what the scan found. `permit()` is called after the scan, and
    raises an error if nothing may be written. `before_clean(state)` is called when every image is in its place, before
    the journal is marked clean. Raises JournalDamaged, OSError."""
    state = await scan(device, ring, slot, uuid)
    if not state.clean:
        if permit is not None:
            await permit()
        await put_in_place(device, state)
        if before_clean is not None:
            await before_clean(state)
        await write_clean_header(device, ring, slot, uuid, state, wall)
    return state


async def read_headers(device: Device, ring: Ring, slot: int, uuid: bytes) -> list[LogHeader]:
    """Every valid log header in the ring that can be read, newest first."""
    return await _Reader(device, ring, 0).headers(slot, uuid)


async def scan(device: Device, ring: Ring, slot: int, uuid: bytes) -> JournalState:
    """Finds the head and reads the commits to be replayed. Raises JournalDamaged, OSError."""
    # A node that was killed before its flush has left its last commit in the device's cache only. If power fails during
    # the replay, no image of it may be in its place without the commit (GFS-4).
    await device.flush()
    reader = _Reader(device, ring, KEPT_MAX)
    headers = await reader.headers(slot, uuid)
    try:
        for header in headers[:2]:
            if _commit(await reader.read(header.position, header.length), device, ring, header) is not None:
                state = JournalState(header, headers[0].sequence + 1, ring.blocks)
                if reader.flawed:
                    await _confirm_head(device, ring, state)
                if not state.clean:
                    await _collect(reader, slot, uuid, state)
                return state
    except OSError as error:
        if error.errno != ENODATA:
            raise
        raise JournalDamaged(f"journal {slot}: a block that its replay needs cannot be read; run fsck") from None
    raise JournalDamaged(f"journal {slot}: no whole commit at its head; run fsck, which uses what is left of it")


async def _confirm_head(device: Device, ring: Ring, state: JournalState) -> None:
    """Raises ENODATA if an unreadable block may be the header of a newer commit (GFS-113). Such a header would lie
    directly behind the head. Behind a clean head it matters only if the commit has a list of blocks."""
    try:
        await _read_ring(device, ring, state.next_position, 1)
    except OSError:
        if not state.clean:
            raise
        block = await _read_ring(device, ring, (state.next_position + 1) % ring.blocks, 1)
        is_list = fmt.HEADER.unpack_from(block)[1] in (fmt.LOG_DESCRIPTOR, fmt.LOG_REVOKES)
        if is_list and fmt.LOG_LIST.unpack_from(block, fmt.HEADER_SIZE)[0] > state.head.sequence:
            raise


def _header(block: bytearray, ring: Ring, position: int, slot: int, uuid: bytes) -> LogHeader | None:
    try:
        fmt.check(block, fmt.LOG_HEADER, ring.address(position))
    except fmt.BlockDamaged:
        return None
    values = fmt.LOG_HEAD.unpack_from(block, fmt.HEADER_SIZE)
    if values[2] != slot or values[3] != position or values[12] != uuid:
        return None
    header = LogHeader(block)
    return header if header.plausible(ring.blocks) else None


async def read_commit(device: Device, ring: Ring, header: LogHeader) -> Commit | None:
    return _commit(await _read_ring(device, ring, header.position, header.length), device, ring, header)


def _commit(blocks: bytearray, device: Device, ring: Ring, header: LogHeader) -> Commit | None:
    """The images and revokes of a complete commit; None if any part of it is missing, torn or stale."""
    content = bytes(blocks)
    tags: list[tuple[int, int]] = []
    revokes: list[int] = []
    for index in range(1, 1 + header.descriptors + header.revoke_blocks):
        block = content[index * fmt.BLOCK : (index + 1) * fmt.BLOCK]
        kind = fmt.LOG_DESCRIPTOR if index <= header.descriptors else fmt.LOG_REVOKES
        try:
            fmt.check(block, kind, ring.address((header.position + index) % ring.blocks))
        except fmt.BlockDamaged:
            return None
        sequence, count = fmt.LOG_LIST.unpack_from(block, fmt.HEADER_SIZE)
        if sequence != header.sequence or count > (
            fmt.LOG_TAGS_MAX if kind == fmt.LOG_DESCRIPTOR else fmt.LOG_REVOKES_MAX
        ):
            return None
        if kind == fmt.LOG_DESCRIPTOR:
            for item in range(count):
                number, checksum, _ = fmt.LOG_TAG.unpack_from(block, fmt.LOG_AT + item * fmt.LOG_TAG.size)
                tags.append((number, checksum))
        else:
            for item in range(count):
                revokes.append(fmt.LOG_REVOKE.unpack_from(block, fmt.LOG_AT + item * fmt.LOG_REVOKE.size)[0])
    if len(tags) != header.tags or len(revokes) != header.revokes:
        return None
    images: list[tuple[int, bytes]] = []
    at = (1 + header.descriptors + header.revoke_blocks) * fmt.BLOCK
    for number, checksum in tags:
        image = content[at : at + fmt.BLOCK]
        at += fmt.BLOCK
        if number >= device.blocks or number < fmt.SUPERBLOCK_AT:
            return None
        if not _is_image(image, number, checksum):
            return None
        images.append((number, image))
    return images, revokes


def _is_image(image: bytes, number: int, checksum: int) -> bool:
    """Returns whether `image` is the one that the tag names: valid in itself, of this block, and with this checksum."""
    return fmt.checksum_of(image) == checksum and fmt.HEADER.unpack_from(image)[3] == number and fmt.verified(image)


async def _collect(reader: _Reader, slot: int, uuid: bytes, state: JournalState) -> None:
    """Reads all commits from the tail to the head: the newest image of each block, without revoked ones."""
    device, ring = reader.device, reader.ring
    yielder = Yielder(device.world)  # Commits in memory need no wait, and the mount must go on serving.
    position, sequence = state.head.tail
    newest: dict[int, tuple[int, bytes]] = {}
    revoked: dict[int, int] = {}
    while True:
        header = _header(await reader.read(position, 1), ring, position, slot, uuid)
        commit = None
        if header is not None and header.sequence == sequence:
            commit = _commit(await reader.read(position, header.length), device, ring, header)
        if header is None or commit is None:
            raise JournalDamaged(
                f"journal {slot}: commit {sequence} at position {position} is damaged; run fsck, which uses the others"
            )
        images, revokes = commit
        for number, image in images:
            newest[number] = (sequence, image)
        for number in revokes:
            revoked[number] = sequence
        if sequence == state.head.sequence:
            break
        position = (position + header.length) % ring.blocks
        sequence += 1
        await yielder.step(header.length)
    state.revoked_numbers = set(revoked)
    for number, (logged, image) in newest.items():
        if logged >= revoked.get(number, 0):
            state.images[number] = image


async def put_in_place(device: Device, state: JournalState) -> None:
    """Writes and flushes every image. May be repeated."""
    await device.write_runs(sorted(state.images.items()))
    await device.flush()


async def write_clean_header(
    device: Device, ring: Ring, slot: int, uuid: bytes, state: JournalState, wall: int
) -> None:
    """Writes an empty commit with UNMOUNT behind the head. After this, the journal needs no replay."""
    position, sequence = state.next_position, state.next_sequence
    await device.write(ring.address(position), [clean_header(ring, slot, uuid, position, sequence, wall)])
    await device.flush()
    state.next_position = (position + 1) % ring.blocks
    state.next_sequence = sequence + 1


def clean_header(ring: Ring, slot: int, uuid: bytes, position: int, sequence: int, wall: int) -> bytes:
    place = position, sequence
    return logblocks.blocks(ring, place, place, logblocks.Head(slot, uuid, fmt.UNMOUNT, wall), [], [])[0]
