"""One application on each node of a cluster that changes. None may get an error, and no acknowledged change be lost."""

import itertools
import threading
import time
from pathlib import Path
from typing import Final, final

from corral.base.ids import NodeId
from corral.base.time import SECOND, Nanoseconds
from corral.localcluster.demo import applications
from corral.localcluster.demo.applications import Writers
from corral.localcluster.demo.checks import Failed
from corral.localcluster.demo.reach import Reach
from corral.localcluster.demo.worker import REST_SECONDS
from corral.localcluster.layout import Layout

DIRECTORY: Final = "work"
PATIENCE_SECONDS: Final = 60.0
LOOK_SECONDS: Final = 0.02


def now() -> Nanoseconds:
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


@final
class Load:
    """The applications. A thread reads their acknowledgements, so a full pipe never makes one wait."""

    def __init__(self, layout: Layout, reach: Reach, first: NodeId, rest_seconds: float = REST_SECONDS) -> None:
        self._layout = layout
        self._reach = reach
        self._rest_seconds = rest_seconds
        self._writers = Writers()
        self._killed: set[str] = set()
        self._running: dict[NodeId, str] = {}
        self._lock = threading.Lock()  # guards the writers
        self._ended = threading.Event()
        self._run(first, "begin", DIRECTORY)
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _run(self, node: NodeId, job: str, *rest: str) -> None:
        process = applications.start(self._reach.arguments(node), job, *rest)
        applications.result(process, f"`{job}` on node {node}", PATIENCE_SECONDS)

    def _read(self) -> None:
        while not self._ended.wait(LOOK_SECONDS):
            with self._lock:
                self._writers.read_for(0.001)

    def start(self, *nodes: NodeId) -> None:
        for node in nodes:
            name = self._running[node] = f"n{node}l"
            rest = DIRECTORY, name, str(self._layout.node(node).socket), str(self._rest_seconds)
            with self._lock:
                self._writers.start(name, self._reach.arguments(node), "steady", *rest)
        self.goes_on()

    def kill(self, node: NodeId) -> None:
        """Ends the application of a node as a power failure does. Its acknowledged changes must still be found."""
        name = self._running.pop(node)
        self._killed.add(name)
        self._writers.processes[name].kill()

    def stop(self, node: NodeId) -> None:
        """Ends the application of a node in good order, as an operator does before the node is removed."""
        process = self._writers.processes[self._running.pop(node)]
        process.terminate()
        deadline = time.monotonic() + PATIENCE_SECONDS
        while process.poll() is None or (process.stdout is not None and not process.stdout.closed):
            if time.monotonic() > deadline:
                raise Failed(f"the application on node {node} has not ended in {PATIENCE_SECONDS:g} s")
            time.sleep(LOOK_SECONDS)
        self._require_no_error()

    def goes_on(self) -> None:
        """Returns when every application has had a new change acknowledged."""
        since, times = now(), self._writers.acknowledged.at
        while idle := [node for node, name in self._running.items() if times.get(name, [0])[-1] < since]:
            self._require_no_error()
            if now() > since + PATIENCE_SECONDS * SECOND:
                raise Failed(f"the application on node {idle[0]} has waited for {PATIENCE_SECONDS:g} s")
            time.sleep(LOOK_SECONDS)

    def _require_no_error(self) -> None:
        with self._lock:
            for name, process in self._writers.processes.items():
                error = self._writers.acknowledged.stopped.get(name) or process.poll()
                if error and name not in self._killed:
                    raise Failed(f"the application on node {name[1:-1]} has failed: {error}")

    def longest_wait(self, since: Nanoseconds = 0) -> float:
        """Returns the longest time in seconds between two acknowledgements of one application that ended since then.
        A killed application does not count."""
        with self._lock:
            series = [times for name, times in self._writers.acknowledged.at.items() if name not in self._killed]
            pairs = (pair for times in series for pair in itertools.pairwise(times))
            return max((after - before for before, after in pairs if after > since), default=0) / SECOND

    def check(self, node: NodeId, copy: Path) -> str:
        """Ends the applications, and compares the files, as that node reads them, with the acknowledgements. Each
        counter must have exactly the number of its increments, and may have one more for each killed application."""
        for each in list(self._running):
            self.stop(each)
        self._run(node, "fetch", DIRECTORY, str(copy))
        acknowledged = self._writers.acknowledged
        return (
            f"{acknowledged.check_counters(copy, in_flight=len(self._killed))}, {acknowledged.check_log(copy / 'log')}"
        )

    def close(self) -> None:
        self._ended.set()
        self._reader.join()
        self._writers.kill()
        if not self._writers.still_running(PATIENCE_SECONDS):
            self._writers.end()
