"""The snapshots of one guest or directory, in the directory .snapshots of each datastore. All functions block.

SNAP-1  A snapshot exists once its manifest is durable, and then has all its files. No other files remain in the end.
"""

import errno
import fcntl
import os
import re
import struct
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path, PurePath
from typing import Final, NamedTuple, final

from corral import Busy, ClusterError
from corral.real import syscalls
from corral.snapshots import retention
from corral.snapshots.definition import digest
from corral.snapshots.durable import write_durably
from corral.snapshots.manifest import ID, Item, Manifest, decode, with_fields
from corral.snapshots.paths import lexists

SNAPSHOTS: Final = ".snapshots"
OF_CORRAL: Final = (SNAPSHOTS, ".guests")  # corral keeps these two directories at the top of a datastore.
GUEST: Final = "guest-"  # The key of a guest is this and its UUID.
MANIFEST: Final = re.compile(rf"({ID})\.manifest")
PART: Final = re.compile(rf"({ID})@(.+)")  # The files of a snapshot on one datastore. The manifest is on the named one.
HOLD: Final = re.compile(rf"({ID})\.hold-\w+")  # A target of replicas needs this snapshot as its base.
RESTORED: Final = re.compile(rf"({ID})\.restore-([\w-]+)\.(begun|done|undone)")  # The last restore has used it.
NOTE: Final = "restore"  # A restore has not ended while this file or the next one exists (restore_notes.py).
MIXED: Final = "mixed"
SENT: Final = "sent-"  # An empty file beside the subjects has this name, with the digest of a target.
USAGE: Final = "tally"  # This file of a subject has the space that its snapshots hold (space.py).
HOLD_S: Final = 14 * 86400  # A hold ends this long after the last contact with its target.
FREE_MIN: Final = 0.1  # A datastore of which less is free gets no automatic snapshot, and keeps no base.
MANIFEST_MAX: Final = 8 << 20
LOCK_S: Final = 10
READERS: Final = 8
GET_FLAGS: Final = 2 << 30 | struct.calcsize("l") << 16 | ord("f") << 8 | 1  # These are FS_IOC_GETFLAGS and SETFLAGS.
SET_FLAGS: Final = 1 << 30 | struct.calcsize("l") << 16 | ord("f") << 8 | 2
IMMUTABLE: Final = 0x10
APPEND_ONLY: Final = 0x20
HANDLE: Final = struct.Struct("=I12xI")  # The file handle of FUSE begins with its size, and ends with the generation.


class Listing(NamedTuple):
    """The snapshots of a subject, oldest first. `damaged` has the error of each unreadable manifest by its id."""

    snapshots: list[Manifest]
    damaged: dict[str, str]


class Pinned(NamedTuple):
    """A path through an open directory, which no later change of a link can redirect. Messages have `shown`."""

    path: str
    shown: Path

    def __fspath__(self) -> str:
        return self.path

    def __str__(self) -> str:
        return str(self.shown)

    @property
    def directory(self) -> Pinned:
        return Pinned(f"{os.path.dirname(self.path)}/.", self.shown.parent)

    def beside(self, name: str) -> Pinned:
        return Pinned(f"{os.path.dirname(self.path)}/{name}", self.shown.with_name(name))


@contextmanager
def opened(path: Path | Pinned) -> Iterator[int]:
    """Opens a file or a directory for its attributes. It follows no link, because a user may have put one there."""
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def sync(path: Path | Pinned) -> None:
    with opened(path) as descriptor:
        os.fsync(descriptor)


def flags_of(descriptor: int) -> int:
    flags: int = struct.unpack_from("i", fcntl.ioctl(descriptor, GET_FLAGS, bytes(8)))[0]
    return flags


def set_flags(descriptor: int, flags: int) -> None:
    fcntl.ioctl(descriptor, SET_FLAGS, struct.pack("i4x", flags))


def _names_in(directory: Path) -> list[str]:
    with suppress(FileNotFoundError, NotADirectoryError):
        return sorted(os.listdir(directory))
    return []


def _private(top: Path) -> Path:
    with suppress(FileNotFoundError):
        if (found := top.lstat()).st_uid != os.geteuid() or found.st_mode & 0o077:
            raise ClusterError(f"other users have access to {top}; give it to root, with the mode 700")
    return top


class Stored(NamedTuple):
    """The files of the subject `key`. `manifests` has the directory of each manifest by its id, oldest first, and
    `names` all files in each of its directories."""

    key: str
    manifests: dict[str, Path]
    names: dict[Path, list[str]]

    def read(self) -> Iterator[Manifest]:
        """Yields the manifests that can be read, newest first."""
        for snapshot, place in reversed(self.manifests.items()):
            with suppress(ClusterError, OSError):
                yield read_manifest(place / f"{snapshot}.manifest")

    def newest(self) -> Manifest | None:
        """Returns the last manifest that can be read."""
        return next(self.read(), None)


