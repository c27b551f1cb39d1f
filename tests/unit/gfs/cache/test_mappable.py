"""The server of a mount and the filesystem agree about the files that programs can change through a mapping."""

import os
from asyncio import Future

import pytest

from corral.fuse.coherence.applied import SetattrReplies
from corral.fuse.operations import FuseOperations
from corral.fuse.requests import OpenRequests
from corral.fuse.restart.ledger import Ledger
from tests.support.gfs.mounted import Mounted

HEAD = (0, 0, 1, 0, 1000, 100, 1, 0, 0)


@pytest.mark.parametrize(
    ("flags", "mappable"),
    [
        (os.O_RDONLY, False),
        (os.O_WRONLY, False),
        (os.O_RDWR, True),
        (os.O_RDWR | os.O_SYNC, True),
        (os.O_RDWR | os.O_APPEND, False),
        (os.O_RDWR | os.O_DIRECT, False),
    ],
)
def test_a_file_is_mappable_for_both_while_it_is_open_for_reading_and_writing(flags: int, *, mappable: bool) -> None:
    m = Mounted(journal_blocks=64)
    operations = FuseOperations(m.fs, SetattrReplies(lambda _node, _thread: Future(), OpenRequests()), Ledger())
    m.write("file", b"data")
    node = m.ino("file")
    inode = m.volume.inodes.known(node)
    assert inode.mappable == 0
    m.run(operations.open(node, HEAD, (flags, 0)))
    assert (inode.mappable, list(operations.mappable.values())) == (int(mappable), [node] * bool(flags & os.O_RDWR))
    (handle,) = m.fs.handles.by_number
    m.run(operations.release(node, HEAD, (handle, 0, 0, 0)))
    assert (inode.mappable, operations.mappable) == (0, {})


@pytest.mark.parametrize("access", [os.O_RDONLY, os.O_RDWR])
def test_a_direct_file_is_mappable_from_its_own_first_read_of_pages(access: int) -> None:
    m = Mounted(journal_blocks=64)
    node = m.touch("file")
    _, handle = m.open("file", access | os.O_DIRECT)
    inode, writes = m.volume.inodes.known(node), access == os.O_RDWR
    m.get(handle)
    assert (inode.mappable, inode.may_be_mapped()) == (0, False)
    m.read("file")
    assert (inode.mappable, inode.may_be_mapped()) == (0, writes), "another reader does not end the direct path"
    for _ in range(2):
        m.run(m.fs.read(node, handle, 0, 4096, paged=True))
        assert (inode.mappable, inode.may_be_mapped()) == (writes, writes)
    m.close(handle)
    assert (inode.mappable, inode.direct_opens) == (0, 0)
