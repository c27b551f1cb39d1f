"""The programs of a run: python -m tests.year.programs NAME TOP SOCKET HISTORY SEAT PAUSE

A program works below TOP, step by step, until the file HISTORY with the suffix `.stop` exists. It ends at its first
error, because a failed mount may have barred it. Programs with different seats write different blocks and files, and
read those of all seats. PAUSE is the mean time between two steps, in seconds.
"""

import errno
import fcntl
import hashlib
import itertools
import mmap
import os
import random
import struct
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from ctypes import CDLL, c_int64, get_errno
from pathlib import Path

from corral.real import syscalls
from tests.year.history import ABSENT, TORN, Recorder

BLOCK = 4096
SEATS = 4
BLOCKS = 256  # An image has this many, and so is large enough to be cloned.
USED = 32  # Programs write so many blocks of an image, so that each is often replaced.
FILES = 3  # Each seat has so many files, attributes and clones.
COUNTERS = ("flock", "lockf", "ofd", "script")
PUNCH_HOLE = 3
FINISHING_S = 1  # A planned restart lets work under the lock of a lockspace go on for at least so long.


def content(value: str, size: int = BLOCK) -> bytes:
    return f"{value:63}\n".encode() * (size // 64)


def value_of(data: bytes) -> str:
    if data == bytes(BLOCK):
        return ABSENT
    value = data[:63].decode(errors="replace").strip()
    return value if len(data) >= BLOCK and data == content(value, len(data)) else TORN


@contextmanager
def opened(path: Path, flags: int = os.O_RDONLY) -> Iterator[int]:
    descriptor = os.open(path, flags, 0o644)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def sync(*paths: Path) -> None:
    """Ends the program after an error, with the message of sync(1)."""
    for path in paths:
        with opened(path) as descriptor:
            try:
                os.fsync(descriptor)
            except OSError as error:
                sys.exit(f"error syncing '{path}': {error.strerror}")


def prepare(top: Path) -> None:
    for name in ("files", "clones", "copies", "limited", "counters"):
        (top / name).mkdir(parents=True)
    for name in ("direct", "mapped"):
        (top / name).write_bytes(bytes(BLOCKS * BLOCK))
    for name in ("attributes", "limited.lock", "script.lock", "dlm", *(f"counters/{each}" for each in COUNTERS)):
        (top / name).touch()
    sync(top.parent, top, *top.rglob("*"))


class Program:
    """Each public method is a program, or the step of one."""

    def __init__(self, top: Path, socket: str, recorder: Recorder, seat: int) -> None:
        self.top, self.socket, self.recorder, self.seat = top, socket, recorder, seat
        self.rng = random.Random(recorder.name)
        self._values = (f"{recorder.name}.{number}" for number in itertools.count())

    @contextmanager
    def _writing(self, key: str, value: str = "") -> Iterator[str]:
        """The block must make the value durable."""
        self.recorder.note("write", key, value := value or next(self._values))
        yield value
        self.recorder.note("confirmed")

    # --- reading ---

    def _look(self, key: str) -> None:
        """Reads the cell, which has a key like `mapped:7`, `attributes:user.1.2` or `files/1.2`."""
        since, (name, _, part) = time.time(), key.partition(":")
        try:
            value = self._read(self.top / name, part)
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ENODATA) or not (self.top / "files").is_dir():
                raise
            value = ABSENT
        self.recorder.note("read", key, value, since)

    def _read(self, path: Path, part: str) -> str:
        if part.isdigit():
            with opened(path) as image:
                return value_of(os.pread(image, BLOCK, int(part) * BLOCK))
        if part:
            return os.getxattr(path, part).decode()
        data = path.read_bytes()
        if path.parent.name == "counters":
            return data.decode().strip() or ABSENT
        return hashlib.sha1(data).hexdigest() if path.parent.name == "clones" else value_of(data)

    def _any(self, seat: int | None = None) -> str:
        return f"{self.rng.randrange(SEATS) if seat is None else seat}.{self.rng.randrange(FILES)}"

    def read_back(self) -> None:
        for name, block in itertools.product(("direct", "mapped"), range(USED)):
            self._look(f"{name}:{block}")
        places = ("files/", "clones/", "copies/", "attributes:user.")
        for place, seat, number in itertools.product(places, range(SEATS), range(FILES)):
            self._look(f"{place}{seat}.{number}")
        for name in COUNTERS:
            self._look(f"counters/{name}")

    # --- images ---

    def direct(self) -> Iterator[None]:
        """Keeps an image open with O_DIRECT, as a guest does."""
        with opened(self.top / "direct", os.O_RDWR | os.O_DIRECT) as image, mmap.mmap(-1, BLOCK) as aligned:

            def write(offset: int, data: bytes) -> None:
                aligned[:] = data
                os.pwrite(image, aligned, offset)
                os.fdatasync(image)

            yield from self._change_blocks("direct", image, write)

    def mapped(self) -> Iterator[None]:
        with opened(self.top / "mapped", os.O_RDWR) as image, mmap.mmap(image, 0) as mapping:

            def write(offset: int, data: bytes) -> None:
                mapping[offset : offset + BLOCK] = data
                mapping.flush(offset, BLOCK)

            yield from self._change_blocks("mapped", image, write)

    def _change_blocks(self, name: str, image: int, write: Callable[[int, bytes], None]) -> Iterator[None]:
        fallocate = CDLL(None, use_errno=True).fallocate
        while True:
            block, choice = self.rng.randrange(self.seat, USED, SEATS), self.rng.random()
            with self._writing(f"{name}:{block}", ABSENT if choice < 0.15 else "") as value:
                if value == ABSENT:
                    if fallocate(image, PUNCH_HOLE, c_int64(block * BLOCK), c_int64(BLOCK)):
                        raise OSError(get_errno(), os.strerror(get_errno()))
                    os.fsync(image)
                elif choice < 0.4:
                    with opened(self.top / name, os.O_WRONLY) as buffered:
                        os.pwrite(buffered, content(value), block * BLOCK)
                    sync(self.top / name)
                else:
                    write(block * BLOCK, content(value))
            self._look(f"{name}:{self.rng.randrange(USED)}")
            yield

    # --- names, clones and attributes ---

    def files(self) -> Iterator[None]:
        while True:
            self.rng.choice((self._replace, self._replace, self._remove, self._set_attribute, self._clone))()
            self._look(self.rng.choice(("files/", "clones/", "copies/", "attributes:user.")) + self._any())
            yield

    def _publish(self, new: Path, key: str) -> None:
        new.rename(self.top / key)
        sync(new.parent)

    def _replace(self) -> None:
        new, key = self.top / f"files/new{self.seat}", f"files/{self._any(self.seat)}"
        with self._writing(key) as value:
            new.write_bytes(content(value, self.rng.choice((BLOCK, 5 * BLOCK, 64 * BLOCK))))
            sync(new)
            self._publish(new, key)

    def _remove(self) -> None:
        with self._writing(key := f"files/{self._any(self.seat)}", ABSENT):
            (self.top / key).unlink(missing_ok=True)
            sync(self.top / "files")

    def _set_attribute(self) -> None:
        name = f"user.{self._any(self.seat)}"
        with self._writing(f"attributes:{name}") as value:
            os.setxattr(self.top / "attributes", name, value.encode())
            sync(self.top / "attributes")

    def _clone(self) -> None:
        """A clone shows the blocks of its source at its time, and then stays as it is."""
        new, since = self.top / f"clones/new{self.seat}", time.time()
        with opened(self.top / "direct") as source, opened(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC) as target:
            done = 0
            while count := syscalls.copy_file_range(source, target, BLOCKS * BLOCK, done, done):
                done += count
        sync(new)
        data = new.read_bytes()
        for block in range(USED):
            self.recorder.note("read", f"direct:{block}", value_of(data[block * BLOCK :][:BLOCK]), since)
        with self._writing(key := f"clones/{self._any(self.seat)}", hashlib.sha1(data).hexdigest()):
            self._publish(new, key)

    def quota(self) -> Iterator[None]:
        """Writes into the limited directory, and removes a file when it is full. The lock keeps the sum exact."""
        limited = self.top / "limited"
        while True:
            with opened(self.top / "limited.lock") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                is_full = False
                try:
                    with (limited / self._any()).open("ab", buffering=0) as file:
                        file.write(bytes(64 * BLOCK))
                except OSError as error:
                    if not (is_full := error.errno in (errno.EDQUOT, errno.ENOSPC)):
                        raise
                sizes = {path: path.stat().st_blocks * 512 for path in limited.iterdir()}
                self.recorder.note("used", "limited", sum(sizes.values()))
                if is_full and sizes:
                    max(sizes, key=sizes.get).unlink()
            yield

    # --- locks ---

    def _count(self, name: str, counter: int) -> None:
        since, key = time.time(), f"counters/{name}"
        found = os.pread(counter, 64, 0).decode().strip()
        time.sleep(self.rng.random() / 20)
        with self._writing(key, str(int(found or 0) + 1)) as value:
            os.pwrite(counter, content(value, 64), 0)
            os.fsync(counter)
        # The kernel keeps the pages of a dead mount readable, so the read counts only now that the mount has answered.
        self.recorder.note("read", key, found or ABSENT, since)
        self.recorder.note("counted", key, value)

    def _count_under(self, name: str, lock: Callable[[int, bool], object]) -> Iterator[None]:
        with opened(self.top / "counters" / name, os.O_RDWR) as counter:
            while True:
                lock(counter, True)
                self._count(name, counter)
                lock(counter, False)
                yield

    def flock(self) -> Iterator[None]:
        return self._count_under("flock", lambda file, on: fcntl.flock(file, fcntl.LOCK_EX if on else fcntl.LOCK_UN))

    def lockf(self) -> Iterator[None]:
        return self._count_under("lockf", lambda file, on: fcntl.lockf(file, fcntl.LOCK_EX if on else fcntl.LOCK_UN, 8))

    def ofd(self) -> Iterator[None]:
        def lock(file: int, on: bool) -> None:
            kind = fcntl.F_WRLCK if on else fcntl.F_UNLCK
            fcntl.fcntl(file, fcntl.F_OFD_SETLKW, struct.pack("hhqqi4x", kind, os.SEEK_SET, 0, 8, 0))

        return self._count_under("ofd", lock)

    def dlm(self) -> Iterator[None]:
        """Counts under the lock of a lockspace. Slow work can lose that lock in a planned restart, and write late. So
        each seat has its own place in the file, the largest value is the counter, and slow work does not count."""
        import corral.sync

        with corral.sync.connect(self.socket) as cluster, opened(self.top / "dlm", os.O_RDWR) as counter:
            space = cluster.lockspace("year")
            while True:
                with space.lock("counter", corral.EX):
                    since = time.time()
                    value = max(map(int, os.pread(counter, BLOCK, 0).replace(b"\0", b" ").split()), default=0) + 1
                    time.sleep(self.rng.random() / 20)
                    os.pwrite(counter, content(str(value), 64), 64 * self.seat)
                    os.fsync(counter)
                    if time.time() < since + FINISHING_S:
                        self.recorder.note("counted", "dlm", value)
                yield

    # --- jobs ---

    @contextmanager
    def _queue(self) -> Iterator:
        import corral.sync
        from corral.recipes.blocking import Jobs

        deadline, cluster = time.monotonic() + 30, None
        while cluster is None:
            try:
                cluster = corral.sync.connect(self.socket)
            except corral.ClusterError:  # Only a connection that exists waits for a restart of corrald.
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.1)
        with cluster, Jobs.open(cluster, "year", path=self.top / "jobs") as queue:
            yield queue

    def _work(self, queue) -> bool:
        since = time.time()
        if (job := queue.try_take()) is None:
            return False
        self.recorder.note("taken", job.data, since=since)
        time.sleep(self.rng.random() / 20)
        job.done()
        self.recorder.note("done", job.data)
        return True

    def jobs(self) -> Iterator[None]:
        """Each step opens the queue for itself, so there are times without any member."""
        while True:
            with self._queue() as queue:
                for _ in range(self.rng.randrange(3)):
                    queue.put(name := next(self._values))
                    self.recorder.note("put", name)
                for _ in range(self.rng.randrange(3)):
                    self._work(queue)
            yield

    def drain(self) -> None:
        with self._queue() as queue:
            while self._work(queue):
                pass


def main(name: str, top: str, socket: str, history: str, seat: str, pause_s: str) -> None:
    program = Program(Path(top), socket, Recorder(Path(history)), int(seat))
    steps = prepare(program.top) if name == "prepare" else getattr(program, name)()
    if steps is not None:
        with closing(steps):  # An error in closing the files counts too.
            for _ in itertools.takewhile(lambda _: not Path(history).with_suffix(".stop").exists(), steps):
                time.sleep(program.rng.uniform(0, 2 * float(pause_s)))


if __name__ == "__main__":
    main(*sys.argv[1:])
