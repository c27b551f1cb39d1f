"""The shared-disk filesystem. It begins with `mount.py`, `filesystem.py` and `volume.py`.

docs/design/gfs.md describes its locks and their order, commit, allocation and recovery.

    disk/       the structures on the disk, and the device
    journal/    transactions, commits and their replay
    locking/    glocks, which protect the caches; posix/ has the locks that programs take
    kernel/     the kernel's caches of the mount, and their coherence
    restart/    the end and the beginning of a process under a mount point that stays
    ops/        the operations on names and files
    tools/      mkfs, fsck and tune, which work on a filesystem that is not mounted

The folders help to find things. They are not layers.
"""
