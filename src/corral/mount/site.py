"""Shows the site of a mount to the senders of replicas, and binds their ids to it (snapshots/replicas/binding.py).

The mount binds the ids itself, because the LUN may be copied long before the next transfer. It calls the filesystem
directly: a thread that used the mount point would keep it busy, and could keep this process from ending.
"""

import logging
import os
from collections.abc import Awaitable, Callable, Collection, Coroutine
from contextlib import AsyncExitStack, suppress
from fnmatch import fnmatchcase
from typing import Any, Final, final
from uuid import UUID

from corral.api.gfs import O_NOATIME, O_RDONLY, O_WRONLY, ROOT, Caller
from corral.base.errors import ClusterError
from corral.gfs.disk.format import BLOCK, BlockDamaged
from corral.gfs.filesystem import GfsFilesystem
from corral.snapshots.replicas import binding

ATTRIBUTE: Final = binding.ATTRIBUTE.encode()
AS_ROOT: Final = Caller(0, 0, 0)

log = logging.getLogger("corral.mount")


@final
class Site:
    """The site of a filesystem in the cluster with the uuid `cluster`."""

    def __init__(self, filesystem: GfsFilesystem, cluster: bytes) -> None:
        self._filesystem: Final = filesystem
        self._uuid: Final = filesystem.volume.superblock.uuid
        self._site: Final = binding.site(self._uuid, cluster)

    def show(self) -> None:
        """Lets the filesystem answer the attribute with the site. This must precede its first request."""
        stored = self._filesystem.getxattr

        async def shown() -> bytes:
            return self._site

        def getxattr(ino: int, name: bytes) -> Coroutine[Any, Any, bytes | None]:
            return shown() if name == ATTRIBUTE else stored(ino, name)

        self._filesystem.getxattr = getxattr

    async def bind(self, former_clusters: Collection[str], invalidate: Callable[[int], Awaitable[object]]) -> None:
        """Binds each id that has no site yet, or the site of this filesystem before a takeover. `invalidate` makes the
        kernel forget the content of a file. After an error, the next transfer or mount tries again."""
        replaced = {b"", *(binding.site(self._uuid, UUID(each).bytes) for each in former_clusters)}
        try:
            async with AsyncExitStack() as stack:
                with suppress(FileNotFoundError, NotADirectoryError):
                    directory = await self._look_up(stack, ROOT, binding.DIRECTORY.encode())
                    for name in await self._ids_in(stack, directory):
                        file = await self._look_up(stack, directory, name)
                        if await self._read(stack, file) in replaced:
                            await self._write(stack, file)
                            await invalidate(file)
        except (OSError, ClusterError, BlockDamaged) as error:
            if not self._filesystem.volume.refuses():  # Otherwise the mount has ended.
                log.warning("the id for replicas in %s is not bound to this filesystem: %s", binding.DIRECTORY, error)

    async def _look_up(self, stack: AsyncExitStack, directory: int, name: bytes) -> int:
        ino = (await self._filesystem.lookup(directory, name, AS_ROOT)).ino
        stack.callback(self._filesystem.forget, ino, 1)
        return ino

    async def _ids_in(self, stack: AsyncExitStack, directory: int) -> list[bytes]:
        filesystem, names, cookie = self._filesystem, list[bytes](), 0
        handle = (await filesystem.opendir(directory, O_NOATIME, AS_ROOT)).handle
        stack.push_async_callback(filesystem.releasedir, directory, handle)
        while entries := await filesystem.readdir(directory, handle, cookie, 16 * BLOCK, plus=False):
            names += (each.name for each in entries if fnmatchcase(os.fsdecode(each.name), binding.ID_PATTERN))
            cookie = entries[-1].cookie
        return names

    async def _open(self, stack: AsyncExitStack, file: int, mode: int) -> int:
        handle = (await self._filesystem.open(file, mode | O_NOATIME, AS_ROOT)).handle
        stack.push_async_callback(self._filesystem.release, file, handle, None)
        return handle

    async def _read(self, stack: AsyncExitStack, file: int) -> bytes:
        return b"".join(await self._filesystem.read(file, await self._open(stack, file, O_RDONLY), 0, BLOCK))

    async def _write(self, stack: AsyncExitStack, file: int) -> None:
        handle = await self._open(stack, file, O_WRONLY)
        await self._filesystem.write(file, handle, 0, self._site, append=False, from_cache=False, kill_suidgid=False)
        await self._filesystem.fsync(file, handle, data_only=False)
