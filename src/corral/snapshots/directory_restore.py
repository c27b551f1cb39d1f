"""Restores a directory from a snapshot. All functions block, and raise ClusterError and OSError."""

import os
import signal
from collections.abc import Callable, Collection, Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import Any, Final, NamedTuple, final, override

from msgspec.structs import replace

from corral import ClusterError, changed_ranges
from corral.snapshots import aside, restore_notes, restore_plan, restoring
from corral.snapshots.directories import SIGNALS, inventory_of, is_being_restored, left_as, lock, of_earlier
from corral.snapshots.draft import Source
from corral.snapshots.manifest import Manifest
from corral.snapshots.paths import is_dir, is_file, lexists
from corral.snapshots.restore_notes import Exchange, Progress
from corral.snapshots.restore_phases import NEXT, Next, Phase
from corral.snapshots.restore_plan import Plan
from corral.snapshots.restore_procedure import Procedure
from corral.snapshots.subject import MIXED, Pinned, Subject, opened

LISTED_MAX: Final = 100_000  # The search for newer files ends after this number of files.
COMPARED: Final = 1 << 20  # A read has this size.
UNENDED: Final = "warning: an earlier restore has not ended; repeat it for the same files, or restore without --disk"


class Result(NamedTuple):
    plan: Plan
    lines: list[str]


def _here[**P, T](function: Callable[P, T], /) -> Callable[P, Coroutine[Any, Any, T]]:
    async def call(*arguments: P.args, **named: P.kwargs) -> T:
        return function(*arguments, **named)

    return call


def _run[T](steps: Coroutine[Any, Any, T]) -> T:
    """Runs steps that never suspend. An event loop would keep them from forking, and from asking other nodes."""
    try:
        steps.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("the restore of a directory has no event loop")


@final
class _Directory(Procedure):
    """It takes all steps in the thread of the command, so that a signal interrupts them."""

    def __init__(self, subject: Subject, require_unused: Callable[[Sequence[Path]], None]) -> None:
        super().__init__(subject, _here)
        self._require_unused: Final = require_unused

    @override
    def check(self, paths: Collection[str]) -> None:
        self._require_unused([*filter(is_file, map(self.subject.original, paths))])

    @override
    def describe(self, name: str, plan: Plan, restore_id: str, *, is_cramped: bool) -> Manifest | None:
        """If no snapshot can have the whole directory, it gets only the replaced files, because the others stay."""
        if not plan.replaced:
            return None
        subject, ((datastore, mountpoint),) = self.subject, self.subject.mounts.items()

        def of(paths: Collection[str], omitted: Sequence[str]) -> Manifest | None:
            sources, title = [Source(it, datastore) for it in sorted(paths)], subject.original().relative_to(mountpoint)
            return aside.describe(subject, sources, name, str(title), "each file", None, omitted) if sources else None

        with suppress(ClusterError, OSError):
            found = inventory_of(subject, restore_id)
            paths = {each.path for each in found.sources} - plan.vacant
            if not is_cramped or paths.issubset(plan.replaced):
                return of(paths, found.omitted)
        return of([it for it in plan.replaced if is_file(subject.original(it))], ["files that are not replaced"])

    @override
    async def replacing(self, restore_id: str) -> None:
        """A directory has no record."""

    def settle(self, only: Collection[str] = (), *, displaces: bool) -> bool:
        """Completes or undoes a restore, and returns whether it has completed it."""
        phase, note = _run(self.end(displaces=displaces))
        is_done = phase is Phase.REPLACED
        if note and not is_done:
            _remove_moved_clones(self.subject.original(), note.id)
        restore_notes.conclude(self.subject, is_done=is_done, only=only)
        restoring.forget(self.subject)
        return is_done


def _remove_moved_clones(top: Path, restore_id: str) -> None:
    """A program may have renamed a directory with a hidden clone, which would then enter all later snapshots."""
    with suppress(FileNotFoundError):
        for _, _, names, directory in os.fwalk(top):
            for name in (each for each in names if each.startswith(f"{restore_notes.HIDDEN}{restore_id}-")):
                os.unlink(name, dir_fd=directory)


def _files_in(top: Path) -> Iterator[str]:
    for directory, _, names in os.walk(top):
        yield from (
            os.path.relpath(f"{directory}/{it}", top) for it in names if not it.startswith(restore_notes.HIDDEN)
        )


