"""Examines and creates the images of a guest. These functions block, because they read datastores.

libvirt runs no hook for a snapshot or a block job, so a host may fail before it has recorded one. Both leave a trace in
the files, and `doubt` and `late_overlay` look for that before a start (GUEST-4).
"""

import os
import re
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cache
from itertools import islice, takewhile
from typing import Final, NamedTuple

from msgspec.structs import replace

from corral import ClusterError
from corral.guests.hook import is_below
from corral.guests.pure.records import Guest, ImageList
from corral.snapshots import chains, inventory
from corral.snapshots.definition import Definition, Obstacle, first_tie, format_of, gravest
from corral.snapshots.inventory import VARSTORE_LABEL, Kind, Reference, Role
from corral.snapshots.paths import is_dir, is_file, is_missing
from corral.snapshots.qcow2 import backing_file
from corral.snapshots.replicas.messages import KEY
from corral.snapshots.subject import OF_CORRAL

SEARCH_MAX: Final = 2000  # The search for an overlay looks at this number of names on each datastore.
SNAPSHOT_S: Final = 600  # An overlay is created at most this long before the last write to the disk below it.
LAG_S: Final = 60  # The time of an overlay with data is at most this much older than that of the disk below it.
SWITCH_S: Final = 10  # The time of a file, and libvirt's report of a snapshot, may each be some seconds behind.
EJECT: Final = "eject it with `virsh change-media --eject`"

type Looking = Callable[[str], None]  # A search calls this with each file that another host may hold (searches.py).


def _unwatched(_path: str) -> None:
    """Stands in for `Looking`."""


class Behind(NamedTuple):
    """The files behind an image. A guest has its data only with all of them.

    It does not write the files in `backing`, which are the backing files with their parts. `own` has the parts of the
    image itself. `overrides` has the files that only its definition names, and `below_qcow2` the backing files that
    qcow2 headers alone lead to. If there may be further files, `unknown` has the reason."""

    backing: tuple[str, ...] = ()
    own: tuple[str, ...] = ()
    overrides: tuple[str, ...] = ()
    below_qcow2: tuple[str, ...] = ()
    unknown: str = ""


def _is_found(path: str) -> bool:
    """A path that root may not look up, as on NFS with root_squash, counts as missing. Any other failure of the lookup
    raises OSError (SNAP-8)."""
    with suppress(PermissionError):
        return not is_missing(path)
    return False


def _may_exist(path: str) -> bool:
    with suppress(OSError):
        return not is_missing(path)
    return True


def _durable_time(path: str, known: int = 0) -> int:
    """Returns the modification time of a file. If the time differs from `known`, the file is synced, so that other
    hosts see the same time after a failure of this host."""
    if (changed := os.stat(path).st_mtime_ns) != known:
        with open(path, "rb") as file:
            os.fsync(file.fileno())
    return changed


def _datastore_of(path: str, places: Mapping[str, str]) -> str:
    found = [place for place in places if is_below(path, place)]
    return places[max(found)] if found else ""


def likely_datastores(definition: Definition, places: Mapping[str, str]) -> frozenset[str]:
    """Estimates which datastores a guest uses, from its record and its paths. It accesses no file, so it cannot
    hang."""
    named = (_datastore_of(each.value, places) for each in inventory.files(definition.xml))
    return frozenset((*definition.datastores, *named))


def behind(file: Reference, xml: str) -> Behind:
    """Returns the files behind a file of the guest with this XML. Raises OSError."""
    found, unknown = list[chains.Layer](), ""
    if file.kind is Kind.NVRAM and file.format and not _is_found(file.value):  # libvirt creates it at the first start.
        return Behind()
    try:
        found.extend(chains.layers(file.value, file.format, xml))
    except ClusterError as error:
        unknown = str(error)
    backing = [each.backing for each in found if each.backing] + [part for each in found[1:] for part in each.parts]
    overrides = tuple(name for each in found for name in each.overrides)
    plain = takewhile(lambda each: each.format == "qcow2" and each.backing not in overrides, found)
    below_qcow2 = tuple(each.backing for each in plain)
    return Behind(tuple(backing), found[0].parts if found else (), overrides, below_qcow2, unknown)


def all_files(definition: Definition) -> frozenset[str]:
    """Returns the files of a guest, with all files behind those that it writes. It leaves out the files behind an image
    that is missing, or that root may not read. Raises OSError."""
    found = {each.value for each in inventory.files(definition.xml)}
    for file in _written(definition):
        with suppress(FileNotFoundError, PermissionError):
            files = behind(file, definition.xml)
            found.update(files.backing, files.own)
    return frozenset(found)


