"""Replaces the files of a subject by clones of those of a snapshot. All functions block, and need the subject's lock.

The clones are first made beside their places, under hidden names. `announce` and `leave` then set the replaced files
aside. `commit` writes into the note (restore_notes.py) that all this is complete, and only renames follow. If there is
no room for both states, the replaced files leave before the clones are made, or `discard` removes them.

SNAP-2  The next holder of the lock ends an interrupted restore in the former state or in the restored one. Only after
        `discard` may the restore need a repetition. Nothing deletes its snapshot until it has ended.
"""

import os
import secrets
import stat
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from corral import Clone, ClusterError
from corral.snapshots import aside, history, qcow2
from corral.snapshots.definition import Definition
from corral.snapshots.durable import rename_exclusively, write_durably
from corral.snapshots.manifest import BEFORE_RESTORE, Manifest, Owner, encode
from corral.snapshots.owners import give
from corral.snapshots.paths import is_file, lexists
from corral.snapshots.restore_notes import HIDDEN, Exchange, Restore, Unfinishable, mix, notes, pending
from corral.snapshots.room import lacks_space, patiently
from corral.snapshots.subject import APPEND_ONLY, IMMUTABLE, NOTE, Pinned, Subject, flags_of, opened, sync

# --- the clones


def _make_directory(owners: Mapping[Path, Owner], restore_id: str, place: Pinned) -> None:
    """The directory gets its name last, because a repeated restore would not correct its owner."""
    with suppress(FileNotFoundError):
        os.rmdir(place.beside(HIDDEN + restore_id))
    os.mkdir(hidden := place.beside(HIDDEN + restore_id), 0o700)
    if owner := owners.get(place.shown):
        with opened(hidden) as descriptor:
            give(descriptor, owner)
    os.rename(hidden, place)


def _directory_maker(subject: Subject, manifest: Manifest, restore_id: str) -> Callable[[Pinned], None]:
    owners = {subject.original(path): owner for path, owner in manifest.directories.items()}
    return partial(_make_directory, owners, restore_id)


def _new_note(
    manifest: Manifest, places: Mapping[str, str], restore_id: str, definition: Definition | None = None
) -> Restore:
    items = [item for item in manifest.items if item.path in places]
    paths = tuple(places[item.path] for item in items)
    assert len({*paths}) == len(paths), "SNAP-3"
    return Restore(restore_id, manifest.name, tuple(sorted({it.datastore for it in items})), paths, None, definition)


def make_clones(
    subject: Subject,
    manifest: Manifest,
    places: Mapping[str, str],
    restore_id: str,
    *,
    definition: Definition | None = None,
    backing: Mapping[str, str] | None = None,
    origin: Subject | None = None,
) -> tuple[int, ...]:
    """Makes the clones, and returns their inode numbers for `commit`. `complete` must then handle them, also after an
    error. `places` maps the path of each item that is wanted to its new path. `backing` has the new name of each
    backing file that gets one. The snapshot belongs to `origin`, if that is given."""
    items = [item for item in manifest.items if item.path in places]
    restore = _new_note(manifest, places, restore_id, definition)
    if (earlier := pending(subject)) is not None:  # It is from `announce`, or from an attempt that has lacked space.
        assert (earlier.id, earlier.paths, earlier.inodes) == (restore_id, restore.paths, None), "SNAP-2"
        restore = replace(earlier, definition=definition)
    paths, make_directory = restore.paths, _directory_maker(subject, manifest, restore_id)
    write_durably(subject.place(manifest.datastore) / NOTE, encode(restore))
    _remove_clones(subject, restore)
    inodes = []
    for index, item in enumerate(items):
        with subject.pinned(paths[index], make_directory) as place:
            _require_replaceable(place)
            source = (origin or subject).path_of(manifest, item)
            with Clone(source, hidden := place.beside(restore.hidden(index)), private=True) as clone:
                clone.finish()
                if (size := clone.keep()) != item.size:
                    raise ClusterError(f"{source} has {size} bytes, but had {item.size}")
                made = clone.target_status()
            with opened(hidden) as descriptor:
                if not os.path.samestat(os.fstat(descriptor), made):
                    raise ClusterError(f"another program has replaced {hidden}; try again")
                if name := (backing or {}).get(item.backing, item.backing_name):
                    with open(f"/proc/self/fd/{descriptor}", "r+b", 0) as image:
                        qcow2.set_backing_file(image.fileno(), name)
                if definition is not None:
                    names = item.names_at(paths[index])
                    history.rewind_images(definition.xml, dict.fromkeys(names, f"/proc/self/fd/{descriptor}"))
                give(descriptor, item.owner)
        inodes.append(made.st_ino)
    return tuple(inodes)


