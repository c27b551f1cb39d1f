"""Makes the snapshots of a directory. All functions block, and raise ClusterError and OSError."""

import hashlib
import os
import signal
import stat
import struct
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Final

from corral import Clone, ClusterError
from corral.real import syscalls
from corral.snapshots import restore_notes, restoring, retention
from corral.snapshots.draft import DEPTH_MAX, FILES_MAX, Draft, Inventory, Source
from corral.snapshots.manifest import Consistency, Manifest
from corral.snapshots.paths import exists, is_dir
from corral.snapshots.restore_notes import HIDDEN, Exchange, Outcome
from corral.snapshots.restore_phases import NEXT, Next
from corral.snapshots.subject import GUEST, MIXED, OF_CORRAL, Subject

COMMAND_S: Final = 300
AFTER_S: Final = 600  # The command of --after begins at most this long after that of --before.
CATCH_UP_S: Final = 1
HOLD_S: Final = 2.0  # Without --before, the last step keeps writers waiting for at most this long.
ATTEMPTS_S: Final = 20  # A step is repeated for this time while programs change the names in the directory.
MOUNT_ROOT: Final = 0x2000  # This is an attribute of statx(2).
POLL_S: Final = 0.005  # A guest may stand still meanwhile.
OMITTED_MAX: Final = 20  # A manifest names this number of entries that it leaves out, and counts the others.
SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
MIXES: Final = "each file has its own moment, because the mount on this host has version 0.5.0; upgrade it"
WHOLE: Final = ("undone", "done")
STATES: Final[dict[Next, Outcome | None]] = {Next.NOTHING: None, Next.DROP: "undone", Next.CLOSE: "done"}


def subject_of(path: str, mounts: Mapping[str, str]) -> Subject:
    """Returns the subject of a directory on one of these datastores. The directory need not exist."""
    base = Path(os.path.realpath(path))
    found = [(mountpoint, name) for name, mountpoint in mounts.items() if base.is_relative_to(mountpoint)]
    if not found:
        raise ClusterError(f"{path} is on no datastore that works on this host; see `corral datastore list`")
    mountpoint, datastore = max(found)
    if not (relative := base.relative_to(mountpoint)).parts or relative.parts[0] in OF_CORRAL:
        raise ClusterError(f"{path} is a whole datastore, or belongs to corral; name a directory of images")
    if os.fsencode(relative).decode(errors="replace") != str(relative):
        raise ClusterError(f"the path {str(base)!a} is no UTF-8; rename that directory")
    key = f"directory-{hashlib.sha256(os.fsencode(relative)).hexdigest()[:32]}"
    return Subject(key, {datastore: mountpoint}, relative)


def inventory_of(subject: Subject, restore_id: str = "") -> Inventory:
    """The clones of the restore `restore_id` do not count."""
    (datastore,), top, waiting = subject.mounts, subject.original(), [""]
    device, sources, omitted, count = top.stat().st_dev, list[Source](), list[str](), 0
    inodes, entries = dict[str, int](), dict[int, dict[str, int]]()
    while waiting:
        path, kind = waiting.pop(), ""
        above, name = os.path.split(path)
        try:
            status = (top / path).lstat()
        except FileNotFoundError:
            if not path:
                raise
            entries[inodes[above]].pop(name, None)  # A program has just removed it.
            continue
        if path.count("/") >= DEPTH_MAX:
            raise ClusterError(f"it has more than {DEPTH_MAX} levels below {path.partition('/')[0]!a}; move those away")
        inodes[path] = status.st_ino
        differs = path and status.st_dev == device and entries[inodes[above]].get(name) != status.st_ino
        if differs and not _is_mount_point(top / path):
            entries[inodes[above]][name] = status.st_ino  # A program has just replaced it.
        if status.st_dev != device:
            kind = "mount"
        elif stat.S_ISDIR(status.st_mode):
            names = entries[status.st_ino] = {each.name: each.inode() for each in os.scandir(top / path)}
            waiting += (os.path.join(path, each) for each in sorted(names, reverse=True))
            kind = "empty directory" if path and not names else ""
        elif not stat.S_ISREG(status.st_mode):
            kind = "link" if stat.S_ISLNK(status.st_mode) else "special file"
        elif not (restore_id and name.startswith(HIDDEN + restore_id)):
            sources.append(Source(path, datastore))
        if len(sources) > FILES_MAX:
            raise ClusterError(f"it has more than {FILES_MAX} files; name the directory of one guest")
        if kind and (count := count + 1) <= OMITTED_MAX:
            omitted.append(f"{kind} {path if path.isprintable() else ascii(path)}")
    omitted += [f"{count - OMITTED_MAX} further entries"] if count > OMITTED_MAX else []
    return Inventory(sorted(sources), omitted, inodes, entries)


