"""The permissions that the kernel cannot check. Every change calls these functions while it holds the inode's glock.

The kernel does not know the flags of immutable and append-only files. And for a call with a descriptor it compares the
caller with the owner that it has cached, even after an invalidation.

  GFS-60  No operation changes an immutable file or its names. An append-only file or directory only grows.
  GFS-85  A user whose file another node has given away has no rights of an owner here.
"""

from errno import EPERM

from corral.gfs.disk.format import APPEND_ONLY, IMMUTABLE, PROTECTED
from corral.gfs.disk.inode import Inode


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


def refuse_former_owner(inode: Inode, uid: int) -> None:
    """Raises EPERM for a change that only the owner may make. Requests do not show capabilities, so in doubt only root
    may replace the owner."""
    if uid != inode.uid and owner_in_doubt(inode, uid):
        raise OSError(EPERM, "another node has changed the owner of the file")
