"""The system calls of the rows. These functions run in a node, and most return the seconds of each operation.

Files stay open until `enter` or `close`, as the image of a running guest does.
"""

import ctypes
import fcntl
import mmap
import os
import random
import struct
import subprocess
import tempfile
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from itertools import count, islice
from math import inf
from pathlib import Path
from time import perf_counter as clock
from time import sleep
from typing import Final, Literal, NamedTuple

from corral.real import syscalls

type Times = list[float]
type Flush = Callable[[int], None]
type Clone = Callable[[int, int], None]

KIB: Final = 1 << 10
MIB: Final = 1 << 20
GIB: Final = 1 << 30
PAGE: Final = 4 * KIB
LUN: Final = "/dev/sda"
DEPTH_MAX: Final = 32
IO_SETUP, IO_GETEVENTS, IO_SUBMIT = 206, 208, 209  # of x86-64
IOCB: Final = struct.Struct("=16xH2xIQQq16x")  # operation, file, buffer, length, offset

node = 0  # The agent sets it.
_files: dict[str, int] = {}
_offsets: dict[tuple[str, Pattern], Iterator[int]] = {}
_libc: Final = ctypes.CDLL(None, use_errno=True)
_numbers: Final = count()
_memory: Final = mmap.mmap(-1, MIB)  # O_DIRECT needs its alignment.
_memory[:] = random.randbytes(MIB)
_data: Final = memoryview(_memory)


def _timed[T](step: Callable[[T], object], items: Iterable[T], seconds: float = inf, pause: float = 0) -> Times:
    """Stops when the items or the seconds are used up, but not before the first step."""
    times, end = [], clock() + seconds
    for item in items:
        began = clock()
        step(item)
        times.append((ended := clock()) - began)
        if ended > end:
            break
        if pause:
            sleep(pause)
    return times


def _opened(path: str, flags: int = 0) -> int:
    if path not in _files:
        _files[path] = os.open(path, os.O_RDWR | os.O_CREAT | flags, 0o644)
    return _files[path]


def _sync_directory(path: str) -> None:
    directory = os.open(path, os.O_RDONLY)
    os.fsync(directory)
    os.close(directory)


# --- preparations ----------------------------------------------------------------------------------------------------


def shell(script: str) -> str:
    """Returns the output. It goes through a file, because a daemon would keep a pipe open."""
    with tempfile.TemporaryFile("w+") as output:
        status = subprocess.call(["sh", "-ec", script], stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        output.seek(0)
        if status:
            raise OSError(f"`{script}` ended with status {status}: {output.read()}")
        return output.read()


def program(script: str, operations: int = 1) -> Times:
    """Each of its operations gets an equal share of the time."""
    return [_timed(shell, [script])[0] / operations] * operations


def put(path: str, text: str) -> None:
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)


def mkdir(*paths: str) -> None:
    for path in paths:
        os.makedirs(path)


def enter(directory: str) -> None:
    """Begins a row. All filesystems get the same random choices."""
    for path in list(_files):
        close(path)
    _offsets.clear()
    random.seed(node)
    os.chdir(directory)


def close(path: str) -> None:
    os.close(_files.pop(path))


def sync() -> None:
    directory = os.open(".", os.O_RDONLY)
    _libc.syncfs(directory)
    os.close(directory)


# --- flushes and clones, of which filesystems.py chooses -------------------------------------------------------------


def commit(file: int) -> None:
    """The change of the times makes the `fsync` commit the journal."""
    os.utime(file)
    os.fsync(file)


def flush_with_lun(file: int) -> None:
    os.fdatasync(file)
    os.fdatasync(_opened(LUN))


def ficlone(source: int, target: int) -> None:
    fcntl.ioctl(target, fcntl.FICLONE, source)


def copy_range(source: int, target: int) -> None:
    offset = 0
    while copied := syscalls.copy_file_range(source, target, GIB, offset, offset):
        offset += copied


# --- images ----------------------------------------------------------------------------------------------------------


