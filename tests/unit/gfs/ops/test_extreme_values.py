"""Whatever values a program makes the kernel send: an answer or an errno, and a mount that goes on, with sound files.

Each field of each request is set to the ends of its range, as the kernel would pack it, alone and with all attributes
valid. A value that a dinode cannot hold would otherwise be met at the next commit, where it ends the mount.
"""

import errno
import re
from asyncio import Future
from itertools import count
from typing import Any

import pytest

from corral.api.gfs import ROOT
from corral.fuse import protocol as p
from corral.fuse.coherence.applied import SetattrReplies
from corral.fuse.operations import FuseOperations
from corral.fuse.requests import OpenRequests
from corral.fuse.restart.ledger import Ledger
from tests.support.gfs.mounted import ME, Mounted

WIDTHS = {"I": 32, "Q": 64, "q": 64}
HEAD = (0, 0, 1, 0, 1000, 100, 1, 0, 0)
ROOT_HEAD = (0, 0, 1, 0, 0, 0, 1, 0, 0)
NAMES = (b"\xff\xfe", b"n" * 255, b"n" * 256, b"n" * 4095)
# Those whose answer a test of one process cannot await, and those that are the session's own.
LEFT_OUT = {p.SETLKW, p.INIT, p.INTERRUPT, p.DESTROY, p.FORGET, p.BATCH_FORGET, p.RELEASE, p.RELEASEDIR}
SETATTR_ALL = 0xFFFFFFFF & ~(p.FATTR_FH | p.FATTR_ATIME_NOW | p.FATTR_MTIME_NOW)
SETATTR_TIMES = p.FATTR_ATIME | p.FATTR_MTIME | p.FATTR_CTIME
REFUSED = {
    errno.EAGAIN, errno.EBADF, errno.EEXIST, errno.EFBIG, errno.EINVAL, errno.EISDIR, errno.ENAMETOOLONG, errno.ENOENT,
    errno.ENOLCK, errno.ENOSPC, errno.ENOSYS, errno.ENOTDIR, errno.ENXIO, errno.EOPNOTSUPP, errno.EOVERFLOW,
    errno.EPERM, errno.ESTALE, errno.ENODATA, errno.ERANGE,
}  # fmt: skip


def ends(code: str) -> list[int]:
    bits = WIDTHS[code]
    if code.islower():
        return [-(1 << (bits - 1)), -1, (1 << (bits - 1)) - 1]
    return [0, (1 << (bits - 1)) - 1, 1 << (bits - 1), (1 << bits) - 1]


def fields(opcode: int) -> str:
    layout = p.LAYOUTS[opcode]
    assert layout is not None
    unpacker: Any = layout[1]
    return re.sub(r"[^IQq]", "", unpacker.__self__.format)


def usual(opcode: int, handle: int, valid: int) -> list[int]:
    """A request of this kind that works: a handle where one belongs, otherwise small numbers."""
    values = [1] * len(fields(opcode))
    if opcode == p.SETATTR:
        values[0], values[2] = valid, handle
    elif opcode in (p.MKNOD, p.MKDIR):
        values[0] = 0o100644
    elif opcode in (p.OPEN, p.CREATE, p.GETATTR):
        values[0] = 0
    elif opcode == p.LINK:
        values[0] = ROOT
    elif opcode == p.IOCTL:
        values[2] = p.IOCTL_ADD_JOURNALS
    elif opcode not in (p.RENAME, p.RENAME2, p.OPENDIR):
        values[:1] = [handle] * bool(values)
    return values


@pytest.mark.parametrize("opcode", sorted({code for code, layout in enumerate(p.LAYOUTS) if layout} - LEFT_OUT))
def test_values_at_the_ends_of_their_ranges_end_no_mount(opcode: int) -> None:
    m = Mounted(journal_blocks=64)
    operations = FuseOperations(m.fs, SetattrReplies(lambda _node, _thread: Future(), OpenRequests()), Ledger())
    handler = operations.table[opcode]
    assert handler is not None
    names = (b"new%d" % number for number in count())
    layout = p.LAYOUTS[opcode]
    assert layout is not None
    tail = layout[2]
    tried = 0

    def ask(values: list[int], name: bytes | None = None) -> None:
        nonlocal tried
        tried += 1
        body: tuple[Any, ...] = tuple(values)
        if tail == p.DATA:
            body = (*body, memoryview(b"data"))
        elif tail == p.OPEN_ENDED:
            body = (*body, b"")
        elif tail == p.XATTR_NAME:
            body = (*body, b"user." + (name or next(names)))
        elif tail == p.XATTR_AND_VALUE:
            body = (values[1], values[0], b"user." + (name or next(names)), b"value")
        elif tail != p.NO_TAIL:
            body = (*body, name or next(names))
            if tail != p.ONE_NAME:
                body = (*body, name or next(names))
        in_directory = tail not in (p.NO_TAIL, p.DATA) or opcode in (p.OPENDIR, p.READDIR, p.READDIRPLUS)
        try:
            head = (0, opcode, *(ROOT_HEAD if opcode == p.IOCTL else HEAD)[2:])
            m.run(handler(ROOT if in_directory else m.ino("file"), head, body))
        except OSError as error:
            if error.errno not in REFUSED:
                raise
        m.sync()
        assert m.fs.withdrawn is None

    m.write("file", b"x" * 5000)
    codes = fields(opcode)
    for valid in (SETATTR_ALL, SETATTR_TIMES, p.FATTR_SIZE) if opcode == p.SETATTR else (0,):
        for index, code in enumerate(codes):
            for value in ends(code):
                _, handle = m.open("file")
                values = usual(opcode, handle, valid)
                values[index] = value
                ask(values)
                m.close(handle)
    for name in NAMES if tail not in (p.NO_TAIL, p.DATA, p.OPEN_ENDED) else ():
        ask(usual(opcode, 1, 0), name)
    m.remount()
    for entry in m.run(m.fs.readdir(ROOT, 0, 0, 1 << 20, plus=False))[2:]:  # behind "." and ".."
        m.run(m.fs.getattr(m.run(m.fs.lookup(ROOT, entry.name, ME)).ino, None))
    m.unmount_clean()
    assert tried or not codes
