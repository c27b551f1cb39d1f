"""The tables of README.md and bench/README.md: one figure for each job, as a ratio to a peer in the same run."""

from collections.abc import Iterable
from typing import Final, NamedTuple

from bench.common import rounded
from bench.figures import Run


class Job(NamedTuple):
    row: str
    title: str = ""  # the default is the name of the row
    peer: str = "*"  # as for `Run.figure`


def beside_moosefs(*titles: str) -> list[Job]:
    return [Job(f"{title}: corral", title, "MooseFS") for title in titles]


LATENCY_S: Final = 0.004
DEEP: Final = {  # the rows of the LUN with that latency, and the requests in flight of all guests
    "LUN of 4 ms, 8 guests with 32 reads": 8 * 32,
    "LUN of 4 ms, 8 guests with 32 writes": 8 * 32,
    "LUN of 4 ms, 8 guests with 4 O_DSYNC writes": 8 * 4,
}
PEERS: Final = {  # their names on the pages
    "plain": "ext4",
    "corosync, AGREED": "corosync",
    "the same before": "the guest alone",
    "no scrub": "the guest alone",
    "lock and unlock, mastered on this node: Redis": "Redis",
}
READS: Final = Job("32 reads in flight", "a guest with 32 reads in flight")
WRITES: Final = Job("32 writes in flight", "a guest with 32 writes in flight")
SYNCED: Final = Job("one write with fdatasync", "a guest that flushes each write")
CLONED: Final = Job("first writes, 32 in flight", "first writes into a clone, 32 in flight")
PAUSE: Final = Job("that pause, beside an internal snapshot", "the pause for a snapshot of 1,000,000 extents")
CHANGED: Final = Job("a transfer after 1 % of 20 GiB has changed, beside restic", "a replica, 1 % of 20 GiB changed")
CREATE: Final = Job("create: corral", "create files", "MooseFS")
APPEND: Final = Job("locked append in turn: corral", "two nodes lock and append in turn", "MooseFS")

