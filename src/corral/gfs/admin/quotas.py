"""The commands that turn quotas on and off, change limits and report the use, and statfs inside a limited directory.

GFS-65  When a command has returned, its change is durable, and no mount admits a step under the state before it.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from errno import EINVAL, ENOENT, ENOTDIR, EOVERFLOW, EROFS, ESTALE
from functools import partial
from typing import Final, final

from corral.api.gfs import ROOT, FilesystemUsage
from corral.api.quotas import ID_MAX, LIMIT_MAX, Kind, Quota, State
from corral.gfs.admin.quotawalks import Walks
from corral.gfs.cache.quota import (
    ADD,
    BUCKETS,
    COUNT,
    DIRECTORY,
    EVERY_DIRECTORY,
    ID_MASK,
    KIND_NAMES,
    NO_WALK,
    OFF,
    ON,
    REMOVE,
    Head,
    Record,
    bucket_of,
    key_of,
)
from corral.gfs.disk import format as fmt
from corral.gfs.locking.features import QUOTAS
from corral.gfs.locking.glock import EX, QUOTA, SH
from corral.gfs.ops.renames import Renames
from corral.gfs.space.shortage import with_room
from corral.gfs.space.superblocks import FeatureSwitch, Superblocks

DEPTH_MAX: Final = 64  # A report has no path for a directory that lies deeper.
KINDS: Final[tuple[Kind, ...]] = ("user", "group", "directory")


@final
class QuotaCommands:
    """Implements `corral.api.quotas.Limiting` for one mount."""

    def __init__(self, renames: Renames, superblocks: Superblocks) -> None:
        self._volume: Final = renames.volume
        self._renames: Final = renames
        self._totals: Final = renames.allocation.totals
        self._table: Final = renames.allocation.quotas.table
        self._walks: Final = Walks(renames.volume, renames.allocation.quotas)
        self._switch: Final = FeatureSwitch(superblocks, fmt.QUOTAS, QUOTAS, "turning quotas on")

    # --- holding -----------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def _alone(self) -> AsyncIterator[None]:
        """Encloses a command that may walk. Its glock comes before all others, so one walk runs at a time."""
        volume = self._volume
        glock = volume.locks.table.get(QUOTA, 0)
        await volume.locks.hold(glock, EX)
        try:
            yield
        finally:
            volume.locks.drop(glock, EX)

    @asynccontextmanager
    async def _changing(self) -> AsyncIterator[Head]:
        """Encloses a change of the table."""
        with await self._volume.changes.enter():
            await self._volume.throttle()
            head = await self._table.hold(EX)
            try:
                yield head
            finally:
                self._table.drop(EX)

    async def _run(self, attempt: Callable[[], Awaitable[None]]) -> None:
        """Runs a command, and commits it. If the table has lacked a block, the next attempt continues the work."""
        await with_room(self._volume, attempt)
        await self._volume.journal.commit()

    async def _has_quotas(self) -> bool:
        self._volume.refuse()
        await self._volume.learn_size()
        return self._volume.has_quotas

    def _refuse_read_only(self) -> None:
        if self._volume.options.read_only:
            raise OSError(EROFS, "it is mounted read-only here: repeat this on a node that may write to it")

    # --- on and off --------------------------------------------------------------------------------------------------

    async def state(self) -> State:
        if not await self._has_quotas():
            return "off"
        head = await self._table.hold(SH)
        self._table.drop(SH)
        return "off" if head.state != ON else "on" if head.walk == NO_WALK else "counting"

    async def switch(self, *, on: bool) -> None:
        self._refuse_read_only()
        if not await self._has_quotas():
            if not on:
                return
            await self._set_feature()
        await self._run(partial(self._switch_once, on=on))

    async def _switch_once(self, *, on: bool) -> None:
        async with self._alone():
            await (self._turn_on() if on else self._turn_off())

    async def _set_feature(self) -> None:
        with await self._volume.changes.enter():
            await self._switch.require()

    async def _turn_on(self) -> None:
        async with self._changing() as head:
            if head.state != ON:
                if head.epoch == ID_MASK:
                    raise OSError(EOVERFLOW, "quotas were turned on too often")
                await self._table.sweep(merge=False)
                head.state, head.epoch, head.walk, head.walk_directory = ON, head.epoch + 1, COUNT, 0
                self._table.save_head()
        await self._walks.complete()

    async def _turn_off(self) -> None:
        """Turns quotas off without reading a block of the table, so that it also works if one is damaged. The head
        changes first, because this sweep drops the use in the tallies."""
        async with self._changing() as head:
            head.state, head.walk, head.walk_directory = OFF, NO_WALK, 0
            self._table.save_head()
            await self._table.sweep(merge=False)

    # --- limits ------------------------------------------------------------------------------------------------------

    async def set_limits(self, kind: Kind, id: int, limit_bytes: int | None, limit_files: int | None) -> None:
        if not all(limit is None or 0 <= limit <= LIMIT_MAX for limit in (limit_bytes, limit_files)):
            raise OSError(EINVAL, f"a limit is a number from 0 to {LIMIT_MAX}")
        if kind == "user" and not id and (limit_bytes or limit_files):
            raise OSError(EINVAL, "no limit of a user applies to root; give a directory a limit instead")
        await self._require_on()
        blocks = None if limit_bytes is None else -(-limit_bytes // fmt.BLOCK)
        await self._run(partial(self._set_once, kind, id, blocks, limit_files))

    async def _set_once(self, kind: Kind, id: int, blocks: int | None, files: int | None) -> None:
        if kind == "directory":
            async with self._alone():
                await self._walks.complete()
                await self._set_directory(id, blocks, files)
                await self._walks.complete()
        else:
            async with self._changing() as head:
                _require_on(head)
                await self._change_limits(_key(kind, id), blocks, files)

    async def _require_on(self) -> None:
        self._refuse_read_only()
        if not await self._has_quotas():
            _require_on(None)

    async def _change_limits(self, key: int, blocks: int | None, files: int | None) -> None:
        """Changes the limits after all slots have lost the room that they got under the old ones (GFS-65)."""
        table = self._table
        await table.recall(await table.ensure(key))
        record = await table.ensure(key)
        record.limit_blocks = record.limit_blocks if blocks is None else blocks
        record.limit_files = record.limit_files if files is None else files
        table.save(record)
        table.prune(record)

    async def _set_directory(self, ino: int, blocks: int | None, files: int | None) -> None:
        number, formal, quota = await self._own_quota(ino)
        if number == self._volume.root:
            raise OSError(EINVAL, "the root of a filesystem can have no limit; choose a directory below it")
        table = self._table
        async with self._changing() as head:
            _require_on(head)
            if quota:
                await self._change_limits(key_of(DIRECTORY, quota), blocks, files)
                return
            if head.last_directory + 1 >= EVERY_DIRECTORY:
                raise OSError(EOVERFLOW, "all ids for directory quotas are used up")
            await table.sweep()
            record = await table.ensure(key_of(DIRECTORY, head.last_directory + 1))
            record.limit_blocks, record.limit_files = blocks or 0, files or 0
            record.top, record.top_formal = number, formal
            head.last_directory += 1
            head.walk, head.walk_directory = ADD, head.last_directory
            table.save_head()

    async def clear(self, kind: Kind, id: int) -> None:
        if kind != "directory":
            await self.set_limits(kind, id, 0, 0)
            return
        await self._require_on()
        await self._run(partial(self._clear_directory, id))

    async def _clear_directory(self, ino: int) -> None:
        async with self._alone():
            await self._walks.complete()
            number, formal, quota = await self._own_quota(ino)
            async with self._changing() as head:
                _require_on(head)
                if quota:
                    await self._table.sweep()
                    record = await self._table.ensure(key_of(DIRECTORY, quota))
                    record.limit_blocks = record.limit_files = 0
                    record.top, record.top_formal = number, formal
                    head.walk, head.walk_directory = REMOVE, quota
                    self._table.save(record)
                    self._table.save_head()
            await self._walks.complete()

    async def _own_quota(self, ino: int) -> tuple[int, int, int]:
        """Returns the block and the formal number of a directory, and the quota whose top it is, or 0."""
        volume = self._volume
        inode = volume.inodes.known(ino)
        await volume.hold(inode, SH)
        volume.drop(inode, SH)
        if not inode.is_directory:
            raise OSError(ENOTDIR, "only a directory can have a quota")
        if not inode.nlink:
            raise OSError(ENOENT, "the directory was removed")
        return inode.number, inode.formal, inode.quota_directory if inode.flags & fmt.QUOTA_TOP else 0

    # --- reports -----------------------------------------------------------------------------------------------------

    async def get(self, kind: Kind, id: int) -> Quota | None:
        if kind != "directory":
            found = await self._read(_key(kind, id)) if await self._has_quotas() else None
            return Quota(kind, id) if found is None else await self._report(*found)
        found = await self._read_directory(id) if await self._has_quotas() else None
        return None if found is None else await self._report(*found)

    async def _read_directory(self, ino: int) -> tuple[Record, tuple[int, int]] | None:
        """Returns the result of `_read` for the directory quota to which an inode belongs."""
        volume = self._volume
        inode = volume.inodes.known(ino)
        await volume.hold(inode, SH)
        volume.drop(inode, SH)
        return await self._read(key_of(DIRECTORY, inode.quota_directory)) if inode.quota_directory else None

    async def _read(self, key: int) -> tuple[Record, tuple[int, int]] | None:
        """Returns the record of a key, with its blocks and files."""
        table = self._table
        await table.hold(SH)
        try:
            record = await table.find(key)
            return None if record is None else (record, (await self._uses([record]))[0])
        finally:
            table.drop(SH)

    async def _uses(self, records: list[Record]) -> list[tuple[int, int]]:
        return await self._table.uses(records) if self._table.head.state == ON else [(0, 0)] * len(records)

    async def list_after(self, after: tuple[Kind, int] | None, count: int) -> list[Quota]:
        if not await self._has_quotas():
            return []
        table, last = self._table, 0 if after is None else _key(*after)
        records: list[Record] = []
        await table.hold(SH)
        try:
            for bucket in range(bucket_of(last), BUCKETS):
                found = {key: record for block in await table.chain(bucket) for key, record in block.records.items()}
                records += [found[key] for key in sorted(found) if bucket > bucket_of(last) or key > last]
                if len(records) >= count:
                    break
            uses = await self._uses(records[:count])
        finally:
            table.drop(SH)
        return [await self._report(record, use) for record, use in zip(records, uses, strict=False)]

    async def _report(self, record: Record, use: tuple[int, int]) -> Quota:
        kind, identity = KINDS[(record.key >> 32) - 1], record.key & ID_MASK
        limit_bytes, limit_files = record.limit_blocks * fmt.BLOCK, record.limit_files
        return Quota(kind, identity, use[0] * fmt.BLOCK, limit_bytes, use[1], limit_files, await self._path(record))

    async def _path(self, record: Record) -> list[int]:
        if not record.top:
            return []
        volume = self._volume
        try:
            top = await volume.hold_named(record.top, record.top_formal, SH)
            volume.drop(top, SH)
            path = await self._renames.path(top) if top.flags & fmt.QUOTA_TOP else []
        except OSError as error:
            if error.errno not in (ENOENT, ESTALE):
                raise
            return []
        return [ROOT, *path[1:]] if 0 < len(path) <= DEPTH_MAX else []

    async def statfs(self, ino: int = ROOT) -> FilesystemUsage:
        """Returns the totals of the filesystem, cut to the limits of the directory quota that has this inode."""
        usage = await self._totals.usage()
        found = await self._read_directory(ino) if self._volume.has_quotas and ino != ROOT else None
        if found is None or self._table.head.state != ON:
            return usage
        record, (blocks, files) = found
        if record.limit_blocks:
            usage.blocks_free = max(0, record.limit_blocks - blocks)
            usage.blocks, usage.blocks_available = record.limit_blocks, min(usage.blocks_available, usage.blocks_free)
        if record.limit_files:
            usage.inodes, usage.inodes_free = record.limit_files, max(0, record.limit_files - files)
        return usage


def _key(kind: Kind, number: int) -> int:
    if not 0 <= number <= ID_MAX:
        raise OSError(EINVAL, f"the id of a {kind} is a number from 0 to {ID_MAX}")
    return key_of(KIND_NAMES.index(kind), number)


def _require_on(head: Head | None) -> None:
    if head is None or head.state != ON:
        raise OSError(EINVAL, "its quotas are off; turn them on with `corral gfs quota on`")
