"""Both ends of `corral gfs clone` (docs/internals/format/mounts.md). CorralPlugin.pm uses MARK too.

Only copy_file_range(2) brings two open files to a mount, and the kernel cuts its length. So the ioctl MARK first marks
the target, and a copy of one byte then clones the whole source. The kernel copies that byte itself if the mount does
not know the mark, and reports no difference. So the same ioctl afterwards returns whether the mount has made a clone.
After the ioctl PREPARE, such a copy only prepares the clone. The ioctl TOGETHER finishes several clones at one moment.
It names their handles, so only root may use it.
"""

import errno
import fcntl
import os
import stat
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any, Final, Self, final

import msgspec

from corral.api.gfs import CLONE_MIN, Cloning, WholeCloning
from corral.api.moments import CloningTogether, Moment, Together, digest_of
from corral.base.errors import ClusterError, OutOfRange, TimedOut
from corral.base.time import from_seconds
from corral.fuse.ioctl.differences import TICKET
from corral.fuse.ioctl.framing import CAUSES, Ioctl, unpack
from corral.fuse.restart.ledger import CLONED, CLONING, PREPARING, UNPREPARED, Ledger
from corral.real import syscalls
from corral.real.permissions import Permissions, new_mode_in

SIZE: Final = 512
COMMAND: Final = 2 << 30 | SIZE << 16 | ord("j") << 8 | 5  # _IOR('j', 5, char[512])
MARK: Final = ord("j") << 8 | 7  # _IO('j', 7)
PREPARE: Final = ord("j") << 8 | 8  # _IO('j', 8)
EXCLUSIVE: Final = Ioctl(9, 64)
TOGETHER: Final = Ioctl(21, 16000)
UNSHARED: Final = errno.EPROTO  # It stands for EOPNOTSUPP, after which the kernel would copy. COMMAND has the reason.
CHANGED: Final = (
    "a program has changed it meanwhile, and this mount cannot clone it at one moment; pause the program that `corral "
    "gfs openers` names"
)
NOT_ASKED: Final = "the kernel passes no request to copy on to this mount; unmount it, mount it again, then repeat"


async def serve(filesystem: Cloning, *, kernel_asks: bool) -> bytes:
    """Answers COMMAND with the reason why no block would be shared, or with spaces. `kernel_asks`: a request to copy
    has reached this process. A kernel sends none any more after an earlier process has answered one with ENOSYS."""
    reason = "" if kernel_asks else NOT_ASKED
    try:
        if kernel_asks:
            await filesystem.enable_clones()
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        reason = error.strerror or str(error)
    return reason.encode()[:SIZE].ljust(SIZE)


def serve_mark(ledger: Ledger, target: int, command: int) -> bool:
    """Serves MARK or PREPARE, and returns the result of the last copy of that kind."""
    result = ledger.has_mark(target, CLONED if command == MARK else UNPREPARED)
    ledger.mark(target, PREPARING | UNPREPARED, False)
    ledger.mark(target, CLONING if command == MARK else CLONING | PREPARING)
    return result


async def serve_copy(filesystem: WholeCloning, ledger: Ledger, source: int, target: int, *, kill_suidgid: bool) -> int:
    """Serves a copy into a marked file, and returns its count. The kernel refuses more than it has asked for."""
    try:
        if ledger.has_mark(target, PREPARING):
            ledger.mark(target, UNPREPARED, not await filesystem.prepare_whole(source, target))
            return 0
        size = await filesystem.clone_whole(source, target, kill_suidgid=kill_suidgid)
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        raise OSError(UNSHARED, error.strerror) from None
    ledger.mark(target, CLONED)
    return min(1, size)


async def serve_together(filesystem: object, request: bytes) -> bytes:
    if not isinstance(filesystem, CloningTogether):
        raise OSError(errno.ENOSYS, "this filesystem cannot share blocks")
    return TOGETHER.pack(await filesystem.clone_together(unpack(request, Together)))


async def serve_exclusive(filesystem: WholeCloning, handle: int, request: bytes) -> bytes:
    offset = unpack(request, Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)])
    return EXCLUSIVE.pack(await filesystem.exclusive_bytes(handle, offset))


def exclusive_bytes(path: str | os.PathLike[str]) -> int:
    """Returns the bytes of data that a file on a mount shares with no other file, and that its removal would free. The
    time grows with the number of its extents. Raises ClusterError."""
    total = offset = 0
    try:
        with open(path, "rb", buffering=0) as file:
            while True:
                reply = bytes(EXCLUSIVE.call(file.fileno(), EXCLUSIVE.pack(offset)))
                counted, offset = unpack(reply, tuple[int, int])
                total += int(counted)
                if not offset:
                    return total
    except OSError as error:
        raise ClusterError(f"{path}: {CAUSES.get(error.errno or 0, error.strerror)}") from None


