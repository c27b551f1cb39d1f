"""Chooses, copies and removes the files of a move. All methods block, and raise ClusterError and OSError.

A new file is made under a hidden name with the id of its move, and gets its real name by a link. So it replaces no
file, and the hidden name proves later which file belongs to the move (MOVE-2).

MOVE-5  A moved file is open to no user, other than its owner and that of QEMU, who could not reach it before.
"""

import os
import stat
import time
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from io import FileIO
from itertools import islice
from pathlib import PurePath
from typing import Final, NamedTuple, final

from corral import ClusterError
from corral.guests.adapters.guestfiles import GuestFiles, is_of_corral, with_id
from corral.guests.adapters.images import behind
from corral.guests.adapters.mirrors import copies_on_read
from corral.guests.pure.records import MovedFile, MoveOrder, Moving
from corral.snapshots import definition as definitions
from corral.snapshots import editing, inventory, qcow2
from corral.snapshots.definition import Definition
from corral.snapshots.draft import Source
from corral.snapshots.durable import rename_exclusively
from corral.snapshots.inventory import Kind, Reference, Role
from corral.snapshots.owners import give, owner_at, owner_of
from corral.snapshots.paths import is_dir, is_file, lexists, matching
from corral.snapshots.replicas.results import sendable
from corral.snapshots.replicas.sites import carry_ids
from corral.snapshots.space import left_on
from corral.snapshots.sparse import covered, data_in, drop_zeros
from corral.snapshots.subject import OF_CORRAL, SNAPSHOTS, Pinned, Subject, opened, sync

HIDDEN: Final = ".corral-move-"
SPARSE: Final = "trusted.corral.sparse"  # QEMU zeroes the holes of a raw image, which would otherwise allocate them.
CHUNK: Final = 1 << 20
UNIT: Final = 1 << 20  # A direct write fills a hole in aligned units of this size.
THIN: Final = 0.9  # An image is thin if less than this share of it has blocks. One from `preallocation=falloc` is not.
NAMED_MAX: Final = 20
FREE_MIN: Final = 0.02  # A move leaves this share of its destination to the guests there.
MOVABLE: Final = (Kind.DISK, Kind.BOOT, Kind.NVRAM)
BY_HAND: Final = {
    Role.MEDIUM: "so eject that medium",
    Role.UNKNOWN: "because corral does not know the purpose of that path, so move it by hand",
    Role.NEED: "so choose another path with `virsh edit`",
}


class Plan(NamedTuple):
    """The files of a move, each after its backing file. `left` has a sentence for all that stays or becomes unused."""

    files: tuple[MovedFile, ...]
    left: list[str]


