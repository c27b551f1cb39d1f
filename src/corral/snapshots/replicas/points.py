"""The points in a target (docs/internals/format/points.md). All functions block, and raise ClusterError and OSError.

Root reads points that belong to the user of the receiver, so no link within a point is followed.
"""

import calendar
import os
import re
import shutil
import stat
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import Final, final

import msgspec

from corral import ClusterError
from corral.snapshots.durable import sync_directory
from corral.snapshots.manifest import Item, Manifest, decode
from corral.snapshots.replicas import content, expiry
from corral.snapshots.replicas.messages import CHUNK, DISPUTE, HASH, KEY, Content, Range, hash_offset, rounded_up
from corral.snapshots.retention import Rule
from corral.snapshots.sparse import layout
from corral.snapshots.subject import MANIFEST_MAX, opened

RULE: Final = "corral-keep"  # This file has the rule of a target, and shows that a directory is one.
NOTE: Final = "point"
FILES: Final = "files"
HASHES: Final = "hashes"
INCOMING: Final = "incoming"
DOUBTED: Final = "doubted"  # While this file exists, the last point is not taken for the copy of its snapshot.
DISPUTED: Final = "disputed"  # This file shows in addition that the snapshot may be the damaged one.
EXPIRED: Final = "expired"
NAME: Final = re.compile(r"([0-9]{6,})-([0-9]{8}T[0-9]{6}Z)")
TIME: Final = "%Y%m%dT%H%M%SZ"
PRUNED_MAX: Final = 4  # If the clock is wrong, one transfer deletes only so many points.


class Progress(msgspec.Struct, frozen=True):
    """One file of a point, which is complete up to `done`. `mark`, `base` and `content` are those of the messages
    `File` and `Start`. A complete point has the result of `stamp_of` in `stamp`, and `data` bytes outside its
    holes. A repair of the filesystem leaves new holes, and changes no time."""

    mark: str
    base: str
    content: Content
    done: int = 0
    stamp: tuple[int, ...] = ()
    data: int = 0


class Note(msgspec.Struct, frozen=True):
    """The note of a point. `copies` has an entry for the path of each item that has begun to arrive."""

    manifest: Manifest
    copies: dict[str, Progress]


def stamp_of(status: os.stat_result) -> tuple[int, ...]:
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