class Pattern(NamedTuple):
    """The places of requests. With `fresh`, each request is the first one in its MiB. A later job with the same
    pattern on the same file continues it."""

    order: Literal["random", "sequence", "fresh"]
    size: int
    length: int = PAGE
    first: int = 0

    def offsets(self) -> Iterator[int]:
        places = range(self.first, self.first + self.size, MIB if self.order == "fresh" else self.length)
        if self.order == "random":
            return (random.choice(places) for _ in count())
        return iter(random.sample(places, len(places)) if self.order == "fresh" else places)


def _continued(path: str, pattern: Pattern, most: int | None) -> Iterator[int]:
    if (path, pattern) not in _offsets:
        _offsets[path, pattern] = pattern.offsets()
    return islice(_offsets[path, pattern], most)


def image(path: str, size: int, *, is_thin: bool = True) -> None:
    """Makes an image, and opens it as QEMU does with cache=none."""
    file = _opened(path, os.O_DIRECT)
    if is_thin:
        os.ftruncate(file, size)
    else:
        for offset in range(0, size, MIB):
            os.pwrite(file, _data, offset)
    os.fsync(file)


def guest(
    path: str,
    pattern: Pattern,
    seconds: float = inf,
    *,
    most: int | None = None,
    depth: int = 1,
    reads: bool = False,
    flush: Flush | None = None,
) -> Times:
    """Sends direct requests. The flush follows each `depth` of them."""
    file, offsets = _opened(path, os.O_DIRECT), _continued(path, pattern, most)
    if depth > 1:
        return _queued(file, offsets, seconds, depth, reads, flush)
    transfer, buffers = os.preadv if reads else os.pwritev, [_data[: pattern.length]]

    def step(offset: int) -> None:
        assert transfer(file, buffers, offset) == pattern.length
        if flush:
            flush(file)

    return _timed(step, offsets, seconds)


def _syscall(number: int, *arguments: int) -> int:
    if (result := int(_libc.syscall(number, *map(ctypes.c_long, arguments)))) < 0:
        raise OSError(ctypes.get_errno(), f"system call {number} has failed")
    return result


@cache
def _aio_context() -> int:
    context = ctypes.c_ulong()
    _syscall(IO_SETUP, DEPTH_MAX, ctypes.addressof(context))
    return context.value


def _queued(file: int, offsets: Iterator[int], seconds: float, depth: int, reads: bool, flush: Flush | None) -> Times:
    """Uses native AIO, with a page in each request. Each request gets an equal share of the time."""
    context, data = _aio_context(), ctypes.addressof(ctypes.c_char.from_buffer(_memory))
    blocks, events = ctypes.create_string_buffer(IOCB.size * depth), (ctypes.c_long * 4 * depth)()
    pointers = (ctypes.c_ulong * depth)(*(ctypes.addressof(blocks) + IOCB.size * slot for slot in range(depth)))
    began, flying, done = clock(), 0, 0
    while True:
        batch = list(islice(offsets, depth - flying)) if clock() < began + seconds else []
        for slot, offset in enumerate(batch):
            IOCB.pack_into(blocks, IOCB.size * slot, not reads, file, data + slot * PAGE, PAGE, offset)
        if batch:
            assert _syscall(IO_SUBMIT, context, len(batch), ctypes.addressof(pointers)) == len(batch)
        if not (flying := flying + len(batch)):
            return [(clock() - began) / done] * done
        ended = _syscall(IO_GETEVENTS, context, flying if flush else 1, depth, ctypes.addressof(events), 0)
        assert all(event[2] == PAGE for event in events[:ended]), "a request has failed"
        flying, done = flying - ended, done + ended
        if flush:
            flush(file)


def fill(path: str, seconds: float, unit: int, flush_first: Flush, flush_later: Flush) -> Times:
    """Writes and flushes one page after the other. Only the first write into each unit changes the allocation."""
    file = _opened(path, os.O_DIRECT)

    def step(offset: int) -> None:
        os.pwrite(file, _data[:PAGE], offset)
        (flush_later if offset % unit else flush_first)(file)

    return _timed(step, _continued(path, Pattern("sequence", GIB), None), seconds)


def written_units(path: str) -> int:
    """Returns how many MiB of an image begin with data."""
    file = _opened(path)
    return sum(any(os.pread(file, 16, offset)) for offset in range(0, os.path.getsize(path), MIB))


