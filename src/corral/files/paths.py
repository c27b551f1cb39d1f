"""Files by path: the functions of `os` over one filesystem (`api.gfs.Filesystem`).

Names, flags and errors are the same as in `os`, and only OSError is raised. Paths start at the filesystem's root, with
or without a leading slash, and so do absolute symbolic links. Modes are used as they are given (no umask). There are no
permission checks, because a process that can open the device can read all of it anyway.

An answer is returned only while this node may act, because its lease is running.
Until then it waits. When the guarantee is lost for good the call raises EIO, even if it was carried out (`gate.py`).

  FILES-3  After the end of corrald, only a call that changes nothing is repeated.
"""

import os
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from operator import index
from typing import TYPE_CHECKING, Any, final, overload

from corral.api.gfs import Attributes, Changes, FilesystemUsage, Growth
from corral.base.errors import ClusterError
from corral.base.world import Buffer
from corral.files.access import ATTEMPTS_MAX, Source
from corral.files.cloning import Difference, clone, compare
from corral.files.file import File, OpeningFile
from corral.files.handle import Handle, OpenInode, from_zero
from corral.files.modes import PERMISSIONS, Form, form
from corral.files.tracing import traced
from corral.files.tree import Listed, Path, Tree, naming
from corral.real.permissions import Permissions

if TYPE_CHECKING:
    from _typeshed import OpenBinaryMode, OpenTextMode


