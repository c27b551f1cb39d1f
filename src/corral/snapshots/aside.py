"""Makes the snapshot before a restore from the replaced files themselves.

Such a file leaves its place for a directory that no sweep matches, and the snapshot gets a second name of it. So the
snapshot has each change of the file, and the file can return until `seal` removes its first name. A *newcomer* is a
file that a program makes where one has left. It goes into a further snapshot in the same way.

All functions block, need the subject's lock, and may be repeated after a crash. They raise ClusterError and OSError.

SNAP-9  Without --discard, each change that was synced before a restore returns is in the restored files, in a
        snapshot before-restore-…, or in a hard link that the restore has not replaced.
"""

import errno
import os
import stat
import time
import uuid
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from corral import Clone, ClusterError
from corral.snapshots import chains, draft, qcow2
from corral.snapshots.definition import Definition
from corral.snapshots.draft import Source
from corral.snapshots.durable import rename_exclusively, write_durably
from corral.snapshots.manifest import Consistency, Item, Manifest, Owner, next_order
from corral.snapshots.owners import owner_of
from corral.snapshots.paths import lexists, matching
from corral.snapshots.room import lacks_space
from corral.snapshots.subject import IMMUTABLE, Pinned, Subject, flags_of, opened, read_manifest, sync

PREFIX: Final = "aside-"
FURTHER_MAX: Final = 20  # One restore makes at most this number of snapshots of newcomers.
NO_NEWCOMERS: Final = "files that no program has made during the restore"  # Such a snapshot omits these.


@contextmanager
def _explained() -> Iterator[None]:
    try:
        yield
    except (ClusterError, OSError) as error:
        if lacks_space(error):
            raise
        raise ClusterError(
            f"its present state cannot be kept: {error}. If a file is damaged, move it away, or use --discard"
        ) from None


def _described(subject: Subject, manifest: Manifest, item: Item, descriptor: int) -> Item:
    """Returns an item with the present attributes of its open file."""
    status, file = os.fstat(descriptor), f"/proc/self/fd/{descriptor}"
    if not stat.S_ISREG(status.st_mode):
        raise ClusterError(f"{subject.original(item.path)} is no regular file any more")
    item = replace(item, owner=owner_of(descriptor), size=status.st_size, mtime_ns=status.st_mtime_ns)
    if manifest.definition is None:
        paths = {each.path for each in manifest.items}
        return replace(item, link=chains.needed_file(subject.original(), item.path, Path(file), paths))
    return replace(item, backing_name=item.backing and qcow2.backing_name(file))  # `seal` changes it in the header.


@_explained()
def describe(
    subject: Subject, sources: Sequence[Source], name: str, title: str, consistency: Consistency,
    definition: Definition | None = None, omitted: Sequence[str] = (),
) -> Manifest:  # fmt: skip
    """Returns the manifest for a snapshot `name` of these files, whose subject is called `title`. It writes nothing."""

    def present(item: Item) -> Item:
        with subject.pinned(item.path) as place, opened(place) as descriptor:
            return _described(subject, former, item, descriptor)

    draft.require_possible(subject, sources)
    items, identity, now = tuple(it.item(Owner(0, 0, 0), 0, 0) for it in sources), draft.new_identity(), time.time()
    directories = draft.directories_of(subject, sources)
    former = Manifest(
        *identity, name=name, subject=title, datastore=items[0].datastore, time=now, consistency=consistency,
        is_automatic=False, items=items, directories=directories.owners, definition=definition,
        order=next_order(subject.listing().snapshots, now), omitted=tuple(omitted),
        generation=directories.generation, above=directories.above,
    )  # fmt: skip
    draft.encoded(former := replace(former, items=tuple(map(present, items))))
    return former


def _path(subject: Subject, former: Manifest, item: Item) -> Path:
    return subject.place(item.datastore) / f"{PREFIX}{former.id}" / item.path


def _left(subject: Subject, former: Manifest) -> dict[str, Path]:
    """Returns the present path of each file that has left, by the path of its item."""
    return {item.path: kept for item in former.items if lexists(kept := _path(subject, former, item))}


def _take(place: Pinned, kept: Path) -> None:
    kept.parent.mkdir(0o700, parents=True, exist_ok=True)
    os.rename(place, kept)


