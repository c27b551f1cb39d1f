"""The points in a target (docs/internals/format/points.md). All functions block, and raise ClusterError and OSError.

Root reads points that belong to the user of the receiver, so no link within a point is followed.
"""

import calendar
import errno
import fcntl
import os
import re
import shutil
import stat
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple, final

import msgspec

from corral import ClusterError
from corral.snapshots.durable import sync_directory
from corral.snapshots.manifest import Item, Manifest, decode
from corral.snapshots.paths import exists, is_dir, is_file, is_symlink, matching
from corral.snapshots.replicas import content, expiry
from corral.snapshots.replicas.messages import DISPUTE, KEY, Content, hash_offset, rounded_up
from corral.snapshots.retention import Rule
from corral.snapshots.sparse import layout
from corral.snapshots.subject import MANIFEST_MAX, opened, try_lock

RULE: Final = "corral-keep"  # This file has the rule of a target, and shows that a directory is one.
RULE_MAX: Final = 1000
UNPRUNED: Final = "the receiver deletes no old points"
NOTE: Final = "point"
FILES: Final = "files"
HASHES: Final = "hashes"
INCOMING: Final = "incoming"
DOUBTED: Final = "doubted"  # While this file exists, the last point is not taken for the copy of its snapshot.
DISPUTED: Final = "disputed"  # This file shows in addition that the snapshot may be the damaged one.
MARKER: Final = f".{DOUBTED}"  # An empty file has the name of a point and this, if that point may be damaged.
EXPIRED: Final = "expired"
NAME: Final = re.compile(r"([0-9]{6,})-([0-9]{8}T[0-9]{6}Z)")
TIME: Final = "%Y%m%dT%H%M%SZ"
KEEP_S: Final = 10  # A reader waits for this time if old points are just being deleted.
PRUNED_MAX: Final = 4  # If the clock is wrong, one transfer deletes only this number of points.


class Progress(msgspec.Struct, frozen=True):
    """One file of a point, which is complete up to `done`. `version`, `base` and `content` are those of the messages
    `File` and `Start`. A complete point has the result of `stamp_of` in `stamp`, and `data` bytes outside its
    holes. A repair of the filesystem leaves new holes, and changes no time."""

    version: str = msgspec.field(name="mark")
    base: str
    content: Content
    done: int = 0
    stamp: tuple[int, ...] = ()
    data: int = 0


class Note(msgspec.Struct, frozen=True):
    """The note of a point. `copies` has an entry for the path of each item that has begun to arrive. Its
    transfer has stored `written` bytes."""

    manifest: Manifest
    copies: dict[str, Progress]
    written: int = 0


class Look(NamedTuple):
    """All that shows the change of a file without reading it. The fields are those of `Progress`."""

    stamp: tuple[int, ...]
    data: int


