"""Reads, hashes and copies files with holes. All functions block, and raise OSError."""

import errno
import fcntl
import mmap
import os
import struct
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple, final

from blake3 import blake3

from corral import ChangedRange, Clone, ClusterError
from corral.real import syscalls
from corral.snapshots.replicas.messages import BLOCK, CHUNK, HASH, PIECE, RANGES_MAX, Range, length_of, rounded_up
from corral.snapshots.sparse import data_in, layout

FICLONE: Final = 1 << 30 | 4 << 16 | 0x94 << 8 | 9
XATTR: Final = struct.Struct("5I8x")  # The struct fsxattr begins with its flags, and its last number is cowextsize.
GET_XATTR: Final = 2 << 30 | XATTR.size << 16 | ord("X") << 8 | 31  # These are FS_IOC_FSGETXATTR and FSSETXATTR.
SET_XATTR: Final = 1 << 30 | XATTR.size << 16 | ord("X") << 8 | 32
COWEXTSIZE: Final = 0x10000
ZEROS: Final = bytes(PIECE * CHUNK)
REPORT_S: Final = 5
BAD_BLOCK: Final = (errno.EIO, errno.ENODATA, errno.EILSEQ, errno.EBADMSG, errno.EUCLEAN)

Tell = Callable[[str], None]


def seldom(tell: Tell) -> Tell:
    """Returns a function that passes on a report of progress only every REPORT_S."""
    due = time.monotonic() + REPORT_S

    def passing(text: str) -> None:
        nonlocal due
        if time.monotonic() >= due:
            due = time.monotonic() + REPORT_S
            tell(text)

    return passing


class Piece(NamedTuple):
    """The next part of a file, up to `end`. The chunks in `reads` must be read, and those in `holes` have no data."""

    end: int
    reads: list[Range]
    holes: list[Range]


def extend(ranges: list[Range], first: int, end: int) -> None:
    if ranges and ranges[-1][1] == first:
        first = ranges.pop()[0]
    ranges.append((first, end))


def pieces(ranges: Iterable[ChangedRange], at: int, size: int) -> Iterator[Piece]:
    """Divides ascending ranges from the offset `at` on. The last piece ends at the end of the file's last chunk."""
    reads, holes, room, done = list[Range](), list[Range](), PIECE * CHUNK, at
    for offset, length, has_data in ranges:
        at, end = max(at, offset - offset % CHUNK), offset + length
        while at < end:
            if not has_data and offset <= at <= end - CHUNK:
                extend(holes, at, at := end - end % CHUNK)
            else:
                count = min(room, rounded_up(end) - at) if has_data else CHUNK
                extend(reads, at, at := at + count)
                room -= count
            if not room or len(holes) == RANGES_MAX // 2:
                yield Piece(at, reads, holes)
                reads, holes, room, done = [], [], PIECE * CHUNK, at
    if done < size:
        yield Piece(rounded_up(size), reads, holes)


def data_bytes(descriptor: int, end: int) -> int:
    return sum(each.length for each in layout(descriptor, 0, end) if each.has_data)


def hashes_of(data: memoryview) -> bytes:
    """Returns the hashes of whole chunks. The hash of zeros is zeros, so a file of hashes has holes too."""
    chunks = (data[at : at + CHUNK] for at in range(0, len(data), CHUNK))
    return b"".join(ZEROS[:HASH] if ZEROS.startswith(each) else blake3(each).digest(HASH) for each in chunks)


def digest_of(hashes: Iterable[tuple[list[Range], bytes]]) -> bytes:
    """Returns one digest for the hashes of these chunks. It does not depend on which zeros are holes."""
    digest = blake3()
    for ranges, row in hashes:
        for index, offset in enumerate(at for first, end in ranges for at in range(first, end, CHUNK)):
            if any(each := row[index * HASH : (index + 1) * HASH]):
                digest.update(offset.to_bytes(8, "big") + each)
    return digest.digest()