@_explained()
def _keep(subject: Subject, former: Manifest, item: Item) -> Item:
    """Gives a snapshot the file of an item. It gets a clone of one that has not left, or that has other names, because
    these files can still change."""
    (target := subject.path_of(former, item)).parent.mkdir(0o700, parents=True, exist_ok=True)
    has_left = lexists(kept := _path(subject, former, item))
    source = nullcontext(Pinned(str(kept), kept)) if has_left else subject.pinned(item.path)
    with source as place, opened(place) as file:
        item = _described(subject, former, item, file)
        if has_left and os.fstat(file).st_nlink == 1:
            os.link(kept, target)
            return item
        with Clone(Pinned(f"/proc/self/fd/{file}", place.shown), target, private=True) as clone:
            while item.is_written and not clone.prepare():  # Another guest may be writing it.
                pass
            clone.finish()
            return replace(item, size=clone.keep())


def _publish(subject: Subject, former: Manifest, items: Sequence[Item]) -> None:
    for directory in {subject.path_of(former, each).parent for each in items}:
        sync(directory)
    if items:
        draft.publish(subject, replace(former, items=tuple(items)))


def leave(subject: Subject, former: Manifest, replaced: Collection[str], check: Callable[[list[str]], None]) -> None:
    """Makes the snapshot `former`. The files `replaced` leave their places, and all others are cloned. `check` refuses
    a file that a program still has open. This may follow a `bring_back` that has failed."""
    items, omitted = dict[str, Item](), [*former.omitted]
    for item in (each for each in former.items if each.path not in replaced):
        try:
            items[item.path] = _keep(subject, former, item)
        except ClusterError as error:
            if former.definition or lacks_space(error):
                raise
            omitted.append(f"file {item.path}, which could not be cloned and is not replaced")
    found = _vacate(subject, former, [each for each in former.items if each.path in replaced])
    try:
        check([subject.path_to(item.datastore, file) for item, file in found])
    except ClusterError as error:
        text = str(error)
        for item, file in found:
            text = text.replace(str(file), str(subject.original(item.path)))
        raise ClusterError(text) from None
    items |= {item.path: _keep(subject, former, item) for item, _ in found}
    ordered = [items[each.path] for each in former.items if each.path in items]
    _publish(subject, replace(former, omitted=tuple(omitted)), ordered)


def _vacate(subject: Subject, former: Manifest, items: Sequence[Item]) -> list[tuple[Item, Path]]:
    """Lets these files leave, and returns each one that still exists with its present path. A file with several names
    cannot leave a quota. It stays until its clone replaces it, and another name must then keep its last changes."""
    found, names = list[tuple[Item, Path]](), Counter[int]()
    for item in items:
        if lexists(file := _path(subject, former, item)):  # It has left earlier, and its directory may be gone.
            found.append((item, file))
            continue
        with suppress(FileNotFoundError), subject.pinned(item.path) as place:  # A program may have renamed it.
            try:
                _take(place, file)
            except OSError as error:
                if error.errno != errno.EXDEV:
                    raise
                file, status = place.shown, os.lstat(place)
                names[status.st_ino] += 1
                if names[status.st_ino] == status.st_nlink:
                    raise ClusterError(
                        f"{place} cannot leave the quota or the bind mount of its directory; remove its other hard "
                        "links, or that mount, or give up its present content with --discard"
                    ) from None
            found.append((item, file))
    return found


def has_other_name(place: Pinned) -> bool:
    with suppress(FileNotFoundError):
        return os.lstat(place).st_nlink > 1
    return False


def staying(subject: Subject, former: Manifest, replaced: Collection[str]) -> set[str]:
    """Returns those of the paths `replaced` whose files `leave` has only cloned."""
    found = set()
    for path in ({each.path for each in former.items} & {*replaced}) - _left(subject, former).keys():
        with suppress(FileNotFoundError), subject.pinned(path) as place:
            if has_other_name(place):
                found.add(path)
    return found


# --- newcomers


def _further(former: Manifest) -> Iterator[Manifest]:
    """Yields the possible snapshots of newcomers. They follow from `former`, so any holder of the lock finds them."""
    items = tuple(replace(each, backing="", backing_name="") for each in former.items)
    for number in range(1, FURTHER_MAX + 1):
        yield replace(
            former, id=f"{former.id[:-8]}{int(former.id[-8:], 16) ^ number:08x}", name=f"{former.name}-{number + 1}",
            uuid=str(uuid.uuid5(uuid.UUID(former.uuid), str(number))), items=items, time=former.time + number / 1000,
            order=former.order + number / 1000, omitted=(NO_NEWCOMERS,),
        )  # fmt: skip