@final
class MoveFiles:
    """The files of one guest. Their paths have the form DATASTORE/PATH (`GuestFiles.item_path`)."""

    def __init__(self, subject: Subject, files: GuestFiles) -> None:
        self._subject: Final = subject
        self._files: Final = files
        self._stamps: Final[dict[str, object]] = {}  # These files must not change until the end of the move.
        self._inodes: Final[dict[str, int]] = {}  # This move has created these files.

    # --- choosing

    def destination(self, order: MoveOrder) -> tuple[str, str]:
        """Returns the directory for the new files twice: as DATASTORE/PATH, and as the path for the guest's XML."""
        name = order.to if "/" in order.to else str(self._subject.mountpoint(order.to))
        path = self._files.item_path(name)
        if not (path and is_dir(name)) or is_of_corral(path):
            raise ClusterError(f"{name} is no directory for images on a datastore; see `corral datastore list`")
        if _datastore(path) == order.source:
            raise ClusterError(f"{name} is on the datastore {order.source} itself; name another one")
        return path, name

    def plan(
        self, known: Definition, order: MoveOrder, unique_id: str, others: Collection[Definition], *, runs: bool,
        absent: Collection[str] = (), moves_filter: bool = False, check: Callable[[], None] = lambda: None,
    ) -> Plan:  # fmt: skip
        """Chooses the files of the guest `known` that move, and their new paths. A file keeps its path below the mount
        point. If that is taken, its name gets `unique_id`. `others` has the other protected guests, and `absent` the
        disks that the running guest lacks. `moves_filter` is from `Mirrors`. `check` can end the comparison with an
        existing copy by an error."""
        top, top_name = self.destination(order)
        sources = {each.path: each for each in (*self._media(known), *self._files.sources(known))}
        foreign, moved, left = self._files.used_by(others), dict[str, MovedFile](), []
        taken = {self._files.item_path(path) for each in others for path in each.disks.values()}

        def leaves(path: str) -> bool:
            is_meant = _datastore(path) not in ("", _datastore(top)) and order.source in ("", _datastore(path))
            return is_meant or (path in sources and leaves(sources[path].backing))

        def add(source: Source, name: str, disk: str = "", base: str = "") -> str:
            """Plans the move of a file and of its backing files, and returns its name after the move. `base` is its
            backing file, which is no source if it belongs to the host."""
            if not leaves(source.path):
                return _direct(name)
            if source.path not in moved:
                lower = sources.get(source.backing)
                backing = add(lower, lower.named) if lower else base
                below = _kept_part(source.path)
                if f"{top}/{below}" in taken or not self._can_use(source, f"{top}/{below}", order.bandwidth, check):
                    below = with_id(below, unique_id, len(moved))
                taken.add(f"{top}/{below}")
                status, new_name = self._status(source.path), os.path.join(top_name, below)
                moved[source.path] = MovedFile(
                    source.path, f"{top}/{below}", name, new_name, status.st_ino, 512 * status.st_blocks,
                    source.is_written, disk if runs else "", backing,
                )  # fmt: skip
            return moved[source.path].new_name

        disks, kept = {path: disk for disk, path in known.disks.items()}, set[str]()
        for file in inventory.references(known.xml):
            path = self._files.item_path(file.value) if file.value.startswith("/") else ""
            source, disk, bases = sources.get(path), disks.get(file.value, ""), self._bases(file, known)
            if not leaves(path):
                if file.kind in (*inventory.FILES, Kind.STORAGE) and not (path or order.source):
                    left.append(f"its {file.label} stays, because it is on no datastore: {file.value}")
                left += (f"its {file.label} stays, and goes on using {it}" for it in bases if leaves(bases[it]))
            elif source is None or file.kind not in MOVABLE:
                left.append(f"its {file.label} stays, {BY_HAND.get(file.role, 'so move it by hand')}: {file.value}")
            elif source.is_written and (source.path in foreign or file.role is Role.SHARED):
                left.append(f"its {file.label} stays, because another guest may use it: {file.value}")
            elif disk in absent:
                left.append(f"its {file.label} stays, because the guest gets it only at its next start: {file.value}")
            elif runs and file.role is Role.MEDIUM:
                left.append(f"its {file.label} is copied only while the guest is off; or eject it: {file.value}")
            elif runs and (reason := _against_mirror(known, file.value, disk, moves_filter=moves_filter)):
                left.append(f"its {file.label} moves only while the guest is off, because {reason}: {file.value}")
            else:
                new_name = add(source, file.value, disk, next(iter(bases), ""))
                local = (name for name, below in bases.items() if not (below or order.source))
                left += (f"its backing file stays, because it is on no datastore: {name}" for name in local)
                if file.role is Role.EXCLUDED:
                    left.append(f"its {file.label} has moved too, although it has snapshot='no': {new_name}")
                continue
            kept |= {path, *bases.values()}
        for name in (*(each.value for each in inventory.files(known.xml)), *known.backing):
            if leaves(self._files.below_mount(name)) and not leaves(self._files.item_path(name)):
                left.append(f"{name} leads through a link on another datastore; let the guest name the file directly")
        left += self._unused(moved, foreign | kept)
        self._stamps.update({each.old: _stamp(self._status(each.old)) for each in moved.values() if not each.disk})
        self.verify(moved.values())
        wanted = (each for each in moved.values() if not self._exists(each.new))
        _require_space(sum(self._need(each, known, check) for each in wanted), top_name)
        return Plan(tuple(moved.values()), left)

    def _bases(self, file: Reference, known: Definition) -> dict[str, str]:
        """Maps the name of each file behind an image to its path, which is "" outside datastores. The first one is its
        backing file, if it has one."""
        with suppress(OSError):  # `GuestFiles.sources` has read each file that moves.
            files = behind(file, known.xml)
            return {_direct(each): self._files.item_path(each) for each in (*files.backing, *files.own)}
        return {}

    def _media(self, known: Definition) -> Iterator[Source]:
        """Yields each CD and floppy that is a plain image on a datastore."""
        for each in inventory.files(known.xml):
            if each.role is Role.MEDIUM and each.format in ("raw", ""):
                path = self._files.item_path(each.value)
                if path and not is_of_corral(path) and is_file(each.value):
                    yield Source(path, _datastore(path), False, "", each.value)

    def _unused(self, moved: Mapping[str, MovedFile], used: Collection[str]) -> Iterator[str]:
        """Yields a sentence for each file that the move leaves behind, and that is not among the `used` ones. Such a
        file is the original of a copy, or has the name of a moved image with a suffix, as a tool's snapshots have."""
        for file in moved.values():
            if not (file.is_written or file.old in used or is_of_corral(file.old)):
                yield f"no protected guest uses {file.old_name} any more; remove it unless you need it for others"
            elif file.is_written:
                place, old = self._subject.original(file.old), PurePath(file.old)
                names = sorted(each for each in os.listdir(place.parent) if each.startswith(f"{old.name}."))
                names = [it for it in names if (path := str(old.with_name(it))) not in moved and path not in used]
                for name in names[:NAMED_MAX]:
                    yield f"{sendable(str(place.with_name(name)))} stays; another tool may expect it beside the image"

    def _need(self, file: MovedFile, known: Definition, check: Callable[[], None]) -> int:
        """Returns the bytes that the copy of a file will take. A block job expands compressed clusters, and it fills
        the holes of an image that is not thin."""
        if not file.disk:
            return file.size
        stays_thin = _is_thin(self._status(file.old))
        if definitions.format_of(known.xml, file.disk) == "qcow2":
            return max(file.size, qcow2.mapped_bytes(file.old_name, with_zeros=not stays_thin, check=check))
        with self._subject.pinned(file.old) as place, opened(place) as old:
            return file.size if stays_thin else max(file.size, covered(old, UNIT))

    def _status(self, path: str) -> os.stat_result:
        return self._subject.original(path).lstat()

    def _exists(self, path: str) -> bool:
        return lexists(self._subject.original(path))

    def _can_use(self, source: Source, new: str, bandwidth: int, check: Callable[[], None]) -> bool:
        """Returns whether a path is free, or has the copy of a template that an earlier move has made."""
        if not self._exists(new):
            return True
        statuses = map(self._status, (source.path, new))
        stamps = {(stat.S_IFMT(it.st_mode), it.st_uid, it.st_size, it.st_mtime_ns) for it in statuses}
        if source.is_written or source.backing or len(stamps) > 1:
            return False
        self._stamps[new] = _stamp(self._status(new))
        with opened(self._subject.original(source.path)) as old, opened(self._subject.original(new)) as copy:
            if owner_at(old, self._subject.original(new)).mode != owner_of(copy).mode:
                return False
            for offset, size in sorted({*_parts(old), *_parts(copy)}):
                check()
                if os.pread(old, size, offset) != os.pread(copy, size, offset):
                    return False
                time.sleep(bandwidth and size / bandwidth)
        return True

    # --- copying

    @contextmanager
    def _creating(self, moving: Moving, file: MovedFile) -> Iterator[tuple[int, int]]:
        """Yields the descriptors of the old and of the new file. The new one then gets its owner and name, durably."""
        carry_ids(self._subject, _datastore(file.old), _datastore(file.new))
        models = dict(zip(self._subject.original(file.new).parents, PurePath(file.old).parents, strict=False))

        def make_directory(place: Pinned) -> None:
            with self._subject.pinned(str(models[place.shown])) as model, opened(model) as old:
                os.mkdir(hidden := place.beside(_hidden(moving, file)), 0o700)
                with opened(hidden) as new:
                    give(new, owner_of(old))
                with suppress(FileExistsError):  # Another move was faster. `clean` removes the hidden directory.
                    rename_exclusively(hidden, place)
                sync(place.directory)

        with (
            self._subject.pinned(file.old) as source,
            opened(source) as old,
            self._subject.pinned(file.new, make_directory) as place,
            open(place.beside(_hidden(moving, file)), "x+b", 0, opener=_private) as new,
        ):
            yield old, new.fileno()
            give(new.fileno(), owner_at(old, place.shown))  # MOVE-5
            # Python follows the link only if it gets a descriptor, which an absolute path then ignores.
            os.link(f"/proc/self/fd/{new.fileno()}", place, src_dir_fd=old)
            self._inodes[file.new] = os.fstat(new.fileno()).st_ino
            sync(place.directory)

    def copy(self, moving: Moving, file: MovedFile) -> Generator[int]:
        """Copies a file without its holes, and yields the size of each part."""
        if file.new in self._stamps:
            return
        with self._creating(moving, file) as (old, new):
            _resize_like(new, status := os.fstat(old))
            for offset, size in _parts(old):
                if os.pwrite(new, os.pread(old, size, offset), offset) != size:
                    raise ClusterError(f"{file.new_name} cannot be written; check its space and its quotas")
                os.posix_fadvise(old, offset, size, os.POSIX_FADV_DONTNEED)
                yield size
            if file.backing:
                qcow2.set_backing_file(new, file.backing)
            os.utime(new, ns=(status.st_atime_ns, status.st_mtime_ns))

    def create_empty(self, moving: Moving, file: MovedFile, known: Definition) -> FileIO | None:
        """Creates the image that a block job will fill. If the old one is thin, it returns an open file. The mount
        drops the job's writes of zeros until the caller closes that, or dies."""
        with self._creating(moving, file) as (old, new):
            if definitions.format_of(known.xml, file.disk) == "qcow2":
                qcow2.create_like(f"/proc/{os.getpid()}/fd/{new}", f"/proc/{os.getpid()}/fd/{old}", file.backing)
            elif not _resize_like(new, os.fstat(old)):
                os.setxattr(new, SPARSE, b"")
        if _is_thin(self._status(file.old)):
            with self._subject.pinned(_hidden_path(moving, file)) as place, ExitStack() as closing:
                thin = closing.enter_context(FileIO(_private(os.fspath(place), os.O_WRONLY), "w"))
                drop_zeros(thin.fileno())
                closing.pop_all()
                return thin
        return None

    def require_room(self, moving: Moving) -> None:
        """Raises ClusterError if the destination is nearly full. Other moves and guests may have filled it."""
        space = os.statvfs(self._subject.mountpoint(datastore := _datastore(moving.files[0].new)))
        if space.f_bavail < FREE_MIN / 2 * space.f_blocks:
            raise ClusterError(f"the datastore {datastore} is nearly full; free some space, and try again")

    def complete(self, disks: Collection[MovedFile], known: Definition) -> None:
        """Syncs the new images before the pause, and reserves the blocks of thick ones. Raises ClusterError if an old
        image has got a snapshot before its job began."""
        for file in disks:
            is_qcow2 = definitions.format_of(known.xml, file.disk) == "qcow2"
            if reason := _against_mirror(known, file.old_name, file.disk, moves_filter=True):  # Its job has begun.
                raise ClusterError(f"its disk {file.disk} moves only while the guest is off, because {reason}")
            if not is_qcow2 and _is_thick(status := self._status(file.old)):  # The job may have punched its zeros.
                with self._subject.pinned(file.new) as place, open(place, "r+b", 0, opener=_private) as new:
                    os.posix_fallocate(new.fileno(), 0, status.st_size)
        self.sync(disks)

    def verify(self, files: Iterable[MovedFile]) -> None:
        """Raises ClusterError if a program has changed a file that no block job copies, or could change it."""
        self._files.require_unlocked(each.old for each in files if each.is_written and not each.disk)
        for path, stamp in self._stamps.items():
            if _stamp(self._status(path)) != stamp:
                raise ClusterError(f"a program has changed {self._subject.original(path)} during the move; try again")
        self._require_own_files()

    def sync(self, files: Iterable[MovedFile]) -> None:
        """Makes new files durable. Raises ClusterError if a program has replaced one."""
        for file in files:
            with self._subject.pinned(file.new) as place:
                sync(place)
        self._require_own_files()

    def _require_own_files(self) -> None:
        for path, inode in self._inodes.items():
            if self._status(path).st_ino != inode:
                raise ClusterError(f"a program has replaced {self._subject.original(path)} during the move; try again")

    def renamed(self, known: Definition, files: Iterable[MovedFile]) -> Definition:
        """Returns the definition of a stopped guest with its new files."""
        names = {each.old: each.new_name for each in files}
        return editing.with_paths(known, lambda path: names.get(self._files.item_path(path), path))

    # --- removing

    def clean(self, moving: Moving, guests: Collection[Definition]) -> list[str]:
        """Removes the unused files and the hidden names, and returns a sentence about each image that must stay. Two
        hosts may do this at the same time."""
        in_use, lines = self._files.used_by(guests), []
        self._inodes.clear()  # Some of these files are removed now.
        for file in moving.files:
            if file.is_written and (not file.unused or file.unused in in_use or self._files.is_locked(file.unused)):
                lines.append(f"both {file.old_name} and {file.new_name} stay, because a program may still need them")
            elif file.unused == file.old:
                with suppress(FileNotFoundError):
                    self.sync([file])
                    self._remove(file.old, file.inode)
            elif file.unused and file.unused not in in_use:
                with suppress(FileNotFoundError):
                    self._remove(file.new, self._status(_hidden_path(moving, file)).st_ino)
            with suppress(FileNotFoundError), self._subject.pinned(_hidden_path(moving, file)) as hidden:
                with opened(hidden) as descriptor:
                    if SPARSE in os.listxattr(descriptor):
                        os.removexattr(descriptor, SPARSE)
                os.unlink(hidden)
                sync(hidden.directory)
            for above in PurePath(file.new).parents[1:-1]:  # A crash may have left a directory with the hidden name.
                with suppress(OSError), self._subject.pinned(str(above / _hidden(moving, file))) as hidden:
                    os.rmdir(hidden)
        return lines

    def snapshots_left(self, files: Collection[MovedFile]) -> list[str]:
        """Returns sentences about the snapshots that keep the space of these moved files in use."""
        return left_on(self._subject, {_datastore(it.old) for it in files} - {_datastore(it.new) for it in files})

    def remains(self, datastore: str) -> list[str]:
        """Returns sentences about the first files of a datastore, and about its snapshots."""
        top = self._subject.mountpoint(datastore)
        lines = [f"{sendable(path)} is left" for path in islice(_files_below(str(top)), NAMED_MAX + 1)]
        lines[NAMED_MAX:] = [f"further files are left in {top}"] if len(lines) > NAMED_MAX else []
        if count := len(matching(top / SNAPSHOTS, "*/*@*")):
            lines.append(f"snapshots that need this datastore are left: {count}; see `corral snapshot list`")
        return lines or [f"no file is left on the datastore {datastore}"]

    def _remove(self, path: str, inode: int) -> None:
        with self._subject.pinned(path) as place:
            if os.lstat(place).st_ino == inode:
                os.unlink(place)
                sync(place.directory)