@final
class Image:
    """An open file, which is read without the page cache where that is possible. It appears with the bytes of `patches`
    at their offsets in its first chunk, and with zeros behind its end. Several threads may read it."""

    def __init__(self, path: str | Path) -> None:
        self.path: Final = path
        self.descriptor: Final = os.open(path, os.O_RDONLY)
        self.status: Final = os.fstat(self.descriptor)
        self.size: Final = self.status.st_size
        self.patches: dict[int, bytes] = {}
        self._local: Final = threading.local()
        with suppress(OSError):
            direct = os.open(f"/proc/self/fd/{self.descriptor}", os.O_RDONLY | os.O_DIRECT)
            os.dup2(direct, self.descriptor, inheritable=False)
            os.close(direct)

    def read(self, ranges: list[Range]) -> memoryview:
        """Returns the chunks of a piece, which stay valid until the next call of this thread."""
        if not hasattr(self._local, "buffer"):
            self._local.buffer = mmap.mmap(-1, PIECE * CHUNK, mmap.MAP_PRIVATE)
        data = rest = memoryview(self._local.buffer)[: length_of(ranges)]
        for first, end in ranges:
            part, rest = rest[: end - first], rest[end - first :]
            try:
                count = os.preadv(self.descriptor, [part], first) if first < self.size else 0
            except OSError as error:
                raise OSError(error.errno, error.strerror, os.path.realpath(self.path)) from None
            if count < min(end, self.size) - first:
                raise OSError(errno.EIO, f"the bytes from {first + count} on cannot be read", str(self.path))
            part[count:] = ZEROS[: len(part) - count]
            for at, patch in () if first else self.patches.items():
                part[at : at + len(patch)] = patch
        return data

    def pieces(self, at: int = 0) -> Iterator[Piece]:
        return pieces(layout(self.descriptor, at, self.size), at, self.size)

    def digest(self, name: str, tell: Tell) -> bytes:
        def hashed(piece: Piece) -> tuple[list[Range], bytes]:
            tell(f"reads {name}: {piece.end / self.size:.0%}")
            return piece.reads, hashes_of(self.read(piece.reads))

        return digest_of(map(hashed, self.pieces()))

    def close(self) -> None:
        os.close(self.descriptor)


def write(descriptor: int, data: bytes | memoryview, at: int) -> None:
    while data:
        count = os.pwrite(descriptor, data, at)
        data, at = data[count:], at + count


def read_data(descriptor: int, first: int, end: int) -> Iterator[tuple[int, bytes]]:
    return ((at, os.pread(descriptor, count, at)) for at, count in data_in(descriptor, first, end, len(ZEROS)))


def punch(descriptor: int, first: int, end: int) -> None:
    try:
        if first < end:
            syscalls.punch_hole(descriptor, first, end - first)
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        for at, data in read_data(descriptor, first, end):
            if not ZEROS.startswith(data):
                write(descriptor, bytes(len(data)), at)


@contextmanager
def without_preallocation(descriptor: int) -> Iterator[None]:
    """XFS takes 128 KiB for each write into shared blocks, and gives the rest back only after minutes. Within this
    block it takes only what is written. The setting must not stay, because each clone of the file would inherit it."""

    def set_size(size: int) -> None:
        with suppress(OSError):
            flags, *others, _ = XATTR.unpack(fcntl.ioctl(descriptor, GET_XATTR, bytes(XATTR.size)))
            flags = flags & ~COWEXTSIZE | (COWEXTSIZE if size else 0)
            fcntl.ioctl(descriptor, SET_XATTR, XATTR.pack(flags, *others, size))

    set_size(BLOCK)
    try:
        yield
    finally:
        set_size(0)


def duplicate(source: int, target: Path, tell: Tell, claim: Callable[[int], None] = lambda _: None) -> bool:
    """Clones the open file `source` to the new path `target`, and returns True. If their filesystem cannot clone, it
    copies the data, keeps the holes, and returns False. It calls `claim` with the length of each write before it."""
    with suppress(ClusterError), Clone(f"/proc/self/fd/{source}", target, private=True) as clone:
        clone.finish()
        clone.keep()
        return True
    with open(os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb", 0) as file:
        size = os.fstat(source).st_size
        with suppress(OSError):
            fcntl.ioctl(file, FICLONE, source)
            if os.fstat(file.fileno()).st_size == size:  # Some versions of OpenZFS report success after a part.
                return True
        file.truncate(0)  # A failed clone may have left anything.
        file.truncate(size)
        for at, count in data_in(source, 0, size, len(ZEROS)):
            tell(f"copies {target.name}: {at / size:.0%}")
            if len(data := os.pread(source, count, at)) < count:
                raise OSError(errno.EIO, f"the original cannot be read from byte {at + len(data)} on", str(target))
            if not ZEROS.startswith(data):
                claim(count)
                write(file.fileno(), data, at)
    return False