def _written(definition: Definition) -> list[Reference]:
    """Returns the files that a guest writes. A floppy counts while it exists, because the guest starts without it."""
    disks = definition.disks.values()
    return [
        it for it in inventory.files(definition.xml) if it.is_written or (it.value in disks and _may_exist(it.value))
    ]


def _tie(file: Reference, files: Behind, path: str) -> str:
    """Returns the obstacle for a file that is on no datastore, and that is `file` itself or lies behind it. It is
    LOCAL_FILE for each file that version 0.5.0 overlooks."""
    if path != file.value and path not in files.below_qcow2:
        return Obstacle.LOCAL_FILE.format(f"{file.label} needs a file that", path)
    is_overlooked = file.kind in (Kind.BOOT, Kind.PSTORE) or file.label == VARSTORE_LABEL or file.role is Role.MEDIUM
    return (Obstacle.LOCAL_FILE if is_overlooked else Obstacle.UNSHARED).format(file.label, path)


def examine(definition: Definition, places: Mapping[str, str], in_use: Collection[str]) -> Definition:
    """Returns the definition with its datastores, its backing files, and the gravest obstacle to a restart. `places`
    maps each mount point to its datastore, and `in_use` has the disks of the other protected guests."""
    datastores, shared, obstacles = set(), set(), [definition.obstacle, first_tie(definition.xml)]
    backing, written = dict[str, int](), _written(definition)

    def datastore_of(path: str) -> str:
        return _datastore_of(os.path.realpath(path), places)

    for file in inventory.files(definition.xml):
        if file.role is Role.MEDIUM and not _may_exist(file.value):
            continue
        try:
            if file.must_exist and datastore_of(file.value):
                os.stat(file.value)
            below = (files := behind(file, definition.xml)).backing
            # A device that only the definition names gets a new time at each boot, which would pass for a commit.
            expected = {*definition.backing, *(it for it in below if file.is_written and it not in files.overrides)}
            watched = (each for each in below if each in expected or datastore_of(each))
            backing |= {each: _durable_time(each) for each in watched}
        except OSError as error:
            # Only one host may be able to read a file outside the datastores. Each start looks for the media again.
            if datastore_of(file.value) and file.role is not Role.MEDIUM:
                obstacles.append(Obstacle.UNREADABLE.format(file.label, error.filename, error.strerror))
            files = Behind()
        if files.unknown and file in written:
            obstacles.append(Obstacle.LOCAL_FILE.format(f"{file.label} may need a file that", files.unknown))
        for path in (file.value, *files.backing, *files.own):
            if datastore := datastore_of(path):
                datastores |= {datastore, _datastore_of(path, places) or datastore}  # A link may lie on another one.
            elif path in definition.on_datastores:
                obstacles.append(Obstacle.STRAYED.format(file.label, path))
            elif file in written:
                obstacles.append(_tie(file, files, path))
            if (file.role is not Role.MEDIUM or file in written) and (datastore or path in definition.on_datastores):
                shared.add(path)
    definition = replace(
        definition, datastores=tuple(sorted(datastores)), backing=backing, on_datastores=tuple(sorted(shared)),
        backups=tuple(filter(_may_exist, definition.backups)), obstacle=gravest(obstacles),
    )  # fmt: skip
    return replace(definition, obstacle=definition.doubt or doubt(definition, in_use) or definition.obstacle)


def _datastore_behind_links(path: str, places: Mapping[str, str]) -> str:
    """Returns the datastore to which a path leads, or "". It looks at the file only if its directory is on none."""
    directory, name = os.path.split(path)
    found = _datastore_of(os.path.join(os.path.realpath(directory), name), places)
    return found or _datastore_of(os.path.realpath(path), places)


def misplaced(definition: Definition, places: Mapping[str, str]) -> str:
    """Returns a sentence about a file of a guest that should be on a datastore, and is not on this host, or "". That
    happens if a link or a bind mount is missing here. It looks only at directories, so it does not disturb a guest on
    another host."""
    backing = ((each, "backing file", True) for each in definition.backing)
    files = ((each.value, each.label, each.is_written) for each in inventory.files(definition.xml))
    for path, label, has_data in (*files, *backing):
        should_be_shared = path in definition.on_datastores or (has_data and not definition.obstacle)
        if should_be_shared and not _datastore_behind_links(path, places):
            return Obstacle.UNSHARED.format(label, path)
    for path in definition.on_datastores:  # A file that is gone may have been merged, and no start could use it.
        if not _datastore_behind_links(path, places) and _may_exist(path):
            return Obstacle.UNSHARED.format("data file", path)
    return ""


def datastores_of(paths: Iterable[str], places: Mapping[str, str]) -> tuple[str, ...]:
    """Returns the datastores with these files. It does not access a path that lies on one by its name."""
    return tuple(
        sorted({_datastore_of(path, places) or _datastore_behind_links(path, places) for path in paths} - {""})
    )


