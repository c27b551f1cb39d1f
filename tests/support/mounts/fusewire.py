"""The kernel's end of the FUSE protocol, for the simulated kernel.

`Wire` has the methods of `api.gfs.Filesystem` that the simulated system calls use. Each yields one `Message` to its
driver, which sends the payload of the reply into the coroutine, or throws its error.
"""

import os
import struct
import types
from collections.abc import Generator
from typing import Any, NamedTuple

from corral.api.gfs import ROOT, Attributes, Caller, Changes, Dirent, Entry, LockRange, Opened
from corral.base.time import SECOND
from corral.fuse import protocol as p

ATTRIBUTES = struct.Struct("=QQQqqqIIIIIIIIII")
ENTRY = struct.Struct("=QQQQII")
ENTRY_SIZE = ENTRY.size + ATTRIBUTES.size
DIRENT = struct.Struct("=QQII")


class Message(NamedTuple):
    opcode: int
    node: int
    body: bytes

    def encode(self, unique: int, thread: int, uid: int) -> bytes:
        length = p.HEADER_SIZE + len(self.body)
        return p.HEADER.pack(length, self.opcode, unique, self.node, uid, uid, thread, 0, 0) + self.body


@types.coroutine
def _ask(opcode: int, node: int, layout: str = "", *fields: int, tail: bytes = b"") -> Generator[Message, bytes, bytes]:
    return (yield Message(opcode, node, struct.pack("=" + layout, *fields) + tail))


def _attributes(payload: bytes, at: int) -> Attributes:
    ino, size, blocks, *times, mode, nlink, uid, gid, rdev, blksize, _ = ATTRIBUTES.unpack_from(payload, at)
    atime, mtime, ctime = (times[each] * SECOND + times[each + 3] for each in range(3))
    return Attributes(ino, mode, nlink, uid, gid, rdev, size, blocks, atime, mtime, ctime, blksize)


def _valid_attributes(payload: bytes) -> tuple[Attributes, int]:
    seconds, nanoseconds = struct.unpack_from("=QI", payload)
    return _attributes(payload, 16), seconds * SECOND + nanoseconds


def _entry(payload: bytes, at: int = 0) -> Entry:
    node, generation, entry_s, attr_s, entry_ns, attr_ns = ENTRY.unpack_from(payload, at)
    attributes = _attributes(payload, at + ENTRY.size)
    return Entry(node, generation, attributes, entry_s * SECOND + entry_ns, attr_s * SECOND + attr_ns)


def _opened(payload: bytes) -> Opened:
    handle, flags = struct.unpack("=QI4x", payload[-16:])
    return Opened(handle, direct=bool(flags & p.FOPEN_DIRECT_IO), keep=bool(flags & p.FOPEN_KEEP_CACHE))