HEADLINES: Final = (
    *(("vm", job) for job in (READS, WRITES, SYNCED)),
    ("clones", CLONED),
    ("snapshots", PAUSE),
    ("replicas", CHANGED),
    *(("fusepeers", job) for job in (CREATE, APPEND)),
)
TABLES: Final = (
    (
        "vm",
        READS,
        Job("32 reads by io_uring", "the same by io_uring"),
        WRITES,
        Job("one read at a time", "a guest with one read at a time"),
        SYNCED,
        Job("random write 64 KiB into a thin image: corral", "writes of 64 KiB into a thin image", "plain"),
        Job("eight guests, together"),
        Job("a guest while node 1 scrubs", "a guest while its node scrubs"),
        Job("1 TiB in 1,000,000 extents, random write", "writes into 1 TiB of 1,000,000 extents"),
        Job("1 TiB in 1,000,000 extents, first run after a mount", "its first run after a mount"),
    ),
    (
        "vm",
        Job("its original, after the clone is removed", "the original, after its clone is removed"),
        Job("aligned to 512 bytes only", "writes that are aligned to 512 bytes only"),
        Job("a backup reads it on this node", "writes while a backup reads on this node"),
        Job("a qcow2 image that grows"),
        Job("the pause for a clone of 100,000 extents", "the pause for a clone by `copy_file_range`, 100,000 extents"),
        Job("restore of an image"),
        Job("buffered read of an image"),
        Job("a quiet guest alone, median"),
        Job("a quiet guest beside a copy, median"),
        Job("a quiet guest beside greedy ones, median", "a quiet guest beside four busy ones, median"),
    ),
    (
        "clones",
        CLONED,
        Job("first writes with a flush for each, 32 in flight", "the same with a flush for each"),
        Job("first writes with a flush for each, one at a time", "the same, one at a time"),
        Job("the first writes into a clone", "the first 1,000 writes into a clone"),
        Job("30 clones of one template start"),
        Job(
            "first writes after a snapshot while 24 snapshots are deleted",
            "first writes during a deletion",
        ),
        Job("the preparation of a snapshot of 1,000,000 extents"),
    ),
    (
        "snapshots",
        PAUSE,
        Job("random reads after 100 snapshots, with 24 kept"),
    ),
    (
        "replicas",
        Job("the first transfer of a sparse image, of its data", "a replica, the first transfer"),
        CHANGED,
        Job("a transfer without changes, after changes", "the next transfer, without changes"),
        Job("random reads of a guest during a transfer at 1 MiB/s"),
    ),
    (
        "fusepeers",
        CREATE,
        *beside_moosefs("stat", "ls -l, entries", "rename", "unlink", "4 KiB files + fsync", "sequential write"),
        *beside_moosefs("sequential read, cold", "git clone"),
        *beside_moosefs("stat of another node's files", "unlink of another node's files"),
        APPEND,
        *beside_moosefs("record lock in turn", "nodes create in one directory", "nodes overwrite parts of one file"),
    ),
    (
        "lockpeers",
        Job("lock and unlock, mastered on this node: corral", "lock and unlock, mastered on this node", "Redis"),
        Job(
            "the same, mastered on another node: corral",
            "the same, mastered on another node",
            "lock and unlock, mastered on this node: Redis",
        ),
        Job("16 threads in two processes: corral", "16 threads in two processes", "Redis"),
        Job("a node without work, detect = 2: corral", "CPU time of an idle node", "corosync"),
    ),
    (
        "group",
        Job("AGREED, 1 KiB, three senders", "messages of 1 KiB from three senders"),
        Job("AGREED, one at a time, on another node", "one message, from a node that does not order"),
    ),
    ("ports", Job("round trip, asyncio"), Job("round trip, from a thread"), Job("messages of 100 B, asyncio")),
)
TIMES: Final = {  # the jobs without a peer
    "recovery": (
        Job("kill -9 to fenced", "the node is fenced"),
        Job("kill -9 to lock handed over", "a survivor gets its lock"),
        Job("kill -9 to resumed", "all work has resumed"),
    ),
    "ha": (
        Job("host switched off: kill to QEMU", "a host that is switched off: QEMU starts elsewhere"),
        Job("host isolated: isolation to QEMU", "a host that is isolated: QEMU starts elsewhere"),
    ),
}
GROWTH: Final = {
    "directory, 1,000,000: create": "create, in a directory of 1,000,000 files",
    "directory, 1,000,000: ls -l": "`ls -l` there",
    "directory, 1,000,000: stat at random": "`stat` of a random name there",
    "locks, 500,000: lock+unlock": "a lock beside 500,000 others",
    "extents, 100,000: write, fdatasync": "a flushed write into 100,000 extents",
    "nodes, 32: idle": "an idle node of 32",
}


def _table(heads: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    head, *body = (f"| {' | '.join(cells)} |" for cells in (heads, *rows))
    return "\n".join([head, "|---" * (head.count("|") - 1) + "|", *body])


def _amount(value: float, unit: str) -> str:
    return f"{rounded(value):,g}{'' if unit == '/s' else ' '}{unit}"


def _compared(jobs: Iterable[tuple[str, Job]]) -> str:
    rows = []
    for bench, job in jobs:
        figure = Run.of(bench).figure(job.row, job.peer)
        assert figure.ratio is not None, f"{job.row} has no peer in {bench}.json"
        cells = (_amount(figure.median, figure.unit), PEERS.get(figure.peer, figure.peer))
        rows.append((job.title or job.row, *cells, f"{figure.ratio:.2f} ({'time' if figure.is_cost else 'rate'})"))
    return _table(("job", "corral", "peer", "corral/peer"), rows)


def _deep() -> str:
    rows = []
    for name, in_flight in DEEP.items():
        figure, bound = Run.of("vm").figure(name), in_flight / LATENCY_S
        rates = (f"{_amount(rate, '/s')} ({rate / bound:.2f})" for rate in (figure.median, figure.beside))
        rows.append((name.partition(", ")[2], _amount(bound, "/s"), *rates))
    return _table(("job", "bound", "corral", "bare LUN"), rows)


def _times(bench: str) -> str:
    figures = {job.title: Run.of(bench).figure(job.row) for job in TIMES[bench]}
    return _table(("event", "after"), ((title, f"{each.median / 1000:.1f} s") for title, each in figures.items()))


def headline_table() -> str:
    return _compared(HEADLINES)


def page_tables() -> list[str]:
    compared = [_compared((bench, job) for job in jobs) for bench, *jobs in TABLES]
    growth = _compared(("growth", Job(row, title)) for row, title in GROWTH.items())
    return [*compared, _deep(), *map(_times, TIMES), growth]
