"""Files that share blocks on one mount."""

from contextlib import suppress

from corral.gfs.cache.inode import Inode
from corral.gfs.disk.format import BLOCK
from tests.support.gfs.mounted import O_RDONLY, O_WRONLY, Mounted

MIB = 1 << 20
CONTENT = b"".join(b"%4096d" % block for block in range(512)) + b"tail"


def clone(m: Mounted, source: str, target: str, start: int = 0, offset: int = 0, length: int = 1 << 62) -> int:
    with suppress(FileExistsError):
        m.touch(target)
    reader, writer = m.open(source, O_RDONLY)[1], m.open(target, O_WRONLY)[1]
    try:
        return int(m.run(m.fs.clone(reader, start, writer, offset, length, kill_suidgid=True)))
    finally:
        m.close(reader)
        m.close(writer)


def clone_whole(m: Mounted, source: str, target: str) -> int:
    with suppress(FileExistsError):
        m.touch(target)
    reader, writer = m.open(source, O_RDONLY)[1], m.open(target, O_WRONLY)[1]
    try:
        return int(m.run(m.fs.clone_whole(reader, writer, kill_suidgid=True)))
    finally:
        m.close(reader)
        m.close(writer)


def inode_of(m: Mounted, path: str) -> Inode:
    m.stat(path)
    return m.volume.inodes.known(m.ino(path))


def free(m: Mounted) -> int:
    return int(m.run(m.fs.statfs()).blocks_free)


def twins() -> Mounted:
    m = Mounted(4096)
    m.write("a", CONTENT)
    assert clone(m, "a", "b") == len(CONTENT)
    return m


def fill_disk(m: Mounted) -> None:
    m.touch("ballast")
    m.put(m.open("ballast")[1], 0, bytes(4096 * BLOCK))
    with suppress(OSError):
        for index in range(500):
            m.touch(f"{index}")
    assert free(m) == 0