def _is_mount_point(path: Path) -> bool:
    """`os.path.ismount` misses a bind mount within one filesystem."""
    with suppress(FileNotFoundError):
        found = syscalls.statx(syscalls.AT_FDCWD, os.fsencode(path), syscalls.AT_SYMLINK_NOFOLLOW, 0)
        return bool(struct.unpack_from("=8xQ", found)[0] & MOUNT_ROOT)
    return False


def sources_of(subject: Subject) -> list[Source]:
    return inventory_of(subject).sources


def _wait(option: str, shell: subprocess.Popen[bytes], interruptions: Sequence[int] = ()) -> None:
    """Waits for the command of `option`, and raises ClusterError if it fails. After COMMAND_S, or when a signal appears
    in `interruptions`, its process group is killed, so that no child acts after the next command."""
    deadline = time.monotonic() + COMMAND_S
    with shell:
        while shell.poll() is None and not interruptions and time.monotonic() < deadline:
            time.sleep(POLL_S)
        if (status := shell.returncode) is None or interruptions:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
    if interruptions:
        raise KeyboardInterrupt
    if status is None:
        raise ClusterError(f"the command of {option} has not ended in {COMMAND_S} s")
    if status:
        raise ClusterError(f"the command of {option} has failed with the status {status}")


@contextmanager
def _noting_signals() -> Iterator[list[int]]:
    """Yields a list that collects the signals which arrive within the block. They raise no KeyboardInterrupt there,
    because an exception inside Popen could leave a child process that nothing ends."""
    arrived: list[int] = []
    handlers = {number: signal.signal(number, lambda got, _: arrived.append(got)) for number in SIGNALS}
    try:
        yield arrived
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)


@contextmanager
def _between(before: str, after: str) -> Iterator[None]:
    """Runs the shell commands `before` and `after` around the block. A separate shell waits on a pipe to run `after`.
    So that command also runs if this process hangs for AFTER_S, or if it is killed and `before` has ended."""
    if not before and not after:
        yield
        return
    script, deadline = f'timeout {AFTER_S} head -n 1 >/dev/null; exec sh -c "$0"', time.monotonic() + AFTER_S
    waiting = subprocess.Popen(["sh", "-c", script, after], 0, stdin=subprocess.PIPE, stdout=2, start_new_session=True)
    assert waiting.stdin is not None
    try:
        with _noting_signals() as arrived:
            # Only the outer shell keeps the pipe, because the command may leave a child behind.
            keeping = ["sh", "-c", '(exec sh -c "$0" >&2); exit $?', before]
            first = subprocess.Popen(keeping, stdout=waiting.stdin, start_new_session=True)
            _wait("--before", first, arrived)
        yield
        if time.monotonic() > deadline:
            raise ClusterError(f"the last step has taken {AFTER_S} s, so --after has not waited for it")
    finally:
        with _noting_signals():  # No signal ends this command, because it probably continues a guest.
            with suppress(BrokenPipeError), waiting.stdin:
                waiting.stdin.write(b"\n")
            _wait("--after", waiting)


def _repeated(subject: Subject, step: Callable[[Inventory], bool | None]) -> Inventory:
    """Runs a step on a new inventory, which it returns. It repeats that if the step returns False or misses a file."""
    deadline = time.monotonic() + ATTEMPTS_S
    while time.monotonic() < deadline:
        with suppress(FileNotFoundError):
            if step(found := inventory_of(subject)) is not False:
                return found
        if not is_dir(subject.original()):
            raise ClusterError("a program has just removed it")
    raise ClusterError(
        f"programs have created, renamed or removed files in it, or changed their attributes, during each attempt for "
        f"{ATTEMPTS_S} s; pause them with --before and --after"
    )


