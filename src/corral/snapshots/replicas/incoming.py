"""A point while it arrives. All methods block, and raise ClusterError and OSError.

REPL-1  A point exists once its directory has its name, and then equals its snapshot.
"""

import os
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from itertools import takewhile
from pathlib import Path, PurePath
from typing import Final, final

from msgspec.structs import replace

from corral import ClusterError
from corral.snapshots import inventory
from corral.snapshots.draft import DEPTH_MAX, FILES_MAX
from corral.snapshots.durable import sync_directory, write_durably, write_whole
from corral.snapshots.manifest import Item, Manifest, encode
from corral.snapshots.paths import exists
from corral.snapshots.replicas import content, points
from corral.snapshots.replicas.link import Disconnected, Invalid, WrongBase
from corral.snapshots.replicas.messages import (
    BLOCK,
    CHUNK,
    HASH,
    PIECE,
    SIZE_MAX,
    Changes,
    File,
    Range,
    hash_offset,
    length_of,
    rounded_up,
)
from corral.snapshots.replicas.points import FILES, HASHES, INCOMING, NOTE, Note, Point, Progress
from corral.snapshots.replicas.space import Room
from corral.snapshots.subject import MANIFEST_MAX, opened

CHECKPOINT_S: Final = 10
WRITE_BEHIND: Final = 32 << 20
PATH_MAX: Final = 2047  # The bytes of a path. The rest of the kernel's limit is for the path of the point.


def _check_manifest(manifest: Manifest) -> None:
    paths = {PurePath(item.path) for item in manifest.items}
    if not 0 < len(paths) == len(manifest.items) <= FILES_MAX or len(encode(manifest)) > MANIFEST_MAX:
        raise Invalid("its manifest is empty, is too large, or names a file twice")
    for item in manifest.items:
        if len(item.path.encode()) > PATH_MAX or item.path.count("/") >= DEPTH_MAX:
            raise ClusterError(
                f"a path in a point can have {DEPTH_MAX} parts and {PATH_MAX} bytes; give the file whose path begins "
                f"with {item.path[:200]!r} a shorter one, and make a new snapshot"
            )
        if not (paths.isdisjoint(PurePath(item.path).parents) and 0 <= item.size <= SIZE_MAX):
            raise Invalid(f"a file has the size {item.size} and the path {item.path!r}")
    if manifest.definition:
        try:
            inventory.root_of(manifest.definition.xml)
        except ClusterError as error:
            raise ClusterError(f"it refuses this snapshot, because no command could use its point: {error}") from None


def _check_ranges(ranges: list[Range], at: int, limit: int, unit: int) -> None:
    for first, end in ranges:
        if not at <= first < end <= limit or first % unit or end % unit:
            raise Invalid(f"the range from {first} to {end} is out of order, or outside its file")
        at = end


