"""The checks of immutable and append-only files. The kernel does not know these flags of a FUSE inode, so every change
calls one of these functions while it holds the inode's glock.

  GFS-60  No operation changes an immutable file or its names. An append-only file or directory only grows.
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
