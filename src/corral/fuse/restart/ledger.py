"""The ledger: the facts about a connection that outlive the process that serves it (docs/internals/format/restart.md).

It is a file in memory, which that process shares with its guardian. Only one of them changes it at a time. A process
can be killed between any two stores, so each row becomes valid with its last one.

  FUSE-13  The ledger has the number of every request that was read and is not answered, every node id that the kernel
           knows, and every open file. It may have more.
"""

import errno
import mmap
import os
from collections.abc import Iterator
from typing import Final, final

from corral.fuse.errors import LedgerError
from corral.fuse.protocol import SINCE_SYNCFS_OF_FUSEBLK
from corral.real import syscalls

MAGIC: Final = int.from_bytes(b"corralLG", "little")
VERSION: Final = 1

# These are the indexes of the words at the beginning.
MINOR: Final = 2  # This is the version of the kernel's protocol.
SERVER: Final = 3  # This is the pid of the process that serves, or has served last.
FINAL: Final = 4  # If this is not 0, the mount point ends with that process.
OVERFLOWED: Final = 5  # If this is not 0, a table had no room for a row.
_LENGTHS: Final = 8  # From here on, each table has the number of its rows that were ever used.
LOST_AT: Final = 32  # This is the time of the last failure that has lost changes, in seconds since 1970.
LOST_FILES: Final = 33  # So many files have lost changes in that failure.
NEW_FROM: Final = 34  # If this is not 0, files of this generation or a higher one are newer than all detours.
SENDS_SYNCFS: Final = 35  # If this is not 0, INIT has agreed on HAS_SYNCFS.
UNREPORTED: Final = 36  # If this is not 0, no write of the dirty block has reported the last loss.
OWES_SYNCFS: Final = 37  # If this is not 0, syncfs(2) must hold, by a commit of each change if there is no other way.

STAMP: Final = 16  # A request begins with so many bytes, of which the last eight are its number.
STAMPS: Final = 256  # The session has the first, each slot of the direct loop one, and the direct threads the last.
_STAMPS_AT: Final = 4096
_TABLES_AT: Final = 8192
# These are the rows of each table, and the words in a row. The last five tables have taken the end of the table of
# nodes, because release a85930e accepts no other size.
_SHAPES: Final = (
    (1 << 20, 1), (1 << 16, 3), (1 << 16, 3), (1 << 21, 3), (15 << 20, 3),
    (1 << 17, 3), (1 << 18, 3), (1 << 19, 3), (1 << 16, 3), (1 << 16, 3),
)  # fmt: skip
SIZE: Final = _TABLES_AT + sum(8 * rows * width for rows, width in _SHAPES)  # Only used pages take memory.

# These are the marks of an open file, above its flags.
DIRECTORY: Final = 1 << 32
FLOCKED: Final = 1 << 33
RECORD_LOCKED: Final = 1 << 34
DEAD: Final = 1 << 35  # Its data or its locks may be lost, so all its requests fail.
CLONING: Final = 1 << 36  # A copy into it clones the whole source.
CLONED: Final = 1 << 37  # Such a copy has succeeded.
PREPARING: Final = 1 << 38  # A copy into it only prepares that clone.
UNPREPARED: Final = 1 << 39  # The last such copy has left work for another one.
FLAGS: Final = DIRECTORY - 1

RELEASING: Final = 1 << 62  # This is added to a handle whose RELEASE waits in the queue of the direct threads.
CLOSED: Final = 1 << 61  # This is added to the transaction of a changed file when a writer has closed it.
DETOUR: Final = 1 << 60  # This is added to the inode number of a file through which paths may lead wrongly.
REPORTED: Final = 1 << 59  # This is added to the inode number of a file whose sync has reported a detour.
RETIRED: Final = 0  # A node id with this generation names no file any more.


@final
class Table:
    """Rows of a key and two values, or of a key alone. A row with the key 0 is free."""

    __slots__ = ("_first", "_free", "_length", "_rows", "_width", "at", "words")

    def __init__(self, words: memoryview, index: int) -> None:
        self.words = words
        self.at: dict[int, int] = {}  # This is the first word of each row, by its key.
        self._first: Final = _TABLES_AT // 8 + sum([rows * width for rows, width in _SHAPES[:index]])
        self._rows: Final = _SHAPES[index][0]
        self._width: Final = _SHAPES[index][1]
        self._length: Final = _LENGTHS + index
        self._free: list[int] = []

    def load(self) -> None:
        """Reads the rows that another process has written."""
        first, width = self._first, self._width
        end = first + min(self.words[self._length], self._rows) * width
        keys = self.words[first:end:width].tolist()
        self.at = dict(zip(keys, range(first, end, width), strict=True))
        self.at.pop(0, None)
        self._free = [first + index * width for index, key in enumerate(keys) if not key][::-1]

    def add(self, key: int) -> None:
        """Adds a row without values, unless it is there."""
        if key not in self.at and (at := self._take()):
            self.words[at] = key
            self.at[key] = at

    def put(self, key: int, first: int, second: int) -> None:
        words, known = self.words, self.at.get(key, 0)
        at = known or self._take()
        if at:
            words[at + 1] = first
            words[at + 2] = second
            if not known:
                words[at] = key
                self.at[key] = at

    def get(self, key: int) -> tuple[int, int] | None:
        at = self.at.get(key, 0)
        return (self.words[at + 1], self.words[at + 2]) if at else None

    def set_second(self, key: int, value: int) -> None:
        if at := self.at.get(key, 0):
            self.words[at + 2] = value

    def add_bits(self, key: int, bits: int) -> None:
        """Sets bits of the second value."""
        if at := self.at.get(key, 0):
            self.words[at + 2] |= bits

    def remove(self, key: int) -> None:
        if self.at and (at := self.at.pop(key, 0)):
            self.words[at] = 0
            self._free.append(at)

    def clear(self) -> None:
        for key in list(self.at):
            self.remove(key)

    def rows(self) -> list[tuple[int, int, int]]:
        words = self.words
        return [(key, words[at + 1], words[at + 2]) for key, at in self.at.items()]

    def reserve(self, count: int) -> memoryview:
        """Returns free rows behind the used ones, which the caller fills by itself. Raises OSError."""
        at = max(self.at.values()) + self._width if self.at else self._first
        end = at + count * self._width
        length = (end - self._first) // self._width
        if length > self._rows:
            raise OSError(errno.ENOSPC, "the ledger is full")
        self._free = [each for each in self._free if not at <= each < end]
        self.words[self._length] = max(self.words[self._length], length)
        return self.words[at:end]

    def _take(self) -> int:
        if self._free:
            return self._free.pop()
        length = self.words[self._length]
        if length >= self._rows:
            self.words[OVERFLOWED] = 1
            return 0
        self.words[self._length] = length + 1
        return self._first + length * self._width