def unshared_medium(xml: str, places: Mapping[str, str]) -> str:
    """Returns a sentence about a medium of a running guest that another host could not open, or ""."""
    for path in (each.value for each in inventory.files(xml) if each.role is Role.MEDIUM):
        try:
            if is_missing(path) or not _datastore_of(os.path.realpath(path), places):
                return f"its medium {path} is missing or not on a datastore; {EJECT}"
        except OSError as error:
            return f"its medium {path} cannot be read: {error.strerror}; {EJECT}"
    return ""


def look_suspicious(recorded: Iterable[Definition], in_use: Collection[str], earlier: dict[str, set[str]]) -> set[str]:
    """Returns the UUIDs of the guests whose files should be examined again, because a file is missing, the record
    lacks a file with data of the guest, or a disk has a new overlay.

    Opening a file may take its lock from another host. So `earlier` remembers for each disk the files in its directory
    that were no overlays of it, and this function updates that cache. Such a file is opened again only if it has a name
    that libvirt would give to an overlay."""

    @cache
    def others_in(directory: str) -> set[str]:
        return {os.path.join(directory, name) for name in os.listdir(directory)}.difference(in_use)

    @cache
    def below(path: str) -> str:
        found = backing_file(path) if is_file(path) else ""
        return found and os.path.realpath(found)

    def has_overlay(disk: str, backups: Collection[str]) -> bool:
        directory, name = os.path.split(disk)
        others, stem = others_in(directory), os.path.join(directory, name.partition(".")[0]) + "."
        known = earlier.get(disk, set())
        likely = (each for each in others if (each not in known or each.startswith(stem)) and each not in backups)
        if any(each and each == os.path.realpath(disk) for each in map(below, likely)):
            return True
        earlier[disk] = others
        return False

    def lists_all_files(definition: Definition) -> bool:
        """Version 0.5.0 may have overlooked a file, so the first look at a disk reads its headers."""
        is_checked = definition.disks and earlier.keys() >= {*definition.disks.values()}
        if is_checked or definition.obstacle or not definition.datastores:
            return True
        written = {it.value: behind(it, definition.xml) for it in _written(definition)}
        listed = {*definition.on_datastores}
        return all(not it.unknown and listed >= {path, *it.backing, *it.own} for path, it in written.items())

    def is_sound(definition: Definition) -> bool:
        with suppress(OSError):
            needed = (each.value for each in inventory.files(definition.xml) if each.must_exist)
            is_whole = not any(map(is_missing, (*needed, *definition.backing))) and lists_all_files(definition)
            return is_whole and not any(has_overlay(disk, definition.backups) for disk in definition.disks.values())
        return False

    for disk in earlier.keys() - in_use:
        del earlier[disk]
    return {each.uuid for each in recorded if not is_sound(each)}


def refreshed(definition: Definition) -> Definition:
    """Returns the definition with the present times of its backing files. If such a file is missing, as after `virsh
    blockpull`, the backing chains are read again."""
    try:
        backing = {path: _durable_time(path, known) for path, known in definition.backing.items()}
    except FileNotFoundError:
        backing = examine(definition, {}, ()).backing
    return replace(definition, backing=backing)


def doubt(definition: Definition, in_use: Collection[str], looking: Looking = _unwatched) -> str:
    """Looks in a guest's images for a snapshot or a block commit that is newer than its definition. Returns a sentence
    about the first sign of either, or ""."""
    for path, changed in definition.backing.items():
        if not _is_found(path) or os.stat(path).st_mtime_ns != changed:
            return Obstacle.CHANGED_BACKING.format(path)
    for path in overlays(definition, in_use, looking):
        return Obstacle.NEWER_OVERLAY.format(path)
    return ""


def overlays(definition: Definition, in_use: Collection[str], looking: Looking = _unwatched) -> Iterator[str]:
    """Yields the files beside the disks of a guest that have one of these disks as their backing file. It leaves out
    the files of backups, and the disks `in_use` of other guests."""
    disks = {os.path.realpath(path) for path in definition.disks.values()}
    directories = {os.path.dirname(path) for path in definition.disks.values()}
    for directory in sorted(each for each in directories if _is_found(each) and is_dir(each)):
        with os.scandir(directory) as entries:
            others = {entry.path for entry in entries if entry.path not in in_use and entry.is_file()}
        for path in sorted(others - {*definition.backups}):
            looking(path)
            with suppress(FileNotFoundError):
                if (below := backing_file(path)) and os.path.realpath(below) in disks:
                    yield path


def last_in_use(disk: str, guest: Guest, seen: ImageList) -> float:
    """Returns the latest time of day at which the guest is known to have used the image `disk` without an overlay.
    `seen` is the list of images in use that the guest's last host has stored."""
    return max(guest.recorded_at, seen.at - SWITCH_S) if disk in seen.images else guest.recorded_at