def commit(subject: Subject, inodes: tuple[int, ...], vacant: Collection[str] = ()) -> None:
    """Notes that the clones are complete, so that any holder of the lock gives them their names (SNAP-2). No snapshot
    has a file that appears at one of the paths `vacant`, so that is never replaced (SNAP-3). If files have left, these
    are all paths that had none."""
    note = pending(subject)
    assert note is not None, "SNAP-2"
    if isinstance(note, Exchange):
        vacant = {*note.paths} - {each.path for each in note.former.items}
        empty = {*note.paths} - aside.staying(subject, note.former, note.paths)
    else:
        empty = {*vacant, *(each for each in note.paths if not lexists(subject.original(each)))}
    for file in filter(lexists, map(subject.original, sorted(vacant))):
        raise ClusterError(f"another program has made {file} meanwhile, and it is not replaced; try again")
    for index, (path, inode) in enumerate(zip(note.paths, inodes, strict=True)):
        with suppress(FileNotFoundError), subject.pinned(path) as place:
            if os.lstat(place.beside(note.hidden(index))).st_ino == inode:
                continue
        hidden = subject.original(path).with_name(note.hidden(index))
        raise ClusterError(f"another program has moved or removed the clone {hidden} meanwhile; try again")
    write_durably(notes(subject)[0], encode(replace(note, inodes=inodes, vacant=tuple(sorted(empty)))))


def _require_replaceable(place: Pinned) -> None:
    with suppress(FileNotFoundError):
        if not stat.S_ISREG(os.lstat(place).st_mode):
            raise ClusterError(f"{place} is no regular file any more; move it away")
        with opened(place) as descriptor:
            if flags_of(descriptor) & (IMMUTABLE | APPEND_ONLY):
                raise ClusterError(f"{place} is protected against changes; lift that with `chattr -ia`")


def require_whole(subject: Subject, manifest: Manifest, places: Mapping[str, str]) -> None:
    """Raises ClusterError if the snapshot lacks a wanted file, or if one cannot be replaced. This needs no lock."""
    for item in (each for each in manifest.items if each.path in places):
        source = subject.path_of(manifest, item)
        if not is_file(source) or source.stat().st_size != item.size:
            raise ClusterError(f"the snapshot is damaged: {source} is missing, or has not its {item.size} bytes")
        with suppress(FileNotFoundError), subject.pinned(places[item.path]) as place:
            _require_replaceable(place)


# --- the replaced files


def announce(
    subject: Subject,
    manifest: Manifest,
    places: Mapping[str, str],
    restore_id: str,
    former: Manifest,
    *,
    was_mixed: bool,
    definition: Definition | None = None,
    backing: Mapping[str, str] | None = None,
) -> None:
    """Writes the note that lets any holder of the lock call `turn_back`. `former` comes from `aside.describe`, and the
    other arguments are those of `make_clones`."""
    plain = _new_note(manifest, places, restore_id)
    datastores = tuple(sorted({*plain.datastores, *former.datastores}))
    note = Exchange(
        plain.id, plain.snapshot, datastores, plain.paths, None, definition, former=former, was_mixed=was_mixed,
        source=manifest.id, places={**places}, backing={**(backing or {})},
    )  # fmt: skip
    write_durably(subject.place(manifest.datastore) / NOTE, encode(note))


def leave(subject: Subject, check: Callable[[Collection[str]], None]) -> None:
    """Sets the files aside that the announced restore replaces. `check` then refuses those that a program uses."""
    note = pending(subject)
    assert isinstance(note, Exchange), "SNAP-2"
    aside.leave(subject, note.former, note.paths, check)


def turn_back(subject: Subject, check: Callable[[Collection[str]], None], *, displaces: bool = False) -> None:
    """Calls `withdraw` for a restore whose clones are not complete. Files that have left cannot return into an exceeded
    quota, so this then makes the clones instead, and `complete` must follow. `check` can refuse to replace paths."""
    if (note := pending(subject)) is None or note.inodes is not None:
        return
    try:
        withdraw(subject, displaces=displaces)
        return
    except ClusterError as error:
        if not isinstance(note, Exchange) or not lacks_space(error):
            raise
        refusal = str(error)
    try:
        require_whole(subject, manifest := subject.find(note.source), note.places)
        check(note.paths)
        leave(subject, check)
        clone = partial(
            make_clones, subject, manifest, note.places, note.id, definition=note.definition, backing=note.backing
        )
        patiently(subject, note.paths, partial(commit, subject, patiently(subject, note.paths, clone)))
    except (ClusterError, OSError) as error:
        raise ClusterError(f"{refusal}. The restore cannot go on either: {error}") from None


def discard(subject: Subject, paths: Collection[str], places: Collection[str] = ()) -> None:
    """Makes the marker `mixed`, and removes the files `paths`, which a restore replaces.

    `places` has all paths of that restore, also those without a file. The marker names these if they are given, because
    a repetition has the same `places`, but finds fewer files to remove."""
    mix(subject, places or paths)
    for path in paths:
        with suppress(FileNotFoundError), subject.pinned(path) as place:
            os.unlink(place)
            sync(place.directory)


# --- the end


