"""Keeps the records in the directory .guests of a datastore, with one file for each guest.

A record is replaced under a short `flock`, by a write, an fsync, a rename and an fsync of the directory. So a reader
needs no lock, and the time of the directory shows whether any record has changed.
"""

import asyncio
import errno
import fcntl
import os
import re
import time
import zlib
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, final

import msgspec

from corral import ClusterError
from corral.guests import images
from corral.guests.hook import DIRECTORY
from corral.guests.records import Definition, Guest, Records, Sighting
from corral.guests.threads import Threads

UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
RECORD_MAX: Final = 1 << 20
RESERVE: Final = 4 << 20  # A file of this size is removed to make room for records on a full datastore.
REREAD_S: Final = 120  # An edit in place leaves the directory alone, and is found after this time.
SEARCH_S: Final = 1  # A start waits so long for a search of the datastores that it does not need, which may hang.

_in_thread: Final = Threads(1)
_for_sightings: Final = Threads(1)  # A frozen datastore delays writes, and the records must still be read.
# The images may be on other datastores, which can hang while that of the records works.
_for_times: Final = Threads(1)
_for_starts: Final = Threads(4)
_for_checks: Final = Threads(1)


def encode(guest: Guest) -> bytes:
    """Returns the bytes of a guest's record. A record with a field that an older service would drop has the format 2,
    which such a service refuses."""
    body = msgspec.json.encode(guest) + b"\n"
    is_new = guest.apart or guest.hosts or guest.schedule or guest.restoring
    return b"corral guest %d %08x\n%b" % (2 if is_new else 1, zlib.crc32(body), body)


def decode(content: bytes, uuid: str) -> Guest | str:
    """Returns the guest, or the reason why the record is invalid."""
    head, _, body = content.partition(b"\n")
    if head not in (b"corral guest %d %08x" % (number, zlib.crc32(body)) for number in (1, 2)):
        return "it is damaged or edited, or was written by a later version"
    try:
        guest = msgspec.json.decode(body, type=Guest)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        return f"it is invalid ({error})"
    return guest if guest.uuid == uuid else "it belongs to another guest"


def _stamp(file: Path | str | int) -> object:
    """Returns a value that changes when a file changes. The inode number is not enough, because a later file may reuse
    it."""
    with suppress(FileNotFoundError):
        return (status := os.stat(file)).st_ino, status.st_ctime_ns
    return None


