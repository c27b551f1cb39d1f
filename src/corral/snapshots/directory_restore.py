"""Restores a directory from a snapshot. All functions block, and raise ClusterError and OSError."""

import os
import signal
from collections.abc import Callable, Collection, Coroutine, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import Any, Final, NamedTuple, final, override

from msgspec.structs import replace

from corral import ClusterError, changed_ranges
from corral.snapshots import aside, restore_notes, restore_plan, restoring, room
from corral.snapshots.directories import SIGNALS, is_being_restored, left_as, lock, of_earlier, take
from corral.snapshots.draft import Draft, Source
from corral.snapshots.manifest import Manifest
from corral.snapshots.paths import is_dir, is_file, lexists
from corral.snapshots.restore_phases import NEXT, Next, Phase
from corral.snapshots.restore_plan import Plan
from corral.snapshots.restore_procedure import Procedure
from corral.snapshots.subject import MIXED, Pinned, Subject, opened

LISTED_MAX: Final = 100_000  # The search for newer files ends after so many.
COMPARED: Final = 1 << 20  # So many bytes are read at once.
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
        self.is_kept = False

    @override
    def check(self, paths: Collection[str]) -> None:
        self._require_unused([*filter(is_file, map(self.subject.original, paths))])

    @override
    async def keep(self, name: str, plan: Plan) -> list[str]:
        return [] if self.is_kept else _keep(self.subject, name, plan.replaced)

    @override
    def describe(self, name: str, plan: Plan) -> Manifest:
        subject = self.subject
        former = aside.describe(subject, _sources(subject, plan.replaced), name, _title(subject), "each file")
        return replace(former, generation=subject.generation())

    @override
    async def replacing(self, restore_id: str) -> None:
        """A directory has no record."""

    def settle(self, only: Collection[str] = ()) -> bool:
        """Completes or undoes a restore, and returns whether it has completed it."""
        is_done = _run(self.end()).phase is Phase.REPLACED
        restore_notes.conclude(self.subject, is_done=is_done, only=only)
        restoring.forget(self.subject)
        return is_done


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
    return replace(plan, discards=discards, warnings=plan.warnings + (warning,) * is_foreign)


def preview(subject: Subject, name: str | Manifest, asked: Collection[str] = (), *, discards: bool = False) -> Plan:
    """Plans the restore of the snapshot `name`, or of its files `asked`. A snapshot that is yet to be made from a point
    is given by its manifest. This takes no lock, and changes nothing."""
    manifest = subject.find(name) if isinstance(name, str) else name
    plan = _plan(subject, manifest, asked, discards=discards, is_stored=isinstance(name, str))
    warnings = ["an earlier restore has not ended, so this plan may change"] * is_being_restored(subject)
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
    check = directory.check

    def end() -> None:
        nonlocal has_succeeded
        has_succeeded = directory.settle(plan.places if asked else ())

    lock(subject)
    manifest, restore_id, lines = subject.find(name), restoring.new_id(), list[str]()
    safety = restoring.safety_name(restore_id)
    interrupted = _interrupted(subject, check)
    plan = _plan(subject, manifest, asked, discards=discarded is not None)
    check({*plan.places, *(interrupted.paths if interrupted else ())})
    vacant = plan.vacant
    if interrupted:
        lines = _complete(subject, interrupted, f"{safety}-{MIXED}", plan, asked)
        plan = _plan(subject, manifest, asked, discards=plan.discards)
    directory.is_kept = bool(lines) and vacant.isdisjoint(plan.replaced)  # That one may lack a new file (SNAP-3).
    plan.require_confirmed(discarded or ())
    safety += f"-{MIXED}" * (restore_notes.is_mixed(subject) and not lines)
    try:
        with _ending(end):
            lines += _run(
                directory.stage(manifest, plan, restore_id, safety, was_mixed=restore_notes.is_mixed(subject))
            )
    except ClusterError, OSError:
        if not has_succeeded:  # It goes on after a failure if the former files cannot return.
            raise
        lines += (f"the snapshot {safety} is made" for each in subject.listing().snapshots if each.name == safety)
    return Result(plan, [*lines, f"the snapshot {manifest.name} is restored", *[UNENDED] * is_being_restored(subject)])


