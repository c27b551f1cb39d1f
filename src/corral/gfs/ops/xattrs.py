"""getxattr(2) and its relatives, which also carry POSIX ACLs. The kernel checks the permissions of the caller.

GFS-59  The kernel keeps no ACL of a file whose glock another node has got for a change.
"""

from errno import E2BIG, EACCES, EEXIST, EINVAL, ENODATA, EOPNOTSUPP, EPERM, ERANGE
from functools import partial
from typing import Final, final

from corral.api.gfs import XATTR_CREATE, XATTR_REPLACE, Caller, Changes
from corral.gfs.cache.inode import S_IFLNK, S_IFMT, S_ISGID, Inode
from corral.gfs.disk import acl
from corral.gfs.disk import format as fmt
from corral.gfs.disk.xattrs import CAPABILITY, FLAGGED, LINK_REST
from corral.gfs.locking.changes import OPEN
from corral.gfs.locking.glock import EX, IO, SH
from corral.gfs.ops.glimpses import Glimpses
from corral.gfs.ops.protection import check_owner, refuse_protected
from corral.gfs.space.allocation import Allocation
from corral.gfs.space.shortage import with_room
from corral.gfs.space.superblocks import FeatureSwitch
from corral.gfs.space.xattrstore import load_xattrs, store_xattrs

VALUE_MAX: Final = 65536  # This is the limit of Linux.
NAMESPACES: Final = (b"user.", b"trusted.", b"security.")
ACLS: Final = (acl.ACCESS, acl.DEFAULT)
LABEL: Final = b"security.selinux"