def _plan(
    subject: Subject, manifest: Manifest, asked: Collection[str], *, discards: bool, is_stored: bool = True
) -> Plan:
    if not is_dir(top := subject.original()):
        raise ClusterError("it is no directory any more; make it again, with its owner and its permissions")
    # A damaged directory must not stop the restore of other files. The restore looks for its own files again.
    missing = {each.path for each in manifest.items if not os.path.lexists(subject.original(each.path))}
    missing |= {each.link for each in manifest.items if each.link and not os.path.exists(each.link)}
    newer = sorted({*islice(_files_in(top), LISTED_MAX)} - {each.path for each in manifest.items})
    shown = [each if each.isprintable() else ascii(each) for each in newer]
    plan = restore_plan.of_directory(manifest, str(top), asked, missing=missing, newer=shown)
    if is_stored:
        restoring.require_whole(subject, manifest, plan.places)
    warning = (
        f"the snapshot {manifest.name} is of an earlier directory with this path, which may have had another guest"
    )
    is_foreign = manifest.id in of_earlier(subject, subject.listing().snapshots)
    return replace(plan, discards=discards, warnings=plan.warnings + ((warning,) if is_foreign else ()))


def preview(subject: Subject, name: str | Manifest, asked: Collection[str] = (), *, discards: bool = False) -> Plan:
    """Plans the restore of the snapshot `name`, or of its files `asked`. A snapshot that is yet to be made from a point
    is given by its manifest. This takes no lock, and changes nothing."""
    manifest = subject.find(name) if isinstance(name, str) else name
    plan = _plan(subject, manifest, asked, discards=discards, is_stored=isinstance(name, str))
    warnings = ["an earlier restore has not ended, so this plan may change"] if is_being_restored(subject) else []
    return replace(plan, warnings=(*plan.warnings, *warnings))


def restore(
    subject: Subject,
    name: str,
    require_unused: Callable[[Sequence[Path]], None],
    asked: Collection[str] = (),
    discarded: Collection[str] | None = None,
) -> Result:
    """Gives the files of a snapshot their content again, or only the files `asked`. `require_unused` raises
    ClusterError if a program has one of these files open. Unless `discarded` is None, the present state is not kept,
    and it has the paths that the operator has given up."""

    has_succeeded, directory = False, _Directory(subject, require_unused)

    def end() -> None:
        nonlocal has_succeeded
        has_succeeded = directory.settle(plan.places if asked else (), displaces=True)

    lock(subject)
    manifest, restore_id, lines = subject.find(name), restoring.new_id(), list[str]()
    plan = _plan(subject, manifest, asked, discards=discarded is not None)
    earlier = restore_notes.progress(subject)
    directory.check({*plan.places, *(earlier.note.paths if earlier.note else ())})
    if earlier.phase is not Phase.NONE:
        lines = _end_earlier(directory, earlier, plan, asked)
        plan = _plan(subject, manifest, asked, discards=plan.discards)
    plan.require_confirmed(discarded or ())
    was_mixed = restore_notes.is_mixed(subject)
    safety = restoring.safety_name(restore_id) + (f"-{MIXED}" if was_mixed else "")
    try:
        with _ending(end):
            _run(directory.stage(manifest, plan, restore_id, safety, was_mixed=was_mixed))
    except (ClusterError, OSError) as error:
        if not has_succeeded:  # It goes on after a failure if the former files cannot return.
            restoring.raise_with_safety(subject, restore_id, error, lines)
            raise
    lines += (*restoring.about_safety(subject, restore_id), f"the snapshot {manifest.name} is restored")
    return Result(plan, [*lines, UNENDED] if is_being_restored(subject) else lines)


def _end_earlier(directory: _Directory, earlier: Progress, plan: Plan, asked: Collection[str]) -> list[str]:
    """Ends an interrupted restore before another one. A guest may have run since, so this never renames a clone over a
    file. It gives that restore up instead, and the new one keeps the mixed files."""
    subject, (phase, note) = directory.subject, earlier
    others = {*(note.paths if note else ())} - {*plan.places}  # The operator has not given these paths up.
    if others and isinstance(note, Exchange) and is_dir(subject.original()) and _is_of_other_directory(subject, note):
        raise ClusterError(
            f"an interrupted restore of an earlier directory with this path would bring {min(others)} back; repeat "
            f"that restore of {note.snapshot} without --disk"
        )
    if note and (isinstance(note, Exchange) or phase in (Phase.CLONING, Phase.REPLACED)):
        with suppress(restore_notes.Unfinishable):
            is_done = directory.settle(note.paths, displaces=not others)
            ended = f"the interrupted restore of {note.snapshot} is {'completed' if is_done else 'undone'}"
            return [*restoring.about_safety(subject, note.id), ended]
    if asked and others:
        raise ClusterError(f"an interrupted restore may have replaced {min(others)} too; restore without --disk")
    restore_notes.mix(subject, plan.places if note else ())
    restoring.forget(subject)
    return []


