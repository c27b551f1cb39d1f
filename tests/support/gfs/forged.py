"""Blocks with a right checksum and wrong content, and a workload that uses every kind of block.

`python -m tests.support.gfs.forged FIRST END` tries these seeds, and prints each one that fails.
"""

import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache, partial
from itertools import count, islice
from random import Random
from typing import NamedTuple

from corral.api.gfs import FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, O_DIRECT, RENAME_EXCHANGE, ROOT, Caller, Changes
from corral.gfs.cache import quota
from corral.gfs.disk import format as fmt
from corral.gfs.disk.superblock import MountRefused
from corral.gfs.journal.replay import JournalDamaged
from tests.support.gfs.acls import acl_of
from tests.support.gfs.mounted import ME, O_RDWR, Mounted
from tests.support.gfs.world import MemoryDisk, World

BLOCK = fmt.BLOCK
SUPERUSER = Caller(0, 0, 1)
HEAD = fmt.HEADER_SIZE
# The structures in each type of block: the offset of the first one, and whether more of them follow.
PARTS: dict[int, list[tuple[fmt.StructLayout, int, bool]]] = {
    fmt.SUPERBLOCK: [(fmt.SUPER, HEAD, False)],
    fmt.RGRP: [(fmt.RGRP_HEAD, HEAD, False), (fmt.INUM, fmt.BITMAP_AT, True)],
    fmt.RGRP_BITMAP: [(fmt.BITMAP_HEAD, HEAD, False), (fmt.INUM, fmt.BITMAP_AT, True)],
    fmt.RINDEX: [(fmt.RINDEX_HEAD, HEAD, False), (fmt.RINDEX_ENTRY, fmt.RINDEX_AT, True)],
    fmt.DINODE: [
        *[(fmt.DINODE_HEAD, HEAD, False)] * 4,
        (fmt.EXTENT, fmt.PAYLOAD_AT, True),
        (fmt.DIRENT, fmt.PAYLOAD_AT, False),
        (fmt.QUOTA_HEAD, fmt.PAYLOAD_AT, False),
        (fmt.QUOTA_CHANGE, fmt.PAYLOAD_AT, True),
    ],
    fmt.EXTENT_NODE: [(fmt.NODE_HEAD, HEAD, False), *[(fmt.EXTENT, fmt.NODE_AT, True)] * 2],
    fmt.COUNT_NODE: [(fmt.NODE_HEAD, HEAD, False), *[(fmt.COUNTED_RUN, fmt.NODE_AT, True)] * 2],
    fmt.FAMILY: [(fmt.FAMILY_HEAD, HEAD, False), (fmt.COUNTED_RUN, fmt.PAYLOAD_AT, True)],
    fmt.LEAF: [(fmt.LEAF_HEAD, HEAD, False), (fmt.DIRENT, fmt.LEAF_AT, False)],
    fmt.TABLE: [(fmt.TABLE_HEAD, HEAD, False), *[(fmt.INUM, fmt.TABLE_AT, True)] * 2],
    fmt.XATTR: [(fmt.XATTR_HEAD, HEAD, False), (fmt.XATTR_ENTRY, fmt.XATTR_AT, True)],
    fmt.QUOTA_BLOCK: [(fmt.QUOTA_BLOCK_HEAD, HEAD, False), *[(fmt.QUOTA, quota.RECORDS_AT, True)] * 2],
    fmt.LOG_HEADER: [(fmt.LOG_HEAD, HEAD, False)],
}


@cache
def similar_names() -> list[str]:
    """Returns long names whose hashes begin with the same bits, so that a few of them need table blocks."""
    names = (f"{number}".ljust(250, "x") for number in count())
    return list(islice((name for name in names if not fmt.name_hash(name.encode()) >> 23), 60))


def leaf_names(first: int, end: int) -> list[str]:
    return [f"d/{number}".ljust(200, "y") for number in range(first, end)]


def clone(m: Mounted, source: str, target: str) -> None:
    m.fs.clones.least = BLOCK
    m.touch(target)
    (_, one), (_, other) = m.open(source), m.open(target)
    try:
        m.run(m.fs.clone(one, 0, other, 0, 400 * BLOCK, kill_suidgid=False))
    finally:
        m.close(one)
        m.close(other)


def scatter(m: Mounted, path: str, blocks: range, flags: int = O_RDWR) -> None:
    _, handle = m.open(path, flags)
    try:
        for block in blocks:
            m.put(handle, block * BLOCK, b"x" * BLOCK)
        m.get(handle, 0, 8 * BLOCK)
    finally:
        m.close(handle)


