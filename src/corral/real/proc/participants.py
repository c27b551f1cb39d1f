"""The list of participants: processes that may have outlived an earlier corrald (docs/internals/design/processes.md).

The list is a text file. Each participant holds a shared flock on it, through its own open file description, from before
its line is written until its process ends. A line is `pid start boot_id`, preceded by a space, or by `-` after an
orderly leave. A process that gets the exclusive lock knows that no participant runs. It empties the
file unless a listed process has left a write under way (disk/marks.py).
"""

import errno
import fcntl
import os
from typing import Final, final

from corral.base.world import ProcessId
from corral.real.disk import marks
from corral.real.fork import owned_by
from corral.real.reserve import spending

_LEFT: Final = "-"


@final
class RealRegistration:
    """Holds the shared lock for as long as the process lives. No other process shares its open file description."""

    def __init__(self, fd: int, path: str, offset: int) -> None:
        self._fd = fd
        self._path = path
        self._offset = offset
        owned_by(self)

    def own_descriptors(self) -> list[int]:
        return [self._fd] if self._fd >= 0 else []

    def release(self) -> None:
        """Leaves in order: marks the line as left and releases the lock."""
        if self._fd < 0:
            return
        fd, self._fd = self._fd, -1
        try:
            os.pwrite(fd, _LEFT.encode(), self._offset)  # our lock prevents that the file was emptied
            os.fdatasync(fd)
        except OSError:
            pass  # harmless: a starting corrald may kill this process although it has left
        finally:
            os.close(fd)


def register_participant(path: str, me: ProcessId) -> RealRegistration | None:
    """Enters a process in the file of participants. Returns None if a starting corrald holds the exclusive lock; the
    caller then tries again."""
    return spending(os.path.dirname(path), lambda: _register(path, me))


def _register(path: str, me: ProcessId) -> RealRegistration | None:
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        try:
            fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(fd)
            return None
        if not _still_named(fd, path):
            os.close(fd)
            return None
        # A line begins with its own newline, because a full disk may have left the beginning of an earlier line.
        line = f"\n {me.pid} {me.start} {me.boot_id}\n".encode()
        append = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC)
        try:
            if os.write(append, line) != len(line):
                raise OSError(errno.ENOSPC, f"{path} cannot be written: free space in the state directory")
            offset = os.lseek(append, 0, os.SEEK_CUR) - len(line) + 1
            os.fsync(append)
        finally:
            os.close(append)
        _sync_directory_of(path)
        return RealRegistration(fd, path, offset)
    except OSError:
        os.close(fd)
        raise


def surviving_participants(path: str, boot_id: str) -> list[ProcessId] | None:
    """Returns the process of every line that still counts. If no participant holds the lock, those are the ones with a
    mark. Returns None if there is none of them either; then the file is emptied."""
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return _listed(fd)
        if not _still_named(fd, path):
            return []  # another process has replaced the file: the caller asks again
        if writing := marks.marked([process for process in _listed(fd) if process.boot_id == boot_id]):
            return writing
        os.ftruncate(fd, 0)
        os.fsync(fd)
        return None
    finally:
        os.close(fd)


def _listed(fd: int) -> list[ProcessId]:
    """Reads the whole file. It may be long, because it is emptied only when a corrald starts."""
    with open(fd, "rb", closefd=False) as file:
        return parse_lines(file.read())


def parse_lines(content: bytes) -> list[ProcessId]:
    """The listed processes. Only our own uid writes this file,
    so an invalid line was torn by a crash; it is ignored."""
    found: list[ProcessId] = []
    for line in content.decode("ascii", "replace").split("\n"):
        if line.startswith(_LEFT):
            continue
        words = line.split()
        if len(words) == 3 and _is_number(words[0], 9) and _is_number(words[1], 19) and len(words[2]) <= 64:
            found.append(ProcessId(int(words[0]), int(words[1]), words[2]))
    return list(dict.fromkeys(found))


def _is_number(word: str, digits: int) -> bool:
    return word.isascii() and word.isdecimal() and len(word) <= digits


def _still_named(fd: int, path: str) -> bool:
    try:
        named = os.stat(path)
    except FileNotFoundError:
        return False
    mine = os.fstat(fd)
    return (named.st_dev, named.st_ino) == (mine.st_dev, mine.st_ino)


def _sync_directory_of(path: str) -> None:
    fd = os.open(os.path.dirname(path) or ".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