@final
class Xattrs:
    """Implements `corral.api.gfs.ExtendedAttributes`. `switch` is set by the first attribute that needs a block."""

    def __init__(self, allocation: Allocation, switch: FeatureSwitch, glimpses: Glimpses) -> None:
        self._glimpses: Final = glimpses
        self._allocation: Final = allocation
        self._volume: Final = allocation.volume
        self._switch: Final = switch

    # --- reading -----------------------------------------------------------------------------------------------------

    async def get(self, ino: int, name: bytes) -> bytes | None:
        flag = FLAGGED.get(name, 0)
        if not flag:
            _check_name(name)
        values = await self._read(ino, name, flag)
        if name == LABEL and not self._switch.is_on:  # After this error, `ls -l` does not ask for each further file.
            raise OSError(EOPNOTSUPP, "no file of this filesystem has a label")
        return values.get(name)

    async def names(self, ino: int) -> list[bytes]:
        return [name for name in await self._read(ino, b"", 0) if name != LINK_REST]

    async def _read(self, ino: int, name: bytes, flag: int) -> dict[bytes, bytes]:
        """Returns attributes, among which is `name` if it exists. `flag` is its flag in the dinode, or 0. An empty
        `name` asks for all names, whose values may be missing."""
        volume = self._volume
        if not volume.knows_size:
            await volume.learn_size()  # The superblock shows whether any file can have attributes.
        inode = volume.inodes.known(ino)
        names = await self._names_without_glock(inode, name)
        if names is not None and name not in names:
            volume.refuse()
            if name in ACLS:
                inode.view.acl_sent(glimpsed=True)
            return dict.fromkeys(names, b"")
        # The kernel asks for the capabilities before a write, which needs EX unless it must wait for a thaw. It holds
        # its lock of the inode meanwhile, and a demotion may wait for that lock, so the flag IO is needed.
        state = EX if name == CAPABILITY and inode.write_opens and volume.changes.level == OPEN else SH
        await volume.hold(inode, state, IO)
        try:
            values = await load_xattrs(volume, inode) if inode.xattr and not flag & ~inode.flags else {}
            if name in ACLS:
                inode.view.acl_sent(glimpsed=False)
            if name == acl.ACCESS and name in values:
                values[name] = acl.with_mode(values[name], inode.mode)
            return values
        finally:
            volume.drop(inode, state)

    async def _names_without_glock(self, inode: Inode, wanted: bytes) -> list[bytes] | None:
        """Returns the names of the attributes if they can be known without the glock. So `ls -l` takes no file away
        from a writer on another node. Other questions for an ACL take the glock, so that the kernel can keep it."""
        is_glimpsed = inode.view.glimpsed and not inode.loaded
        if not self._switch.is_on:
            return [] if is_glimpsed or wanted not in ACLS else None
        return await self._glimpses.listxattr(inode) if is_glimpsed else None

    # --- changing ----------------------------------------------------------------------------------------------------

    async def put(
        self, ino: int, name: bytes, value: bytes, flags: int, caller: Caller, *, kill_sgid: bool = False
    ) -> None:
        _check_name(name)
        if flags & ~(XATTR_CREATE | XATTR_REPLACE):
            raise OSError(EINVAL, "the flags are XATTR_CREATE and XATTR_REPLACE")
        if len(value) > VALUE_MAX:
            raise OSError(E2BIG, f"an extended attribute has at most {VALUE_MAX} bytes")
        change = partial(self._change, ino, caller, name)
        if name not in ACLS:
            await with_room(self._volume, partial(change, value, flags))
        elif acl.is_empty(value):
            await self.remove(ino, name, caller)
        else:
            acl.check(value)
            if name == acl.DEFAULT:
                await with_room(self._volume, partial(change, value))
            else:
                # `cp -p` sets a minimal list for each file. That must not switch the feature on.
                stored = None if acl.is_minimal(value) else value
                await with_room(self._volume, partial(change, stored, 0, acl.mode_of(value), kill_sgid))

    async def remove(self, ino: int, name: bytes, caller: Caller) -> None:
        _check_name(name)
        await self._change(ino, caller, name, None, 0 if name in ACLS else XATTR_REPLACE)

    async def _change(
        self,
        ino: int,
        caller: Caller,
        name: bytes,
        value: bytes | None,
        flags: int = 0,
        mode: int = -1,
        kill_sgid: bool = False,
    ) -> None:
        """Sets or removes one attribute. The same step sets the permission bits to `mode`, unless that is -1. With
        `kill_sgid`, a file of another group than the caller's loses its setgid bit."""
        volume = self._volume
        inode = volume.inodes.known(ino)
        with await volume.changes.enter():
            await volume.throttle()
            if value is not None:
                await self._switch.require()
            await volume.hold(inode, EX)
            try:
                refuse_protected(inode)
                if name in ACLS:  # An ACL needs the same rights as a mode.
                    await check_owner(inode, caller, Changes(mode=inode.mode), volume.kernel)
                values = await load_xattrs(volume, inode)
                _refuse_impossible(inode, name, value, flags, exists=name in values)
                if value is not None:
                    values[name] = value
                elif values.pop(name, None) is None and mode < 0:
                    return
                if inode.grant is not None:  # A write under a grant would leave the capabilities.
                    await volume.grants.withdraw(inode.number)
                await store_xattrs(self._allocation, inode, values)
                if mode >= 0:
                    inode.mode = inode.mode & ~0o777 | mode
                if kill_sgid and caller.gid != inode.gid:
                    inode.mode &= ~S_ISGID
                inode.ctime_ns = volume.world.wall_ns()
                if volume.options.commits_for(caller):
                    await volume.journal.commit()
            finally:
                volume.drop(inode, EX)


def _check_name(name: bytes) -> None:
    if not 0 < len(name) <= fmt.NAME_MAX:
        raise OSError(ERANGE, f"the name of an extended attribute has 1 to {fmt.NAME_MAX} bytes")
    if not name.startswith(NAMESPACES) and name not in ACLS:
        raise OSError(EOPNOTSUPP, "the name of an extended attribute begins with user., trusted. or security.")
    if name in NAMESPACES or 0 in name:
        raise OSError(EINVAL, "not the name of an extended attribute")


def _refuse_impossible(inode: Inode, name: bytes, value: bytes | None, flags: int, *, exists: bool) -> None:
    if name.startswith(b"user.") and not (inode.is_regular or inode.is_directory):
        raise OSError(EPERM, "only regular files and directories have attributes of the namespace user")
    if name in ACLS and inode.mode & S_IFMT == S_IFLNK:
        raise OSError(EOPNOTSUPP, "a symbolic link has no ACL")
    if name == acl.DEFAULT and value is not None and not inode.is_directory:
        raise OSError(EACCES, "only a directory has a default ACL")
    if exists and flags & XATTR_CREATE:
        raise OSError(EEXIST, "the extended attribute exists")
    if not exists and flags & XATTR_REPLACE:
        raise OSError(ENODATA, "the file has no such extended attribute")