def allocate(m: Mounted, path: str, first: int, blocks: int, mode: int = 0) -> None:
    ino, handle = m.open(path)
    try:
        m.run(m.fs.fallocate(ino, handle, first * BLOCK, blocks * BLOCK, mode))
        m.run(m.fs.seek(ino, handle, 0, 4))
    finally:
        m.close(handle)


def set_attribute(m: Mounted, path: str, name: bytes, value: bytes) -> None:
    m.run(m.fs.setxattr(m.ino(path), name, value, 0, SUPERUSER))


def _stages(m: Mounted) -> Iterator[None]:
    """Builds a filesystem with every kind of block, and yields after each of three stages."""
    m.run(m.fs.switch_quotas(on=True))
    m.run(m.fs.enable_clones())
    for directory in ("d", "deep", "top", "top/sub", "top/empty"):
        m.mkdir(directory)
    m.run(m.fs.set_quota("user", ME.uid, 3000 * BLOCK, 1000))
    m.run(m.fs.set_quota("directory", m.ino("top"), 1000 * BLOCK, 100))
    m.write("holes", b"h" * 5000)
    m.write("top/sub/small", b"small")
    m.symlink("t" * 4000, "link")
    m.link("top/sub/small", "top/twice")
    set_attribute(m, "top", b"system.posix_acl_default", acl_of(0o755, {7: 5}))
    for stage in range(3):
        for name in (
            *leaf_names(stage * 20, stage * 20 + 20),
            *(f"deep/{each}" for each in similar_names()[stage:36:3]),
        ):
            m.touch(name)
        scatter(m, "holes", range(stage * 130, stage * 130 + 130, 2))
        m.write("top/big", b"b" * 10 * BLOCK, stage * 12 * BLOCK)
        set_attribute(m, "top/big", b"user.%d" % stage, b"v" * 3000)
        if stage:
            clone(m, "holes", f"clone{stage}")
            clone(m, "top/big", f"top/clone{stage}")
            allocate(m, "top/big", 50 * stage, 10)
            m.rm(leaf_names(stage, stage + 1)[0])
        yield


class Images(NamedTuple):
    """`versions` are states of one filesystem, the newest last. `blocks` has its metadata by type. Dinodes of empty
    files have a group of their own, so that they are not chosen more often than the others."""

    versions: list[bytes]
    blocks: dict[tuple[int, bool], list[int]]


@cache
def images() -> Images:
    m = Mounted(4096, journal_blocks=128, bitmaps=2)
    versions = []
    for _ in _stages(m):
        m.run(m.fs.destroy())
        versions.append(bytes(m.disk.content))
        m.mount()
    blocks: dict[tuple[int, bool], list[int]] = {}
    for number in range(fmt.SUPERBLOCK_AT, 4096):
        block = versions[-1][number * BLOCK : (number + 1) * BLOCK]
        _, kind, _, address, _ = fmt.HEADER.unpack_from(block)
        if kind in PARTS and address == number and fmt.verified(block):
            is_empty = kind == fmt.DINODE and not any(block[fmt.PAYLOAD_AT :])
            blocks.setdefault((kind, is_empty), []).append(number)
    return Images(versions, blocks)


