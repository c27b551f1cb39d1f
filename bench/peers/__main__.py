"""Measures corral, GFS2 and OCFS2 on the same three kernels, LUN and network. Needs root.

A cell has the time of one operation, and in brackets its disk requests + packets in series. A lead is the peer's time
divided by corral's, and in brackets the same for the latencies in series. rows.py defines the rows, and bench/README.md
describes the method.

    python -m bench.peers ['thin-*' ...] [--filesystems corral OCFS2] [--pace 4] [--json FILE]
"""

import argparse
import contextlib
import dataclasses
import fnmatch
import math
import os
import platform
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

from bench import common
from bench.peers import mounts, pace, rig, tables
from bench.peers.agent import JobFailed
from bench.peers.filesystems import FILESYSTEMS, Corral, Filesystem
from bench.peers.rows import ROWS
from bench.peers.stage import RigStage, Sample
from bench.peers.tables import OURS, Figure
from bench.peers.trace import Fabric
from tests.support.real import usermode
from tests.support.san.rig import RigError

NAMES: Final = [*ROWS, *mounts.MOUNTS, mounts.RECOVERY]
PROGRAMS: Final = {
    usermode.KERNEL: "user-mode-linux", "iscsistart": "open-iscsi", "ip": "iproute2", "modprobe": "kmod",
    "busybox": "busybox-static", "gcc": "gcc",
}  # fmt: skip
INSIDE: Final = "CORRAL_BENCH_DIRECTORY"  # This variable is set within the namespaces.


@dataclasses.dataclass
class CountedRow(common.Row):
    counts: dict[str, Any] = dataclasses.field(default_factory=dict)

    def as_json(self) -> dict[str, Any]:
        return super().as_json() | self.counts