class _IgnoringBadBlocks:
    """Suppresses the errors of a damaged disk, because the sender can replace what cannot be read."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> bool:
        return isinstance(error, OSError) and error.errno in content.BAD_BLOCK


@final
class Arriving:
    """One open file of a point with its hashes. It is complete up to `done`, and has whole chunks until its end."""

    def __init__(self, file: int, hashes: int, image: content.Image, copy: Progress, room: Room) -> None:
        self._room: Final = room
        self._file: Final = file
        self._hashes: Final = hashes
        self._image: Final = image
        self.content: Final = copy.content
        self.end: Final = image.size
        self.done = self._asked = copy.done
        self._dirty = 0
        self._blocks = 0  # The space for the hashes is claimed up to this block of their file.

    def hashes_of(self, ranges: list[Range]) -> bytes:
        _check_ranges(ranges, self._asked, self.end, CHUNK)
        if not 0 < length_of(ranges) <= PIECE * CHUNK:
            raise Invalid("it asks for no hashes, or for too many")
        self._asked = ranges[-1][1]
        with _IgnoringBadBlocks():
            return content.hashes_of(self._image.read(ranges))
        return b"\xff" * hash_offset(length_of(ranges))

    def apply(self, changes: Changes) -> None:
        """After an interruption, the same changes come again."""
        self._check(changes)
        self._room.claim(len(changes.data) + self._space_of_hashes(changes.hashed), is_whole=self.content == "zeros")
        for first, end in changes.holes if self.content != "zeros" else ():
            content.punch(self._file, first, end)
            content.punch(self._hashes, hash_offset(rounded_up(first)), hash_offset(end))
        data, hashes = memoryview(changes.data), changes.after
        for first, end in changes.writes:
            content.write(self._file, data[: end - first], first)
            data = data[end - first :]
        for first, end in changes.hashed:
            content.write(self._hashes, hashes[: hash_offset(end - first)], hash_offset(first))
            hashes = hashes[hash_offset(end - first) :]
        self.done, self._dirty = changes.end, self._dirty + len(changes.data)
        if self._dirty > WRITE_BEHIND:
            self._dirty = 0
            os.posix_fadvise(self._file, 0, self.done, os.POSIX_FADV_DONTNEED)  # This also begins to write the data.

    def _space_of_hashes(self, ranges: list[Range]) -> int:
        """Returns the bytes of the further blocks that the hashes of these chunks need. One hash can take a block."""
        count = 0
        for first, end in ranges:
            begin, self._blocks = max(self._blocks, hash_offset(first) // BLOCK), -(-hash_offset(end) // BLOCK)
            count += self._blocks - begin
        return count * BLOCK

    def _check(self, changes: Changes) -> None:
        _check_ranges([(self.done, changes.end)], 0, self.end, CHUNK)
        for ranges, unit in ((changes.holes, BLOCK), (changes.writes, BLOCK), (changes.hashed, CHUNK)):
            _check_ranges(ranges, self.done, changes.end, unit)
        before, after = changes.before, changes.after
        if (len(changes.data), len(after)) != (length_of(changes.writes), hash_offset(length_of(changes.hashed))):
            raise Invalid("the data does not fit its ranges")
        if before:
            stored = b""
            with _IgnoringBadBlocks():
                stored = b"".join(os.pread(self._hashes, hash_offset(b - a), hash_offset(a)) for a, b in changes.hashed)
            for each in (slice(at, at + HASH) for at in range(0, len(after), HASH)):
                if stored[each] not in (before[each], after[each]):
                    raise WrongBase("its last point differs from the snapshot from which it was made")

    def sync(self) -> None:
        os.fsync(self._file)
        os.fsync(self._hashes)


@final
class Incoming:
    """Makes the next point in the directory `subject`, whose lock the caller has. It uses what an interrupted transfer
    has left. The point `last` is only compared by hashes unless it `is_intact`."""

    def __init__(
        self, subject: Path, manifest: Manifest, last: Point | None, room: Room, tell: content.Tell, *, is_intact: bool
    ) -> None:
        _check_manifest(manifest)
        self._room: Final = room
        self._path: Final = subject / INCOMING
        self._last: Final = last if last and last.snapshot else None
        self._is_intact: Final = is_intact
        self._tell: Final = tell
        self._saved_at = 0.0
        self.has_copied = False
        self._path.mkdir(0o700, exist_ok=True)
        earlier = partial.note.copies if (partial := Point(self._path)).snapshot else {}
        kept = (it.path for it in manifest.items if it.path in earlier and all(map(exists, self._pair(it.path))))
        self._note = Note(manifest, {path: earlier[path] for path in kept})
        room.claim(
            len(encode(self._note)) + len(manifest.definition.xml if manifest.definition else ""), is_whole=False
        )
        self._save()
        self._remove_others()

    def _pair(self, path: str) -> tuple[Path, Path]:
        return self._path / FILES / path, self._path / HASHES / path

    def _save(self) -> None:
        write_durably(self._path / NOTE, encode(replace(self._note, written=self._room.written)))
        self._saved_at = time.monotonic()

    def _remove_others(self) -> None:
        wanted = {self._path / NOTE, *(each for path in self._note.copies for each in self._pair(path))}
        for directory, _, names in os.walk(self._path, topdown=False):
            for path in {Path(directory, name) for name in names} - wanted:
                path.unlink()
            if not os.listdir(directory):
                os.rmdir(directory)

    def _begin(self, item: Item, offer: File) -> Progress:
        if (copy := self._note.copies.get(item.path)) is not None:
            is_sound = (self._is_intact or not copy.base) and Point(self._path).has_data(item.path, copy.done)
            if copy.version != offer.version or not is_sound:
                return Progress(offer.version, "", "unknown")
            return copy if copy.base in ("", offer.base) else replace(copy, content="unknown")
        for path in self._pair(item.path):
            self._room.claim(BLOCK * len([*takewhile(lambda each: not exists(each), path.parents)]), is_whole=False)
            path.parent.mkdir(0o700, parents=True, exist_ok=True)
        old = self._last.note.copies if self._last else {}
        same = [path for path, each in old.items() if each.version == offer.base and self._is_intact]
        similar = sorted((it for it in old if PurePath(it).name == PurePath(item.path).name), key=item.path.__ne__)
        with _IgnoringBadBlocks(), suppress(FileNotFoundError, ClusterError):
            if same:
                self._clone(HASHES, same[0], item)
                self._clone(FILES, same[0], item)
                return Progress(offer.version, offer.base, "base")
            if similar:
                self._clone(FILES, similar[0], item)
                return Progress(offer.version, "", "unknown")
        for path in self._pair(item.path):
            path.unlink(missing_ok=True)
        return Progress(offer.version, "", "zeros")

    def _clone(self, kind: str, path: str, item: Item) -> None:
        assert self._last is not None
        with self._last.open(kind, path) as source:
            self.has_copied |= not content.duplicate(
                source, self._path / kind / item.path, self._tell, self._room.claim
            )

    @contextmanager
    def _resized(self, path: Path, size: int) -> Iterator[int]:
        with suppress(FileNotFoundError):
            path.chmod(0o600)
        with open(os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600), "r+b", 0) as file:
            file.truncate(size)
            yield file.fileno()

    @contextmanager
    def file(self, item: Item, offer: File) -> Iterator[Arriving]:
        """Opens the next file. The caller applies changes until it is complete."""
        (path, hashes_path), end = self._pair(item.path), rounded_up(item.size)
        copy = self._begin(item, offer)
        if self._note.copies.get(item.path, copy) != copy:
            self._note.copies[item.path] = copy
            self._save()  # The note must never describe an earlier content.
        if copy.content == "unknown" and not copy.done:
            hashes_path.unlink(missing_ok=True)  # All hashes come again, and this file may have a bad block.
        with (
            self._resized(path, end) as file,
            self._resized(hashes_path, hash_offset(end)) as hashes,
            content.without_preallocation(file),
            closing(content.Image(path)) as image,
        ):
            arriving = Arriving(file, hashes, image, copy, self._room)
            self._note.copies[item.path] = copy
            self.checkpoint(item, arriving)  # A long copy must not be repeated.
            try:
                yield arriving
            except Disconnected:
                self.checkpoint(item, arriving, seconds=0)
                raise
            os.ftruncate(file, item.size)
            self.checkpoint(item, arriving, seconds=0)
        if not Point(self._path).has_data(item.path, end):
            raise WrongBase("a clone, or a file of an interrupted transfer, has lost data")

    def checkpoint(self, item: Item, arriving: Arriving, seconds: float = CHECKPOINT_S) -> None:
        """Records the progress, if the last record has at least the given age."""
        if time.monotonic() - self._saved_at >= seconds:
            arriving.sync()
            self._note.copies[item.path] = replace(self._note.copies[item.path], done=arriving.done)
            self._save()

    def commit(self, name: str) -> Path:
        for path, copy in self._note.copies.items():
            with opened(self._pair(path)[0]) as file:
                os.fchmod(file, 0o400)
                os.fsync(file)
                os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)  # A cached hole could count as data.
                stamp = points.stamp_of(os.fstat(file))
                self._note.copies[path] = replace(copy, stamp=stamp, data=content.data_bytes(file, copy.done))
        if definition := self._note.manifest.definition:
            write_whole(self._path / "guest.xml", definition.xml.encode())
        self._save()
        for directory, _, _ in os.walk(self._path):
            sync_directory(Path(directory))
        point = self._path.rename(self._path.with_name(name))  # REPL-1
        sync_directory(point.parent)
        return point