class Wire:
    """With `fills_pages`, a READ has no lock owner, as in Linux."""

    def __init__(self, *, fills_pages: bool = False) -> None:
        self._read_flags = 0 if fills_pages else p.READ_LOCK_OWNER

    async def lookup(self, parent: int, name: bytes, _caller: Caller) -> Entry:
        return _entry(await _ask(p.LOOKUP, parent, tail=name + b"\0"))

    async def getattr(self, ino: int, handle: int | None) -> tuple[Attributes, int]:
        return _valid_attributes(await _ask(p.GETATTR, ino, "I4xQ", p.GETATTR_FH if handle else 0, handle or 0))

    async def setattr(self, ino: int, changes: Changes, handle: int | None, _caller: Caller) -> tuple[Attributes, int]:
        given = ((p.FATTR_FH, handle), (p.FATTR_SIZE, changes.size), (p.FATTR_MODE, changes.mode))
        valid = sum(flag for flag, value in given if value is not None)
        return _valid_attributes(await _ask(p.SETATTR, ino, "I4xQQ44xI16x", valid, *(each or 0 for _, each in given)))

    async def mkdir(self, parent: int, name: bytes, mode: int, caller: Caller) -> Entry:
        return _entry(await _ask(p.MKDIR, parent, "II", mode, caller.umask, tail=name + b"\0"))

    async def link(self, ino: int, parent: int, name: bytes, _caller: Caller) -> Entry:
        return _entry(await _ask(p.LINK, parent, "Q", ino, tail=name + b"\0"))

    async def unlink(self, parent: int, name: bytes, _caller: Caller) -> None:
        await _ask(p.UNLINK, parent, tail=name + b"\0")

    async def rmdir(self, parent: int, name: bytes, _caller: Caller) -> None:
        await _ask(p.RMDIR, parent, tail=name + b"\0")

    async def rename(self, parent: int, name: bytes, other: int, new: bytes, flags: int, _caller: Caller) -> None:
        await _ask(p.RENAME2, parent, "QI4x", other, flags, tail=name + b"\0" + new + b"\0")

    async def create(self, parent: int, name: bytes, mode: int, flags: int, caller: Caller) -> tuple[Entry, Opened]:
        payload = await _ask(p.CREATE, parent, "III4x", flags, mode, caller.umask, tail=name + b"\0")
        return _entry(payload), _opened(payload)

    async def open(self, ino: int, flags: int, _caller: Caller) -> Opened:
        return _opened(await _ask(p.OPEN, ino, "I4x", flags))

    async def read(self, ino: int, handle: int, offset: int, size: int) -> list[bytes]:
        return [await _ask(p.READ, ino, "QQII16x", handle, offset, size, self._read_flags)]

    async def write(
        self, ino: int, handle: int, offset: int, data: bytes, *, append: bool, from_cache: bool, **_: Any
    ) -> int:
        fields = (handle, offset, len(data), p.WRITE_CACHE * from_cache, os.O_APPEND * append)
        return int(struct.unpack("=I4x", await _ask(p.WRITE, ino, "QQII8xI4x", *fields, tail=data))[0])

    async def fsync(self, ino: int, handle: int, *, data_only: bool) -> None:
        await _ask(p.FSYNC, ino, "QI4x", handle, p.FSYNC_DATA_ONLY * data_only)

    async def flush(self, ino: int, handle: int, owner: int) -> None:
        await _ask(p.FLUSH, ino, "Q8xQ", handle, owner)

    async def release(self, ino: int, handle: int, owner: int | None) -> None:
        await _ask(p.RELEASE, ino, "Q4xIQ", handle, p.RELEASE_FLOCK_UNLOCK if owner else 0, owner or 0)

    async def setlk(self, ino: int, handle: int, owner: int, lock: LockRange, *, wait: bool, flock: bool) -> None:
        fields = (handle, owner, lock.start, lock.end, lock.type, lock.pid, p.LK_FLOCK * flock)
        await _ask(p.SETLKW if wait else p.SETLK, ino, "QQQQIII4x", *fields)

    async def opendir(self, ino: int, flags: int, _caller: Caller) -> Opened:
        return _opened(await _ask(p.OPENDIR, ino, "I4x", flags))

    async def readdir(self, ino: int, handle: int, offset: int, size: int, *, plus: bool) -> list[Dirent]:
        assert plus
        payload, at, found = await _ask(p.READDIRPLUS, ino, "QQI20x", handle, offset, size), 0, []
        while at < len(payload):
            entry = _entry(payload, at)
            number, cookie, length, kind = DIRENT.unpack_from(payload, at + ENTRY_SIZE)
            at += ENTRY_SIZE + DIRENT.size
            found.append(Dirent(payload[at : at + length], number, kind, cookie, entry))
            at += length + -length % 8
        return found

    async def fsyncdir(self, ino: int, handle: int, *, data_only: bool) -> None:
        await _ask(p.FSYNCDIR, ino, "QI4x", handle, p.FSYNC_DATA_ONLY * data_only)

    async def syncfs(self) -> None:
        await _ask(p.SYNCFS, ROOT, "8x")

    async def releasedir(self, ino: int, handle: int) -> None:
        await _ask(p.RELEASEDIR, ino, "Q16x", handle)