def clone(source: str, target: str, share: Clone) -> Times:
    def step(_: None) -> None:
        share(_opened(source), _opened(target))
        os.fsync(_files[target])
        close(source)
        close(target)

    return _timed(step, [None])


def take_over(path: str, offset: int, flush: Flush) -> Times:
    """The destination of a migration opens the image and reads its header. Then the guest makes a flushed write."""

    def step(_: None) -> None:
        file = _opened(path, os.O_DIRECT)
        os.preadv(file, [_data[-PAGE:]], 0)
        os.pwrite(file, _data[:PAGE], offset)
        flush(file)

    return _timed(step, [None])


def watch(seconds: float, pause: float) -> Times:
    """Makes the system calls of `ls -l`."""
    return _timed(lambda _: [os.lstat(name) for name in os.listdir()], count(), seconds, pause)


# --- small files -----------------------------------------------------------------------------------------------------


def _new_file(directory: str, size: int, is_durable: bool) -> str:
    name = f"n{node}.{next(_numbers)}"
    file = os.open(f"{directory}/{name}", os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644)
    if size:
        os.write(file, _data[:size])
    if is_durable:
        os.fsync(file)
    os.close(file)
    return name


def create(directory: str, most: int | None, seconds: float = inf, size: int = PAGE, is_durable: bool = False) -> Times:
    return _timed(lambda _: _new_file(directory, size, is_durable), islice(count(), most), seconds)


def read_file(path: str) -> None:
    file = os.open(path, os.O_RDONLY)
    assert len(os.read(file, 2 * PAGE)) == PAGE
    os.close(file)


def each_file(directory: str, action: Callable[[str], object], seconds: float = inf) -> Times:
    """The listing counts towards the first file."""
    began = clock()
    names = os.listdir(directory)
    listing = clock() - began
    times = _timed(action, [f"{directory}/{name}" for name in names], seconds)
    return [times[0] + listing, *times[1:]]


def deliver(boxes: list[str], seconds: float) -> Times:
    """Delivers mails as Maildir prescribes."""

    def step(_: int) -> None:
        box = random.choice(boxes)
        name = _new_file(f"{box}/tmp", PAGE, is_durable=True)
        os.rename(f"{box}/tmp/{name}", f"{box}/new/{name}")
        _sync_directory(f"{box}/new")

    return _timed(step, count(), seconds)


# --- one file of all nodes -------------------------------------------------------------------------------------------


def append(path: str) -> Times:
    def step(file: int) -> None:
        fcntl.flock(file, fcntl.LOCK_EX)
        os.write(file, _data[:100])
        fcntl.flock(file, fcntl.LOCK_UN)

    return _timed(step, [_opened(path, os.O_APPEND)])


def lock_once(path: str) -> Times:
    def step(file: int) -> None:
        fcntl.lockf(file, fcntl.LOCK_EX, 1)
        fcntl.lockf(file, fcntl.LOCK_UN, 1)

    return _timed(step, [_opened(path)])


def enter_ring(path: str) -> None:
    fcntl.lockf(_opened(path), fcntl.LOCK_EX, 1, node)


def ping_pong(path: str, ring: int, seconds: float, has_data: bool) -> Times:
    """As Samba's ping_pong: each node holds one byte of a ring, and locks the next one before it unlocks its own."""
    file = _opened(path)

    def step(number: int) -> None:
        held = number % ring
        fcntl.lockf(file, fcntl.LOCK_EX, 1, (held + 1) % ring)
        if has_data:
            os.pwrite(file, bytes([(int.from_bytes(os.pread(file, 1, held)) + 1) % 256]), held)
        fcntl.lockf(file, fcntl.LOCK_UN, 1, held)

    try:
        return _timed(step, count(node), seconds)
    finally:
        fcntl.lockf(file, fcntl.LOCK_UN)


def overwrite(path: str, pattern: Pattern, seconds: float, flush: Flush) -> Times:
    """Writes through the page cache. The last operation includes the flush."""
    file = _opened(path)
    times = _timed(lambda offset: os.pwrite(file, _data[:PAGE], offset), pattern.offsets(), seconds)
    times[-1] += _timed(flush, [file])[0]
    return times
