"""How a row is measured: its directory, its pace, and the events that count for it."""

import contextlib
import itertools
import time
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from bench.peers import jobs
from bench.peers.agent import Node, on_all
from bench.peers.filesystems import Filesystem
from bench.peers.jobs import Times
from bench.peers.rig import MOUNTPOINT
from bench.peers.tables import milliseconds
from bench.peers.trace import Series, in_series, totals

_directories: Final = itertools.count()


class Sample(NamedTuple):
    """The cost of one operation in one run of a row."""

    ms: float
    series: Series  # while the programs ran
    totals: dict[str, float]  # with the work that the filesystem has deferred
    operations: list[int]  # of each node


class Stage:
    """A mounted filesystem for one run of a row."""

    def __init__(self, nodes: list[Node], mountpoint: str) -> None:
        self.nodes = nodes
        self.one = nodes[0]
        directory = f"{mountpoint}/{next(_directories)}"
        self.one.call(jobs.mkdir, directory)
        on_all(nodes, jobs.enter, directory)

    def settle(self) -> None:
        on_all(self.nodes, jobs.sync)

    @contextlib.contextmanager
    def measured(self) -> Iterator[None]:
        """Surrounds the work of a row. Everything before it is a preparation."""
        self.settle()
        yield


class RigStage(Stage):
    """`seconds` is the length of a usual row, by the clocks of the nodes."""

    def __init__(self, filesystem: Filesystem, pace: float, seconds: float) -> None:
        self.filesystem = filesystem
        self.rig = filesystem.rig
        self.pace = pace
        self.seconds = seconds
        self._periods: list[range] = []
        super().__init__(self.rig.nodes, MOUNTPOINT)

    def settle(self) -> None:
        super().settle()
        self.rig.wait_quiet()

    @contextlib.contextmanager
    def counted(self) -> Iterator[None]:
        """The events in this context count for the row."""
        began = time.monotonic_ns()
        yield
        self._periods.append(range(began, time.monotonic_ns()))

    @contextlib.contextmanager
    def measured(self) -> Iterator[None]:
        with super().measured(), self.rig.paced(self.pace), self.counted():
            yield

    def play(self, row: Callable[[RigStage], list[Times]]) -> Sample:
        times = row(self)
        self.settle()
        events = self.rig.events(self._periods[0].start)
        awaited = [
            event for event in events if any(event.begin in each and event.end in each for each in self._periods)
        ]
        ended = self._periods[-1].stop
        caused = [
            event for event in events if event.begin >= ended or any(event.begin in each for each in self._periods)
        ]
        operations = [len(node) for node in times]
        series = in_series(awaited, self.rig.fabric).per(sum(operations))
        return Sample(milliseconds(times), series, totals(caused, sum(operations)), operations)
