"""Keeps the records in the directory .guests of a datastore, with one file for each guest.

A record is replaced under a short `flock`, by a write, an fsync, a rename and an fsync of the directory. So a reader
needs no lock, and the time of the directory shows whether any record has changed.

MOVE-4  No host uses records that have moved to another datastore. Each writer reads the file `trail` under the lock,
        and each reader reads it after the records.
"""

import asyncio
import errno
import fcntl
import math
import os
import re
import time
import zlib
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, final

import msgspec

from corral import ClusterError
from corral.guests.adapters import diskcopies, images, needs
from corral.guests.adapters.searches import Searches
from corral.guests.adapters.threads import Threads
from corral.guests.hook import DIRECTORY
from corral.guests.pure import rules
from corral.guests.pure.records import Guest, ImageList, LocationHistory, Records
from corral.snapshots.definition import Definition
from corral.snapshots.durable import sync_directory, write_whole
from corral.snapshots.paths import exists, is_symlink

UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
IMAGE_LIST: Final = re.compile(r"sighting\.([0-9]+)")
IMAGE_LIST_S: Final = 2  # A start waits at most this long for an image list, whose host may have lost its paths.
RECORD_MAX: Final = 1 << 20
RESERVE: Final = 4 << 20  # A file of this size makes room for records on a full datastore.
PIECE: Final = 128 << 10  # It shrinks in steps of this size, because the guests take all space that a record leaves.
REREAD_S: Final = 120  # An edit in place leaves the directory alone, and is found after this time.
SEARCH_S: Final = 1  # This limits the search of a datastore that the guest does not need, which may hang.
LISTINGS: Final = 4
READERS: Final = 8

_in_thread: Final = Threads(1)
_for_image_lists: Final = Threads(1)  # A frozen datastore delays writes, and the records must still be read.
# The images may be on other datastores, which can hang while that of the records works.
_for_times: Final = Threads(1)
_for_starts: Final = Threads(4)
_for_checks: Final = Threads(1)


def encode(guest: Guest) -> bytes:
    body = msgspec.json.encode(guest) + b"\n"
    return b"corral guest 2 %08x\n%b" % (zlib.crc32(body), body)


def decode(content: bytes, uuid: str) -> Guest | str:
    """Returns the guest, or the reason why the record is invalid. The stored format 1 differs only in its number."""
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


class Moved(OSError):
    """The records have a newer location history than the one that the store has got."""

    def __init__(self, locations: LocationHistory) -> None:
        super().__init__(errno.ESTALE, f"the records have just moved to the datastore {locations[-1]}; try again")
        self.locations: Final = locations


class Place(NamedTuple):
    """The mount point of the last datastore in `locations`. It is None while that datastore must not be used."""

    mountpoint: str | None
    locations: LocationHistory

    def directory(self) -> Path:
        if (mountpoint := self.mountpoint) is None or not os.path.ismount(mountpoint):
            raise OSError(errno.ENODEV, "it is not mounted")
        directory = Path(mountpoint, DIRECTORY)
        if not os.path.lexists(directory):
            directory.mkdir(0o700, exist_ok=True)
        if (found := directory.lstat()).st_uid != os.geteuid() or found.st_mode & 0o022:
            raise OSError(errno.EPERM, f"other users can write to {directory}; give it to root, with the mode 700")
        return directory