def enter(
    subject: Subject, former: Manifest, path: str, file: Path | Pinned, place: Pinned, *, displaces: bool
) -> bool:
    """Renames a file to the place of the item `path`, and returns False if another file keeps that place. With
    `displaces`, each newcomer leaves first. `seal` or `bring_back` must follow."""
    item = next((each for each in former.items if each.path == path), None)
    for further in _further(former):
        with suppress(FileExistsError):
            rename_exclusively(file, place)
            return True
        with suppress(FileNotFoundError):
            if not (displaces and item and stat.S_ISREG(os.lstat(place).st_mode)):
                break
            if further.id not in subject.manifests() and not lexists(kept := _path(subject, further, item)):
                _take(place, kept)
    return False


def _keep_newcomers(subject: Subject, former: Manifest) -> None:
    names = {each.name for each in directories_of(subject)}
    for further in (each for each in _further(former) if PREFIX + each.id in names):
        if further.id not in subject.manifests():
            subject.sweep()
            left = _left(subject, further)
            _publish(subject, further, [_keep(subject, further, each) for each in further.items if each.path in left])
        _seal(subject, further)


# --- the end


def bring_back(
    subject: Subject, former: Manifest, make_directory: Callable[[Pinned], None], *, displaces: bool
) -> None:
    """Undoes `leave`. Unless it `displaces` them, it refuses beside a newcomer, from which a guest would start."""
    if former.id in subject.manifests():
        subject.delete(former.id)
    subject.sweep()  # A file with two names could not enter the quota of its directory.
    for path, kept in _left(subject, former).items():
        with subject.pinned(path, make_directory) as place:
            enter(subject, former, path, kept, place, displaces=displaces)
    _keep_newcomers(subject, former)
    for path, kept in _left(subject, former).items():
        raise ClusterError(
            f"another program has made {subject.original(path)}, so the former file cannot return from {kept}; move "
            "the new file away, and repeat the restore"
        )
    _remove_directories(subject, former)


def seal(subject: Subject, former: Manifest) -> None:
    """Leaves the files to their snapshots for good, and protects them like those of any other snapshot."""
    try:
        _seal(subject, former)
        _keep_newcomers(subject, former)
    except OSError as error:
        if not lacks_space(error):
            raise
        raise ClusterError(
            f"there is no room to complete the snapshot {former.name}: {error.strerror}. Delete another snapshot or "
            "free other space, and run `corral snapshot list`"
        ) from None


def _release(kept: Path, target: Path) -> None:
    """Removes the name of a file that has left. If that is its last name, the snapshot has only a clone, which may lack
    the last changes through another name. The file then takes the place of that clone (SNAP-9)."""
    with suppress(FileNotFoundError):
        if kept.lstat().st_nlink == 1:
            kept.rename(target)
    kept.unlink(missing_ok=True)


def _seal(subject: Subject, former: Manifest) -> None:
    sizes = {}
    for item in former.items:
        _release(_path(subject, former, item), subject.path_of(former, item))
        with suppress(FileNotFoundError), opened(subject.path_of(former, item)) as descriptor:
            if not flags_of(descriptor) & IMMUTABLE:
                with suppress(OSError):  # On a full datastore, the overlay goes on naming the original of its base.
                    if item.backing:
                        chains.redirect(item, subject.path_of(former, item))
                os.fchown(descriptor, os.geteuid(), os.getegid())
                draft.protect(descriptor)
            sizes[item.path] = os.fstat(descriptor).st_size
    # A program may have written a file until now. The restore must also end if this snapshot is deleted or damaged.
    with suppress(FileNotFoundError, ClusterError):
        made = read_manifest(path := subject.place(former.datastore) / f"{former.id}.manifest")
        if (items := tuple(replace(it, size=sizes.get(it.path, it.size)) for it in made.items)) != made.items:
            write_durably(path, draft.encoded(replace(made, items=items)))
    _remove_directories(subject, former)


def _remove_directories(subject: Subject, former: Manifest) -> None:
    """Removes the empty directories of the files that were set aside. A journal keeps its order, so the flush at the
    end makes the earlier renames durable too, also those of a killed attempt."""
    for datastore in former.datastores:
        for directory, _, _ in os.walk(subject.place(datastore) / f"{PREFIX}{former.id}", topdown=False):
            os.rmdir(directory)
        sync(subject.place(datastore))


def directories_of(subject: Subject) -> list[Path]:
    """Returns the directories with files that have left their places. This needs no lock."""
    return [each for _, place in subject.places() for each in matching(place, f"{PREFIX}*")]