@final
class Point:
    def __init__(self, path: Path) -> None:
        self.path: Final = path.resolve()

    def file(self, item: Item) -> Path:
        return self.path / FILES / item.path

    @contextmanager
    def open(self, *parts: str) -> Iterator[int]:
        with opened(path := self.path.joinpath(*parts)) as file:
            if os.readlink(f"/proc/self/fd/{file}") != str(path) or not stat.S_ISREG(os.fstat(file).st_mode):
                raise ClusterError(f"{path} is no regular file of its point")
            yield file

    @cached_property
    def note(self) -> Note:
        with self.open(NOTE) as file:
            try:
                return decode(os.read(file, 2 * MANIFEST_MAX), Note)
            except ClusterError as error:
                raise ClusterError(f"{self.path / NOTE} cannot be used: {error}") from None

    @property
    def snapshot(self) -> str:
        """The UUID of its snapshot, or "" if its note cannot be read."""
        with suppress(ClusterError, OSError):
            return self.note.manifest.uuid
        return ""

    @property
    def arrival(self) -> int:
        return calendar.timegm(time.strptime(self.path.name.partition("-")[2], TIME))

    def is_intact(self) -> bool:
        """Returns False if anything shows a change, without reading the data."""
        with suppress(ClusterError, OSError):
            return all(self._is_intact(path, copy) for path, copy in self.note.copies.items())
        return False

    def _is_intact(self, path: str, copy: Progress) -> bool:
        with self.open(FILES, path) as file, self.open(HASHES, path) as hashes:
            is_same = stamp_of(os.fstat(file)) == copy.stamp and os.fstat(hashes).st_size == hash_offset(copy.done)
            return is_same and content.data_bytes(file, copy.done) >= copy.data

    def has_data(self, path: str, end: int) -> bool:
        """Returns False if a chunk before `end` is missing or a hole, although its hash is not that of zeros."""
        with self.open(FILES, path) as file, self.open(HASHES, path) as hashes:
            for offset, length, has_data in layout(file, 0, end):
                hole = hash_offset(rounded_up(offset)), hash_offset(offset + length)
                if not has_data and not all(content.ZEROS.startswith(it) for _, it in content.read_data(hashes, *hole)):
                    return False
            return rounded_up(os.fstat(file).st_size) >= end and os.fstat(hashes).st_size >= hash_offset(end)

    @contextmanager
    def _doubting(self) -> Iterator[None]:
        """Later points may share a fault of this one, so an error makes the next transfer compare all data."""
        try:
            yield
        except (ClusterError, OSError):
            with suppress(OSError):
                if re.fullmatch(KEY, self.path.parent.name):  # A copy of a point may lie anywhere.
                    doubt(self.path.parent)
            raise

    def check(self, item: Item, file: int, tell: content.Tell) -> bytes:
        """Compares a file of this point, or its clone, with the hashes that came with it. Returns its digest."""

        def stored() -> Iterator[tuple[list[Range], bytes]]:
            with self.open(HASHES, item.path) as hashes:
                for at, row in content.read_data(hashes, 0, hash_offset(rounded_up(item.size))):
                    yield [(at // HASH * CHUNK, (at + len(row)) // HASH * CHUNK)], row

        with self._doubting(), closing(content.Image(f"/proc/self/fd/{file}")) as image:
            if image.size != item.size or (digest := image.digest(item.path, tell)) != content.digest_of(stored()):
                raise ClusterError(f"{self.file(item)} differs from the hashes that came with it")
        return digest

    def verify(self, tell: content.Tell, wanted: list[bytes] | None = None) -> None:
        """Reads all files. They must also have the digests `wanted`."""
        digests = []
        try:
            with self._doubting():
                for item in self.note.manifest.items:
                    with self.open(FILES, item.path) as file:
                        digests.append(self.check(item, file, tell))
        except (ClusterError, OSError) as error:
            raise ClusterError(f"{error}; the next transfer compares all data, and makes a new point") from None
        if wanted not in (None, digests):
            with suppress(OSError):
                doubt(self.path.parent, DISPUTED)
            raise ClusterError(f"{self.path}: {DISPUTE}")


def doubt(subject: Path, kind: str = DOUBTED) -> None:
    with suppress(FileExistsError):
        (subject / kind).touch(exist_ok=False)
    sync_directory(subject)


def doubts(subject: Path) -> set[str]:
    return {kind for kind in (DOUBTED, DISPUTED) if (subject / kind).exists()}


def points_in(subject: Path) -> list[Point]:
    """Returns the points in the directory of a subject, in the order of their arrival."""
    names = [match for name in os.listdir(subject) if (match := NAME.fullmatch(name))]
    paths = (subject / match[0] for match in sorted(names, key=lambda match: int(match[1])))
    return [Point(path) for path in paths if not path.is_symlink()]


def next_name(points: list[Point]) -> str:
    number = int(points[-1].path.name.partition("-")[0]) + 1 if points else 1
    return f"{number:06}-{time.strftime(TIME, time.gmtime(time.time()))}"


def find(path: Path) -> list[list[Point]] | None:
    """Returns the points of each subject in a target, in the directory of a subject, or in that of one point. Returns
    None for any other path."""
    if (path / NOTE).is_file() and (path / HASHES).is_dir() and path.resolve().name != INCOMING:
        return [[Point(path)]]
    if (path / RULE).is_file() or any(re.fullmatch(KEY, each.name) for each in path.glob("*-*")):
        return [*filter(None, (points_in(each) for each in sorted(path.iterdir()) if re.fullmatch(KEY, each.name)))]
    if re.fullmatch(KEY, path.resolve().name):
        return [*filter(None, [points_in(path)])]
    return None


def _rule_of(subject: Path) -> Rule:
    try:
        with (path := subject.parent / RULE).open(encoding="utf-8-sig", errors="replace") as file:
            return expiry.parse(file.read(200))
    except ClusterError as error:
        raise ClusterError(f"{path}: {error}") from None


def prune(subject: Path, points: list[Point], now: float) -> None:
    """Deletes those of these points that are too old, also on a full filesystem. The caller has the subject's lock."""
    with suppress(FileNotFoundError):
        shutil.rmtree(trash := subject / EXPIRED)
    for index in expiry.expired([each.arrival for each in points], _rule_of(subject), now)[:PRUNED_MAX]:
        points[index].path.rename(trash)
        sync_directory(subject)  # No crash may leave a point without some of its files (REPL-1).
        shutil.rmtree(trash)
