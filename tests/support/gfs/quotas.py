"""A workload that meets the limits of users, groups and directories, and a count of the use from the tree alone."""

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from errno import EDQUOT, EEXIST, EINVAL, EISDIR, ENOENT, ENOSPC, ENOTDIR, ENOTEMPTY, EOPNOTSUPP, EPERM, ESTALE, EXDEV
from random import Random
from stat import S_ISDIR
from typing import Any, Final

from corral.api.gfs import (
    FALLOC_KEEP_SIZE,
    FALLOC_PUNCH_HOLE,
    O_DIRECT,
    O_RDWR,
    RENAME_EXCHANGE,
    RENAME_WHITEOUT,
    ROOT,
    Caller,
    Changes,
)
from corral.api.quotas import Kind
from corral.gfs.disk import extent
from corral.gfs.disk import format as fmt
from corral.gfs.disk.format import BLOCK, QUOTA_TOP
from corral.gfs.filesystem import GfsFilesystem
from corral.gfs.locking.glock import SH
from tests.support.gfs.acls import DEFAULT, acl_of

SUPERUSER: Final = Caller(0, 0, 1)
USERS: Final = (Caller(1000, 100, 1), Caller(1001, 100, 1), Caller(1002, 200, 1))
TOPS: Final = (b"a", b"b", b"c")
# Other nodes remove and replace the names that an operation has chosen.
EXPECTED: Final = (EDQUOT, EXDEV, ENOENT, EEXIST, ENOTEMPTY, ENOTDIR, EISDIR, EINVAL, EPERM, ESTALE, EOPNOTSUPP)

Owner = tuple[Kind, int]  # A directory is named by its inode.
Use = dict[Owner, tuple[int, int]]  # These are blocks and files.


async def count_tree(fs: GfsFilesystem) -> Use:
    """Returns the use that `stat` shows. A directory quota has all that lies below its top, down to other tops."""
    blocks: Counter[Owner] = Counter()
    files: Counter[Owner] = Counter()
    seen: set[int] = set()
    waiting = [(ROOT, 0)]
    while waiting:
        ino, top = waiting.pop()
        if ino in seen:
            continue
        seen.add(ino)
        attributes, _ = await fs.getattr(ino, None)
        if S_ISDIR(attributes.mode):
            top = ino if await _is_top(fs, ino) else top
            for entry in (await fs.readdir(ino, 0, 0, 1 << 22, plus=False))[2:]:
                waiting.append(((await fs.lookup(ino, entry.name, SUPERUSER)).ino, top))
        owners: list[Owner] = [("user", attributes.uid), ("group", attributes.gid), ("directory", top)]
        for owner in owners[: 3 if top else 2]:
            blocks[owner] += attributes.blocks * 512 // BLOCK
            files[owner] += 1
    return {owner: (blocks[owner], files[owner]) for owner in files}


async def _is_top(fs: GfsFilesystem, ino: int) -> bool:
    inode = fs.volume.inodes.known(ino)
    await fs.volume.hold(inode, SH)
    fs.volume.drop(inode, SH)
    return bool(inode.flags & QUOTA_TOP)


async def reported(fs: GfsFilesystem) -> Use:
    """Returns the use that the quotas report."""
    use: Use = {}
    page = await fs.list_quotas(None, 5)
    while page:
        for each in page:
            if each.used_files or each.used_bytes:
                owner = each.kind, each.inodes[-1] if each.inodes else each.id
                use[owner] = each.used_bytes // BLOCK, each.used_files
        page = await fs.list_quotas((page[-1].kind, page[-1].id), 5)
    return use


async def check_counted(fs: GfsFilesystem, *, directories: bool = True) -> None:
    """Compares both counts, while no operation is under way and no removed file is open."""
    real, said = await count_tree(fs), await reported(fs)
    owners = [owner for owner in sorted({*real, *said}) if directories or owner[0] != "directory"]
    wrong = {owner: (said.get(owner), real.get(owner)) for owner in owners if real.get(owner) != said.get(owner)}
    assert not wrong, f"GFS-62 the quotas and the tree differ: {wrong}"


async def check_limits(fs: GfsFilesystem) -> None:
    """Checks the bound, while any operations are under way. No limit applies to the extent nodes for a write over
    shared or reserved blocks. The files of these tests need such nodes only in the runs that have made them small."""
    exempt = 8 * BLOCK if extent.ROOT_ITEMS < fmt.ROOT_ITEMS else 0
    for each in await fs.list_quotas(None, 1000):
        is_over = 0 < each.limit_bytes < each.used_bytes - exempt or 0 < each.limit_files < each.used_files
        assert not is_over, f"GFS-63 a limit is exceeded: {each}"


@asynccontextmanager
async def closing(fs: GfsFilesystem, ino: int, handle: int) -> AsyncIterator[None]:
    """Releases a handle at the end, but not when the task of a killed node is closed."""
    try:
        yield
    except OSError:
        await fs.release(ino, handle, None)
        raise
    await fs.release(ino, handle, None)