def complete(subject: Subject, *, displaces: bool = False) -> Restore | None:
    """Replaces the files and returns the note, if all clones are complete. The caller must then call `forget`.
    Otherwise this removes the clones and the note. `displaces` is that of `aside.enter`. Raises Unfinishable."""
    if (restore := pending(subject)) is None:
        return None
    for datastore in restore.datastores:
        subject.mountpoint(datastore)  # This raises an error unless it is mounted.
    if restore.inodes is None:
        forget(subject)
        return None
    former, obstacles = restore.former if isinstance(restore, Exchange) else None, list[str]()
    with ExitStack() as pins:
        renames = {}
        for index, (path, inode) in enumerate(zip(restore.paths, restore.inodes, strict=True)):
            try:
                place = pins.enter_context(subject.pinned(path))
                is_hidden = lexists(hidden := place.beside(restore.hidden(index)))
                is_there = os.lstat(hidden if is_hidden else place).st_ino == inode
            except FileNotFoundError, ClusterError:
                is_there = False
            if not is_there:
                obstacles.append(f"the new {subject.original(path)} was removed")
            elif is_hidden and not former and path in restore.vacant and lexists(place):  # SNAP-3
                obstacles.append(f"another program has made {place} meanwhile")
            elif is_hidden:
                renames[path] = hidden, place
        # An obstacle stops no other rename if files have left, because their places would stay empty.
        for path, (hidden, place) in renames.items() if former or not obstacles else ():
            if path not in restore.vacant and (not former or aside.has_other_name(place)):
                os.rename(hidden, place)
            elif not former:
                rename_exclusively(hidden, place)
            elif not aside.enter(subject, former, path, hidden, place, displaces=displaces):
                obstacles.append(f"another program has made {place} meanwhile")
    if former:
        aside.seal(subject, former)
    if obstacles:
        raise Unfinishable(obstacles[0])
    _sync_directories(subject, restore)
    return restore


def _sync_directories(subject: Subject, restore: Restore) -> None:
    for path in {os.path.dirname(each): each for each in restore.paths}.values():
        with subject.pinned(path) as place:
            sync(place.directory)


def _remove_clones(subject: Subject, restore: Restore) -> None:
    for index, path in enumerate(restore.paths):
        with suppress(FileNotFoundError, ClusterError), subject.pinned(path) as place:
            if lexists(hidden := place.beside(restore.hidden(index))):
                os.unlink(hidden)
                sync(place.directory)  # The note may be on another datastore, and must not go first.


def withdraw(subject: Subject, *, displaces: bool = False) -> None:
    """Removes any clone that has not replaced its file. Unless all clones were complete, the files that have left
    return. The note stays. `displaces` is that of `aside.enter`."""
    restore = None
    with suppress(Unfinishable):
        restore = pending(subject)
    if restore is not None:
        _remove_clones(subject, restore)
    if isinstance(restore, Exchange) and restore.inodes is not None:
        aside.seal(subject, restore.former)
    elif isinstance(restore, Exchange):
        make_directory = _directory_maker(subject, restore.former, restore.id)
        try:
            bring_back = partial(aside.bring_back, subject, restore.former, make_directory, displaces=displaces)
            patiently(subject, restore.paths, bring_back)
        except OSError as error:
            if not lacks_space(error):
                raise
            raise ClusterError(
                f"the former files cannot return: {error.strerror}; they return when there is room, so raise the quota "
                "of their directory or free space, and repeat the restore"
            ) from None


def forget(subject: Subject) -> None:
    """Calls `withdraw`, and removes the note."""
    withdraw(subject)
    for note in notes(subject):
        note.unlink()
        sync(note.parent)


def new_id() -> str:
    return f"{time.strftime('%Y%m%d-%H%M%S')}-{secrets.token_hex(2)}"


def safety_name(restore_id: str) -> str:
    """Returns the name of the snapshot of the state before a restore."""
    return BEFORE_RESTORE + restore_id


def about_safety(subject: Subject, restore_id: str) -> list[str]:
    """Returns sentences about the snapshots that a restore has made, and about each newcomer that it has displaced."""
    made, lines = [it for it in subject.listing().snapshots if it.name.startswith(safety_name(restore_id))], list[str]()
    further = [each for each in made if aside.NO_NEWCOMERS in each.omitted]
    content = "its former content again" if made == further else "the restored content"
    for each in made:
        lines += (f"the snapshot {each.name} is made", *each.remarks)
        lines += (
            f"{subject.original(item.path)} has {content}, and the snapshot {each.name} has the file that a program "
            "has saved there during the restore"
            for item in (each.items if each in further else ())
        )
    return lines


def raise_with_safety(subject: Subject, restore_id: str, error: Exception, lines: Sequence[str] = ()) -> None:
    """Raises the error of a restore with `lines` and the sentences of `about_safety`, unless there are none."""
    with suppress(ClusterError, OSError):
        lines = [*lines, *about_safety(subject, restore_id)]
    if lines and isinstance(error, ClusterError | OSError):
        raise ClusterError("\n".join((str(error), *lines))) from None