@final
class Ledger:
    """The ledger in the file `fd`, or a new one. Its tables are empty until `load`. Raises LedgerError.

    requests    the number of a request that waits
    writers     a process, the transaction with its last change, and the time of its first one
    barred      a process, its start time, and the time from which its children are barred, in ticks since the boot
    handles     an open file, its node id, and its flags with the marks
    nodes       a node id, its generation, and the kernel's lookups
    lineage     a process, its start time, and its parent if that is in the same session
    changed     the inode number of a file whose changes are not durable, its generation, and the transaction
    lost        the inode number of a file whose next sync reports a loss, and its generation
    sessions    the number of a session that has not learnt of a loss, plus 1, and the time of that loss;
                losses.py also keeps here which users have learnt of it
    loops       the number of a dead loop device, plus 1, and the number of its attachment
    """

    def __init__(self, fd: int = -1) -> None:
        self.fd = syscalls.memfd_create("corral-ledger") if fd < 0 else fd
        if fd < 0:
            os.ftruncate(self.fd, SIZE)
            os.pwrite(self.fd, MAGIC.to_bytes(8, "little") + VERSION.to_bytes(8, "little"), 0)
        _check(self.fd)
        memory = memoryview(mmap.mmap(self.fd, SIZE))
        self.stamps: Final = memory[_STAMPS_AT : _STAMPS_AT + STAMPS * STAMP]
        self.words = words = memory.cast("Q")
        self.requests: Final = Table(words, 0)
        self.writers: Final = Table(words, 1)
        self.barred: Final = Table(words, 2)
        self.handles: Final = Table(words, 3)
        self.nodes: Final = Table(words, 4)
        self.lineage: Final = Table(words, 5)
        self.changed: Final = Table(words, 6)
        self.lost: Final = Table(words, 7)
        self.sessions: Final = Table(words, 8)
        self.loops: Final = Table(words, 9)
        self._tables: Final = [
            self.requests, self.writers, self.barred, self.handles, self.nodes,
            self.lineage, self.changed, self.lost, self.sessions, self.loops,
        ]  # fmt: skip

    def load(self) -> None:
        for table in self._tables:
            table.load()

    def detach(self) -> None:
        """Leaves the ledger to another process. Further changes of this one have no effect on it."""
        self.close()
        scratch = Ledger()
        scratch.close()
        self.words = scratch.words
        for table in self._tables:
            table.words = self.words
            table.load()

    def close(self) -> None:
        fd, self.fd = self.fd, -1
        if fd >= 0:
            os.close(fd)

    def unanswered(self) -> Iterator[int]:
        """Yields the numbers of all requests that may be unanswered. The kernel uses no number twice."""
        yield from self.requests.at
        yield from filter(None, self.stamps.cast("Q")[1::2].tolist())

    def release_queued(self) -> None:
        """Removes the open files whose RELEASE a dead process has read, but not served."""
        for key in [key for key in self.requests.at if key & RELEASING]:
            self.handles.remove(key ^ RELEASING)
            self.requests.remove(key)

    def forget(self, node: int, lookups: int) -> None:
        row = self.nodes.get(node)
        if row is not None and row[1] > lookups:
            self.nodes.set_second(node, row[1] - lookups)
        else:
            self.nodes.remove(node)

    def gets_syncfs(self, *, has_device: bool) -> bool:
        """Returns whether the kernel sends SYNCFS."""
        return bool(self.words[SENDS_SYNCFS]) or (has_device and self.words[MINOR] >= SINCE_SYNCFS_OF_FUSEBLK)

    def has_mark(self, handle: int, mark: int) -> bool:
        row = self.handles.get(handle)
        return row is not None and bool(row[1] & mark)

    def mark(self, handle: int, marks: int, is_set: bool = True) -> None:
        row = self.handles.get(handle)
        if row is not None:
            self.handles.set_second(handle, row[1] | marks if is_set else row[1] & ~marks)


def _check(fd: int) -> None:
    head = os.pread(fd, 16, 0)
    magic, version = int.from_bytes(head[:8], "little"), int.from_bytes(head[8:], "little")
    if magic == MAGIC and version > VERSION:
        raise LedgerError(
            f"a newer version of corral has served it (ledger {version}, and this one reads {VERSION}); install that "
            "version again, or unmount it"
        )
    if magic != MAGIC or version != VERSION or os.fstat(fd).st_size != SIZE:
        raise LedgerError("the record of its open files is damaged; unmount it, and mount it again")
