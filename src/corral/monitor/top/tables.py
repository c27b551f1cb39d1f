"""The tables of `corral top`: which columns each has, and the rows in their order."""

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from corral.ipc.condition import MountState
from corral.monitor.activity import Activity, ShownMount
from corral.monitor.top.text import measurable, rate, size, span


class Column(NamedTuple):
    """A column of a table. `width` 0: all the room that is left. `keeps`: of the columns of a narrow screen, those with
    a high value stay. `wide`: a part of the room that a screen wider than 80 cells has."""

    title: str
    key: str  # the field of a row by which it sorts; empty: it does not
    width: int
    show: Callable[[Any], str]
    keeps: int
    right: bool = False
    wide: float = 0.0


class Table(NamedTuple):
    name: str
    rows: Callable[[Activity], Sequence[Any]]
    columns: tuple[Column, ...]
    sort: str  # the first order

    @property
    def keys(self) -> list[str]:
        return [column.key for column in self.columns if column.key]


def _holders(row: Any) -> str:
    return " ".join([row.mode, *row.holders]) if row.holders else ""


def _program(row: Any) -> str:
    return f"{row.pid or ''} {row.program}".strip() or "a program"


def _bytes(number: int | None) -> str:
    return "" if number is None else size(number)


def _seconds(number: float | None) -> str:
    return "" if number is None else span(number)


def _used(mount: ShownMount) -> str:
    return f"{100 * (mount.size - mount.free) // mount.size}%" if mount.size and mount.free is not None else ""


def _unless_zero(number: str) -> str:
    """A column of zeros would hide the other numbers."""
    return "" if number == "0" else number


NAME: Final = 0
_SPACE: Final = Column("space", "space", 9, lambda row: row.space, 2, wide=0.1)
_NODE: Final = Column("on", "node", 8, lambda row: row.node, 8, wide=0.1)
_REQUESTS: Final = Column("req/s", "requests", 6, lambda row: rate(row.requests), 9, right=True)
_WAITING: Final = Column("waiting", "waiting", 7, lambda row: str(row.waiting or ""), 6, right=True)
_WAITED: Final = Column("wait/s", "waited", 7, lambda row: _unless_zero(span(row.waited)), 7, right=True)
_READ: Final = Column("read/s", "read", 6, lambda row: _unless_zero(size(row.read)), 5, right=True)
_WRITTEN: Final = Column("write/s", "written", 7, lambda row: _unless_zero(size(row.written)), 4, right=True)
_LATENCY: Final = Column("median", "latency", 6, lambda row: _seconds(row.latency), 9, right=True)
_LATENCY_P99: Final = Column("p99", "latency_p99", 6, lambda row: _seconds(row.latency_p99), 7, right=True)

