"""Finds the blocks of one file that a receiver lacks. All functions block, and raise ClusterError and OSError."""

from collections import deque
from collections.abc import Generator, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import chain, islice
from typing import Final

import corral
from corral.snapshots.replicas import content
from corral.snapshots.replicas.content import ZEROS, Image, Piece
from corral.snapshots.replicas.link import Link, WrongBase, frame
from corral.snapshots.replicas.messages import BLOCK, CHUNK, HASH, Ask, Changes, Hashes, Range, Start, hash_offset

AHEAD: Final = 8  # This number of pieces is read, and as many wait for their hashes.


def _ahead[T](items: Iterable[T]) -> Iterator[T]:
    """Yields each item when AHEAD further ones have been made."""
    waiting: deque[T] = deque()
    for item in items:
        waiting.append(item)
        if len(waiting) > AHEAD:
            yield waiting.popleft()
    yield from waiting


def _changes(piece: Piece, new: Image, old: Image | bytes | None) -> Changes:
    """`old` is the file that the receiver has, or the hashes of this piece there, or None if it has only zeros."""
    data = new.read(piece.reads)
    after, before, base = content.hashes_of(data), b"", ZEROS
    if isinstance(old, Image):
        base = bytes(old.read(piece.reads))
        before = content.hashes_of(memoryview(base))
    theirs, is_known = (old, False) if isinstance(old, bytes) else (before or ZEROS, True)
    writes, holes, taken = list[Range](), list[Range](), list[Range]()
    for index, offset in enumerate(at for first, end in piece.reads for at in range(first, end, CHUNK)):
        start = index * CHUNK
        if theirs.startswith(after[hash_offset(start) :][:HASH], hash_offset(start)):
            continue
        # Without a base, a chunk travels whole if none of its blocks begins with zeros.
        step = CHUNK if base is ZEROS and all(data[start : start + CHUNK].cast("Q")[:: BLOCK // 8]) else BLOCK
        for at in range(start, start + CHUNK, step):
            block, place = data[at : at + step], offset + at - start
            if is_known and base.startswith(block, at):
                continue
            if ZEROS.startswith(block):
                content.extend(holes, place, place + step)
            else:
                content.extend(writes, place, place + step)
                content.extend(taken, at, at + step)
    written = b"".join(data[first:end] for first, end in taken)
    return Changes(piece.end, sorted(holes + piece.holes), writes, written, piece.reads, before, after)


def _differing(old: Image, new: Image, at: int) -> Iterator[Piece] | None:
    """Returns None if the extents cannot be compared, as after a move to another datastore. The first chunk may have
    another patch, and the last one another end."""
    try:
        ranges = iter(corral.changed_ranges(old.path, new.path))
        first = [corral.ChangedRange(0, 1, has_data=True), *islice(ranges, 1)]
    except corral.ClusterError:
        return None

    def rest() -> Iterator[corral.ChangedRange]:
        try:
            yield from ranges
        except corral.ClusterError as error:
            raise WrongBase(str(error)) from None
        yield corral.ChangedRange(new.size - 1, 1, has_data=True)

    return content.pieces(chain(first, rest()), at, new.size)


def _with_hashes(link: Link, pieces: Iterable[Piece]) -> Iterator[tuple[Piece, bytes]]:
    def ask(piece: Piece) -> Piece:
        if piece.reads:
            link.send(Ask(piece.reads))
        return piece

    return ((each, link.expect(Hashes).hashes if each.reads else b"") for each in _ahead(map(ask, pieces)))


def send(link: Link, start: Start, new: Image, old: Image | None, threads: int) -> Generator[tuple[int, bool]]:
    """Completes the file of the receiver. After each message, it yields the offset that is reached, and whether it must
    compare by hashes."""

    def framed(piece: Piece, theirs: Image | bytes | None) -> tuple[bytes, int, bool]:
        return frame(_changes(piece, new, theirs)), piece.end, isinstance(theirs, bytes)

    work: Iterable[tuple[Piece, Image | bytes | None]]
    if start.offset >= new.size:
        return
    if start.content == "zeros":
        work = ((piece, None) for piece in new.pieces(start.offset))
    elif start.content == "base" and old and (pieces := _differing(old, new, start.offset)):
        work = ((piece, old) for piece in pieces)
    else:
        work = _with_hashes(link, new.pieces(start.offset))
    with ThreadPoolExecutor(threads) as pool:
        for future in _ahead(pool.submit(framed, *each) for each in work):
            message, end, is_compared = future.result()
            link.send(message)
            yield min(end, new.size), is_compared
