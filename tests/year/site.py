"""A local cluster with all programs on each node. A program that has ended is started again, as by a supervisor."""

import itertools
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

from corral.localcluster.layout import Layout, make
from tests.support.real.forked import FORKED
from tests.year.history import LIMIT, Recorder

ROOT = Path(__file__).parents[2]
PROGRAMS = ("direct", "mapped", "files", "quota", "flock", "lockf", "ofd", "dlm", "jobs", "script")
NODES = (1, 2, 3)  # These stay. A further node comes and goes.
DETECT_S = 3
PATIENCE_S = 180


class Load(NamedTuple):
    programs: tuple[tuple[str, ...], ...]  # Each of NODES has an entry, and the last one is for the further node.
    step_pause_s: float
    start_pause_s: float  # This is the least time between two starts of a program on a node.
    scrub_pause_s: float


FULL = Load((PROGRAMS,) * 4, step_pause_s=0.15, start_pause_s=0, scrub_pause_s=1)
# Each program runs on two of the nodes that stay.
LIGHT = Load(
    (*(PROGRAMS[first::3] + PROGRAMS[(first + 1) % 3 :: 3] for first in range(3)), ("direct", "files", "flock")),
    step_pause_s=0.8,
    start_pause_s=4,
    scrub_pause_s=5,
)


def seat_of(node: int) -> int:
    return min(node, len(NODES) + 1) - 1


class Stuck(AssertionError):
    pass


def until(waiting_for: Callable[[], list[str]], what: str) -> None:
    end = time.monotonic() + PATIENCE_S
    while left := waiting_for():
        if time.monotonic() > end:
            raise Stuck(f"{', '.join(left)} did not {what} within {PATIENCE_S} s")
        time.sleep(0.1)


class Process:
    """One start of a program. It has a session of its own, so that a failure of its mount does not bar the test."""

    def __init__(self, site: Site, node: int, program: str, serial: int) -> None:
        self.name, self.since = f"node{node}-{program}-{serial}", time.time()
        self.history = site.history / f"{self.name}.jsonl"
        self.history.touch()
        top = site.mount(node) / "year"
        words = [*FORKED, "-m", "tests.year.programs", program, top, site.files(node) / "corrald.sock"]
        if program == "script":
            words = ["bash", ROOT / "tests/year/script.sh", top]
        words += [self.history, str(seat_of(node)), str(site.load.step_pause_s)]
        with self.history.with_suffix(".out").open("w") as output:
            self.child = subprocess.Popen(words, cwd=ROOT, stdout=output, stderr=output, start_new_session=True)

    def is_over(self, recorder: Recorder) -> bool:
        """Records the end of the process if it has ended."""
        if (status := self.child.poll()) is None:
            return False
        recorder.note("ended", self.name)
        if status:
            output = self.history.with_suffix(".out").read_text().splitlines()
            recorder.note("failed", self.name, f"status {status}: {''.join(output[-1:])}", self.since)
        return True


class Site:
    def __init__(self, directory: Path, load: Load) -> None:
        self.load = load
        self.directory, self.history = directory / "cluster", directory / "history"
        self.disk = self.directory / "disk.img"
        self.history.mkdir(parents=True)
        self.recorder = Recorder(self.history / "site.jsonl")
        self._serials = itertools.count()
        self._wanted: set[int] = set()
        self._running: dict[tuple[int, str], Process] = {}
        self._mutex, self._closed = threading.Lock(), threading.Event()
        self._mounted: list[Path] = []
        self._supervisor = threading.Thread(target=self._supervise)
        self._supervisor.start()

    def files(self, node: int) -> Path:
        return self.directory / f"node{node}"

    def mount(self, node: int) -> Path:
        return self.files(node) / "mnt"

    def corral(self, *words: object, may_refuse: bool = False) -> bool:
        """Returns whether the command has succeeded. Even a refusal must come in time, and without a traceback."""
        place = [] if words[0] == "gfs" else ["--dir", self.directory]
        command = [sys.executable, "-m", "corral.cli.main", *map(str, words), *place]
        done = subprocess.run(command, capture_output=True, text=True, timeout=2 * PATIENCE_S, start_new_session=True)
        self.recorder.note("command", " ".join(map(str, words)), f"status {done.returncode} {done.stderr.strip()}")
        if "Traceback" in done.stderr or (done.returncode and not may_refuse):
            raise AssertionError(f"corral {words} ended with {done.returncode}:\n{done.stdout}{done.stderr}")
        return done.returncode == 0

    def open(self) -> None:
        """The state of each node gets a small filesystem of its own, which a trouble can fill."""
        make(Layout(self.directory), len(NODES), detect=DETECT_S)
        for state in (self.files(node) / "state" for node in NODES):
            before = state.rename(state.with_name("state before"))
            state.mkdir()
            subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64M,mode=700", "state", state], check=True)
            self._mounted.append(state)
            subprocess.run(["cp", "-a", f"{before}/.", state], check=True)
        self.corral("up", "--mount", "--size=512M")
        self.run_once(1, "prepare")
        self.corral("gfs", "quota", "on", self.mount(1))
        self.corral("gfs", "quota", "set", self.mount(1) / "year/limited", "--directory", f"--size={LIMIT}")

    def close(self) -> None:
        self._closed.set()
        self._supervisor.join()
        self.corral("down", may_refuse=True)
        for process in self._running.values():
            process.child.kill()
            process.child.wait()
        for state in self._mounted:
            subprocess.run(["umount", "--lazy", state], check=True)

    # --- programs ---

    def run_once(self, node: int, program: str) -> None:
        process = Process(self, node, program, next(self._serials))
        try:
            status = process.child.wait(PATIENCE_S)
        finally:
            process.child.kill()
        assert status == 0, process.history.with_suffix(".out").read_text()

    def start(self, nodes: Iterable[int]) -> None:
        with self._mutex:
            self._wanted.update(nodes)

    def stop(self, nodes: Iterable[int] | None = None) -> None:
        """Lets the programs of these nodes, or of all, end after their present step."""
        with self._mutex:
            nodes = set(self._wanted if nodes is None else nodes)
            self._wanted -= nodes
            ending = [process for (node, _), process in self._running.items() if node in nodes]
        for process in ending:
            process.history.with_suffix(".stop").touch()
        until(lambda: [each.name for each in list(self._running.values()) if each in ending], "end")

    def wait_for_progress(self) -> None:
        """Returns when a process of each program on each node has recorded the results of some new calls."""
        sizes: dict[Process, int] = {}

        def idle() -> list[str]:
            with self._mutex:
                return [f"{name} on node {node}" for node, name in self._places() if not has_worked(node, name)]

        def has_worked(node: int, name: str) -> bool:
            if (process := self._running.get((node, name))) is None:
                return False
            size = process.history.stat().st_size
            return size > sizes.setdefault(process, size) + 200

        until(idle, "go on")

    def _places(self) -> list[tuple[int, str]]:
        return [(node, program) for node in self._wanted for program in self.load.programs[seat_of(node)]]

    def _supervise(self) -> None:
        due: dict[tuple[int, str], float] = {}
        while not self._closed.wait(0.5):
            with self._mutex:
                for place in self._places():
                    if place not in self._running and time.monotonic() >= due.get(place, 0):
                        self._running[place] = Process(self, *place, next(self._serials))
                        due[place] = time.monotonic() + self.load.start_pause_s
                self._running = {key: each for key, each in self._running.items() if not each.is_over(self.recorder)}
