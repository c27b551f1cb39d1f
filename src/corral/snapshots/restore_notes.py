"""The files that say how far a restore has come, for the next holder of the lock and for `corral snapshot list`.

The *note* describes a restore that has not ended. A *marker* is an empty file, whose name has for example the snapshot
and the result of the last restore. All functions block, and those that change a file need the subject's lock.
"""

import os
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal, NamedTuple

import msgspec

from corral import ClusterError
from corral.snapshots import aside
from corral.snapshots.definition import Definition, digest
from corral.snapshots.manifest import Manifest, Relative, decode
from corral.snapshots.paths import all_below, exists, is_file, lexists, matching
from corral.snapshots.restore_phases import NEXT, Next, Phase, phase_of
from corral.snapshots.subject import MIXED, NOTE, RESTORED, Subject, sync

HIDDEN: Final = ".corral-restore-"
Outcome = Literal["undone", "done", "undoing", "completing", "mixed"]
SENTENCES: Final[dict[Outcome, str]] = {
    "undone": "has replaced no file",
    "done": "is complete",
    "undoing": "is under way; if it was interrupted, it ends in the former state, unless that exceeds a quota",
    "completing": "is under way; if it was interrupted, it ends in the restored state",
    "mixed": "has not ended, so files are missing or have different ages; repeat `corral snapshot restore`",
}


class Restore(msgspec.Struct, frozen=True):
    """The note of the restore `id`. It replaces the files `paths` on `datastores`, and then a guest has `definition`.
    `inodes` has the inode number of each clone once all are complete. The paths `vacant` had no file then, so no
    snapshot has one that appears there, and it must not be replaced."""

    id: str
    snapshot: str
    datastores: tuple[str, ...]
    paths: tuple[Relative, ...]
    inodes: tuple[int, ...] | None = None
    definition: Definition | None = None
    vacant: tuple[Relative, ...] = ()

    def hidden(self, index: int) -> str:
        """Returns the name that the clone for one of the `paths` has beside its place."""
        return f"{HIDDEN}{self.id}-{index}"


class Exchange(Restore, frozen=True, kw_only=True):
    """The note of a restore whose replaced files leave for the snapshot `former`. With `was_mixed`, an earlier
    restore has left them with different ages. The note has its own first line.

    Any host can make the clones from the snapshot with the id `source`, with
    `places` and `backing` as for `make_clones`."""

    former: Manifest
    was_mixed: bool
    source: str
    places: dict[Relative, Relative]
    backing: dict[str, str]