def survey[T](mounts: Mapping[str, str], read: Callable[[Stored], T], wanted: Callable[[str], bool] = bool) -> list[T]:
    """Returns the result of `read` for each subject with snapshots on these datastores whose key is `wanted`. Several
    threads read them, because another host has the locks of most."""

    def visit(places: list[Path]) -> list[T]:
        names = {place: _names_in(place) for place in places}
        found = sorted((it[1], place) for place in places for it in map(MANIFEST.fullmatch, names[place]) if it)
        return [read(Stored(places[0].name, dict(found), names))] if found else []

    subjects: dict[tuple[str, str], list[Path]] = {}
    for datastore, mountpoint in mounts.items():
        for key in filter(wanted, _names_in(top := _private(Path(mountpoint, SNAPSHOTS)))):
            # The same directory on two datastores has one key, but is two subjects.
            subjects.setdefault((key, "" if key.startswith(GUEST) else datastore), []).append(top / key)
    with ThreadPoolExecutor(READERS) as pool:
        return [each for found in pool.map(visit, subjects.values()) for each in found]


@final
class Subject:
    """The snapshots with one `key`. `mounts` has the mount point of each datastore that works. The paths of the items
    of a directory begin at `base` on its only datastore, and those of a guest with the name of their datastore.

    The methods raise ClusterError and OSError, and those that change anything need `lock`."""

    def __init__(self, key: str, mounts: Mapping[str, str], base: PurePath | None = None) -> None:
        self.key: Final = key
        self._base: Final = base
        self.mounts: Final = mounts
        self.locked: tuple[str, ...] = ()  # These are the names of datastores.
        self._locks: Final = ExitStack()

    def mountpoint(self, datastore: str) -> Path:
        if datastore not in self.mounts or not os.path.ismount(self.mounts[datastore]):
            raise ClusterError(f"the datastore {datastore} is not mounted on this host; see `corral datastore list`")
        return Path(self.mounts[datastore])

    def _locate(self, path: str) -> tuple[Path, PurePath]:
        if self._base is not None:
            return self.mountpoint(*self.mounts), self._base / path
        datastore, _, below = path.partition("/")
        return self.mountpoint(datastore), PurePath(below)

    def original(self, path: str = "") -> Path:
        """Returns the file of the subject for the path of an item. Use `pinned` to read or to change it."""
        return Path(*self._locate(path))

    def path_to(self, datastore: str, file: Path) -> str:
        """Returns the argument for which `original` returns this file."""
        return str(file if self._base is not None else datastore / file.relative_to(self.mountpoint(datastore)))

    @contextmanager
    def pinned(self, path: str, missing: Callable[[Pinned], None] | None = None) -> Iterator[Pinned]:
        """Finds the place of an item without following a link, because its directories may belong to a user. It calls
        `missing` for each of them that does not exist."""
        mountpoint, below = self._locate(path)
        with ExitStack() as last:  # A restore pins many places at once, so each keeps only one directory open.
            place = Pinned(f"{mountpoint}/.", mountpoint)
            for name in below.parts:
                if missing is not None and not lexists(place):
                    missing(place)
                try:
                    directory = os.open(place, os.O_PATH | os.O_NOFOLLOW | os.O_DIRECTORY)
                except NotADirectoryError:
                    raise ClusterError(f"{place} is a link or a file, but was a directory; move it away") from None
                last.close()
                last.callback(os.close, directory)
                place = Pinned(f"/proc/{os.getpid()}/fd/{directory}/{name}", place.shown / name)
            yield place

    def generation(self) -> str:
        """Returns the generation of the directory's inode, or "" if the kernel does not tell it. It is the same on all
        hosts, and differs for a later directory with the same path, which may even have the same inode number."""
        with self.pinned("") as place, opened(place) as descriptor:
            try:
                return f"{HANDLE.unpack(syscalls.handle_of(descriptor, HANDLE.pack(HANDLE.size - 8, 0)))[1]:x}"
            except OSError:
                return ""

    def place(self, datastore: str) -> Path:
        """Returns the directory of this subject on a datastore, which need not exist."""
        return _private(self.mountpoint(datastore) / SNAPSHOTS) / self.key

    def places(self) -> Iterator[tuple[str, Path]]:
        """Yields the datastores that have a directory of this subject, with that directory. A failed datastore is
        skipped, so that subjects on other ones still work. If this subject is locked there, the error is raised."""
        for datastore, mountpoint in sorted(self.mounts.items()):
            if (lexists if datastore in self.locked else os.path.lexists)(Path(mountpoint, SNAPSHOTS, self.key)):
                yield datastore, self.place(datastore)

    def part(self, snapshot: str, main: str, datastore: str) -> Path:
        """Returns the directory with the files on `datastore` of a snapshot whose manifest is on `main`."""
        return self.place(datastore) / f"{snapshot}@{main}"

    def path_of(self, manifest: Manifest, item: Item) -> Path:
        return self.part(manifest.id, manifest.datastore, item.datastore) / item.path

    # --- reading

    def manifests(self) -> dict[str, Path]:
        """Returns the path of each manifest by the id of its snapshot, which begins with its time."""
        files = (place / name for _, place in self.places() for name in _names_in(place))
        return dict(sorted((match[1], path) for path in files if (match := MANIFEST.fullmatch(path.name))))

    def listing(self) -> Listing:
        found = Listing([], {})
        for snapshot, path in self.manifests().items():
            try:
                found.snapshots.append(read_manifest(path))
            except FileNotFoundError:
                continue  # Another host has just deleted it.
            except (ClusterError, OSError) as error:
                found.damaged[snapshot] = str(error)
        for part in (match for _, place in self.places() for it in _names_in(place) if (match := PART.fullmatch(it))):
            if part[2] not in self.mounts:
                found.damaged[part[1]] = f"it is on the datastore {part[2]}, which is not mounted here"
        found.snapshots.sort(key=lambda each: each.time)
        return found

    def find(self, name: str) -> Manifest:
        """Returns the snapshot with this name or id."""
        snapshots, damaged = self.listing()
        if name in damaged:
            raise ClusterError(f"the manifest of the snapshot {name} cannot be used: {damaged[name]}")
        found = [each for each in snapshots if each.id == name] or [each for each in snapshots if each.name == name]
        if not found:
            raise ClusterError(f"it has no snapshot {name!r} on the mounted datastores; see `corral snapshot list`")
        if found[1:]:
            raise ClusterError(f"several snapshots have this name; use one of {', '.join(it.id for it in found)}")
        return found[0]

    def restore_markers(self) -> dict[Path, re.Match[str]]:
        """Returns the markers of the last restore, with the parts of their names."""
        files = (place / name for _, place in self.places() for name in _names_in(place))
        return {path: match for path in files if (match := RESTORED.fullmatch(path.name))}

    # --- the lock

    def lock(self, datastores: Collection[str] = (), seconds: float = LOCK_S) -> None:
        """Locks the subject on these datastores, and on all others that have its snapshots. Then it removes what an
        interrupted command has left. Raises Busy."""
        self.unlock()
        wanted, deadline = sorted({*datastores, *dict(self.places())}), time.monotonic() + seconds
        for datastore in wanted:
            self.place(datastore).parent.mkdir(0o700, exist_ok=True)
            (place := self.place(datastore)).mkdir(0o700, exist_ok=True)
            file = self._locks.enter_context((place / "lock").open("ab"))
            if not try_lock(file.fileno(), deadline - time.monotonic()):
                raise Busy("another command or a schedule works on its snapshots; try again when that has ended")
        self.locked = tuple(wanted)
        self.sweep()

    def unlock(self) -> None:
        self.locked = ()
        with suppress(OSError):
            self._locks.close()

    def is_busy(self) -> bool:
        """Returns whether any process has the lock. This changes no file."""
        for _, place in self.places():
            with suppress(FileNotFoundError), opened(place / "lock") as descriptor:
                if not try_lock(descriptor, 0, fcntl.LOCK_SH):
                    return True
        return False

    # --- the bases of replicas

    def is_nearly_full(self, datastore: str) -> bool:
        return (space := os.statvfs(self.mounts[datastore])).f_bavail < FREE_MIN * space.f_blocks

    def _holds(self) -> list[Path]:
        return [place / name for _, place in self.places() for name in _names_in(place) if HOLD.fullmatch(name)]

    def hold(self, target: str, snapshots: Collection[Manifest]) -> None:
        """Keeps exactly these snapshots from retention for a target. This needs no lock, and may fail on a full
        datastore: a missing base only makes the next transfer compare all data."""
        suffix = f".hold-{digest(target)}"
        wanted = {self.place(each.datastore) / f"{each.id}{suffix}" for each in snapshots}
        with suppress(OSError):
            for path in wanted:
                if not self.was_used(target):
                    path.parent.with_name(SENT + digest(target)).touch()
                path.touch()
                sync(path)
        for path in {each for each in self._holds() if each.suffix == suffix} - wanted:
            path.unlink(missing_ok=True)

    def held_for(self, target: str) -> set[str]:
        """Returns the ids of the snapshots that were last held for a target, however long ago."""
        return {each.stem for each in self._holds() if each.suffix == f".hold-{digest(target)}"}

    def was_used(self, target: str) -> bool:
        """Returns whether any subject on these datastores has ever been sent to a target."""
        return any(os.path.lexists(Path(each, SNAPSHOTS, SENT + digest(target))) for each in self.mounts.values())

    def held(self) -> set[str]:
        """Returns the ids of the snapshots that a target needs."""
        found = set()
        for path in self._holds():
            with suppress(FileNotFoundError):
                if abs(time.time() - path.stat().st_mtime) < HOLD_S:
                    found.add(path.stem)
        return found

    def prune_held(self, rule: retention.Rule, series: str, schedule: retention.Rule | None = None) -> None:
        """Deletes the snapshots of a series that only a target keeps."""
        own = retention.counted(snapshots := self.listing().snapshots, series, time.time())
        expired = retention.expired(snapshots, rule, own[-1], schedule) if own else []
        self._delete({each.id for each in expired} & {path.stem for path in self._holds()})

    # --- deleting

    def keep(self, manifest: Manifest) -> None:
        """Takes a snapshot out of its series. It then counts as made by hand."""
        path = self.place(manifest.datastore) / f"{manifest.id}.manifest"
        write_durably(path, with_fields(path.read_bytes(), is_automatic=False, series=""))

    def delete(self, *names: str) -> None:
        """Deletes the snapshots with these names or ids. A damaged one has only its id."""
        ids = self.manifests()
        self._delete([name if name in ids else self.find(name).id for name in names])

    def prune(self, rule: retention.Rule, newest: Manifest, schedule: retention.Rule | None = None) -> list[Manifest]:
        """Deletes and returns the snapshots that have expired (`retention.expired`), and that no target needs."""
        held, snapshots = self.held(), self.listing().snapshots
        if not any(each.id == newest.id and each.is_automatic for each in snapshots):
            return []  # It has left its series before the caller got the lock, so it takes the place of no other one.
        expired = [each for each in retention.expired(snapshots, rule, newest, schedule) if each.id not in held]
        self._delete([each.id for each in expired])
        return expired

    def _delete(self, snapshots: Collection[str]) -> None:
        self._require_unneeded(snapshots)
        paths = [path for snapshot, path in self.manifests().items() if snapshot in snapshots]
        for path in paths:
            path.unlink()
        for directory in {path.parent for path in paths}:
            sync(directory)  # The files on another datastore must not go first (SNAP-1).
        self.sweep()

    def _require_unneeded(self, snapshots: Collection[str]) -> None:
        """Raises ClusterError if a restore of one of these snapshots has not ended (SNAP-2)."""
        if any(lexists(place / name) for _, place in self.places() for name in (NOTE, MIXED)):
            for path in (
                it for it, marker in self.restore_markers().items() if marker[1] in snapshots and marker[3] == "begun"
            ):
                raise ClusterError(
                    f"a restore of this snapshot has not ended; repeat that restore, or remove {path} to give it up"
                )

    def sweep(self) -> None:
        """Removes the files of the snapshots that certainly have no manifest."""
        for datastore in self.locked:
            for name in _names_in(place := self.place(datastore)):
                if (match := PART.fullmatch(name)) and self._lacks_manifest(match[1], match[2]):
                    _remove_tree(place / name)
                elif (match := HOLD.fullmatch(name)) and self._lacks_manifest(match[1], datastore):
                    (place / name).unlink(missing_ok=True)
                elif (match := RESTORED.fullmatch(name)) and self._lacks_manifest(match[1], datastore):
                    (place / name).unlink()

    def _lacks_manifest(self, snapshot: str, main: str) -> bool:
        try:
            (self.place(main) / f"{snapshot}.manifest").lstat()
        except FileNotFoundError:
            return os.path.ismount(self.mounts[main])
        except ClusterError, OSError:
            pass
        return False


def read_manifest(path: Path) -> Manifest:
    with path.open("rb") as file:
        manifest = decode(file.read(MANIFEST_MAX), Manifest)
    if path.name != f"{manifest.id}.manifest":
        raise ClusterError("it belongs to another snapshot")
    return manifest


def try_lock(descriptor: int, seconds: float, mode: int = fcntl.LOCK_EX) -> bool:
    deadline = time.monotonic() + seconds
    while True:
        with suppress(BlockingIOError):
            fcntl.flock(descriptor, mode | fcntl.LOCK_NB)
            return True
        if time.monotonic() >= deadline:
            return False
        time.sleep(0.05)


def _remove_tree(top: Path) -> None:
    for directory, _, names in os.walk(top, topdown=False):
        for path in (Path(directory, name) for name in names):
            try:
                path.unlink()
            except OSError as error:
                if error.errno != errno.EPERM:
                    raise
                with opened(path) as descriptor:
                    set_flags(descriptor, 0)
                path.unlink()
        os.rmdir(directory)