class Run:
    def __init__(self, options: argparse.Namespace, directory: Path) -> None:
        self.options = options
        self.directory = directory
        self.fabric = Fabric(options.disk_ms, options.round_trip_ms, options.mb_per_s, options.volatile)
        self.figures: list[Figure] = []
        self.failures: list[str] = []
        self.pace: float = options.pace
        self.native: pace.Milliseconds = {}
        self.trial: pace.Milliseconds = {}
        settings = {"counting_pace": options.counting_pace, "seconds": options.seconds}
        version = rig.run(usermode.KERNEL, "--version").strip()
        self.results = common.Results("peers", **settings, **dataclasses.asdict(self.fabric), nodes_kernel=version)

    def _try_pace(self, corral: Filesystem) -> None:
        if self.pace:
            self.trial = pace.on_rig(corral, self.pace)
        else:
            self.pace, self.trial = pace.choose(partial(pace.on_rig, corral), self.native)

    def _record(self, row: str, filesystem: Filesystem, timed: list[Sample], counted: Sample) -> None:
        series = counted.series if row not in ROWS or ROWS[row].has_series else None
        times = [sample.ms for sample in timed]
        self.figures.append(Figure(row, filesystem.name, filesystem.variant, statistics.median(times), series))
        counts: dict[str, Any] = {"operations": timed[-1].operations}
        if series:
            for key, values in ("in_series", series._asdict()), ("totals", counted.totals):
                counts[key] = {name: common.rounded(value) for name, value in values.items()}
        self.results.add(CountedRow(f"{row}: {_title(type(filesystem))}", "ms", runs=times, counts=counts))

    def _fail(self, what: str, error: Exception) -> None:
        self.failures.append(what)
        print(f"{what} FAILED: {type(error).__name__}: {error}", flush=True)

    def _play_row(self, row: str, filesystem: Filesystem) -> None:
        def play(pace: float) -> Sample:
            return RigStage(filesystem, pace, self.options.seconds).play(ROWS[row].play)

        try:
            timed = [play(self.pace) for _ in range(self.options.runs)]
            is_counted = self.options.counting_pace <= self.pace or not ROWS[row].has_series
            self._record(row, filesystem, timed, timed[-1] if is_counted else play(self.options.counting_pace))
        except JobFailed as error:
            self._fail(f"{row}: {_title(type(filesystem))}", error)

    def play(self, kind: type[Filesystem]) -> None:
        rows = [row for row in self.options.rows if row in ROWS and ROWS[row].runs_on(kind)]
        others = [] if kind.variant else [row for row in self.options.rows if row not in ROWS]
        if not rows and not others:
            return
        tries_pace = kind is Corral and rows
        try:
            if tries_pace:
                self.native = pace.on_this_kernel(self.directory)
            with mounts.mounted(kind, self.directory / (kind.name + kind.variant), self.fabric) as (filesystem, costs):
                if tries_pace:
                    self._try_pace(filesystem)
                for row in rows:
                    self._play_row(row, filesystem)
                for row in others:
                    sample = mounts.recovery(filesystem) if row == mounts.RECOVERY else costs[row]
                    self._record(row, filesystem, [sample], sample)
        except (RigError, JobFailed, OSError, EOFError) as error:
            self._fail(_title(kind), error)
            if tries_pace and not self.trial:
                sys.exit("The run ends, because the pace could not be tried.")

    def finish(self) -> None:
        names, rows = self.options.filesystems, [row for row in self.options.rows if row in ROWS]
        for peer in names:
            if peer != OURS:
                for what, mean in tables.mean_lead(self.figures, rows, peer)._asdict().items():
                    if mean:
                        self.results.add(common.Row(f"mean lead in {what} over {peer}", "x", runs=[mean]))
        if rows:
            self.results.add(common.Row("pace", "x", runs=[self.pace]))
        on_rig = self.trial | {figure.row: figure.ms for figure in self.figures if figure.filesystem == OURS}
        for name, ms in self.native.items():
            self.results.add(common.Row(f"{name} on the rig", "ms", "this kernel", [on_rig[name]], [ms]))
        if rows:
            print(f"\n{tables.rows_table(self.figures, rows, names)}")
        if others := [row for row in self.options.rows if row not in ROWS]:
            print(f"\n{tables.mounts_table(self.figures, others, names)}")
        if self.native:
            print(f"\n{pace.report(self.pace, on_rig, self.native)}")
        if self.options.json or (self.options.is_whole and not self.failures):
            self.results.write(self.options.json)
        if self.failures:
            sys.exit(f"These have failed: {'; '.join(self.failures)}. With --logs, the logs of the nodes are kept.")


def _title(kind: type[Filesystem]) -> str:
    return f"{kind.name} {kind.variant}".rstrip()


def _at_least[T: (int, float)](kind: type[T], least: T) -> Callable[[str], T]:
    def number(text: str) -> T:
        if not least <= (value := kind(text)) < math.inf:
            raise argparse.ArgumentTypeError(f"must be {least} or more")
        return value

    return number