@final
class Files:
    """One filesystem."""

    def __init__(self, source: Source, close: Callable[[], Coroutine[Any, Any, None]] | None = None) -> None:
        self._source = source
        self._close = close

    async def _reading[T](self, call: Callable[[Tree], Awaitable[T]]) -> T:
        """Makes a call that changes nothing, and repeats it after a restart of corrald."""
        for _ in range(ATTEMPTS_MAX - 1):
            access = await self._source()
            try:
                return await call(Tree(access))
            except (OSError, ClusterError) as error:
                if not access.has_ended(error):
                    raise
        return await call(Tree(await self._source()))

    async def _changing[T](self, call: Callable[[Tree], Awaitable[T]]) -> T:
        """Makes a call once, because it may have had its effect if it fails."""
        access = await self._source()
        result = await call(Tree(access))
        access.changed()
        return result

    # -- files

    @overload
    def open(
        self, path: Path, flags: OpenBinaryMode, mode: int = PERMISSIONS, *,
        encoding: None = None, errors: None = None, newline: None = None,
    ) -> OpeningFile[File[bytes]]: ...  # fmt: skip
    @overload
    def open(
        self, path: Path, *, mode: OpenBinaryMode, encoding: None = None, errors: None = None, newline: None = None
    ) -> OpeningFile[File[bytes]]: ...
    @overload
    def open(
        self, path: Path, flags: OpenTextMode | int = os.O_RDONLY, mode: int = PERMISSIONS, *,
        encoding: str | None = None, errors: str | None = None, newline: str | None = None,
    ) -> OpeningFile[File[str]]: ...  # fmt: skip
    @overload
    def open(
        self, path: Path, *, mode: OpenTextMode,
        encoding: str | None = None, errors: str | None = None, newline: str | None = None,
    ) -> OpeningFile[File[str]]: ...  # fmt: skip
    @overload
    def open(
        self, path: Path, flags: str, mode: int = PERMISSIONS, *,
        encoding: str | None = None, errors: str | None = None, newline: str | None = None,
    ) -> OpeningFile[File[Any]]: ...  # fmt: skip
    def open(
        self, path: Path, flags: int | str = os.O_RDONLY, mode: int | str = PERMISSIONS, *,
        encoding: str | None = None, errors: str | None = None, newline: str | None = None,
    ) -> OpeningFile[File[Any]]:  # fmt: skip
        """Use the result with `async with`, or `await` it and `close()` the file. `flags`: a mode of Python's own
        `open`, such as "w" or "rb"; or flags of `os.open`: O_CREAT, O_EXCL, O_TRUNC, O_NOFOLLOW, O_APPEND and the
        access modes, while others have no effect. `mode`: the permissions of a new file. The default encoding is
        UTF-8."""
        return OpeningFile(self._open(path, form(flags, mode, encoding, errors, newline)))

    async def read(self, path: Path) -> bytes:
        """Returns the whole content."""
        async with self.open(path, "rb") as file:
            return await file.pread((await file.stat()).size, 0)

    async def clone(self, source: Path, target: Path) -> None:
        """Makes the new file `target` with the permissions of `source` and its content of one moment, by sharing its
        blocks. A file below 1 MiB is copied. Raises EOPNOTSUPP with the reason if blocks cannot be shared. An error
        leaves no target."""
        await self._changing(lambda tree: clone(tree, source, target))

    def changed_ranges(self, old: Path, new: Path) -> Difference:
        """Lists the ranges of `corral.changed_ranges` with `async for`. That raises EBUSY if either file changes or is
        replaced before the loop ends."""
        return Difference(lambda offset: self._reading(lambda tree: compare(tree, old, new, offset)))

    async def _open(self, path: Path, form: Form) -> File[Any]:
        make = self._changing if form.flags & (os.O_CREAT | os.O_TRUNC) else self._reading
        with naming(path):
            inode = await make(lambda tree: tree.open(path, form.flags, form.permissions))
        name = os.fsdecode(path)
        return File(traced(Handle(inode, name, form.flags, partial(self._reopen, path)), name), form, name)

    async def _reopen(self, path: Path, before: OpenInode) -> OpenInode:
        return await self._reading(lambda tree: tree.reopen(path, before))

    # -- names

    async def mkdir(self, path: Path, mode: int = 0o755) -> None:
        await self._changing(lambda tree: tree.mkdir(path, mode))

    async def symlink(self, target: Path, path: Path) -> None:
        await self._changing(lambda tree: tree.symlink(target, path))

    async def link(self, existing: Path, path: Path) -> None:
        await self._changing(lambda tree: tree.link(existing, path))

    async def unlink(self, path: Path) -> None:
        await self._changing(lambda tree: tree.unlink(path))

    async def rmdir(self, path: Path) -> None:
        await self._changing(lambda tree: tree.rmdir(path))

    async def rename(self, path: Path, new: Path, flags: int = 0) -> None:
        """Replaces a file with the new name. `flags` are as for renameat2."""
        await self._changing(lambda tree: tree.rename(path, new, flags))

    async def readlink(self, path: Path) -> str:
        return await self._reading(lambda tree: tree.readlink(path))

    async def scandir(self, path: Path = "/") -> list[Listed]:
        """Lists every name except "." and "..", in no particular order."""
        return await self._reading(lambda tree: tree.scandir(path))

    async def listdir(self, path: Path = "/") -> list[str]:
        return [one.name for one in await self.scandir(path)]

    async def fsyncdir(self, path: Path = "/") -> None:
        """Makes the names in a directory durable before it returns."""
        await self._reading(lambda tree: tree.fsyncdir(path))

    # -- attributes

    async def stat(self, path: Path, *, follow: bool = True) -> Attributes:
        return await self._reading(lambda tree: tree.stat(path, follow=follow))

    async def chmod(self, path: Path, mode: int) -> None:
        await self._change(path, Changes(mode=index(mode)))

    async def permissions(self, path: Path) -> Permissions:
        """Returns the owner, the group, the mode and the ACL."""
        return await self._reading(lambda tree: tree.permissions(path))

    async def give_permissions(self, path: Path, permissions: Permissions) -> None:
        """Gives a copy the permissions of its source, as `Permissions.give` does. Create it with the mode 600."""
        await self._changing(lambda tree: tree.give(path, permissions))

    async def chown(self, path: Path, uid: int, gid: int) -> None:
        """-1 keeps the owner or group, as in `os`."""
        await self._change(path, Changes(uid=None if uid < 0 else index(uid), gid=None if gid < 0 else index(gid)))

    async def utime(self, path: Path, atime_ns: int, mtime_ns: int, *, follow: bool = True) -> None:
        await self._change(path, Changes(atime_ns=index(atime_ns), mtime_ns=index(mtime_ns)), follow=follow)

    async def truncate(self, path: Path, size: int) -> None:
        await self._change(path, Changes(size=from_zero(size, "size")))

    async def _change(self, path: Path, changes: Changes, *, follow: bool = True) -> None:
        await self._changing(lambda tree: tree.change(path, changes, follow=follow))

    # -- extended attributes

    async def getxattr(self, path: Path, name: str | bytes, *, follow: bool = True) -> bytes:
        return await self._reading(lambda tree: tree.getxattr(path, name, follow=follow))

    async def listxattr(self, path: Path, *, follow: bool = True) -> list[str]:
        return await self._reading(lambda tree: tree.listxattr(path, follow=follow))

    async def setxattr(
        self, path: Path, name: str | bytes, value: Buffer, flags: int = 0, *, follow: bool = True
    ) -> None:
        """Sets an attribute. `flags` may be `os.XATTR_CREATE` or `os.XATTR_REPLACE`."""
        content, flags = bytes(memoryview(value)), index(flags)
        await self._changing(lambda tree: tree.setxattr(path, name, content, flags, follow=follow))

    async def removexattr(self, path: Path, name: str | bytes, *, follow: bool = True) -> None:
        await self._changing(lambda tree: tree.removexattr(path, name, follow=follow))

    # -- the whole filesystem

    async def close(self) -> None:
        """Makes everything durable, leaves a clean journal, and leaves the cluster. Raises EIO if the last changes may
        be lost. The end of `async with open_filesystem()` does the same."""
        if self._close is not None:
            await self._close()

    async def statfs(self) -> FilesystemUsage:
        return await self._reading(Tree.statfs)

    async def grow(self, size: int | None = None, *, dry_run: bool = False) -> Growth:
        """Enlarges the filesystem to `size` bytes, or to the end of its device, as `corral gfs grow` does. Raises
        OSError with the cause and the next step."""
        wanted = None if size is None else from_zero(size, "size")
        return await self._changing(lambda tree: tree.grow(wanted, dry_run=dry_run))

    async def guarded[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Returns the result once the lease allows it."""
        try:
            gate = (await self._source()).gate
        except BaseException:
            work.close()
            raise
        return await gate.guarded(work)
