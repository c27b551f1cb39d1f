"""The present activity of the cluster, as `corral top` shows it: the most used locks and files, and requests that wait.

Participants count uses from their start (`api.dlm.ResourceUse`, `api.gfs.FileUse`). `sampling.Reader` collects one
`Sample` of these numbers; `compare` makes the rates between two of them.
"""

import time
from collections.abc import Iterable
from typing import Any, final

import msgspec

from corral.api.dlm import EX, IV, MODE_NAMES, PR
from corral.api.gfs import FileUse
from corral.api.locknames import KINDS, OF_FILES, parse
from corral.ipc.waits import process_of
from corral.monitor.sampling import Sample, names_of


class BusyLock(msgspec.Struct):
    """Rates are numbers per second. `waited`: seconds for which requests have waited, in one second; so it is also the
    average number of waiting requests. `holders`: names of nodes."""

    space: str
    name: str
    requests: float
    waiting: int
    waited: float
    mode: str
    holders: list[str]


class BusyFile(msgspec.Struct):
    """A file or directory of a mount of this node. `read` and `written`: bytes per second."""

    space: str
    name: str
    file: int
    requests: float
    read: float
    written: float
    waiting: int
    waited: float


class ShownWait(msgspec.Struct):
    """A request that has waited for `waited` seconds, so far. `holders`: the nodes that hold the lock."""

    space: str
    name: str
    node: str
    pid: int
    program: str
    mode: str
    waited: float
    holders: list[str]


class Activity(msgspec.Struct):
    """`seconds`: the time between the two samples. `links`: the state of the link to each other node. `round_trips`:
    seconds to other nodes and back, where this is known."""

    time: float
    seconds: float
    cluster: str
    node: str
    nodes: int
    members: list[str]
    quorate: bool
    active: bool
    waits_for: str
    links: dict[str, str]
    round_trips: dict[str, float]
    locks: list[BusyLock]
    files: list[BusyFile]
    waits: list[ShownWait]
    notes: list[str]


# --- comparing -------------------------------------------------------------------------------------------------------


@final
class _Names:
    """The names of nodes, of files, and of the locks that filesystems take for themselves."""

    def __init__(self, sample: Sample) -> None:
        self._nodes = names_of(sample.status)
        self._paths = {(space, number): use.path for (space, _, number), use in sample.files.items() if use.path}

    def node(self, node: int) -> str:
        return self._nodes.get(node, str(node))

    def nodes(self, nodes: Iterable[int]) -> list[str]:
        return [self.node(node) for node in nodes]

    def file(self, space: str, number: int) -> str:
        return self._paths.get((space, number), f"file {number}")

    def lock(self, space: str, resource: bytes) -> str:
        kind, number = parse(resource)
        if kind in OF_FILES:
            return f"{self.file(space, number)} ({OF_FILES[kind]})"
        return f"{KINDS[kind]} {number}" if kind in KINDS else resource.decode(errors="backslashreplace")


def compare(before: Sample | None, after: Sample) -> Activity:
    """The activity between two samples; without `before`, the averages since the counting began. Names are as they are,
    so print them to a terminal only without their control characters."""
    status, names = after.status, _Names(after)
    seconds = 0.0 if before is None else max(after.at - before.at, 1e-3)
    before = before or Sample(after.at, status)
    locks = _locks(before, after, seconds, names)
    return Activity(
        time=time.time(),
        seconds=seconds,
        cluster=status["cluster"],
        node=names.node(status["node"]),
        nodes=len(status["nodes"]),
        members=names.nodes(status["members"]),
        quorate=status["quorate"],
        active=status["active"],
        waits_for=status["waits_for"],
        links={names.node(node["id"]): node["link"] for node in status["nodes"] if node["link"] != "self"},
        round_trips={names.node(node["id"]): trip for node in status["nodes"] if (trip := node.get("round_trip"))},
        locks=list(locks.values()),
        files=[_file(place, use, before, seconds, names) for place, use in after.files.items()],
        waits=[*_waits(after, locks, names)],
        notes=after.notes,
    )


def _rates(before: Any, after: Any, seconds: float, *fields: str) -> list[float]:
    """How much these counters have grown in a second. An entry that is new, or has begun again because its participant
    has restarted, has counted from 0 in that time."""
    if before is not None and after.counted_ns > before.counted_ns and after.count >= before.count:
        span = (after.counted_ns - before.counted_ns) / 1e9
        return [max(0, getattr(after, field) - getattr(before, field)) / span for field in fields]
    span = seconds or max(after.counted_ns / 1e9, 1.0)
    return [getattr(after, field) / span for field in fields]


def _locks(before: Sample, after: Sample, seconds: float, names: _Names) -> dict[tuple[str, bytes], BusyLock]:
    """One entry for each name: the sum of all its masters. Only the present one has holders and waiting requests."""
    locks: dict[tuple[str, bytes], BusyLock] = {}
    for place, use in after.locks.items():
        space, name, _ = place
        lock = locks.get((space, name))
        if lock is None:
            lock = locks[space, name] = BusyLock(space, names.lock(space, name), 0.0, 0, 0.0, "", [])
        requests, waited_ns = _rates(before.locks.get(place), use, seconds, "count", "waited_ns")
        lock.requests += requests
        lock.waited += waited_ns / 1e9
        lock.waiting += use.waiting
        if use.holders:
            lock.mode = _mode(use.mode)
            lock.holders = names.nodes(use.holders)
    return locks


def _file(place: tuple[str, int, int], use: FileUse, before: Sample, seconds: float, names: _Names) -> BusyFile:
    fields = ("count", "read_bytes", "write_bytes", "waited_ns")
    requests, read, written, waited_ns = _rates(before.files.get(place), use, seconds, *fields)
    return BusyFile(
        space=place[0],
        name=names.file(place[0], use.file),
        file=use.file,
        requests=requests,
        read=read,
        written=written,
        waiting=use.waiting,
        waited=waited_ns / 1e9,
    )


def _waits(sample: Sample, locks: dict[tuple[str, bytes], BusyLock], names: _Names) -> Iterable[ShownWait]:
    for space, wait in sample.waits:
        pid, program = process_of(wait.program)
        lock = locks.get((space, wait.resource))
        yield ShownWait(
            space=space,
            name=names.lock(space, wait.resource),
            node=names.node(wait.member.node),
            pid=pid,
            program=program,
            mode=_mode(wait.mode),
            waited=wait.waited_ns / 1e9,
            holders=lock.holders if lock is not None else [],
        )
    for space, held in sample.file_waits:
        yield ShownWait(
            space=space,
            name=f"{names.file(space, held.file)} (record lock)",
            node=names.node(sample.status["node"]),
            pid=held.pid,
            program="",
            mode=_mode(EX if held.exclusive else PR),
            waited=held.waited_ns / 1e9,
            holders=names.nodes(held.nodes),
        )


def _mode(mode: int) -> str:
    return MODE_NAMES[mode] if IV < mode < len(MODE_NAMES) else ""