def late_overlay(
    guest: Guest, seen: ImageList, mountpoint: str, in_use: Collection[str], looking: Looking = _unwatched
) -> str:
    """Searches a datastore for an overlay that the guest may have written to after its disks were last recorded.
    Returns a sentence about that overlay, or ""."""
    for path, disks in late_files(guest, seen, mountpoint, in_use, looking):
        with suppress(OSError):
            if (below := backing_file(path)) and any(os.path.samefile(below, each) for each in disks):
                return Obstacle.NEWER_OVERLAY.format(path)
    return ""


def late_files(
    guest: Guest, seen: ImageList, mountpoint: str, in_use: Collection[str], looking: Looking = _unwatched
) -> Iterator[tuple[str, list[str]]]:
    """Yields each file on a datastore to which the guest may have switched, with the disks that it may have replaced.

    A file is ignored if it has not changed since `last_in_use`. It is also ignored if the disk was written later,
    because a guest no longer writes to a disk that it has left."""
    known = guest.definition
    written = {path: os.path.getmtime(path) for path in known.disks.values() if _is_found(path)}
    created = min(written.values(), default=guest.recorded_at) - SNAPSHOT_S
    harmless = (*in_use, *known.backups, *known.running_backup)
    for path in _without(_in_changed_directories(mountpoint, created), harmless):
        looking(path)
        with suppress(OSError):
            changed = os.path.getmtime(path)
            disks = [disk for disk, at in written.items() if changed >= max(at - LAG_S, last_in_use(disk, guest, seen))]
            if disks:
                yield path, disks


def _without(paths: Iterable[str], others: Iterable[str]) -> Iterator[str]:
    """Yields the `paths` that are not among `others`, even if a link or a bind mount gives their directory another
    name. It compares only directories and names, because a stat of an image takes its lock from the host that uses
    it."""
    places = defaultdict[str, set[str]](set)
    for directory, name in map(os.path.split, others):
        places[name].add(directory)

    @cache
    def identity(directory: str) -> object:
        with suppress(OSError):
            status = os.stat(directory)
            return status.st_dev, status.st_ino
        return directory

    for path in paths:
        directory, name = os.path.split(path)
        if directory not in places[name] and identity(directory) not in map(identity, places[name]):
            yield path


def _in_changed_directories(top: str, since: float) -> Iterator[str]:
    """Yields the files in those directories below `top` that have changed since a time, level by level. It leaves
    out the points of replicas."""
    waiting, left = deque([top]), SEARCH_MAX
    while waiting and left:
        with suppress(OSError):
            status = os.stat(directory := waiting.popleft())
            has_changed, has_directories = status.st_mtime >= since, status.st_nlink != 2
            if has_changed or has_directories:
                with os.scandir(directory) as entries:
                    found = [each for each in islice(entries, left) if each.name not in OF_CORRAL]
                left -= len(found)
                waiting += (
                    it.path for it in found if it.is_dir(follow_symlinks=False) and not re.fullmatch(KEY, it.name)
                )
                yield from (each.path for each in found if has_changed and each.is_file(follow_symlinks=False))


def is_successor(new: Definition, guest: Guest) -> bool:
    """Returns whether the files show that a guest has moved from its recorded disks to those of `new`, by a snapshot, a
    commit or a copy. That is also assumed if the recorded disks were deleted. Raises OSError if it cannot look them
    up (SNAP-8)."""
    known = guest.definition
    former, present = ({*map(os.path.realpath, each.disks.values())} for each in (known, new))
    mirrors = {*map(os.path.realpath, known.mirrors)}
    times = {os.path.realpath(path): changed for path, changed in known.backing.items()}

    formats = {os.path.realpath(path): format_of(new.xml, target) for target, path in new.disks.items()}

    def has_sign(path: str) -> bool:
        with suppress(OSError):
            disk = Reference(Role.OWN, Kind.DISK, "", path, formats[path])
            chain = {path, *map(os.path.realpath, behind(disk, new.xml).backing)}
            is_snapshot = chain & former and 0 < guest.recorded_at <= os.path.getmtime(path)
            is_commit = any(os.stat(each).st_mtime_ns != times[each] for each in chain & times.keys())
            return bool(is_snapshot or is_commit or chain & mirrors)
        return False

    return all(map(has_sign, present - former)) or not any(map(_is_found, former - present))


def confirmed(definition: Definition, in_use: Collection[str]) -> Definition:
    """Returns the definition after an operator has confirmed that its disks have the newest data."""
    backups = tuple(sorted({*definition.backups, *overlays(definition, in_use)}))
    return replace(refreshed(definition), obstacle="", is_saved=False, backups=backups, on_datastores=())