def forge(content: bytearray, rng: Random) -> str:
    """Replaces a block by an older version, or changes one of its fields. Returns a description."""
    versions, blocks = images()
    group = rng.choice([*blocks, *[(fmt.DINODE, False)] * 8])
    number = rng.choice(blocks[group])
    place = slice(number * BLOCK, (number + 1) * BLOCK)
    older = [each[place] for each in versions if each[place] != versions[-1][place]]
    if older and rng.random() < 0.25:
        content[place] = rng.choice(older)
        return f"older {fmt.TYPE_NAMES[group[0]]} {number}"
    block = content[place]
    layout, at, repeats = rng.choice(PARTS[group[0]])
    if repeats:
        at += layout.size * rng.randrange(max(1, (len(block.rstrip(b"\0")) - at) // layout.size))
    offset, size, name = rng.choice([field for field in layout.fields if field[2] != "reserved"])
    field = slice(at + offset, at + offset + size)
    old, limit = int.from_bytes(block[field], "little"), 1 << 8 * size
    other = rng.choice(blocks[rng.choice([group, *blocks])])
    copied = int.from_bytes(content[other * BLOCK : (other + 1) * BLOCK][field], "little")
    flipped = old ^ 1 << rng.randrange(rng.choice([8, 8 * size]))
    new = rng.choice([0, 1, old - 1, old + 1, -1, limit // 2 - 1, limit // 2, number, other, copied, flipped, flipped])
    block[field] = (new % limit).to_bytes(size, "little")
    content[place] = fmt.seal(block, group[0], number, fmt.HEADER.unpack_from(block)[4], fmt.fsid_of(block))
    return f"{fmt.TYPE_NAMES[group[0]]} {number}: {layout.name} at {at}, {name} {old} -> {new % limit}"


def _calls(m: Mounted) -> list[Callable[[], object]]:
    fs, files = m.fs, ("holes", "clone1", "clone2", "top/big", "top/clone1", "top/sub/small")

    def remove(path: str, *, directory: bool = False) -> None:
        m.run((fs.rmdir if directory else fs.unlink)(*m.parent(path), SUPERUSER))

    def each(call: Callable[[str], object], paths: list[str]) -> None:
        for path in paths:
            with suppress(OSError):
                call(path)

    calls: list[Callable[[], object]] = [
        lambda: each(m.touch, leaf_names(60, 80)),
        lambda: each(m.touch, [f"deep/{name}" for name in similar_names()[36:]]),
        lambda: (each(m.rm, leaf_names(0, 80)), remove("d", directory=True)),
        lambda: (each(m.rm, [f"deep/{name}" for name in similar_names()]), m.rmdir("deep")),
        lambda: m.run(fs.readlink(m.ino("link"))),
        lambda: m.mv("top/sub", "top/empty"),
        lambda: m.mv("d", "deep/d") or m.mv("deep/d", "d"),
        lambda: m.mv("clone1", "clone2", RENAME_EXCHANGE),
        lambda: m.run(fs.rename(ROOT, b"link", ROOT, b"clone2", 0, SUPERUSER)),
        lambda: m.mkdir("top/new") and m.rmdir("top/new"),
        lambda: m.run(fs.set_quota("directory", m.ino("d"), 0, 500)),
        lambda: m.run(fs.clear_quota("directory", m.ino("top"))),
        lambda: m.run(fs.list_quotas(None, 100)),
        lambda: m.run(fs.switch_quotas(on=False)) or m.run(fs.switch_quotas(on=True)),
        lambda: m.run(fs.statfs()),
        lambda: m.run(fs.add_journals(1)),
        m.sync,
    ]
    for path in ("/", "d", "deep", "top", "top/sub"):
        calls.append(partial(m.ls, path))
        calls.append(partial(lambda path: m.run(fs.readdir(m.ino(path), 0, 0, 8000, plus=True)), path))
    for path in files:
        calls += [
            partial(m.read, path),
            partial(m.stat, path),
            partial(m.write, path, b"w" * 9000, 100),
            partial(scatter, m, path, range(1, 400, 57), O_RDWR | O_DIRECT),
            partial(allocate, m, path, 3, 20),
            partial(allocate, m, path, 2, 150, FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE),
            partial(m.truncate, path, 5000),
            partial(clone, m, path, f"{path}.copy"),
            partial(m.link, path, f"{path}.link"),
            partial(set_attribute, m, path, b"user.1", b"n" * 5000),
            partial(lambda path: m.run(fs.setattr(m.ino(path), Changes(uid=7, mode=0o600), None, SUPERUSER)), path),
            partial(lambda path: m.run(fs.removexattr(m.ino(path), b"user.0", SUPERUSER)), path),
        ]
    return calls + [partial(m.rm, path) for path in files]


def run(seed: int) -> None:
    """Mounts a forged filesystem and uses it. Each call may fail with an OSError, and the mount must go on."""
    rng = Random(seed)
    m = Mounted.__new__(Mounted)
    m.world = World()
    m.disk = MemoryDisk(m.world, 0)
    forged: list[str] = []
    try:
        for number in (rng.choice([10, 30]), 10, 10, 3, 1):  # Some blocks make the mount refuse the disk.
            m.disk.content[:] = images().versions[-1]
            forged = [forge(m.disk.content, rng) for _ in range(number)]
            with suppress(MountRefused, JournalDamaged, OSError):
                m.mount()
                break
            m.world.abandon()
        else:
            return
        calls = _calls(m)
        for call in rng.sample(calls, len(calls) // 2):
            with suppress(OSError):
                call()
            m.world.settle()
        m.run(m.fs.destroy())
        assert m.fs.withdrawn is None, f"GFS-114: {m.fs.withdrawn}"
    except Exception as error:
        error.add_note(f"seed {seed}: {'; '.join(forged)}")
        raise
    finally:
        m.world.abandon()


if __name__ == "__main__":
    for each_seed in range(int(sys.argv[1]), int(sys.argv[2])):
        try:
            run(each_seed)
        except Exception:
            traceback.print_exc(limit=-3)
