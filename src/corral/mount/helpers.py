"""The small programs in /sbin that let mount(8), umount(8), /etc/fstab and systemd handle filesystems of corral.

mount(8) runs /sbin/mount.TYPE. In the kernel's table a mounted filesystem has the type `fuseblk.corral` or
`fuse.corral`, so remount and umount look for programs with that name.
"""

import shlex
from typing import Final

from corral.fuse.mounttable import TYPES
from corral.mount import callers

# mount(8) does not pass on `suid` and `dev`, because they are its defaults.
MOUNT: Final = "mount -o suid,dev"
ACTIONS: Final = {f"mount.{kind}": MOUNT for kind in ("corral", *TYPES)} | {
    f"umount.{kind}": "umount" for kind in TYPES
}


def helpers(corral: str) -> dict[str, str]:
    """The texts of the programs, by name. `corral`: the path of the command line."""
    program = shlex.quote(corral)
    # The parent is mount(8). If it is killed, nothing must be mounted later.
    caller = f'export {callers.VARIABLE}="${callers.VARIABLE} $PPID"'
    texts = {name: f'#!/bin/sh\n{caller}\nexec {program} gfs {action} "$@"\n' for name, action in ACTIONS.items()}
    # At shutdown the directory in which corral is installed may already be gone.
    unmount = f'#!/bin/sh\n[ -x {program} ] || exec umount -i "$@"\nexec {program} gfs umount "$@"\n'
    return texts | {f"umount.{kind}": unmount for kind in TYPES}
