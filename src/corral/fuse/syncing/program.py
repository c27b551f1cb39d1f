"""The three processes of a dirty block (docs/internals/design/fuse/sync.md).

    python -I -S program.py MOUNTPOINT CONNECTION FILE CHANNEL

The *server* answers the FUSE connection of a hidden file with one page. The *holder* has a loop device on that file
open, and keeps the page of the device dirty. So each sync(2) of the host sends a WRITE to the server, and waits for the
reply. The *spare* only keeps the connection open. The holder prints the number of the device, the pid of the server and
its own, or the reason why there is no device.

  FUSE-53  A WRITE of the dirty block succeeds only after the page is dirty again, and the mount has then confirmed a
           commit or its orderly end.
  FUSE-54  The server never has the loop device open, and the holder never has the connection.
  FUSE-58  The loss of one process releases no sync before the mount has ended the block, or has died.
  FUSE-60  After a mount has ended without a last commit, each WRITE of its block fails until the unmount.

The last user of a device writes its dirty page. Without FUSE-54, a killed process could wait there for itself, and
every sync(2) of the host would wait behind it. Each mount has these processes, so they import nothing of corral,
which would double their memory.
"""

import errno
import fcntl
import mmap
import os
import select
import signal
import stat
import struct
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, final

SERVER_NAME: Final = "corral-sync"
HOLDER_NAME: Final = "corral-loop"
SPARE_NAME: Final = "corral-spare"
LOOP_CONTROL: Final = "/dev/loop-control"
SIZE: Final = mmap.PAGESIZE

QUESTION: Final = struct.Struct("=Q")  # The server asks for a commit with the number of its round.
ANSWER: Final = struct.Struct("=QI")  # The mount answers with that number, and with 0 or an errno.
ENDED: Final = 0  # With this number, the mount reports that it has ended with all changes on the disk.
USER: Final = (1 << 64) - 1  # With this number and a pid in place of the errno, it names a process that may answer.
REPEAT_S: Final = 0.05  # A question is repeated, because the process that has read it may have ended.
LINGER_S: Final = 2.0  # For so long after ENDED, the server answers the writes of the unmount.
DIRTY: Final = b"!"  # The holder dirties the page, and returns this byte.
LOOK: Final = b"?"  # It returns this byte if the device is still mounted, and ends otherwise.
LOOK_S: Final = 0.5  # After a failure the holder looks for the unmount at this interval.
ATTACH_TRIES: Final = 100  # Other programs may take each free device first.

_LOOP_SET_FD: Final = 0x4C00
_LOOP_SET_STATUS64: Final = 0x4C04
_LOOP_CONFIGURE: Final = 0x4C0A  # Linux has it since 5.8.
_LOOP_CTL_GET_FREE: Final = 0x4C82
_LO_FLAGS_AUTOCLEAR: Final = 4
_LOOP_INFO: Final = struct.Struct("=52xI64s112x")  # These are lo_flags and lo_file_name of struct loop_info64.
_LOOP_CONFIG: Final = struct.Struct("=II232s64x")  # These are fd, block_size and info of struct loop_config.

# These are the parts of <linux/fuse.h> that one file with a fixed content needs.
_FORGET: Final = 2
_GETATTR: Final = 3
_OPEN: Final = 14
_READ: Final = 15
_WRITE: Final = 16
_RELEASE: Final = 18
_INTERRUPT: Final = 36
_BATCH_FORGET: Final = 42
_FOPEN_DIRECT_IO: Final = 1
_IN_HEADER: Final = struct.Struct("=4xIQ24x")  # These are opcode and unique.
_READ_IN: Final = struct.Struct("=8xQI20x")  # These are offset and size. A write begins in the same way.
_OUT_HEADER: Final = struct.Struct("=IiQ")
_ATTR_OUT: Final = struct.Struct("=Q8xQQ44xII20x")  # These are attr_valid, ino, size, mode and nlink.
_OPEN_OUT: Final = struct.Struct("=8xI4x")
_WRITE_OUT: Final = struct.Struct("=I4x")
_FIXED_REPLIES: Final = {
    _GETATTR: _ATTR_OUT.pack(1 << 30, 1, SIZE, stat.S_IFREG, 1),
    _OPEN: _OPEN_OUT.pack(_FOPEN_DIRECT_IO),
    _RELEASE: b"",
}
_BUFFER: Final = SIZE + (1 << 16)