@final
class Store:
    """Reads and writes the records. All methods raise OSError if the datastore fails. `mountpoint` is None while the
    datastore must not be used."""

    def __init__(self) -> None:
        self.mountpoint: str | None = None
        self._cached: dict[str, tuple[object, Guest | str]] = {}  # Each record has the stamp of its file.
        self._listed: object = None  # This is the stamp of the directory.
        self._neighbours: Final[dict[str, set[str]]] = {}
        # Each set of datastores has its own threads, so that one that hangs delays only its own guests.
        self._for_images: Final = defaultdict[frozenset[str], Threads](lambda: Threads(4))
        self._for_searches: Final = defaultdict[str, Threads](lambda: Threads(4))
        self._compared_at = -float(REREAD_S)

    def _directory(self) -> Path:
        if (mountpoint := self.mountpoint) is None or not os.path.ismount(mountpoint):
            raise OSError(errno.ENODEV, "it is not mounted")
        directory = Path(mountpoint, DIRECTORY)
        if not os.path.lexists(directory):
            directory.mkdir(0o700, exist_ok=True)
        if (found := directory.lstat()).st_uid != os.geteuid() or found.st_mode & 0o022:
            raise OSError(errno.EPERM, f"other users can write to {directory}; give it to root, with the mode 700")
        return directory

    @_in_thread
    def read(self) -> Records:
        return self._read()

    def _read(self) -> Records:
        directory = self._directory()
        if time.monotonic() > self._compared_at + REREAD_S:
            self._listed, self._compared_at = None, time.monotonic()
            _provide_reserve(directory / "reserve")
        if (listed := _stamp(directory)) != self._listed:
            # A listing may miss a name that is replaced meanwhile, so the known names are tried too.
            for uuid in {*filter(UUID.fullmatch, os.listdir(directory)), *self._cached}:
                if uuid not in self._cached or self._cached[uuid][0] != _stamp(f"{directory}/{uuid}"):
                    self._load(directory / uuid)
            self._listed = listed
        found = {uuid: record for uuid, (_, record) in self._cached.items()}
        guests = {uuid: record for uuid, record in found.items() if isinstance(record, Guest)}
        return Records(guests, {uuid: record for uuid, record in found.items() if isinstance(record, str)})

    def _load(self, path: Path) -> Guest | str | None:
        try:
            with path.open("rb") as file:
                self._cached[path.name] = _stamp(file.fileno()), decode(file.read(RECORD_MAX), path.name)
        except FileNotFoundError:
            self._cached.pop(path.name, None)
            return None
        except IsADirectoryError:
            self._cached[path.name] = 0, "it is a directory"
        return self._cached[path.name][1]

    @_in_thread
    def get(self, uuid: str) -> Guest | str | None:
        """Returns one record, or the reason why it is invalid."""
        return self._load(self._directory() / uuid) if UUID.fullmatch(uuid) else None

    @_in_thread
    def replace(self, uuid: str, old: Guest | None, new: Guest | None) -> bool:
        """Replaces a record durably if it still equals `old`, and returns whether it did. A `new` of None removes the
        record. An `old` of None matches a missing or invalid one."""
        content = new and _next_version(new)
        with self._locked() as directory:
            self._listed = None
            present = self._load(directory / uuid)
            if (present if isinstance(present, Guest) else None) != old:
                return False
            if content:
                _write(directory / uuid, content)
            else:
                (directory / uuid).unlink(missing_ok=True)
        return True

    @_in_thread
    def decide(self, changed: Callable[[Records], Guest]) -> Guest:
        """Stores and returns the record that `changed` computes from all records. No host writes in between."""
        with self._locked() as directory:
            self._listed = None
            new, self._listed = changed(self._read()), None
            _write(directory / new.uuid, _next_version(new))
        return new

    @_in_thread
    def write_mark(self) -> None:
        """Writes a small file durably, which proves that this host can still write to the LUN."""
        with self._locked() as directory:
            _write(directory / "mark", b"\n")

    @_for_sightings
    def write_sighting(self, node: int, sighting: Sighting) -> None:
        """Stores the list of images that are in use on a host. The file is overwritten in place, because a rename would
        change the directory, and all hosts would then check all records. The checksum of zlib detects a torn write, and
        zlib ignores trailing bytes from an earlier, longer list."""
        with open(os.open(self._directory() / f"sighting.{node}", os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
            file.write(zlib.compress(msgspec.json.encode(sighting)))
            file.flush()
            os.fsync(file.fileno())

    @_in_thread
    def sighting(self, node: int) -> Sighting:
        """Returns the last sighting of a host, or an empty one if that cannot be read."""
        with suppress(OSError, zlib.error, msgspec.DecodeError):
            packed = (self._directory() / f"sighting.{node}").read_bytes()
            return msgspec.json.decode(zlib.decompress(packed), type=Sighting)
        return Sighting()

    @contextmanager
    def _locked(self) -> Iterator[Path]:
        directory = self._directory()
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            with (directory / "lock").open("ab") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                yield directory
                os.fsync(descriptor)
        finally:
            os.close(descriptor)

    async def examine(self, definition: Definition, places: Mapping[str, str], in_use: Collection[str]) -> Definition:
        in_thread = self._for_images[images.likely_datastores(definition, places)]
        return await in_thread(images.examine)(definition, places, in_use)

    async def is_successor(self, new: Definition, guest: Guest, places: Mapping[str, str]) -> bool:
        return await self._for_images[images.likely_datastores(new, places)](images.is_successor)(new, guest)

    async def late_overlay(
        self, guest: Guest, seen: Sighting, places: Mapping[str, str], in_use: Collection[str]
    ) -> str:
        async def search(mountpoint: str) -> str:
            with suppress(TimeoutError):
                async with asyncio.timeout(None if places[mountpoint] in guest.definition.datastores else SEARCH_S):
                    return await self._for_searches[mountpoint](images.late_overlay)(guest, seen, mountpoint, in_use)
            return ""

        return max(await asyncio.gather(*map(search, places)), default="")

    @_for_times
    def refreshed(self, definitions: Sequence[Definition]) -> list[Definition]:
        return [images.refreshed(each) for each in definitions]

    async def confirmed(self, definition: Definition, in_use: Collection[str]) -> Definition:
        return await self._for_images[frozenset(definition.datastores)](images.confirmed)(definition, in_use)

    @_for_starts
    def doubt(self, definition: Definition, in_use: Collection[str]) -> str:
        return images.doubt(definition, in_use)

    @_for_starts
    def misplaced(self, definition: Definition, places: Mapping[str, str]) -> str:
        return images.misplaced(definition, places)

    @_for_checks
    def all_misplaced(self, definitions: Sequence[Definition], places: Mapping[str, str]) -> dict[str, str]:
        return {each.uuid: images.misplaced(each, places) for each in definitions}

    @_for_checks
    def unshared_media(self, definitions: Sequence[Definition], places: Mapping[str, str]) -> dict[str, str]:
        return {each.uuid: images.unshared_medium(each.xml, places) for each in definitions}

    @_for_checks
    def look_suspicious(self, definitions: Sequence[Definition], in_use: Collection[str]) -> set[str]:
        return images.look_suspicious(definitions, in_use, self._neighbours)


def _next_version(guest: Guest) -> bytes:
    if len(content := encode(msgspec.structs.replace(guest, version=guest.version + 1))) > RECORD_MAX:
        raise ClusterError(f"the record of a guest has at most {RECORD_MAX} bytes; shorten its XML")
    return content


def _provide_reserve(path: Path) -> None:
    with suppress(OSError):
        if not path.exists() or path.stat().st_size < RESERVE:
            with path.open("ab") as reserve:
                os.posix_fallocate(reserve.fileno(), 0, RESERVE)


def _write(path: Path, content: bytes) -> None:
    def attempt() -> None:
        with path.with_name("new").open("wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        path.with_name("new").replace(path)

    try:
        attempt()
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        path.with_name("reserve").unlink(missing_ok=True)
        attempt()