def take(subject: Subject, name: str, rule: retention.Rule | None, before: str = "", after: str = "") -> list[str]:
    series = retention.series_of(rule, subject.generation()) if rule else ""
    consistency: Consistency = "commands" if before else "crash"
    if len((first := _repeated(subject, lambda _: None)).entries) > Clone.DIRECTORIES_MAX:
        raise ClusterError(f"it has more than {Clone.DIRECTORIES_MAX} directories; name the directory of one guest")
    with closing(Draft(subject, first.sources, name, rule, series)) as draft:
        _repeated(subject, lambda it: draft.prepare(it.sources))
        with _between(before, after):
            if before:
                _repeated(subject, lambda it: draft.prepare(it.sources, CATCH_UP_S))
            try:
                last = _repeated(subject, lambda it: draft.finish_together(it, None if before else HOLD_S))
            except NotImplementedError:
                draft.finish((last := inventory_of(subject)).sources)
                consistency = "commands" if before else "each file"
        (mountpoint,) = subject.mounts.values()
        path = str(subject.original().relative_to(mountpoint))
        return draft.commit(path, consistency, None, last.omitted) + ([MIXES] if consistency == "each file" else [])


def of_earlier(subject: Subject, snapshots: Sequence[Manifest]) -> set[str]:
    """Returns the ids of the snapshots that belong to another directory than the one that has the path now. Version
    0.4.0 has noted no generation, so its snapshots count only if they precede such a one."""
    present = ""
    with suppress(ClusterError, OSError):  # There may be no directory.
        present = subject.generation() if any(each.generation for each in snapshots) else ""
    last = max((each.time for each in snapshots if present and each.generation not in ("", present)), default=-1)
    return {each.id for each in snapshots if each.time <= last and each.generation != present}


# --- interrupted restores


def _state_of_files(subject: Subject) -> Outcome | None:
    """Returns the state in which an interrupted restore has left the files, or None if there is no such restore."""
    if restore_notes.is_mixed(subject):
        return "mixed"
    return STATES.get(NEXT[restore_notes.progress(subject).phase].late, "mixed")


def left_as(subject: Subject) -> Outcome | None:
    """Returns the state of a directory whose restore no process continues, and otherwise None. This needs no lock."""
    is_abandoned = not subject.key.startswith(GUEST) and restore_notes.notes(subject) and not subject.is_busy()
    return _state_of_files(subject) if is_abandoned else None


def is_being_restored(subject: Subject) -> bool:
    return restore_notes.is_mixed(subject) or (bool(restore_notes.notes(subject)) and left_as(subject) not in WHOLE)


def lock(subject: Subject) -> bool:
    """Locks a directory, and calls `end_whole`."""
    subject.lock(subject.mounts)
    return end_whole(subject)


def end_whole(subject: Subject) -> bool:
    """Ends an interrupted restore that has replaced no file or all of them. That changes no file which a guest may have
    used since. Returns whether the directory has one state. The caller has the lock."""
    if (state := _state_of_files(subject)) in WHOLE:
        restore_notes.conclude(subject, is_done=state == "done")
        restoring.forget(subject)
    return state != "mixed"


def create(subject: Subject, name: str, rule: retention.Rule | None, before: str, after: str) -> list[str]:
    """Makes a snapshot. The shell commands `before` and `after` run around its last step, and `after` also follows a
    failure of that step or of `before`. There is no snapshot if either fails."""
    if not is_dir(subject.original()):
        raise ClusterError("it is no directory")
    if not lock(subject):
        mixed = (place / MIXED for _, place in subject.places() if exists(place / MIXED))
        notes = " ".join(map(str, (*restore_notes.notes(subject), *mixed, *subject.restore_markers())))
        has_left = isinstance(restore_notes.progress(subject).note, Exchange)  # Only the note can fill those places.
        other = "" if has_left else f", or accept its files as they are by removing {notes}"
        raise ClusterError(f"a restore of it was interrupted; repeat `corral snapshot restore`{other}")
    earlier = of_earlier(subject, snapshots := subject.listing().snapshots)
    remark = (
        f"the other snapshots of this path belong to an earlier directory ({len(earlier)}); see `corral snapshot list`"
    )
    return take(subject, name, rule, before, after) + ([remark] if 0 < len(earlier) == len(snapshots) else [])