def _datastore(path: str) -> str:
    return path.partition("/")[0]


def _kept_part(path: str) -> PurePath:
    """Returns the part of a path that its copy keeps. A copy in the directory of a snapshot would go with that."""
    return PurePath(PurePath(path).name if is_of_corral(path) else path.partition("/")[2])


def _files_below(top: str) -> Iterator[str]:
    def fail(error: OSError) -> None:
        raise error

    for directory, directories, names in os.walk(top, onerror=fail):
        directories[:] = sorted({*directories} - {*OF_CORRAL} if directory == top else directories)
        yield from (os.path.join(directory, name) for name in sorted(names))
        yield from filter(os.path.islink, (os.path.join(directory, name) for name in directories))


def _direct(name: str) -> str:
    """Returns the name of a file without "..", which may lead through a datastore that is about to be removed."""
    short, real = os.path.normpath(name), os.path.realpath(name)
    return short if os.path.realpath(short) == real else real


def _hidden(moving: Moving, file: MovedFile) -> str:
    return f"{HIDDEN}{moving.id}-{moving.files.index(file)}"


def _hidden_path(moving: Moving, file: MovedFile) -> str:
    return str(PurePath(file.new).with_name(_hidden(moving, file)))


def _private(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_NOFOLLOW, 0o600)