class Damaged(ClusterError):
    """The content of a point is wrong or lost. No other error says anything about that content."""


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
                raise Damaged(f"{path} is no regular file of its point")
            yield file

    @contextmanager
    def kept(self) -> Iterator[None]:
        """Keeps this point from expiring during the block. It is read all the same where that is not possible.

        The lock is that of the note, because on corral and NFS the lock of a directory holds only on one machine."""
        with ExitStack() as stack:
            with suppress(OSError):
                try_lock(stack.enter_context(opened(self.path / NOTE)), KEEP_S, fcntl.LOCK_SH)
            yield

    def lock_unless_kept(self, locks: ExitStack) -> bool:
        """Returns False if the point is `kept`. Otherwise no reader can keep it until `locks` is closed. No command
        reads a point whose note cannot be opened."""
        for mode in (os.O_RDWR, os.O_RDONLY):  # Only NFS needs the right to write for an exclusive lock.
            try:
                note = os.open(self.path / NOTE, mode | os.O_NOFOLLOW | os.O_NONBLOCK)
            except OSError:
                continue
            locks.callback(os.close, note)
            return try_lock(note, 0)
        return True

    @cached_property
    def note(self) -> Note:
        with self.open(NOTE) as file:
            try:
                return decode(os.read(file, 2 * MANIFEST_MAX), Note)
            except ClusterError as error:
                raise Damaged(f"{self.path / NOTE} cannot be used: {error}") from None

    @property
    def snapshot(self) -> str:
        """The UUID of its snapshot, or "" if its note cannot be read."""
        with suppress(ClusterError, OSError):
            return self.note.manifest.uuid
        return ""

    @property
    def arrival(self) -> int:
        return calendar.timegm(time.strptime(self.path.name.partition("-")[2], TIME))

    @property
    def subject(self) -> Path | None:
        """The directory of its subject, or None for the copy of a point, which may lie anywhere."""
        return self.path.parent if re.fullmatch(KEY, self.path.parent.name) else None

    @cached_property
    def dates(self) -> expiry.Dates:
        with suppress(ClusterError, OSError):
            manifest = Point(self.path).note.manifest  # The notes of all points together may be large.
            return expiry.Dates(self.arrival, manifest.time, manifest.order, manifest.cluster)
        return expiry.Dates(self.arrival)

    @property
    def marker(self) -> Path:
        return self.path.with_name(self.path.name + MARKER)

    def looks(self) -> dict[str, Look]:
        found = {}
        for path, copy in self.note.copies.items():
            with self.open(FILES, path) as file, self.open(HASHES, path) as hashes:
                if os.fstat(hashes).st_size != hash_offset(copy.done):
                    raise Damaged(f"{self.path / HASHES / path} has the wrong size")
                found[path] = Look(stamp_of(os.fstat(file)), content.data_bytes(file, copy.done))
        return found

    def require_files(self) -> None:
        """Raises Damaged if a file is missing or has another size. This reads no data, and records nothing."""
        for item in self.note.manifest.items:
            for kind, size in ((FILES, item.size), (HASHES, hash_offset(rounded_up(item.size)))):
                with suppress(FileNotFoundError, NotADirectoryError):
                    if (self.path / kind / item.path).lstat().st_size == size:
                        continue
                raise Damaged(
                    f"the point {self.path} is incomplete, because {kind}/{item.path} is missing or has the wrong "
                    "size; copy it again, or take another point"
                )

    def has_data(self, path: str, end: int) -> bool:
        """Returns False if a chunk before `end` is missing or a hole, although its hash is not that of zeros."""
        with self.open(FILES, path) as file, self.open(HASHES, path) as hashes:
            for offset, length, has_data in layout(file, 0, end):
                hole = hash_offset(rounded_up(offset)), hash_offset(offset + length)
                if not has_data and not all(content.ZEROS.startswith(it) for _, it in content.read_data(hashes, *hole)):
                    return False
            return rounded_up(os.fstat(file).st_size) >= end and os.fstat(hashes).st_size >= hash_offset(end)

    @contextmanager
    def doubting(self) -> Iterator[None]:
        """Raises Damaged for an error of the block that shows damage, and records that. Other errors only pass."""
        try:
            yield
        except (Damaged, OSError) as error:
            if not exists(self.path):
                raise ClusterError(f"{self.path} has been deleted meanwhile; choose a later point") from None
            if isinstance(error, OSError) and error.errno not in (*content.BAD_BLOCK, errno.ENOENT, errno.ELOOP):
                raise
            with suppress(OSError):
                self._record_damage()
            is_missing = isinstance(error, FileNotFoundError)
            raise Damaged(f"a part of the point is missing ({error})" if is_missing else str(error)) from None

    def _record_damage(self) -> None:
        """The points of a subject share blocks. So all get a marker, and the next transfer compares all data.

        Damage in a point with a marker says nothing new about the later ones, which were made by such a comparison."""
        if self.subject:
            known, is_known = points_in(self.subject), os.path.lexists(self.marker)
            if not is_known or self.path in [each.path for each in known[-1:]]:
                doubt(self.subject)
            for point in [] if is_known else known:
                point.marker.unlink(missing_ok=True)
                point.marker.touch(exist_ok=False)
                os.utime(point.marker, (time.time(),) * 2, follow_symlinks=False)

    def compare(self, item: Item, file: int, tell: content.Tell, at: int = 0) -> Iterator[tuple[content.Piece, bytes]]:
        """Reads a file of this point, or its clone, from the offset `at` on. Yields each piece with its hashes, and
        raises Damaged if they are not those that came with it."""
        damage = Damaged(f"{self.file(item)} differs from the hashes that came with it")
        with closing(content.Image(f"/proc/self/fd/{file}")) as image, self.open(HASHES, item.path) as hashes:
            if image.size != item.size:
                raise damage
            for piece in image.pieces(at):
                found = content.hashes_of(image.read(piece.reads))
                stored = b"".join(os.pread(hashes, hash_offset(b - a), hash_offset(a)) for a, b in piece.reads)
                lost = (it for hole in piece.holes for _, it in content.read_data(hashes, *map(hash_offset, hole)))
                if found != stored or not all(map(content.ZEROS.startswith, lost)):
                    raise damage
                yield piece, found
                tell(f"reads {item.path}: {min(1, piece.end / item.size):.0%}")

    def _digest(self, item: Item, file: int, tell: content.Tell) -> bytes:
        return content.digest_of((piece.reads, hashes) for piece, hashes in self.compare(item, file, tell))

    def _verified(self, item: Item, tell: content.Tell) -> bytes:
        with self.doubting(), self.open(FILES, item.path) as file:
            return self._digest(item, file, tell)

    def check(self, item: Item, file: int, tell: content.Tell) -> None:
        """Compares the clone or the copy of a file with the hashes that came with this point."""
        try:
            self._digest(item, file, tell)
        except (Damaged, OSError) as error:
            self._verified(item, tell)  # Only the point's own file can show that the point is damaged.
            cause = "has other data" if isinstance(error, Damaged) else f"cannot be read ({error})"
            raise OSError(f"{self.file(item)} is intact, but its copy {cause}; check the disk of the copy") from None

    def verify(self, tell: content.Tell, wanted: list[bytes] | None = None) -> None:
        """Reads all files. They must also have the digests `wanted`."""
        try:
            with self.doubting():
                items = self.note.manifest.items
            digests = [self._verified(item, tell) for item in items]
        except Damaged as error:
            step = "the next transfer compares all data, and makes a new point"
            step = step if self.subject and doubts(self.subject) else "take another point"
            raise Damaged(f"{error}; {step}") from None
        if wanted not in (None, digests):
            with suppress(OSError):
                doubt(self.path.parent, DISPUTED)
            raise ClusterError(f"{self.path}: {DISPUTE}")


