"""The work of `Files.clone` and `Files.changed_ranges`."""

import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from errno import EOPNOTSUPP
from typing import final

from corral.api.differences import ChangedRange, Comparing, DifferenceCursor, DifferencePart
from corral.api.gfs import WholeCloning
from corral.base.errors import ClusterError
from corral.files.handle import OpenInode
from corral.files.tree import Path, Tree, naming


async def clone(tree: Tree, source: Path, target: Path) -> None:
    filesystem = tree.access.filesystem
    async with (
        tree.access.gate.request(),
        _opened(tree, source, os.O_RDONLY, 0) as reader,
        _opened(tree, target, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600) as writer,
    ):
        try:
            with naming(source, target):
                if not isinstance(filesystem, WholeCloning):
                    raise OSError(EOPNOTSUPP, "this filesystem cannot share blocks")
                await filesystem.clone_whole(reader.handle, writer.handle, kill_suidgid=True)
                await tree.give_to(writer.ino, await tree.permissions_of(reader.ino))
        except BaseException:
            with suppress(OSError, ClusterError):
                await tree.unlink(target)
            raise


@final
class Difference:
    """The result of `Files.changed_ranges`, for `async for`. No file stays open between two parts."""

    def __init__(self, fetch: Callable[[int], Awaitable[DifferencePart]]) -> None:
        self._fetch = fetch

    async def advance(self, cursor: DifferenceCursor) -> list[ChangedRange]:
        return cursor.advance(await self._fetch(cursor.offset))

    async def __aiter__(self) -> AsyncIterator[ChangedRange]:
        cursor = DifferenceCursor()
        while not cursor.is_done:
            for each in await self.advance(cursor):
                yield each


async def compare(tree: Tree, old: Path, new: Path, offset: int) -> DifferencePart:
    filesystem, gate = tree.access.filesystem, tree.access.gate
    async with (
        gate.request(),
        _opened(tree, old, os.O_RDONLY, 0) as before,
        _opened(tree, new, os.O_RDONLY, 0) as after,
    ):
        with naming(old, new):
            if not isinstance(filesystem, Comparing):
                raise OSError(EOPNOTSUPP, "this filesystem cannot share blocks")
            return await filesystem.difference(before.handle, after.handle, offset)


@asynccontextmanager
async def _opened(tree: Tree, path: Path, flags: int, mode: int) -> AsyncIterator[OpenInode]:
    filesystem = tree.access.filesystem
    inode = await tree.open(path, flags, mode)
    try:
        yield inode
    finally:
        if not tree.access.detached:
            await filesystem.release(inode.ino, inode.handle, None)
            filesystem.forget(inode.ino, 1)