LOCKS: Final = Table(
    "locks",
    lambda activity: activity.locks,
    (
        Column("lock", "name", NAME, lambda row: row.name, 10),
        _SPACE,
        _REQUESTS,
        _WAITING,
        _WAITED,
        Column("held by", "", 16, _holders, 4, wide=0.3),
    ),
    "requests",
)
FILES: Final = Table(
    "files",
    lambda activity: activity.files,
    (
        Column("file", "name", NAME, lambda row: row.name, 10),
        _NODE,
        _SPACE,
        _REQUESTS,
        _READ,
        _WRITTEN,
        _WAITING,
        _WAITED,
    ),
    "requests",
)
WAITS: Final = Table(
    "waits",
    lambda activity: activity.waits,
    (
        Column("waits", "waited", 6, lambda row: span(row.waited), 9, right=True),
        Column("program", "program", 17, _program, 7, wide=0.2),
        Column("on", "node", 8, lambda row: row.node, 5, wide=0.1),
        Column("for", "name", NAME, lambda row: row.name, 10),
        _SPACE,
        Column("mode", "", 4, lambda row: row.mode, 3),
        Column("held by", "", 12, lambda row: " ".join(row.holders), 6, wide=0.2),
    ),
    "waited",
)
MOUNTS: Final = Table(
    "mounts",
    lambda activity: activity.mounts,
    (
        Column("mountpoint", "name", NAME, lambda row: row.name or f"({row.reason})", 10),
        _NODE,
        _SPACE,
        Column("state", "state", 13, lambda row: row.state, 9),
        Column("size", "size", 6, lambda row: _bytes(row.size), 3, right=True),
        Column("free", "free", 6, lambda row: _bytes(row.free), 6, right=True),
        Column("used", "", 4, _used, 4, right=True),
    ),
    "state",
)
IMAGES: Final = Table(
    "images",
    lambda activity: activity.images,
    (
        Column("image", "name", NAME, lambda row: row.name, 10),
        Column("guest", "guest", 9, lambda row: row.guest, 9, wide=0.15),
        _NODE,
        _SPACE,
        Column("reads", "reads", 6, lambda row: _unless_zero(rate(row.reads)), 8, right=True),
        Column("writes", "writes", 6, lambda row: _unless_zero(rate(row.writes)), 8, right=True),
        _READ,
        _WRITTEN,
        _LATENCY,
        _LATENCY_P99,
        Column("in C", "threaded", 4, lambda row: "" if row.threaded is None else f"{row.threaded:.0%}", 6, right=True),
    ),
    "latency_p99",
)
DATASTORES: Final = Table(
    "datastores",
    lambda activity: activity.datastores,
    (
        Column("datastore", "name", NAME, lambda row: row.name, 10),
        Column("hosts", "", 5, lambda row: str(len(row.hosts)), 3, right=True),
        Column("size", "size", 6, lambda row: _bytes(row.size), 8, right=True),
        Column("used", "used", 6, lambda row: _bytes(row.used), 9, right=True),
        Column("shared", "shared", 6, lambda row: _bytes(row.shared), 5, right=True),
        Column("provisioned", "provisioned", 11, lambda row: _bytes(row.provisioned), 6, right=True),
        _LATENCY,
        _LATENCY_P99,
        Column("largest image", "", 24, lambda row: "".join(each.path for each in row.largest[:1]), 2, wide=0.5),
    ),
    "name",
)
TABLES: Final = {table.name: table for table in (LOCKS, FILES, WAITS, MOUNTS, IMAGES, DATASTORES)}
LISTS: Final = (MOUNTS, IMAGES, DATASTORES)  # The other tables are rankings, and have only rows that are in use.
UPWARDS: Final = frozenset({"name", "space", "node", "program", "state", "free", "guest"})  # keys that sort upwards


def chosen(table: Table, activity: Activity, sort: str, wanted: str) -> list[Any]:
    """The rows that are in use and contain the text `wanted`, in upper or lower case, by the column `sort`."""
    wanted = wanted.casefold()
    rows = [
        row
        for row in table.rows(activity)
        if (table in LISTS or _is_used(row)) and (not wanted or wanted in _words(row))
    ]
    rows.sort(key=lambda row: (row.space, row.name))  # a fixed order of equal rows
    rows.sort(key=lambda row: _rank(row, sort), reverse=sort not in UPWARDS)
    return rows


def is_troubled(row: Any) -> bool:
    return isinstance(row, ShownMount) and row.state != MountState.MOUNTED


def _rank(row: Any, sort: str) -> Any:
    """Mounts in trouble come first, so that they are on the screen of a large cluster too."""
    if sort == "state":
        return not is_troubled(row), row.state
    value = getattr(row, sort)
    return -1 if value is None else value


def _is_used(row: Any) -> bool:
    return bool(row.waited or getattr(row, "requests", 0) or getattr(row, "waiting", 0))


def _words(row: Any) -> str:
    words = [row.name, row.space, *getattr(row, "holders", ())]
    words += [getattr(row, key, "") for key in ("node", "program", "state", "guest")]
    return measurable("\n".join(words)).casefold()