@final
class Store:
    """Reads and writes the records. All methods raise OSError if the datastore fails."""

    def __init__(self) -> None:
        self._place = Place(None, ("",))
        self._cached_from = self._place
        self._cached: dict[str, tuple[object, Guest | str]] = {}  # Each record has the stamp of its file.
        self._listed: object = None  # This is the stamp of the directory.
        self._neighbours: Final[dict[str, set[str]]] = {}
        # Each set of datastores has its own threads, so that one that hangs delays only its own guests.
        self._for_images: Final = defaultdict[frozenset[str], Threads](lambda: Threads(4))
        # The image of an unprotected guest can hang by itself, if a host without paths has it.
        self._for_unprotected: Final = defaultdict[frozenset[str], Threads](lambda: Threads(4))
        self._searches: Final = Searches(self._image_lists)
        self._for_image_list_of: Final = defaultdict[int, Threads](lambda: Threads(1))
        self._with_image_lists: list[int] = []  # These nodes have an image list.
        self._compared_at = -math.inf

    @property
    def mountpoint(self) -> str | None:
        return self._place.mountpoint

    def use(self, mountpoint: str | None, locations: LocationHistory) -> None:
        """Sets the `Place` of the records. A call that is under way keeps the former one."""
        self._place = Place(mountpoint, locations)

    def _enter(self) -> tuple[Place, Path]:
        if (place := self._place).locations != self._cached_from.locations:
            self._cached, self._cached_from, self._compared_at = {}, place, -math.inf
        return place, place.directory()

    @_in_thread
    def read(self) -> Records:
        place, directory = self._enter()
        records = self._read(directory)
        _require_present(place, directory)
        return records

    def _read(self, directory: Path) -> Records:
        if time.monotonic() > self._compared_at + REREAD_S:
            self._listed, self._compared_at = None, time.monotonic()
            with suppress(OSError):
                _provide_reserve(directory / "reserve")
        if (listed := _stamp(directory)) != self._listed:
            names = os.listdir(directory)
            self._with_image_lists = [int(found[1]) for found in map(IMAGE_LIST.fullmatch, names) if found]
            # A listing may miss a name that is replaced meanwhile, so the known names are tried too.
            for uuid in {*filter(UUID.fullmatch, names), *self._cached}:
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
        if not UUID.fullmatch(uuid):
            return None
        place, directory = self._enter()
        record = self._load(directory / uuid)
        _require_present(place, directory)
        return record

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
            new, self._listed = changed(self._read(directory)), None
            _write(directory / new.uuid, _next_version(new))
        return new

    @_in_thread
    def probe_write(self) -> None:
        """Writes a small file durably, which proves that this host can still write to the LUN. All records are
        durable afterwards."""
        with self._locked() as directory:
            _write(directory / "mark", b"\n")

    @_for_image_lists
    def write_image_list(self, node: int, image_list: ImageList) -> None:
        """Stores the list of images that are in use on a host. The file is overwritten in place, because a rename would
        lock a directory that all hosts use. The checksum of zlib detects a torn write, and zlib ignores trailing bytes
        from an earlier, longer list.

        The file lies in a subdirectory, because a listing of the records would wait for its lock. Readers follow a
        link, which has the name under which version 0.5.0 reads and writes the file."""
        directory, name = self._place.directory(), f"sightings/{node}"
        if not exists(directory / "sightings"):
            (directory / "sightings").mkdir(0o700, exist_ok=True)
        with open(os.open(directory / name, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
            file.write(zlib.compress(msgspec.json.encode(image_list)))
            file.flush()
            os.fsync(file.fileno())
        if not is_symlink(link := directory / f"sighting.{node}"):
            link.unlink(missing_ok=True)
            link.symlink_to(name)
            sync_directory(directory)

    async def image_list(self, node: int) -> ImageList:
        """Returns the last image list of a host, or an empty one if that cannot be read in time."""

        def read() -> bytes:
            return (self._place.directory() / f"sighting.{node}").read_bytes()

        with suppress(OSError, zlib.error, msgspec.DecodeError):
            async with asyncio.timeout(IMAGE_LIST_S):
                packed = await self._for_image_list_of[node](read)()
            return msgspec.json.decode(zlib.decompress(packed), type=ImageList)
        return ImageList()

    @contextmanager
    def _locked(self) -> Iterator[Path]:
        place, directory = self._enter()
        with _lock(directory):
            _require_present(place, directory)
            yield directory

    @_in_thread
    def move_to(self, datastore: str, mountpoint: str) -> None:
        """Moves all records to another datastore. The copies become valid with the new location history in the old
        directory. All further calls then raise Moved, until `use` gets that history."""
        place, old = self._enter()
        if datastore == place.locations[-1]:
            _require_present(place, old)
            return
        new, before = Place(mountpoint, place.locations).directory(), (*place.locations, place.locations[-1])
        with _lock(min(old, new)), _lock(max(old, new)):
            _require_present(place, old)
            _clear(new, datastore, before)
            for path in _records_in(old):
                _write(new / path.name, path.read_bytes())
            _provide_reserve(new / "reserve")
            sync_directory(new)
            for directory in (old, new):
                _write_locations(directory, (*before, datastore))
            for path in _records_in(old):  # The old records must stay invalid even if the file `trail` is removed.
                os.truncate(path, 0)

    @_in_thread
    def begin_on(self, datastore: str, mountpoint: str, locations: LocationHistory) -> LocationHistory:
        """Makes an empty directory of records on `datastore`, in place of the lost one on the last datastore of
        `locations`. Returns the new, longer history. The lost directory cannot be marked as outdated, so the caller
        must make sure that no host mounts its datastore (MOVE-4)."""
        new, before = Place(mountpoint, locations).directory(), (*locations, locations[-1])
        with _lock(new):
            if _locations_in(new) != (*before, datastore):  # Otherwise another host or an earlier call has done it.
                if any(each.stat().st_size for each in _records_in(new)):
                    raise ClusterError(
                        f"{new} has other records, or the copies of an interrupted drain. They have the XML of their "
                        "guests, so rename that directory if no service uses it, and repeat the command"
                    )
                _clear(new, datastore, before)
                _provide_reserve(new / "reserve")
                sync_directory(new)
                _write_locations(new, (*before, datastore))
        return *before, datastore

    async def examine(self, definition: Definition, places: Mapping[str, str], in_use: Collection[str]) -> Definition:
        in_thread = self._for_images[images.likely_datastores(definition, places)]
        return await in_thread(images.examine)(definition, places, in_use)

    async def all_files(self, definition: Definition, places: Mapping[str, str]) -> frozenset[str]:
        return await self._for_unprotected[images.likely_datastores(definition, places)](images.all_files)(definition)

    async def is_successor(self, new: Definition, guest: Guest, places: Mapping[str, str]) -> bool:
        return await self._for_images[images.likely_datastores(new, places)](images.is_successor)(new, guest)

    async def late_overlay(
        self, guest: Guest, seen: ImageList, places: Mapping[str, str], in_use: Collection[str]
    ) -> str:
        """Searches all datastores for an overlay or a copy that may have newer data than the recorded disks of a guest.
        Returns a sentence about that file, or "". `seen` is the image list of the guest's last host."""
        named = await self._named_images(guest, seen) if rules.may_have_unknown_copy(guest, seen) else None

        def find(mountpoint: str, skipped: Collection[str], looking: images.Looking) -> str:
            overlay = images.late_overlay(guest, seen, mountpoint, skipped, looking)
            looking("")
            return overlay if overlay or named is None else diskcopies.late_copy(guest, seen, mountpoint, named)

        async def search(mountpoint: str) -> str:
            limit = None if places[mountpoint] in guest.definition.datastores else SEARCH_S
            with suppress(TimeoutError):
                async with asyncio.timeout(limit):  # A search that is given up may keep its thread.
                    return await self._searches.run((mountpoint, limit), partial(find, mountpoint), in_use)
            return ""

        return max(await asyncio.gather(*map(search, places)), default="")

    async def _named_images(self, guest: Guest, seen: ImageList) -> set[str]:
        """Returns the images that the last read records and the image lists of all hosts name."""
        records = (record for _, record in list(self._cached.values()) if isinstance(record, Guest))
        named = guest.images.union(*(each.images for each in records))
        return named.union(*(each.unprotected or () for each in (seen, *await self._image_lists(guest.home))))

    async def _image_lists(self, except_of: int = 0) -> list[ImageList]:
        return await asyncio.gather(*(self.image_list(node) for node in self._with_image_lists if node != except_of))

    @_for_times
    def refreshed(self, definitions: Sequence[Definition]) -> list[Definition]:
        return [images.refreshed(each) for each in definitions]

    async def confirmed(self, definition: Definition, in_use: Collection[str]) -> Definition:
        return await self._for_images[frozenset(definition.datastores)](images.confirmed)(definition, in_use)

    async def doubt(self, definition: Definition, in_use: Collection[str]) -> str:
        return await self._searches.run("", partial(images.doubt, definition), in_use)

    @_for_starts
    def misplaced(self, definition: Definition, places: Mapping[str, str]) -> str:
        return images.misplaced(definition, places)

    @_for_checks
    def all_misplaced(self, definitions: Sequence[Definition], places: Mapping[str, str]) -> dict[str, str]:
        return {each.uuid: images.misplaced(each, places) for each in definitions}

    @_for_checks
    def unmet_needs(self, definitions: Sequence[Definition], active: Collection[str]) -> dict[str, list[str]]:
        return needs.unmet(definitions, active)

    @_for_checks
    def unshared_media(self, definitions: Sequence[Definition], places: Mapping[str, str]) -> dict[str, str]:
        return {each.uuid: images.unshared_medium(each.xml, places) for each in definitions}

    @_for_checks
    def look_suspicious(self, definitions: Sequence[Definition], in_use: Collection[str]) -> set[str]:
        return images.look_suspicious(definitions, in_use, self._neighbours)


def names_at(mountpoint: str, datastore: str) -> dict[str, str] | None:
    """Returns the name of each protected guest by its UUID, and "" for a damaged record. Returns None if the records
    are not on this datastore. This blocks, takes no lock, changes nothing, and raises OSError."""

    def name_of(uuid: str) -> dict[str, str]:
        try:
            with open(f"{directory}/{uuid}", "rb", buffering=0) as file:
                record = decode(file.readall(), uuid)
        except FileNotFoundError:
            return {}
        except IsADirectoryError:
            return {uuid: ""}
        return {uuid: record.name if isinstance(record, Guest) else ""}

    if (stamp := _stamp(directory := Path(mountpoint, DIRECTORY))) is None:
        return None
    uuids = set[str]()
    for _ in range(LISTINGS):  # A listing may miss a name that is replaced meanwhile.
        uuids.update(filter(UUID.fullmatch, os.listdir(directory)))
        if stamp == (stamp := _stamp(directory)):
            break
    with ThreadPoolExecutor(READERS) as pool:
        names = {uuid: name for found in pool.map(name_of, sorted(uuids)) for uuid, name in found.items()}
    return names if _locations_in(directory)[-1:] in ((), (datastore,)) else None  # MOVE-4


@contextmanager
def _lock(directory: Path) -> Iterator[None]:
    with (directory / "lock").open("ab") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
        sync_directory(directory)


def _records_in(directory: Path) -> list[Path]:
    return [each for each in directory.iterdir() if UUID.fullmatch(each.name)]


def _locations_in(directory: Path) -> tuple[str, ...]:
    try:
        return tuple(msgspec.json.decode((directory / "trail").read_bytes(), type=LocationHistory))
    except FileNotFoundError:
        return ()
    except msgspec.DecodeError, ValueError:
        raise OSError(errno.EIO, f"{directory}/trail is damaged; remove it if the records are there") from None


def _write_locations(directory: Path, locations: LocationHistory) -> None:
    _write(directory / "trail", msgspec.json.encode(locations))
    sync_directory(directory)


def _clear(directory: Path, datastore: str, before: LocationHistory) -> None:
    """Empties the directory of records on `datastore`, to which the records are about to move. It first writes the
    location history `before`, which ends with their present datastore, so that no service uses this directory yet.
    Raises ClusterError if the directory has records that may be in use."""
    locations = _locations_in(directory)
    if len(locations) > len(before) or (locations[-1:] in ((), (datastore,)) and _records_in(directory)):
        raise ClusterError(f"{directory} has other records; remove that directory if no service uses it")
    _write_locations(directory, before)
    for path in _records_in(directory):
        path.unlink()


def _require_present(place: Place, directory: Path) -> None:
    """Raises Moved if the directory has a newer location history (MOVE-4)."""
    if len(locations := _locations_in(directory)) > len(place.locations):
        sync_directory(directory)  # The writer of that location history may have died before it was durable.
        raise Moved(locations)


def _next_version(guest: Guest) -> bytes:
    if len(content := encode(msgspec.structs.replace(guest, version=guest.version + 1))) > RECORD_MAX:
        raise ClusterError(f"the record of a guest has at most {RECORD_MAX} bytes; shorten its XML")
    return content


def _provide_reserve(path: Path) -> None:
    if not exists(path) or path.stat().st_size < RESERVE:
        with path.open("ab") as reserve:
            os.posix_fallocate(reserve.fileno(), 0, RESERVE)


def _write(path: Path, content: bytes) -> None:
    for _ in range(RESERVE // PIECE):
        try:
            write_whole(path, content)
            return
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT) or not _shrink(path.with_name("reserve")):
                raise
    write_whole(path, content)


def _shrink(reserve: Path) -> bool:
    """Frees a piece of the reserve, or all of it if that fails. Returns False if there is no reserve."""
    with suppress(OSError):
        if (size := reserve.stat().st_size) > PIECE:
            os.truncate(reserve, size - PIECE)
            return True
    with suppress(FileNotFoundError):
        reserve.unlink()
        return True
    return False