def _stamp(status: os.stat_result) -> object:
    return status.st_ino, status.st_size, status.st_mtime_ns


def _require_space(size: int, directory: str) -> None:
    space = os.statvfs(directory)
    if size > (room := max(0, space.f_bavail - int(FREE_MIN * space.f_blocks)) * space.f_frsize):
        raise ClusterError(f"its files need {size >> 20:,} MiB, and {directory} has room for only {room >> 20:,} MiB")


def _against_mirror(known: Definition, path: str, disk: str, *, moves_filter: bool) -> str:
    """Returns the reason why no block job can move a file, or ""."""
    if not disk:
        return "QEMU can switch only a writable disk"
    if definitions.disk_has(known.xml, disk, "encryption", "slices", "transient"):
        return "it is encrypted, transient, or a part of its file"
    facts = qcow2.facts(path) if definitions.format_of(known.xml, disk) == "qcow2" else {}
    if facts.get("snapshots") or definitions.unpack(known.snapshots).snapshots:
        return "libvirt's snapshots would be lost"
    # The target gets its backing file only at the pivot. Until then, this old format stores zeros as holes.
    if "backing-filename" in facts and facts["format-specific"]["data"]["compat"] == "0.10":
        return "it is an overlay with compat=0.10"
    if copies_on_read(known.xml, disk) and not moves_filter:
        return "it has copy_on_read, and libvirt is older than 11.2"
    return ""


def _is_thick(status: os.stat_result) -> bool:
    return 0 < status.st_size <= 512 * status.st_blocks


def _is_thin(status: os.stat_result) -> bool:
    return 512 * status.st_blocks < THIN * status.st_size


def _resize_like(descriptor: int, model: os.stat_result) -> bool:
    """Gives an empty file the size of another one. If that has no holes, it reserves the blocks and returns True."""
    os.ftruncate(descriptor, model.st_size)
    if is_thick := _is_thick(model):
        os.posix_fallocate(descriptor, 0, model.st_size)
    return is_thick


def _parts(descriptor: int) -> Iterator[tuple[int, int]]:
    return data_in(descriptor, 0, os.fstat(descriptor).st_size, CHUNK)