def parse() -> argparse.Namespace:
    names, fabric = list(dict.fromkeys(kind.name for kind in FILESYSTEMS)), Fabric()
    spelling, factor, time = {name.lower(): name for name in names}, _at_least(float, 1), _at_least(float, 0.01)
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("rows", nargs="*", default=["*"], metavar="PATTERN", help=f"of these rows: {' '.join(NAMES)}")
    add("--filesystems", nargs="+", type=lambda text: spelling.get(text.lower(), text), choices=names, default=names)
    add("--runs", type=_at_least(int, 1), default=3, help="for the time of each row (%(default)s)")
    add("--pace", type=factor, help="the clocks run so many times slower for the times (found by a trial)")
    add("--counting-pace", type=factor, default=20, help="the same for the requests in series (%(default)s)")
    add("--seconds", type=time, default=0.12, help="of a usual row, by the clocks of the nodes (%(default)s)")
    add("--disk-ms", type=time, default=fabric.disk_ms, help="for a request (%(default)s)")
    add("--round-trip-ms", type=time, default=fabric.round_trip_ms, help="of the network (%(default)s)")
    add("--mb-per-s", type=_at_least(int, 1), default=fabric.mb_per_s, help="of the LUN (%(default)s)")
    add("--volatile", action="store_true", help="the LUN has a write cache that needs flushes")
    add("--json", type=Path, help="for the results; only a run without arguments writes results/peers.json")
    add("--logs", type=Path, metavar="DIRECTORY", help="a new directory, which keeps the logs and the traces")
    options = parser.parse_args()
    if unknown := [pattern for pattern in options.rows if not fnmatch.filter(NAMES, pattern)]:
        parser.error(f"no row matches {' '.join(unknown)}; --help lists the rows")
    options.rows = [name for name in NAMES if any(fnmatch.fnmatch(name, pattern) for pattern in options.rows)]
    options.filesystems = [name for name in names if name in options.filesystems]
    options.is_whole = len(sys.argv) == 1
    if not options.pace and OURS not in options.filesystems and set(options.rows) & set(ROWS):
        parser.error("the pace is found with corral, so give --pace for a run without it")
    if options.logs and options.logs.exists() and INSIDE not in os.environ:
        parser.error(f"{options.logs} exists; name a new directory")
    return options


def missing(filesystems: list[str]) -> str:
    """Returns the reason why the benchmark cannot run here, if there is one."""
    programs = PROGRAMS.copy()
    for kind in FILESYSTEMS:
        if kind.name in filesystems:
            programs |= kind.programs
    if platform.machine() != "x86_64":
        return "Linux in user mode needs a processor of the type x86-64."
    if packages := sorted({package for program, package in programs.items() if not shutil.which(program)}):
        return f"Packages are missing. Install them with: sudo apt-get install -y {' '.join(packages)}"
    if os.geteuid():
        return "This benchmark needs root, for its namespaces and mounts."
    return next(
        (f"This benchmark needs {path}." for path in ("/dev/net/tun", "/dev/fuse") if not Path(path).exists()), ""
    )


def run_in_namespaces(directory: Path) -> int:
    """Starts this program again, and returns its status. The kernel ends all processes, links and mounts of the
    namespaces with their first process, which is a shell because it must reap orphans."""
    for number in signal.SIGTERM, signal.SIGHUP:
        signal.signal(number, signal.default_int_handler)
    search = [*map(os.path.abspath, filter(None, os.environ.get("PYTHONPATH", "").split(":"))), str(usermode.ROOT)]
    command = [
        "setpriv", "--pdeathsig", "KILL", "unshare", "--net", "--mount-proc",
        "sh", "-c", '"$@"; exit', "sh", sys.executable, "-m", "bench.peers", *sys.argv[1:],
    ]  # fmt: skip
    variables = {INSIDE: str(directory), "PYTHONPATH": ":".join(search)}
    os.unshare(os.CLONE_NEWPID)
    first = subprocess.Popen(command, env=os.environ | variables, start_new_session=True)
    try:
        return first.wait()
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    finally:
        signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGINT, signal.SIGTERM, signal.SIGHUP))
        first.kill()
        first.wait()
        for image in directory.rglob("*.img"):
            image.unlink()


def main() -> None:
    options = parse()
    if INSIDE in os.environ:
        rig.prepare_network()
        run = Run(options, Path(os.environ[INSIDE]))
        print(common.HEADING, flush=True)
        for kind in FILESYSTEMS:
            if kind.name in options.filesystems:
                run.play(kind)
        run.finish()
        return
    os.environ["PATH"] += f":{usermode.PATH}"
    if reason := missing(options.filesystems):
        sys.exit(reason)
    with contextlib.ExitStack() as stack:
        directory = options.logs or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="corral-bench-")))
        directory.mkdir(parents=True, exist_ok=True)
        sys.exit(run_in_namespaces(directory.resolve()))


if __name__ == "__main__":
    main()
