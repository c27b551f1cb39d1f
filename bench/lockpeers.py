"""Locks of threads (`corral.sync`) beside the locks that Python programs use instead, in one run.

    corral      three nodes of a local cluster; the program uses node 1
    Redis       one server without persistence, and `Lock` of redis-py; a restart of the server loses its locks
    etcd        one server, which flushes each step; its lock service through its JSON gateway

A turn is `with lock: pass`, and no two threads use the same name. `CPU µs` is what program and servers spent for a
turn. The last rows show what a node costs while no program uses it: corrald and its lock service, beside corosync
with a token timeout of 10 s.

Each peer is skipped with the reason if it is not installed.

    python -m bench.lockpeers [--runs 3] [--seconds 2] [--only locks|idle] [--json FILE]
"""

import argparse
import base64
import contextlib
import http.client
import importlib.util
import json
import multiprocessing
import shutil
import socket
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from bench import corosync
from bench.common import HEADING, Missing, Results, Row, Spent, cluster, corralds, participants, until

import corral

HERE: Final = "lock and unlock, mastered on this node"
THERE: Final = "the same, mastered on another node"
KEPT: Final = "the same, kept"
THREADS: Final = "16 threads in two processes"
IDLE: Final = "a node without work, detect = "
IDLE_SECONDS: Final = 10
NODES: Final = (1, 2, 3)

Lock = Callable[[str], AbstractContextManager[Any]]
Connect = Callable[[], AbstractContextManager[Lock]]  # can be passed to another process


class Peer(NamedTuple):
    ways: dict[str, Connect]  # by row
    pids: list[int]


# --- the peers -------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def corral_locks(path: Path, lockspace: str, *, keep: bool = False) -> Iterator[Lock]:
    with corral.sync.connect(path) as connected:
        yield partial(connected.lockspace(lockspace).lock, keep=keep)


@contextlib.contextmanager
def corral_peer(_: Path) -> Iterator[Peer]:
    with cluster() as layout, contextlib.ExitStack() as stack:
        for node, lockspace in ((1, "here"), (2, "there")):  # the first node that locks a name masters it
            stack.enter_context(corral.sync.connect(layout.node(node).socket)).lockspace(lockspace).lock("0", corral.NL)
        here, there = (partial(corral_locks, layout.node(1).socket, lockspace) for lockspace in ("here", "there"))
        ways: dict[str, Connect] = {HERE: here, THERE: there, KEPT: partial(there, keep=True), THREADS: here}
        yield Peer(ways, corralds(layout, *NODES) + participants(layout, *NODES))


@contextlib.contextmanager
def redis_locks(port: int) -> Iterator[Lock]:
    import redis

    with redis.Redis("127.0.0.1", port) as client:
        yield partial(client.lock, timeout=60)


