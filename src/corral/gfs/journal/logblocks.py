"""The blocks of one commit in a journal: header, descriptors, revokes, images (docs/internals/format/disk.md, section
7)."""

from typing import NamedTuple

from corral.gfs.disk import format as fmt
from corral.gfs.journal.ring import Ring


class Head(NamedTuple):
    """The fields of a log header other than places and lengths."""

    slot: int
    uuid: bytes
    flags: int
    wall_ns: int


def length(images: int, revokes: int) -> int:
    return 1 - (-images // fmt.LOG_TAGS_MAX) - (-revokes // fmt.LOG_REVOKES_MAX) + images


def blocks(
    ring: Ring,
    place: tuple[int, int],
    tail: tuple[int, int],
    head: Head,
    images: list[tuple[int, bytes]],
    revokes: list[int],
) -> list[bytes]:
    """Returns the blocks of one commit. `place` and `tail` are each a position in the ring and a sequence number.
    `images` has each image with its block number."""
    position, sequence = place
    tags = [fmt.LOG_TAG.pack(number, fmt.checksum_of(image), 0) for number, image in images]
    descriptors = _lists(sequence, tags, fmt.LOG_TAGS_MAX)
    revoke_blocks = _lists(sequence, [fmt.LOG_REVOKE.pack(number) for number in revokes], fmt.LOG_REVOKES_MAX)
    counts = len(descriptors), len(revoke_blocks), len(images), len(revokes)
    header = bytearray(fmt.BLOCK)
    fmt.LOG_HEAD.pack_into(
        header,
        fmt.HEADER_SIZE,
        sequence,
        head.flags,
        head.slot,
        position,
        *tail,
        length(len(images), len(revokes)),
        *counts,
        head.wall_ns,
        head.uuid,
    )
    header[fmt.WRITER_AT : fmt.WRITER_AT + len(ring.writer)] = ring.writer
    found = [fmt.seal(header, fmt.LOG_HEADER, ring.address(position), sequence)]
    for kind, lists in ((fmt.LOG_DESCRIPTOR, descriptors), (fmt.LOG_REVOKES, revoke_blocks)):
        for block in lists:
            address = ring.address((position + len(found)) % ring.blocks)
            found.append(fmt.seal(block, kind, address, sequence))
    found.extend(image for _, image in images)
    assert len(found) == length(len(images), len(revokes))
    return found


def _lists(sequence: int, items: list[bytes], most: int) -> list[bytearray]:
    """Descriptors or revokes, with at most `most` items each."""
    found: list[bytearray] = []
    for at in range(0, len(items), most):
        part = items[at : at + most]
        content = b"".join(part)
        block = bytearray(fmt.BLOCK)
        fmt.LOG_LIST.pack_into(block, fmt.HEADER_SIZE, sequence, len(part))
        block[fmt.LOG_AT : fmt.LOG_AT + len(content)] = content
        found.append(block)
    return found