def doubt(subject: Path, kind: str = DOUBTED) -> None:
    with suppress(FileExistsError):
        (subject / kind).touch(exist_ok=False)
    sync_directory(subject)


def doubts(subject: Path) -> set[str]:
    return {kind for kind in (DOUBTED, DISPUTED) if exists(subject / kind)}


def points_in(subject: Path) -> list[Point]:
    """Returns the points in the directory of a subject, in the order of their arrival."""
    names = [match for name in os.listdir(subject) if (match := NAME.fullmatch(name))]
    paths = (subject / match[0] for match in sorted(names, key=lambda match: int(match[1])))
    return [Point(path) for path in paths if not is_symlink(path)]


def newest(points: list[Point]) -> Point:
    """Returns the point that stands for its subject. `points` is a result of `points_in` or `find`, and not empty."""
    return points[expiry.newest([each.dates for each in points])] if points[1:] else points[0]


def markers_in(subject: Path) -> list[Path]:
    return matching(subject, f"*{MARKER}")


def next_name(points: list[Point]) -> str:
    number = int(points[-1].path.name.partition("-")[0]) + 1 if points else 1
    return f"{number:06}-{time.strftime(TIME, time.gmtime(time.time()))}"


def subjects_at(path: Path) -> list[Path] | None:
    """Returns the directory of each subject in a target, or that of one subject. Returns None for any other path."""
    if is_file(path / RULE) or any(re.fullmatch(KEY, each.name) for each in matching(path, "*-*")):
        return [each for each in sorted(path.iterdir()) if re.fullmatch(KEY, each.name)]
    return [path] if re.fullmatch(KEY, path.resolve().name) else None


def find(path: Path) -> list[list[Point]] | None:
    """Returns the points of each subject in a target, in the directory of a subject, or in that of one point. Returns
    None for any other path."""
    if is_file(path / NOTE) and is_dir(path / HASHES) and path.resolve().name != INCOMING:
        return [[Point(path)]]
    return None if (subjects := subjects_at(path)) is None else [*filter(None, map(points_in, subjects))]


def _rule_of(subject: Path) -> Rule:
    try:
        with (path := subject.parent / RULE).open(encoding="utf-8-sig", errors="replace") as file:
            if len(text := file.read(RULE_MAX + 1)) > RULE_MAX:
                raise ClusterError(f"it has more than {RULE_MAX} characters; leave only a rule in it")
        return expiry.parse(text)
    except ClusterError as error:
        raise ClusterError(f"{path}: {error}") from None


def rule_warning(subject: Path) -> str:
    """Returns why the rule for a subject cannot be used, or "". The copy of a subject has no rule."""
    try:
        if is_file(subject.parent / RULE):
            _rule_of(subject)
    except (ClusterError, OSError) as error:
        return f"{UNPRUNED}: {error}"
    return ""


def prune(subject: Path, points: list[Point], now: float, *, is_intact: bool) -> None:
    """Deletes the points that are too old, also on a full filesystem. The caller has the subject's lock. Unless the
    last point `is_intact`, the one before it stays, because that may be the last good one. A point that is `kept`
    stays until a later session."""
    with suppress(FileNotFoundError):
        shutil.rmtree(trash := subject / EXPIRED)
    dates = [each.dates for each in points]
    old = expiry.expired(dates if is_intact else dates[:-1], _rule_of(subject), now)
    with ExitStack() as locks:
        unused = (index for index in old if points[index].lock_unless_kept(locks))
        for index in islice(expiry.dispensable(dates, unused), PRUNED_MAX):
            points[index].path.rename(trash)
            locks.close()  # NFS removes no directory that has an open file.
            sync_directory(subject)  # No crash may leave a point without some of its files (REPL-1).
            shutil.rmtree(trash)
    for marker in markers_in(subject):
        if not exists(marker.with_suffix("")):
            marker.unlink(missing_ok=True)