class Unfinishable(ClusterError):
    """A restore may have replaced some files, and cannot replace the others."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"a restore cannot be completed, because {reason}; restore a snapshot again")


def notes(subject: Subject) -> list[Path]:
    """Returns the note of a restore that has not ended, if there is one. This needs no lock."""
    return [place / NOTE for _, place in subject.places() if exists(place / NOTE)]


def pending(subject: Subject) -> Restore | None:
    for path in notes(subject):
        try:
            content = path.read_bytes()
            return decode(content, Exchange if content.startswith(b"corral exchange ") else Restore)
        except ClusterError as error:
            raise Unfinishable(f"{path} cannot be used: {error}") from None
    return None


class Progress(NamedTuple):
    phase: Phase
    note: Restore | None = None


def progress(subject: Subject) -> Progress:
    """Reads how far a restore has come, from its note, its markers and its files. This needs no lock."""

    def has_replaced(restore: Restore, index: int, inode: int) -> bool | None:
        with suppress(FileNotFoundError, ClusterError), subject.pinned(restore.paths[index]) as place:
            is_hidden = lexists(hidden := place.beside(restore.hidden(index)))
            if os.lstat(hidden if is_hidden else place).st_ino == inode:
                return not is_hidden
        return None

    try:
        note = pending(subject)
    except Unfinishable:
        return Progress(Phase.DAMAGED)
    except FileNotFoundError:  # Another command has just ended it.
        note = None
    if note is None:
        return Progress(Phase.NONE)
    clones = None if note.inodes is None else {has_replaced(note, *each) for each in enumerate(note.inodes)}
    has_left = isinstance(note, Exchange) and (
        clones is not None or any(is_file(it) for top in aside.directories_of(subject) for it in all_below(top))
    )
    results = {marker[3] for marker in subject.restore_markers().values() if marker[2] == note.id}
    return Progress(phase_of(clones, has_left=has_left, results=results), note)


# --- the markers, which need no space


def _add_marker(place: Path, name: str) -> None:
    """Gives the lock a further name, because a full datastore has no block for a new file."""
    with suppress(FileExistsError):
        os.link(place / "lock", place / name)
    sync(place)


def _remove_marker(path: Path) -> None:
    """Removes a marker durably. The flush of the next one is not enough, because that may be on another datastore."""
    with suppress(FileNotFoundError):
        path.unlink()
        sync(path.parent)


def _markers(subject: Subject) -> list[Path]:
    return [each for _, place in subject.places() for each in sorted(place.iterdir()) if RESTORED.fullmatch(each.name)]


def begin(subject: Subject, manifest: Manifest, restore_id: str) -> None:
    """Gives the snapshot of a restore the marker that keeps it from deletion until `conclude`."""
    earlier, name = _markers(subject), f"{manifest.id}.restore-{restore_id}.begun"
    _add_marker(subject.place(manifest.datastore), name)
    for path in (each for each in earlier if each.name != name):
        _remove_marker(path)


def _scope_of(paths: Collection[str]) -> str:
    """Returns the name of a *scope*, which is a marker that limits MIXED to these files. It has only a digest of their
    names, because a full datastore has no block for a list."""
    return f"{MIXED}-{digest(ascii(sorted(paths)))}"


def _scopes(subject: Subject) -> list[Path]:
    return [each for _, place in subject.places() for each in matching(place, f"{MIXED}-*")]


def mix(subject: Subject, paths: Collection[str] = ()) -> None:
    """Notes that only a restore of all files, or of exactly these `paths`, gives the subject one state again."""
    place, was_mixed = subject.place(subject.locked[0]), is_mixed(subject)
    for path in () if paths and was_mixed else _scopes(subject):
        _remove_marker(path)
    if paths and (_scopes(subject) or not was_mixed):
        _add_marker(place, _scope_of(paths))
    _add_marker(place, MIXED)


def is_mixed(subject: Subject) -> bool:
    return any(exists(place / MIXED) for _, place in subject.places())


def conclude(subject: Subject, *, is_done: bool, only: Collection[str] = ()) -> None:
    """Notes the result of a restore whose files are all replaced, or all as before. `only` has its paths if it may have
    left out others. `forget` must follow."""
    if is_done:
        scopes = _scopes(subject)
        ended = [each for each in scopes if not only or each.name == _scope_of(only)]
        is_whole = not only or 0 < len(ended) == len(scopes)
        for path in [place / MIXED for _, place in subject.places() if is_whole] + ended:
            _remove_marker(path)
    for path in () if is_mixed(subject) else _markers(subject):
        if path.suffix == ".begun":
            path.rename(path.with_suffix(".done" if is_done else ".undone"))
            path.with_name("staged").unlink(missing_ok=True)  # Version 0.5.0 makes this, and would list it as done.
            sync(path.parent)


def last_restore(
    subject: Subject, snapshots: Iterable[Manifest], left_as: Outcome | None = None
) -> dict[str, object] | None:
    """Describes the last restore for `corral snapshot list`, or returns None if none is known. `left_as` is the state
    of one that nothing will continue. This needs no lock."""
    marker = next((RESTORED.fullmatch(each.name) for each in _markers(subject)), None)
    outcome: Outcome = "done" if marker and marker[3] == "done" else "undone"
    restore_id, name = (
        (marker[2], next((it.name for it in snapshots if it.id == marker[1]), marker[1])) if marker else ("", "")
    )
    concluded = restore_id if marker and marker[3] != "begun" else ""  # A failure may have left its note behind.
    phase, note = progress(subject)
    if note and note.id != concluded:
        restore_id, name = note.id, note.snapshot
        outcome = "completing" if NEXT[phase].guarded is Next.COMPLETE else "undoing"
    left = [*map(str, aside.directories_of(subject))]
    outcome = "mixed" if phase is Phase.DAMAGED or is_mixed(subject) else left_as or outcome
    if not (restore_id or left or outcome == "mixed"):
        return None
    text = f"the restore {restore_id} of the snapshot {name}" if restore_id else "a restore"
    text += f" {SENTENCES[outcome]}" + (f"; former files are in {', '.join(left)}" if left else "")
    return {"id": restore_id, "snapshot": name, "state": outcome, "aside": left, "text": text}