def clone(source: Path, target: Path) -> int:
    """Makes the new file `target` with the permissions of `source` and its content of one moment, durably, and returns
    its size. Both lie on one mount of corral. Raises ClusterError, and then leaves no target."""
    with Clone(source, target) as made:
        while not made.prepare():
            pass
        made.finish()
        return made.keep()


@final
class Clone:
    """A clone in three steps, of which only `finish` stops the writers of the source. So the disks of a guest can be
    finished in one short pause. Both paths lie on one mount of corral. All methods block, and raise ClusterError.

    The target appears with `keep`. Without that call, nothing remains after `close` or the end of the process.
    It belongs to the caller, and has the permissions of the source (`Permissions.give`), as far as the umask or the
    default ACL of its directory allows. With `private` it has the mode 600 instead."""

    # One request of `finish_together` has room for these numbers of files and directories.
    FILES_MAX: Final = 256
    DIRECTORIES_MAX: Final = 512

    def __init__(
        self, source: str | os.PathLike[str], target: str | os.PathLike[str], *, private: bool = False
    ) -> None:
        self._is_private: Final = private
        self._source: Final = source
        self._target: Final = target
        self._has_name = self._is_finished = False
        self._size: int | None = None  # This is known after `finish_together`.
        self._files: Final = ExitStack()
        with self._explained(), ExitStack() as files:
            self._reader = os.open(source, os.O_RDONLY | os.O_NONBLOCK)
            files.callback(os.close, self._reader)
            if not stat.S_ISREG(os.fstat(self._reader).st_mode):
                raise OSError(errno.EINVAL, "it is not a regular file; `cp -a` clones the files of a directory")
            self._writer = self._create()
            files.callback(os.close, self._writer)
            self._files.push(files.pop_all())

    def _create(self) -> int:
        if os.path.lexists(self._target):
            raise FileExistsError
        try:
            return os.open(Path(self._target).parent, os.O_WRONLY | os.O_TMPFILE, 0o600)
        except OSError as error:
            if error.errno != errno.EOPNOTSUPP:  # Before Linux 6.1, FUSE has no files without a name.
                raise
        writer = os.open(self._target, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        self._has_name = True
        return writer

    @contextmanager
    def _explained(self) -> Iterator[None]:
        try:
            yield
        except FileExistsError:
            raise ClusterError(f"{self._target} exists; remove it first, or choose another name") from None
        except OSError as error:
            reason = error.strerror or error
            raise ClusterError(f"{self._source} cannot be cloned to {self._target}: {reason}") from None

    def prepare(self) -> bool:
        """Shares some blocks of a source that a program on this host is writing, within about a second. Returns True
        when `finish` has little to do, or when further calls would not help. A later call catches up again."""
        with self._explained():
            _mark(self._writer, PREPARE)
            if self._copy_a_byte():  # The mount does not know the mark, so the kernel has copied that byte.
                os.ftruncate(self._writer, 0)
            return not _mark(self._writer, PREPARE)

    def source_status(self) -> os.stat_result:
        """Returns the attributes of the open source, whose path may name another file by now."""
        with self._explained():
            return os.fstat(self._reader)

    def source_fileno(self) -> int:
        """Returns the descriptor of the open source, which is valid until `close`."""
        return self._reader

    def target_status(self) -> os.stat_result:
        with self._explained():
            return os.fstat(self._writer)

    def finish(self) -> None:
        """Gives the clone the content that the source has now."""
        reader, writer = self._reader, self._writer
        with self._explained():
            if os.fstat(reader).st_size:  # The kernel sends no request for an empty file.
                _mark(writer, MARK)
                if not self._copy_a_byte():
                    raise OSError(errno.EAGAIN, "a program has emptied it meanwhile; repeat the command")
                if not _mark(writer, MARK):  # The kernel has not asked the mount.
                    os.ftruncate(writer, 0)
                    _clone_in_ranges(reader, writer)
            else:
                os.ftruncate(writer, 0)
        self._is_finished = True

    @staticmethod
    def finish_together(
        clones: Sequence[Clone], directories: Mapping[int, Mapping[str, int]], limit: float | None = 2.0
    ) -> list[int] | None:
        """Does `finish` for up to 256 clones at one moment, which only root may. Returns the `st_mtime_ns` of each
        source. `directories` has up to 512 inode numbers, each with the inode number of each name in it. If one of
        them has other entries at that moment, nothing is finished, and the result is None.

        Raises TimedOut when changes have waited for `limit` seconds, and the clones can then only be closed. Raises
        NotImplementedError on a mount of version 0.5.0."""
        if not 0 < len(clones) <= Clone.FILES_MAX or len(directories) > Clone.DIRECTORIES_MAX:
            raise OutOfRange(
                f"one moment can have 1 to {Clone.FILES_MAX} files, and up to {Clone.DIRECTORIES_MAX} directories"
            )
        entries = ((up, os.fsencode(name), it) for up, names in directories.items() for name, it in names.items())
        digest, limit_ns = digest_of(entries), 0 if limit is None else max(1, from_seconds(limit))
        try:
            request = TOGETHER.pack(Together([each._handles for each in clones], [*directories], digest, limit_ns))
            moment: Moment = unpack(bytes(TOGETHER.call(clones[0]._writer, request)), Moment)
        except OSError as error:
            if error.errno == errno.ENOTTY:
                raise NotImplementedError("this mount cannot clone several files at one moment") from None
            with clones[0]._explained():
                if error.errno == errno.EOPNOTSUPP:
                    _require_sharing(clones[0]._writer)
            raise ClusterError(f"the files cannot be cloned: {CAUSES.get(error.errno or 0, error.strerror)}") from None
        if moment.slow is not None:
            raise TimedOut(f"the clone of {clones[moment.slow]._source} has kept writers waiting for {limit:g} s")
        for clone, (size, _) in zip(clones, moment.files, strict=bool(moment.files)):
            clone._is_finished, clone._size = True, size
        return [mtime_ns for _, mtime_ns in moment.files] or None

    @cached_property
    def _handles(self) -> tuple[int, int]:
        reader, writer = (unpack(bytes(TICKET.call(each, b"")), Any)[0] for each in (self._reader, self._writer))
        return reader, writer

    def _copy_a_byte(self) -> int:
        """This also shows each mount whether the kernel sends such requests."""
        try:
            return syscalls.copy_file_range(self._reader, self._writer, 1, 0, 0)
        except OSError as error:
            if error.errno == UNSHARED:
                _require_sharing(self._writer)
            raise

    def keep(self) -> int:
        """Gives the finished clone its name, makes it durable, and returns its size."""
        if not self._is_finished:
            raise ClusterError(f"the clone {self._target} is not finished; call `finish` first")
        with self._explained():
            if not self._is_private:
                Permissions.of(self._reader).limited(new_mode_in(Path(self._target).parent)).give(self._writer)
            if not self._has_name:
                # Python follows the link only if it gets a descriptor, which an absolute path then ignores.
                os.link(f"/proc/self/fd/{self._writer}", self._target, src_dir_fd=self._writer)
                self._has_name = True
            os.fsync(self._writer)
            size = os.fstat(self._writer).st_size
            if self._size not in (None, size):  # No request has changed this open file, so its sync reports no loss.
                raise OSError(errno.EIO, "a failure of the mount has emptied the clone; repeat the command")
        self._has_name = False
        return size

    def close(self) -> None:
        if self._has_name:
            self._has_name = False
            with suppress(OSError):
                os.unlink(self._target)
        self._reader = self._writer = -1  # Other files may get these descriptors.
        self._files.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _mark(writer: int, command: int) -> bool:
    """Returns the result of `serve_mark`, or False if the mount does not know the command."""
    try:
        return bool(fcntl.ioctl(writer, command))
    except OSError as error:
        if error.errno != errno.ENOTTY:
            raise
        return False


def _clone_in_ranges(reader: int, writer: int) -> None:
    """The result is right only if the source stays as it is. Each write that follows a `stat` changes the times."""
    before, done = os.fstat(reader), 0
    if before.st_size >= CLONE_MIN:
        _require_sharing(writer)
    while done < before.st_size and (
        count := syscalls.copy_file_range(reader, writer, before.st_size - done, done, done)
    ):
        done += count
    after = os.fstat(reader)
    if (done, after.st_size, after.st_ctime_ns) != (before.st_size, before.st_size, before.st_ctime_ns):
        raise OSError(errno.EBUSY, CHANGED)


def _require_sharing(writer: int) -> None:
    answer = bytearray(SIZE)
    fcntl.ioctl(writer, COMMAND, answer)
    if reason := answer.decode(errors="replace").strip():
        raise OSError(errno.EOPNOTSUPP, reason)
