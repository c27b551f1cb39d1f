"""Reads and sets the owner, the permissions and the extended attributes of a file. These functions block."""

import os
import stat
from contextlib import suppress
from typing import Final

from corral import ClusterError
from corral.snapshots.manifest import Owner

XATTRS: Final = ("user.", "system.posix_acl_", "security.selinux")  # A copy keeps these extended attributes.


def owner_of(descriptor: int) -> Owner:
    status, xattrs = os.fstat(descriptor), {}
    with suppress(OSError):  # A mount without Capability.XATTRS has none.
        names = (name for name in os.listxattr(descriptor) if name.startswith(XATTRS) and name.isprintable())
        xattrs = {name: os.getxattr(descriptor, name) for name in names}
    return Owner(status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode), xattrs)


def give(descriptor: int, owner: Owner) -> None:
    """Sets the attributes of a new file or directory durably."""
    status = os.fstat(descriptor)
    if status.st_uid != os.geteuid() or (stat.S_ISDIR(status.st_mode) and os.listdir(descriptor)):
        raise ClusterError("another program has replaced a new directory; try again")
    with suppress(OSError):
        os.removexattr(descriptor, "system.posix_acl_access")  # It may have got one from its directory.
    os.fchown(descriptor, owner.uid, owner.gid)
    os.fchmod(descriptor, owner.mode)
    for name, value in owner.xattrs.items():
        os.setxattr(descriptor, name, value)
    os.fsync(descriptor)
