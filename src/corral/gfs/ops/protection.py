"""The permissions that the kernel cannot check. Every change calls these functions while it holds the inode's glock.

The kernel does not know the flags of immutable and append-only files. And for a call with a descriptor it compares the
caller with the owner that it has cached, even after an invalidation.

  GFS-60  No operation changes an immutable file or its names. An append-only file or directory only grows.
  GFS-85  A user whose file another node has given away has no rights of an owner here.
"""

from errno import EPERM

from corral.api.gfs import Caller, Changes, Privileges
from corral.gfs.cache.inode import Inode
from corral.gfs.cache.kernel.caches import KernelCaches
from corral.gfs.disk.format import APPEND_ONLY, IMMUTABLE, PROTECTED


def refuse_immutable(inode: Inode) -> None:
    """Raises EPERM if nothing may be added to the file or directory."""
    if inode.flags & IMMUTABLE:
        raise OSError(EPERM, "the file is immutable; `chattr -i` ends that")


def refuse_protected(inode: Inode) -> None:
    """Raises EPERM if nothing that the file or directory has may be changed or removed."""
    if inode.flags & PROTECTED:
        refuse_immutable(inode)
        if inode.flags & APPEND_ONLY:
            raise OSError(EPERM, "the file is append-only; `chattr -a` ends that")


def refuse_change(inode: Inode, *, adds: bool) -> None:
    """Raises EPERM for a change that is not allowed. `adds`: the change leaves all that the file has."""
    if adds:
        refuse_immutable(inode)
    else:
        refuse_protected(inode)


def owner_in_doubt(inode: Inode, uid: int) -> bool:
    """Returns whether the kernel may have admitted a caller other than root by a former owner or group."""
    return bool(uid) and (inode.view.owner_changed or inode.view.owner_unknown)


async def check_owner(inode: Inode, caller: Caller, changes: Changes, kernel: KernelCaches) -> bool:
    """Repeats the kernel's checks of a change with the present owner and group, if these are in doubt. Raises EPERM.
    Returns whether the caller may give the file a setgid bit."""
    if not owner_in_doubt(inode, caller.uid):
        return True
    rights, callers = Privileges(), kernel.callers
    if caller.pid and callers is not None:  # Requests do not show capabilities.
        rights = await callers.privileges(caller, inode.uid, inode.gid)
    is_chown = changes.uid is not None or changes.gid is not None
    is_for_owner = changes.mode is not None or changes.atime_ns is not None or changes.mtime_ns is not None
    is_privileged = (rights.changes_owner or not is_chown) and (rights.acts_as_owner or not is_for_owner)
    if caller.uid != inode.uid and not is_privileged:
        raise OSError(EPERM, "another node has changed the owner of the file")
    return caller.gid == inode.gid or rights.keeps_setgid
