"""Replaces the files of a subject by clones of those of a snapshot. All functions block, and need the subject's lock.

The clones are first made beside their places, under hidden names. Everything that can fail for a lack of space happens
then. A note of the subject says whether they are complete, and only renames follow.

SNAP-2  An interrupted restore has replaced no file, or the next holder of the lock replaces all others too.
"""

import os
import secrets
import stat
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path, PurePath
from typing import Final

import msgspec
from msgspec.structs import replace

from corral import Clone, ClusterError
from corral.guests.records import Definition
from corral.guests.snapshots.manifest import Item, Manifest, Owner, Relative, decode, encode
from corral.guests.snapshots.subject import APPEND_ONLY, IMMUTABLE, Subject, flags_of, opened, sync, write_durably

NOTE: Final = "restore"
HIDDEN: Final = ".corral-restore-"


class Restore(msgspec.Struct, frozen=True):
    """The note of the restore `id`. It replaces the files `paths` on `datastores`, and then a guest has `definition`.
    `inodes` has the inode number of each clone once all are complete."""

    id: str
    snapshot: str
    datastores: tuple[str, ...]
    paths: tuple[Relative, ...]
    inodes: tuple[int, ...] | None = None
    definition: Definition | None = None


def _hidden(subject: Subject, restore: Restore, index: int) -> Path:
    return subject.original(restore.paths[index]).with_name(f"{HIDDEN}{restore.id}-{index}")


def pending(subject: Subject) -> tuple[Path, Restore] | None:
    """Returns the note of a restore that has not ended, with its path. This needs no lock."""
    for path in (subject.place(datastore) / NOTE for datastore in sorted(subject.mounts)):
        try:
            return path, decode(path.read_bytes(), Restore)
        except FileNotFoundError:
            continue
        except ClusterError as error:
            raise ClusterError(f"the note {path} cannot be used: {error}; remove it, and restore again") from None
    return None


def stage(
    subject: Subject,
    manifest: Manifest,
    places: Mapping[str, str],
    restore_id: str,
    *,
    check: Callable[[], None],
    definition: Definition | None = None,
    adjust: Callable[[Item, Path], None] = lambda _item, _clone: None,
) -> None:
    """Makes the clones, which `complete` must then handle, also after an error. `places` maps the path of each item
    that is wanted to its new path. `adjust` may change a clone, and `check` can refuse the restore at the last
    moment."""
    items = [item for item in manifest.items if item.path in places]
    datastores = tuple(sorted({item.datastore for item in items}))
    paths = tuple(places[item.path] for item in items)
    restore = Restore(restore_id, manifest.name, datastores, paths, None, definition)
    write_durably(note := subject.place(manifest.datastore) / NOTE, encode(restore))
    inodes = []
    for index, item in enumerate(items):
        _make_room(subject, manifest, paths[index])
        with Clone(subject.path_of(manifest, item), hidden := _hidden(subject, restore, index)) as clone:
            clone.finish()
            if (size := clone.keep()) != item.size:
                raise ClusterError(f"{subject.path_of(manifest, item)} has {size} bytes, but had {item.size}")
        adjust(item, hidden)
        inodes.append(_give(hidden, item.owner))
    check()
    write_durably(note, encode(replace(restore, inodes=tuple(inodes))))  # SNAP-2


def _make_room(subject: Subject, manifest: Manifest, path: str) -> None:
    """Makes the missing directories of a file. Raises ClusterError if a rename could not replace that file."""
    for parent in reversed(PurePath(path).parents[:-1]):
        if not os.path.lexists(directory := subject.original(str(parent))):
            directory.mkdir(0o700)
            if owner := manifest.directories.get(str(parent)):
                _give(directory, owner)
    target = subject.original(path)
    if target.parent.resolve() != target.parent or not target.parent.is_dir():
        raise ClusterError(f"{target.parent} is no directory any more, or a link leads there; move it away")
    with suppress(FileNotFoundError):
        if not stat.S_ISREG(target.lstat().st_mode):
            raise ClusterError(f"{target} is no regular file any more; move it away")
        with opened(target) as descriptor:
            if flags_of(descriptor) & (IMMUTABLE | APPEND_ONLY):
                raise ClusterError(f"{target} is protected against changes; lift that with `chattr -ia`")


def _give(path: Path, owner: Owner) -> int:
    """Sets the attributes of a file or a directory durably, and returns its inode number."""
    with opened(path) as descriptor:
        status = os.fstat(descriptor)
        if status.st_uid != os.geteuid() or (status.st_nlink > 1 and not stat.S_ISDIR(status.st_mode)):
            raise ClusterError(f"another program has replaced {path}; try again")
        with suppress(OSError):
            os.removexattr(descriptor, "system.posix_acl_access")  # It may have got one from its directory.
        os.fchown(descriptor, owner.uid, owner.gid)
        os.fchmod(descriptor, owner.mode)
        for name, value in owner.xattrs.items():
            os.setxattr(descriptor, name, value)
        os.fsync(descriptor)
        return status.st_ino


def complete(subject: Subject) -> Restore | None:
    """Replaces the files and returns the note, if all clones are complete. The caller must then call `forget`.
    Otherwise this removes the clones and the note."""
    if (found := pending(subject)) is None:
        return None
    restore = found[1]
    for datastore in restore.datastores:
        subject.mountpoint(datastore)  # This raises an error unless it is mounted.
    if restore.inodes is None:
        forget(subject)
        return None
    for index, (path, inode) in enumerate(zip(restore.paths, restore.inodes, strict=True)):
        target = subject.original(path)
        with suppress(FileNotFoundError):  # An earlier call has renamed it.
            _hidden(subject, restore, index).rename(target)
        if not target.exists() or target.stat().st_ino != inode:
            raise ClusterError(
                f"the restore of {restore.snapshot} cannot be completed, because the new {target} was "
                f"removed; remove {found[0]}, and restore again"
            )
    for directory in {subject.original(path).parent for path in restore.paths}:
        sync(directory)
    return restore


def forget(subject: Subject) -> None:
    """Removes the note, and any clone that has not replaced its file."""
    if found := pending(subject):
        for index in range(len(found[1].paths)):
            with suppress(FileNotFoundError, NotADirectoryError):
                _hidden(subject, found[1], index).unlink()
        found[0].unlink()
        sync(found[0].parent)


def new_id() -> str:
    return f"{time.strftime('%Y%m%d-%H%M%S')}-{secrets.token_hex(2)}"


def safety_name(restore_id: str) -> str:
    """Returns the name of the snapshot of the state before a restore."""
    return f"before-restore-{restore_id}"
