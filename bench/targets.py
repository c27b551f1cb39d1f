"""The figures that corral aims at. `make bench-diff` compares the results with them.

The speed of a machine changes from day to day, so a target is a ratio to a peer in the same run. A time must be at most
that ratio, and a rate at least. A row without a peer has a bound in its own unit: it is a size, a count, or a time for
which no other program was measured.
"""

from fnmatch import fnmatchcase
from typing import Final, NamedTuple


class Target(NamedTuple):
    rows: str  # a pattern for their names
    value: float
    peer: str = ""  # as for `Run.figure`; without it, `value` is a bound


APPEND: Final = "locked append in turn: MooseFS"  # for similar jobs, which MooseFS cannot do or in which it stalls
RELEASE: Final = "*0.?.0"  # an earlier release of corral, which the row names
DELETION: Final = Target("* snapshots are deleted", 0.8, "the same before")

TARGETS: Final = {
    "vm": (
        Target("random * 4 KiB, 32 in flight: corral", 0.75, "floor"),
        Target("random read, one at a time: corral", 0.9, "floor"),
        Target("write and fdatasync: corral", 0.9, "floor"),
        Target("* 1 MiB: corral", 0.85, "floor"),
        Target("* into a thin image: corral", 0.6, "plain"),
        Target("eight guests, together", 0.9, "one guest"),
        Target("eight guests, the slowest", 0.5, "an equal share"),
        Target("a guest that another node watches", 0.9, "unwatched"),
        Target("a guest while node ? scrubs", 0.9, "no scrub"),
        Target("1 TiB in * extents, random *", 0.9, "an ordinary image"),
        Target("a plain image", 0.8, "XFS"),
        Target("its original, after the clone is removed", 0.8, "XFS"),
        Target("aligned to 512 bytes only", 0.7, "XFS"),
        Target("also open without O_DIRECT", 0.7, "XFS"),
        Target("a backup reads it on this node", 0.5, "XFS"),
        Target("a qcow2 image that grows", 0.5, "XFS"),
        Target("the pause for a clone of * extents", 1, "XFS"),
        Target("the pause for a second clone", 0.5, "the first"),
        Target("LUN of 4 ms, 8 guests with 32 reads", 0.6, "bare LUN"),
        Target("LUN of 4 ms, 8 guests with 32 writes", 0.5, "bare LUN"),
        Target("LUN of 4 ms, 8 guests with 4 O_DSYNC writes", 0.9, "bare LUN"),
        Target("32 * in flight", 0.7, "bare LUN"),
        Target("32 reads by io_uring", 0.75, "bare LUN"),
        Target("one read at a time", 0.7, "bare LUN"),
        Target("one write with fdatasync", 0.7, "bare LUN"),
        Target("*, CPU time", 0.7, "nodirectthreads"),
        Target("a quiet guest beside a clone, median", 3, "XFS"),
        Target("a quiet guest beside an untar, median", 3, "XFS"),
        Target("restore of an image", 0.5, "XFS"),
        Target("buffered read of an image", 0.5, "XFS"),
        Target("two nodes overwrite parts of one file", 0.95, RELEASE),
        Target("*, peak memory of the mount", 200),
        Target("a base image on three nodes, lock requests", 0),
        Target("beside load, *", 1000),
        Target("eight installations, mean extent", 1),
        Target("first write after a restart, *", 0.1),
    ),
    "clones": (
        Target("first writes, 32 in flight", 1.5, "qcow2"),
        Target("first writes with a flush for each, *", 1, "qcow2"),
        Target("the first writes into a clone", 0.4, "XFS"),
        Target("30 clones of one template start", 0.5, "30 plain images"),
        DELETION,
        Target("the preparation of a snapshot of * extents", 1.5, "XFS"),
    ),
    "snapshots": (
        Target("the pause for a snapshot of * extents", 0.013, "XFS"),
        Target("random reads after *", 0.8, "a new image"),
        DELETION,
        Target("`list` of *", 2),
        Target("the * with * guests with * snapshots", 1.1, RELEASE),
    ),
    "replicas": (
        Target("the first transfer *", 0.7, "ssh cat"),
        Target("*, beside rsync", 0.2, "rsync"),
        Target("*, beside restic", 0.2, "restic"),
        Target("a transfer without changes, after the first", 1.9, "ssh cp"),
        Target("a transfer without changes, after changes", 0.23, "ssh cp"),
        Target("random reads of a guest *", 0.8, "the same before"),
        Target("its bytes, of the changed ones", 1.2),
        Target("bytes after a carried seed, *", 2),
        Target("an hourly transfer *", 1.5, RELEASE),
        Target("peak memory *", 200),
    ),
    "fusepeers": (
        Target("create: corral", 1.3, "MooseFS"),
        Target("stat: corral", 2, "MooseFS"),
        Target("ls -l, entries: corral", 0.6, "MooseFS"),
        Target("rename: corral", 2.3, "MooseFS"),
        Target("unlink: corral", 1.9, "MooseFS"),
        Target("4 KiB files: corral", 4.7, "MooseFS"),
        Target("4 KiB files + fsync: corral", 0.8, "MooseFS"),
        Target("fsync of an overwritten block: corral", 1.1, "MooseFS"),
        Target("random read, O_DIRECT: corral", 1.7, "MooseFS"),
        Target("sequential write: corral", 0.63, "MooseFS"),
        Target("sequential read, cold: corral", 1.1, "MooseFS"),
        Target("dbench: corral", 1.8, "MooseFS"),
        Target("untar: corral", 0.24, "MooseFS"),
        Target("git clone: corral", 0.33, "MooseFS"),
        Target("rm -rf: corral", 0.88, "MooseFS"),
        Target("stat of another node's files: corral", 1.1, "MooseFS"),
        Target("unlink of another node's files: corral", 0.91, "MooseFS"),
        Target("locked append in turn: corral", 1.3, "MooseFS"),
        Target("record lock in turn: corral", 1.9, "MooseFS"),
        Target("nodes create in one directory: corral", 1.1, "MooseFS"),
        Target("nodes overwrite parts of one file: corral", 0.3, "MooseFS"),
        Target("changed data handed over: corral", 0.97, APPEND),
        Target("locked update in turn: corral", 1, APPEND),
    ),
    "files": (
        Target("one mount: create", 0.017, "ext4"),
        Target("one mount: sequential write + fsync", 0.12, "ext4"),
    ),
    "lockpeers": (
        Target("lock and unlock, mastered on this node: corral", 0.41, "Redis"),
        Target("the same, mastered on another node: corral", 0.82, "lock and unlock, mastered on this node: Redis"),
        Target("16 threads in two processes: corral", 1, "Redis"),
        Target("a node without work, *: corral", 2.6, "a node without work, detect = 2: corosync"),
    ),
    "locks": (
        Target("remote: lock+unlock p50", 1.6, "TLS echo"),
        Target("kept, taken again", 1),
        Target("socket: lock+unlock p50", 120),
    ),
    "dlm": (
        Target("* beside bare", 0.6, "bare"),
        Target("interpreted: kept, by `with`", 0.5),
        Target("compiled: kept, by `with`", 0.25),
        Target("*: asyncio pair", 10),
        Target("*: a million locks, each", 600),
        Target("*: longest pause *", 20),
    ),
    "group": (
        Target("AGREED, 100 B, one sender", 3.7, "corosync, AGREED"),
        Target("AGREED, 1 KiB, one sender", 13, "corosync, AGREED"),
        Target("AGREED, 16 KiB, one sender", 22, "corosync, AGREED"),
        Target("AGREED, 100 B, three senders", 3.3, "corosync, AGREED"),
        Target("AGREED, 1 KiB, three senders", 18, "corosync, AGREED"),
        Target("AGREED, 16 KiB, three senders", 40, "corosync, AGREED"),
        Target("AGREED, one at a time, *", 0.38, "corosync, AGREED"),
        *(  # corosync has no SAFE delivery, so the peer is the same job with corral's AGREED.
            Target(f"SAFE, {size}, {senders}", 1, f"AGREED, {size}, {senders}")
            for size in ("100 B", "1 KiB", "16 KiB")
            for senders in ("one sender", "three senders")
        ),
        *(
            Target(f"SAFE, one at a time, on {node}", 1.7, f"AGREED, one at a time, on {node}")
            for node in ("the node that orders", "another node")
        ),
        Target("a node lost, *", 200),
        Target("a state of 1 GiB *", 300),
    ),
    "ports": (
        Target("round trip, *", 1.5, "ZeroMQ"),
        Target("messages of 100 B, asyncio", 4.2, "ZeroMQ"),
    ),
    "recovery": (Target("kill -9 to resumed", 2000),),
    "ha": (
        Target("host switched off: replay to QEMU", 2000),
        Target("host isolated: isolation to QEMU", 100_000),
        Target("idle *: CPU time a second that the guests add", 10),
    ),
    "moves": (Target("size after a live move *", 1.2),),
    "growth": (Target("*", 1.5, "at *"),),
}


def target_of(bench: str, row: str) -> Target | None:
    return next((target for target in TARGETS[bench] if fnmatchcase(row, target.rows)), None)