def resume(subject: Subject, require_unused: Callable[[Sequence[Path]], None], tell: Callable[[str], object]) -> None:
    """Completes or undoes a restore that has left the files in a mixed state, because its host was lost (SNAP-2). If
    there is no such restore, this function does nothing, and takes no lock.

    A guest may have run since. So it raises ClusterError rather than replace a file that is open or has changed."""
    if left_as(subject) != "mixed" or restore_notes.is_mixed(subject):
        return
    directory = _Directory(subject, require_unused)
    try:
        phase, note = restore_notes.Progress(Phase.NONE) if lock(subject) else restore_notes.progress(subject)
        if note is None or restore_notes.is_mixed(subject):
            return
        tell(f"the restore of the snapshot {note.snapshot} was interrupted, so this command first ends it")
        if not is_dir(subject.original()) or (
            isinstance(note, restore_notes.Exchange) and note.former.generation != subject.generation()
        ):
            raise ClusterError("its directory was removed since")
        if NEXT[phase].late is Next.COMPARE:
            _require_saved(subject, note, directory.check)
        if all(mark[2] != note.id for mark in subject.restore_marks().values()):  # A note of 0.4.0 has no mark.
            restore_notes.begin(subject, subject.find(note.snapshot), note.id)
        tell(f"that restore {restore_notes.SENTENCES['done' if directory.settle() else 'undone']}")
    finally:
        subject.unlock()


def _require_saved(subject: Subject, note: restore_notes.Restore, check: Callable[[Collection[str]], None]) -> None:
    """Raises ClusterError if completing the restore `note` would lose data. Each file that it has not replaced yet must
    be unused, and equal to its clone in the snapshot that the restore has made first."""

    def versions() -> list[tuple[int, int]]:
        files = (each.lstat() for each in map(subject.original, note.paths) if lexists(each))
        return [(each.st_ino, each.st_ctime_ns) for each in files]

    check(note.paths)
    name, before = restoring.safety_name(note.id), versions()
    safeties = (each for each in subject.listing().snapshots if each.name.startswith(name))
    saved = {item.path: subject.path_of(each, item) for each in safeties for item in each.items}
    for path, inode in zip(note.paths, note.inodes or (), strict=True):
        with suppress(FileNotFoundError), subject.pinned(path) as place, opened(place) as file:
            if os.fstat(file).st_ino != inode and not _is_equal(file, place, saved.get(path)):
                raise ClusterError(f"no snapshot has the present content of {place}")
    check(note.paths)  # A guest may have started during the comparison.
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


def _interrupted(subject: Subject, check: Callable[[Collection[str]], None]) -> restore_notes.Restore | None:
    """Returns the note of an interrupted restore whose clones are complete. Any other one is undone."""
    try:
        restoring.turn_back(subject, check)
        if (note := restore_notes.pending(subject)) and note.inodes is not None:
            return note
    except restore_notes.Unfinishable:
        restore_notes.mix(subject)
    restoring.forget(subject)
    return None


def _complete(
    subject: Subject, interrupted: restore_notes.Restore, safety: str, plan: Plan, asked: Collection[str]
) -> list[str]:
    """Ends an interrupted restore. The snapshot `safety` comes first, because a guest may have run since. Without it,
    no file is replaced here."""
    lines = list[str]()
    try:
        if not plan.discards:
            with restoring.explaining_safety():
                lines += _keep(subject, safety, {*plan.replaced, *interrupted.paths})
            restoring.complete(subject)
            restore_notes.conclude(subject, is_done=True, only=interrupted.paths)
            restoring.forget(subject)
            return [*lines, f"the interrupted restore of {interrupted.snapshot} is completed"]
    except (ClusterError, OSError) as error:
        if not isinstance(error, restore_notes.Unfinishable) and not room.lacks_space(error):
            raise
    if asked and (others := {*interrupted.paths} - {*plan.places}):
        raise ClusterError(f"an interrupted restore may have replaced {min(others)} too; restore without --disk")
    restore_notes.mix(subject, plan.places)
    restoring.forget(subject)
    return lines


def _sources(subject: Subject, paths: Collection[str]) -> list[Source]:
    (datastore,) = subject.mounts
    return [Source(each, datastore) for each in sorted(paths) if is_file(subject.original(each))]


def _title(subject: Subject) -> str:
    return str(subject.original().relative_to(*subject.mounts.values()))


def _keep(subject: Subject, name: str, replaced: Collection[str]) -> list[str]:
    """Makes a snapshot of the directory. If that fails, for example for too many files, the snapshot gets only those
    that are replaced, because the others stay anyway."""
    with suppress(ClusterError, OSError):
        return take(subject, name, None)
    if not (sources := _sources(subject, replaced)):
        return []
    with closing(Draft(subject, sources, name, None)) as draft:
        draft.prepare(sources)
        draft.finish(sources)
        return [*draft.commit(_title(subject), "each file"), "it has only the files that are replaced"]