def _is_of_other_directory(subject: Subject, note: Exchange) -> bool:
    return note.former.generation != subject.generation()


def resume(subject: Subject, require_unused: Callable[[Sequence[Path]], None], tell: Callable[[str], object]) -> None:
    """Completes or undoes a restore that has begun to replace files, and whose host was lost or lacked space (SNAP-2).
    If there is no such restore, this function does nothing, and takes no lock.

    A guest may have run since. So it raises ClusterError rather than replace a file that is open or has changed."""
    if left_as(subject) not in ("mixed", "done") or restore_notes.is_mixed(subject):
        return
    directory = _Directory(subject, require_unused)
    try:
        phase, note = Progress(Phase.NONE) if lock(subject) else restore_notes.progress(subject)
        if note is None or restore_notes.is_mixed(subject):
            return
        tell(f"the restore of the snapshot {note.snapshot} was interrupted, so this command first ends it")
        if not is_dir(subject.original()) or (isinstance(note, Exchange) and _is_of_other_directory(subject, note)):
            raise ClusterError("its directory was removed since")
        if NEXT[phase].late is Next.COMPARE:
            _require_saved(subject, note, directory.check)
        if all(marker[2] != note.id for marker in subject.restore_markers().values()):  # A note of 0.4.0 has no marker.
            restore_notes.begin(subject, subject.find(note.snapshot), note.id)
        tell(f"that restore {restore_notes.SENTENCES['done' if directory.settle(displaces=False) else 'undone']}")
    finally:
        subject.unlock()


def _require_saved(subject: Subject, note: restore_notes.Restore, check: Callable[[Collection[str]], None]) -> None:
    """Raises ClusterError if completing the restore `note` would lose data. Each file that it has not replaced yet must
    be unused, and equal to its clone in the snapshot that the restore has made first. Where a file has left, nothing
    is replaced, so a newcomer there must not keep the other places empty."""
    clones = zip(note.paths, note.inodes or (), strict=True)
    inodes = {path: inode for path, inode in clones if not (isinstance(note, Exchange) and path in note.vacant)}

    def versions() -> list[tuple[int, int]]:
        files = (each.lstat() for each in map(subject.original, inodes) if lexists(each))
        return [(each.st_ino, each.st_ctime_ns) for each in files]

    check(inodes)
    name, before = restoring.safety_name(note.id), versions()
    safeties = (each for each in subject.listing().snapshots if each.name.startswith(name))
    saved = {item.path: subject.path_of(each, item) for each in safeties for item in each.items}
    for path, inode in inodes.items():
        with suppress(FileNotFoundError), subject.pinned(path) as place, opened(place) as file:
            if os.fstat(file).st_ino != inode and not _is_equal(file, place, saved.get(path)):
                raise ClusterError(f"no snapshot has the present content of {place}")
    check(inodes)  # A guest may have started during the comparison.
    if versions() != before:
        raise ClusterError("a program has just changed one of its files")


def _is_equal(file: int, place: Pinned, clone: Path | None) -> bool:
    """Returns whether an open file has the content of `clone`. It reads only the ranges that they do not share."""
    if clone is None or not is_file(clone) or clone.stat().st_size != os.fstat(file).st_size:
        return False
    with opened(clone) as other:
        ranges = changed_ranges(clone, Pinned(f"/proc/self/fd/{file}", place.shown))
        starts = (at for each in ranges for at in range(each.offset, each.offset + each.length, COMPARED))
        return all(os.pread(file, COMPARED, at) == os.pread(other, COMPARED, at) for at in starts)


@contextmanager
def _ending(end: Callable[[], None]) -> Iterator[None]:
    """Calls `end` after the block. A child process waits on a pipe and then repeats that call, in case this process was
    killed or interrupted. The child shares the lock, and no signal of a terminal reaches it."""
    reader, writer = os.pipe()
    mask, child = signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS), 0
    try:
        if not (child := os.fork()):
            try:
                os.close(writer)
                os.read(reader, 1)
                end()
            finally:
                os._exit(0)
        os.setpgid(child, child)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        try:
            yield
        finally:
            end()
    finally:
        os.close(reader)
        os.close(writer)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        if child:
            os.waitpid(child, 0)