@final
class Server:
    """Answers the writes in rounds. A round has the holder dirty the page, and then asks the mount for a commit. Writes
    that arrive meanwhile wait for the next round. Without a holder no round ends, until the mount ends the block.

    A killed process keeps the channel open while one of its threads waits in the kernel, perhaps for this block. So the
    block also ends when a write waits and all processes that may answer have died."""

    def __init__(self, connection: int, channel: int, to_holder: int, from_holder: int, to_spare: int) -> None:
        self._connection: Final = connection
        self._channel: Final = channel
        self._to_holder: Final = to_holder
        self._from_holder: Final = from_holder
        self._to_spare: Final = to_spare
        self._readers: Final[dict[int, Callable[[], None]]] = {
            connection: self._request, channel: self._answer, from_holder: self._dirtied,
        }  # fmt: skip
        self._next: list[tuple[int, int]] = []  # These two have the number and the size of each write that waits.
        self._round: list[tuple[int, int]] = []
        self._users: list[int] = []
        self._number = ENDED
        self._is_asking = False
        self._is_abandoned = False  # The channel has closed without ENDED.
        self._ends_at = 0.0

    def run(self) -> None:
        """Returns when the mount has ended the block, or has died."""
        while self._connection in self._readers and not (self._is_abandoned or 0 < self._ends_at < time.monotonic()):
            timeout = REPEAT_S if self._round or self._ends_at else None
            ready, _, _ = select.select(list(self._readers), [], [], timeout)
            for fd in ready:
                if fd in self._readers:
                    self._readers[fd]()
            if self._ends_at:
                self._finish(self._round + self._next, 0)
                self._next = []
            elif not ready and self._users and not any(map(_lives, self._users)):
                return
            elif self._is_asking and not ready:
                self._ask()
            elif self._next and not self._round:
                self._round, self._next = self._next, []
                with suppress(BrokenPipeError):
                    os.write(self._to_holder, DIRTY)

    def fail_until_unmount(self) -> None:
        """Fails each write, unless the mount has ended well (FUSE-60). The end of the connection would fail only one
        write, and each later syncfs(2) would find a clean page and succeed.

        The page is dirtied only once in a round. A sync that finds it dirty and being written waits with its lock, so
        the holder would then wait for the end of that round."""
        is_dirty = not self._round or self._is_asking
        if self._ends_at or not (is_dirty or self._holder_answers()):
            return
        self._finish(self._round, errno.EIO)
        while self._connection in self._readers and self._holder_obeys(LOOK):
            if not self._next:
                if select.select([self._connection], [], [], LOOK_S)[0]:
                    self._request()
            elif self._holder_obeys(DIRTY):
                self._finish(self._next, errno.EIO)
                self._next = []
            else:
                return

    def _holder_obeys(self, order: bytes) -> bool:
        with suppress(BrokenPipeError):
            os.write(self._to_holder, order)
        return self._holder_answers()

    def _holder_answers(self) -> bool:
        """The wait has a limit. No mount continues a stopped holder now, and after the unmount its look can wait for a
        sync that waits for this server."""
        return bool(select.select([self._from_holder], [], [], LINGER_S)[0] and os.read(self._from_holder, 1))

    def _request(self) -> None:
        try:
            request = os.read(self._connection, _BUFFER)
        except BlockingIOError, FileNotFoundError:  # Its caller has been killed.
            return
        except OSError:  # The loop device has released the file.
            del self._readers[self._connection]
            return
        opcode, unique = _IN_HEADER.unpack_from(request)
        if opcode in (_READ, _WRITE):
            offset, size = _READ_IN.unpack_from(request, _IN_HEADER.size)
            if opcode == _WRITE:
                self._next.append((unique, size))
            else:
                self._reply(unique, 0, bytes(SIZE)[offset : offset + size])
        elif opcode in _FIXED_REPLIES:
            self._reply(unique, 0, _FIXED_REPLIES[opcode])
        elif opcode not in (_FORGET, _BATCH_FORGET, _INTERRUPT):
            self._reply(unique, errno.ENOSYS, b"")

    def _dirtied(self) -> None:
        if not os.read(self._from_holder, 1):
            del self._readers[self._from_holder]
        elif not self._ends_at:
            self._number, self._is_asking = self._number + 1, True
            self._ask()

    def _ask(self) -> None:
        with suppress(OSError):  # The queue is full of this question, or `_answer` finds the end.
            os.write(self._channel, QUESTION.pack(self._number))

    def _answer(self) -> None:
        try:
            answer = os.read(self._channel, ANSWER.size)
        except ConnectionResetError:  # Questions were left unread. The next call returns the last answers.
            return
        if not answer:
            self._is_abandoned = True
            return
        number, error = ANSWER.unpack(answer)
        if number == ENDED:
            self._ends_at = time.monotonic() + LINGER_S
            del self._readers[self._channel]
            os.close(self._to_holder)
        elif number == USER:
            self._users = [*filter(_lives, self._users), error]
            with suppress(OSError):  # The spare is lost or stopped.
                os.write(self._to_spare, answer)
        elif self._is_asking and number == self._number:
            self._finish(self._round, error)

    def _finish(self, writes: list[tuple[int, int]], error: int) -> None:
        for unique, size in writes:
            self._reply(unique, error, b"" if error else _WRITE_OUT.pack(size))
        self._round, self._is_asking = [], False

    def _reply(self, unique: int, error: int, payload: bytes) -> None:
        with suppress(OSError):  # Its caller has been killed, or the connection has ended.
            os.write(self._connection, _OUT_HEADER.pack(_OUT_HEADER.size + len(payload), -error, unique) + payload)