@contextlib.contextmanager
def redis_peer(directory: Path) -> Iterator[Peer]:
    if shutil.which("redis-server") is None or importlib.util.find_spec("redis") is None:
        raise Missing("install Debian's redis-server, and `pip install redis`")
    port = _free_port()
    with _server(["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""], port, directory) as pid:
        yield Peer(dict.fromkeys((HERE, THREADS), partial(redis_locks, port)), [pid])


@contextlib.contextmanager
def etcd_locks(port: int) -> Iterator[Lock]:
    sessions: dict[str, tuple[http.client.HTTPConnection, str]] = {}  # by name, and so by thread: connection, lease

    def post(connection: http.client.HTTPConnection, path: str, **request: object) -> Any:
        connection.request("POST", f"/v3/{path}", json.dumps(request).encode())
        answer = json.load(connection.getresponse())
        if "error" in answer:
            raise SystemExit(f"etcd: {answer['error']}")
        return answer

    @contextlib.contextmanager
    def lock(name: str) -> Iterator[None]:
        if name not in sessions:
            connection = http.client.HTTPConnection("127.0.0.1", port)
            sessions[name] = connection, post(connection, "lease/grant", TTL=3600)["ID"]
        connection, lease = sessions[name]
        key = post(connection, "lock/lock", name=base64.b64encode(name.encode()).decode(), lease=lease)["key"]
        yield
        post(connection, "lock/unlock", key=key)

    try:
        yield lock
    finally:
        for connection, _ in sessions.values():
            connection.close()


@contextlib.contextmanager
def etcd_peer(directory: Path) -> Iterator[Peer]:
    if shutil.which("etcd") is None:
        raise Missing("install Debian's etcd-server")
    port = _free_port()
    clients, peers = f"http://127.0.0.1:{port}", f"http://127.0.0.1:{_free_port()}"
    command = [
        "etcd", "--listen-client-urls", clients, "--advertise-client-urls", clients, "--listen-peer-urls", peers,
        "--initial-advertise-peer-urls", peers, "--initial-cluster", f"default={peers}",
    ]  # fmt: skip
    with _server(command, port, directory) as pid:
        yield Peer(dict.fromkeys((HERE, THREADS), partial(etcd_locks, port)), [pid])


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


@contextlib.contextmanager
def _server(command: list[str], port: int, directory: Path) -> Iterator[int]:
    def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen(command, cwd=directory, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            until(listens, command[0])
            yield process.pid
        finally:
            process.terminate()


PEERS: Final = {"corral": corral_peer, "Redis": redis_peer, "etcd": etcd_peer}


# --- measuring -------------------------------------------------------------------------------------------------------


def turns(lock: Lock, name: str, seconds: float) -> list[float]:
    """The seconds of each turn."""
    spans: list[float] = []
    begun = time.perf_counter()
    end = begun + seconds
    while begun < end:
        with lock(name):
            pass
        now = time.perf_counter()
        spans.append(now - begun)
        begun = now
    return spans


def one_thread(connect: Connect, pids: list[int], seconds: float) -> tuple[float, float]:
    """The median µs of a turn, and its CPU µs."""
    with connect() as lock:
        turns(lock, "0", seconds / 10)
        with Spent(pids) as spent:
            spans = turns(lock, "0", seconds)
    return statistics.median(spans) * 1e6, spent.cpu / len(spans) * 1e6


def eight_threads(connect: Connect, process: int, start: Any, seconds: float) -> tuple[int, float]:
    """In a process of its own: the number of turns, and its CPU seconds."""
    with connect() as lock, ThreadPoolExecutor(8) as pool:
        names = [f"{process}-{thread}" for thread in range(8)]
        list(pool.map(lambda name: turns(lock, name, seconds / 10), names))
        start.wait(60)
        with Spent() as spent:
            done = sum(pool.map(lambda name: len(turns(lock, name, seconds)), names))
    return done, spent.cpu


def many_threads(connect: Connect, pids: list[int], seconds: float) -> tuple[float, float]:
    """Turns a second, and the CPU µs of one."""
    spawning = multiprocessing.get_context("spawn")
    with spawning.Manager() as manager, ProcessPoolExecutor(2, spawning) as pool:
        start = manager.Barrier(3)
        results = [pool.submit(eight_threads, connect, process, start, seconds) for process in range(2)]
        start.wait(60)
        with Spent(pids, own=False) as spent:
            done, cpu = map(sum, zip(*(result.result() for result in results), strict=True))
    return done / seconds, (cpu + spent.cpu) / done * 1e6


def idle(title: str, pids: list[int], runs: int) -> Row:
    row = Row(title, "ms/s")
    time.sleep(5)  # what follows a start is over
    for _ in range(runs):
        with Spent(pids, own=False) as spent:
            time.sleep(IDLE_SECONDS)
        row.add(spent.cpu / spent.wall / len(NODES) * 1e3)
    return row


def measure_locks(results: Results, runs: int, seconds: float) -> None:
    rows: dict[tuple[str, str], Row] = {}
    with contextlib.ExitStack() as stack:
        peers = {}
        for name, start in PEERS.items():
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="corral-bench-")))
            try:
                peers[name] = stack.enter_context(start(directory))
            except Missing as reason:
                print(f"without {name}: {reason}")
        for _ in range(runs):
            for title in (HERE, THERE, KEPT, THREADS):
                measure, unit = (many_threads, "/s") if title == THREADS else (one_thread, "µs")
                for name, peer in peers.items():  # in turn, so that all have the same minutes of the machine
                    if title in peer.ways:
                        figure, cpu_us = measure(peer.ways[title], peer.pids, seconds)
                        new = Row(f"{title}: {name}", unit)
                        rows.setdefault((title, name), new).add(figure, cpu_us=cpu_us)
    results.add(*rows.values())


def measure_idle(results: Results, runs: int) -> None:
    for detect in (2.0, 0.5):  # the defaults of cluster.toml and of `corral up`
        with cluster(detect=detect) as layout:
            pids = corralds(layout, *NODES) + participants(layout, *NODES)
            results.add(idle(f"{IDLE}{detect:g}: corral", pids, runs))
    if why := corosync.missing():
        print(f"without corosync: {why}")
        return
    with corosync.Corosync() as running:
        results.add(idle(f"{IDLE}2: corosync", running.daemons(), runs))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2.0)
    parser.add_argument("--only", choices=("locks", "idle"))
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    results = Results("lockpeers")
    print(HEADING)
    if options.only != "idle":
        measure_locks(results, options.runs, options.seconds)
    if options.only != "locks":
        measure_idle(results, options.runs)
    results.write(options.json)


if __name__ == "__main__":
    main()
