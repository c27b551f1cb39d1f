"""The work of `Files.clone`."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from errno import EOPNOTSUPP

from corral.api.gfs import WholeCloning
from corral.base.errors import ClusterError
from corral.files.handle import OpenInode
from corral.files.tree import Path, Tree, naming


async def clone(tree: Tree, source: Path, target: Path) -> None:
    filesystem = tree.access.filesystem
    async with tree.access.gate.request(), _opened(tree, source, os.O_RDONLY, 0) as reader:
        found, _ = await filesystem.getattr(reader.ino, reader.handle)
        async with _opened(tree, target, os.O_WRONLY | os.O_CREAT | os.O_EXCL, found.mode & 0o777) as writer:
            try:
                with naming(source, target):
                    if not isinstance(filesystem, WholeCloning):
                        raise OSError(EOPNOTSUPP, "this filesystem cannot share blocks")
                    await filesystem.clone_whole(reader.handle, writer.handle, kill_suidgid=True)
            except BaseException:
                with suppress(OSError, ClusterError):
                    await tree.unlink(target)
                raise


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