class QuotaWork:
    """Random operations of users on one mount. Each reference that an operation gets is forgotten at its end."""

    def __init__(self, fs: GfsFilesystem, rng: Random, *, links: bool = True) -> None:
        self.fs = fs
        self.rng = rng
        self.refused = 0
        fs.clones.least = BLOCK
        self._known: list[int] = []
        self._actions: list[Callable[[Caller], Awaitable[Any]]] = [
            *[self._write] * 5,
            *[self._rename] * 4,
            *[self._mkdir, self._remove] * 2,
            *[self._link] * links,
            self._cut,
            self._chown,
            self._attribute,
            self._temporary,
            *[self._clone] * 2,
        ]

    async def step(self) -> None:
        try:
            await self.rng.choice(self._actions)(self.rng.choice(USERS))
        except OSError as error:
            if error.errno not in EXPECTED:
                raise
            self.refused += error.errno == EDQUOT
        while self._known:
            self.fs.forget(self._known.pop(), 1)

    def _keep(self, entry: Any) -> int:
        self._known.append(entry.ino)
        return int(entry.ino)

    async def directory(self) -> int:
        ino = self._keep(await self.fs.lookup(ROOT, self.rng.choice(TOPS), SUPERUSER))
        with suppress(FileNotFoundError):
            while self.rng.random() < 0.6:
                ino = self._keep(await self.fs.lookup(ino, self._name(b"d"), SUPERUSER))
        return ino

    def _name(self, kind: bytes = b"") -> bytes:
        kind = kind or self.rng.choice((b"d", b"f"))
        return b"d%d" % self.rng.randrange(2) if kind == b"d" else b"f%d" % self.rng.randrange(3)

    async def _file(self, caller: Caller) -> int:
        directory, name = await self.directory(), self._name(b"f")
        try:
            return self._keep(await self.fs.lookup(directory, name, caller))
        except FileNotFoundError:
            return self._keep(await self.fs.mknod(directory, name, 0o100644, 0, caller))

    async def _write(self, caller: Caller) -> None:
        fs, rng, ino = self.fs, self.rng, await self._file(caller)
        direct = rng.choice((0, 0, O_DIRECT))
        handle = (await fs.open(ino, O_RDWR | direct, caller)).handle
        offset, length = rng.randrange(30) * BLOCK, rng.choice((100, BLOCK, 3 * BLOCK, 20 * BLOCK))
        async with closing(fs, ino, handle):
            if rng.random() < 0.3:
                mode = rng.choice((0, FALLOC_KEEP_SIZE, FALLOC_KEEP_SIZE | FALLOC_PUNCH_HOLE))
                await fs.fallocate(ino, handle, offset, length, mode)
            else:
                try:
                    await fs.write(0, handle, offset, bytes(length), append=False, from_cache=False, kill_suidgid=False)
                except OSError as error:
                    if not direct or error.errno != ENOSPC:  # The disk is never full, so this is a directory quota.
                        raise
                    self.refused += 1
            if rng.random() < 0.3:
                await fs.fsync(ino, handle, data_only=False)

    async def _cut(self, caller: Caller) -> None:
        await self.fs.setattr(await self._file(caller), Changes(size=self.rng.choice((0, 5000))), None, caller)

    async def _chown(self, caller: Caller) -> None:
        other = self.rng.choice(USERS)
        await self.fs.setattr(await self._file(caller), Changes(uid=other.uid, gid=other.gid), None, caller)

    async def _attribute(self, caller: Caller) -> None:
        if self.rng.random() < 0.5:  # New files then take a block for their ACL.
            await self.fs.setxattr(await self.directory(), DEFAULT, acl_of(0o777), 0, caller)
        else:
            value = bytes(self.rng.choice((1, 9000)))
            await self.fs.setxattr(await self._file(caller), b"user.a", value, 0, caller)

    async def _temporary(self, caller: Caller) -> None:
        entry, opened = await self.fs.tmpfile(await self.directory(), 0o600, O_RDWR, caller)
        ino = self._keep(entry)
        async with closing(self.fs, ino, opened.handle):
            await self.fs.write(ino, opened.handle, 0, bytes(BLOCK), append=False, from_cache=False, kill_suidgid=False)
            self._keep(await self.fs.link(ino, await self.directory(), self._name(b"f"), caller))

    async def _clone(self, caller: Caller) -> None:
        fs, source, target = self.fs, await self._file(caller), await self._file(caller)
        reader = (await fs.open(source, O_RDWR, caller)).handle
        async with closing(fs, source, reader):
            writer = (await fs.open(target, O_RDWR, caller)).handle
            async with closing(fs, target, writer):
                size = (await fs.getattr(target, writer))[0].size
                await fs.clone(reader, 0, writer, size + -size % BLOCK, 60 * BLOCK, kill_suidgid=False)

    async def _mkdir(self, caller: Caller) -> None:
        mode = self.rng.choice((0o777, 0o2777))
        self._keep(await self.fs.mkdir(await self.directory(), self._name(b"d"), mode, caller))

    async def _remove(self, caller: Caller) -> None:
        name = self._name()
        await (self.fs.rmdir if name[:1] == b"d" else self.fs.unlink)(await self.directory(), name, caller)

    async def _link(self, caller: Caller) -> None:
        self._keep(await self.fs.link(await self._file(caller), await self.directory(), self._name(b"f"), caller))

    async def _rename(self, caller: Caller) -> None:
        name, flags = self._name(), self.rng.choice((0, 0, RENAME_EXCHANGE, RENAME_WHITEOUT))
        flags = 0 if flags == RENAME_WHITEOUT and name[:1] == b"d" else flags  # Only directories have such names.
        await self.fs.rename(await self.directory(), name, await self.directory(), self._name(name[:1]), flags, caller)


async def make_tops(fs: GfsFilesystem) -> list[int]:
    return [(await fs.mkdir(ROOT, name, 0o777, SUPERUSER)).ino for name in TOPS]


async def set_limits(fs: GfsFilesystem, tops: list[int]) -> None:
    """Sets limits that the workload reaches within a few dozen operations."""
    await fs.switch_quotas(on=True)
    await fs.set_quota("user", 1000, 60 * BLOCK, 8)
    await fs.set_quota("group", 100, 150 * BLOCK, 0)
    await fs.set_quota("directory", tops[0], 80 * BLOCK, 0)
    await fs.set_quota("directory", tops[1], 0, 7)