def serve(connection: int, channel: int, to_holder: int, from_holder: int) -> None:
    from_server, to_spare = os.pipe()
    os.set_blocking(to_spare, False)
    spare = _fork(SPARE_NAME, (to_spare, to_holder, from_holder), lambda: outlast(channel, from_server))
    os.close(from_server)
    server = Server(connection, channel, to_holder, from_holder, to_spare)
    server.run()
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # At a shutdown, systemd waits for all processes before it unmounts.
    server.fail_until_unmount()
    os.kill(spare, signal.SIGKILL)  # It may be stopped.


def outlast(channel: int, from_server: int) -> None:
    """Returns when the server is lost and the block has ended (FUSE-58). Without a connection, a write would fail at
    once and leave the page clean, so that the next sync would succeed without a commit."""
    users: list[int] = []
    while named := os.read(from_server, ANSWER.size):
        users = [*filter(_lives, users), ANSWER.unpack(named)[1]]
    ended = select.poll()
    ended.register(channel, select.POLLHUP)
    while not ended.poll(REPEAT_S * 1000) and any(map(_lives, users)):
        pass


def _lives(pid: int) -> bool:
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            return file.read().rpartition(b")")[2].split()[0] not in (b"Z", b"X")
    except OSError as error:
        return error.errno not in (errno.ENOENT, errno.ESRCH)


def attach(file: int, mountpoint: str) -> int:
    """Returns a descriptor of a new loop device on a file. The device vanishes with its last user. Raises OSError."""
    info = _LOOP_INFO.pack(_LO_FLAGS_AUTOCLEAR, b"sync of " + os.fsencode(mountpoint))  # The kernel cuts the name.
    with open(LOOP_CONTROL, "rb") as control, open(f"/proc/self/fd/{file}", "r+b", buffering=0) as backing:
        for _ in range(ATTACH_TRIES):
            device = os.open(f"/dev/loop{fcntl.ioctl(control, _LOOP_CTL_GET_FREE)}", os.O_RDWR)
            try:
                _configure(device, backing.fileno(), info)
            except OSError as error:
                os.close(device)
                if error.errno != errno.EBUSY:
                    raise
            else:
                return device
    raise OSError(errno.EBUSY, "other programs take each free loop device")


def _configure(device: int, backing: int, info: bytes) -> None:
    """With a sector of one page, no program can change the size of the blocks, which would drop the dirty page."""
    try:
        fcntl.ioctl(device, _LOOP_CONFIGURE, _LOOP_CONFIG.pack(backing, SIZE, info))
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        fcntl.ioctl(device, _LOOP_SET_FD, backing)
        fcntl.ioctl(device, _LOOP_SET_STATUS64, info)


def hold(file: int, mountpoint: str, server: int, from_server: int, to_server: int) -> None:
    try:
        device = attach(file, mountpoint)
        os.pwrite(device, bytes(SIZE), 0)
    except OSError as error:
        os.write(1, os.fsencode(f"{error.filename or 'the loop device'}: {error.strerror}"))
        return
    os.write(1, b"%d %d %d" % (os.fstat(device).st_rdev, server, os.getpid()))
    os.close(1)
    os.close(file)
    with suppress(BrokenPipeError):
        while (order := os.read(from_server, 1)) == DIRTY or (order == LOOK and _awaits_unmount(device)):
            if order == DIRTY:
                os.pwrite(device, bytes(SIZE), 0)
            os.write(to_server, order)
    os.close(to_server)  # The exit writes the page, and waits for the server.


def _awaits_unmount(device: int) -> bool:
    """Returns whether the device is mounted, and these processes are in the mount namespace of process 1. They must
    not stay in another one, which may be unmounted only by the end of its last process."""
    try:
        if os.path.samefile("/proc/1/ns/mnt", "/proc/self/ns/mnt"):
            os.close(os.open(f"/proc/self/fd/{device}", os.O_RDONLY | os.O_EXCL))
    except OSError as error:
        return error.errno == errno.EBUSY
    return False


def _fork(name: str, unused: tuple[int, ...], body: Callable[[], None]) -> int:
    if pid := os.fork():
        return pid
    for fd in unused:
        os.close(fd)
    with open("/proc/self/comm", "w") as comm:
        comm.write(name)
    body()
    sys.exit()


def main() -> None:
    """The processes ignore the signals of a shutdown, because the mount still commits then. They end with it."""
    mountpoint, (connection, file, channel) = sys.argv[1], map(int, sys.argv[2:])
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    (from_server, to_holder), (from_holder, to_server) = os.pipe(), os.pipe()
    of_server, of_holder = (connection, channel, to_holder, from_holder), (file, from_server, to_server)
    server = _fork(SERVER_NAME, (1, *of_holder), lambda: serve(*of_server))
    for fd in of_server:  # FUSE-54
        os.close(fd)
    _fork(HOLDER_NAME, (), lambda: hold(file, mountpoint, server, from_server, to_server))


if __name__ == "__main__":
    main()
