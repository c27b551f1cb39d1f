"""The shared-disk filesystem. It begins with `mount.py`, `filesystem.py` and `volume.py`
(docs/internals/design/gfs.md).

Its folders are layers, and each imports only those below it:

    tools/        mkfs, fsck, dump and tune, which work on a filesystem that is not mounted
    admin/        grow, jadd, trim, freeze, quota commands, scrub, restart and recovery
    filelocks/    flock(2) and record locks
    ops/          the operations on names and files
    space/        allocation of blocks and inodes, quota accounting, and commits
    volume.py     the parts that all operations share
    cache/        inodes and file data in memory, and the kernel's caches of them
    journal/      transactions, commits and their replay
    disk/         the structures on the disk, and the device
    locking/      glocks, which protect the caches, and the gates at which operations wait
"""
