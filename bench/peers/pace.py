"""The choice and the check of the pace.

A slow clock hides the cost of system calls in user mode, but it also hides the cost of Python. So corral's rows without
a disk also run on the kernel of this machine, and they must be no faster on the rig.
"""

import socket
import statistics
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

from bench.common import cluster
from bench.peers import agent
from bench.peers.agent import Node
from bench.peers.filesystems import Filesystem
from bench.peers.rows import WITHOUT_DISK
from bench.peers.stage import RigStage, Stage
from bench.peers.tables import markdown, milliseconds

type Milliseconds = dict[str, float]  # by row

RUNS: Final = 3
FIRST_TRIAL: Final = 8.0
TRIALS_MAX: Final = 4
RATIO_WANTED: Final = 1.15  # It leaves room for the noise between the trial and the rows.
RATIO_MAX: Final = 1.4  # Above it, the costs of user mode weigh more than they must.


def _medians(new_stage: Callable[[], Stage]) -> Milliseconds:
    return {
        name: statistics.median(milliseconds(row(new_stage())) for _ in range(RUNS))
        for name, row in WITHOUT_DISK.items()
    }


def on_this_kernel(directory: Path) -> Milliseconds:
    """Uses the same agent and jobs, on one of three mounts of a local cluster."""
    command = [sys.executable, "-m", agent.__name__, "127.0.0.1", "1"]
    with (
        cluster(mount=True, within=directory) as layout,
        socket.create_server(("127.0.0.1", agent.PORT)) as server,
        subprocess.Popen(command) as process,
    ):
        try:
            server.settimeout(agent.PATIENCE)
            nodes = [Node(server.accept()[0])]
            return _medians(lambda: Stage(nodes, str(layout.node(1).mount)))
        finally:
            process.kill()


def on_rig(corral: Filesystem, pace: float) -> Milliseconds:
    return _medians(lambda: RigStage(corral, pace, 0))


def least_ratio(rig: Milliseconds, native: Milliseconds) -> float:
    """The pace flatters corral if this is below 1."""
    return min(rig[name] / native[name] for name in native)


def choose(measure: Callable[[float], Milliseconds], native: Milliseconds) -> tuple[float, Milliseconds]:
    """Returns the highest tried pace that does not flatter corral, or otherwise the lowest, and the times at it."""
    tried: dict[float, Milliseconds] = {}
    pace = FIRST_TRIAL
    while len(tried) < TRIALS_MAX and pace not in tried:
        tried[pace] = measure(pace)
        ratio = least_ratio(tried[pace], native)
        print(f"At a pace of {pace:g}, corral needs at least {ratio:.2f} times its time on this kernel.", flush=True)
        if 1 <= ratio <= RATIO_MAX:
            break
        pace = max(1, round(pace * ratio / RATIO_WANTED, 1))
    pace = max((pace for pace, times in tried.items() if least_ratio(times, native) >= 1), default=min(tried))
    return pace, tried[pace]


def report(pace: float, rig: Milliseconds, native: Milliseconds) -> str:
    lines = ([name, f"{rig[name]:.3g}", f"{ms:.3g}", f"{rig[name] / ms:.2f}"] for name, ms in native.items())
    table = markdown(["milliseconds of corral", "the rig", "this kernel", "ratio"], lines)
    ratio = least_ratio(rig, native)
    verdict = f"At a pace of {pace:g}, none of these rows is faster on the rig."
    if ratio < 1:
        verdict = f"The pace of {pace:g} FLATTERS corral."
    if not 1 <= ratio <= RATIO_MAX:
        verdict += f" On a quiet machine, repeat the run with --pace {max(1, pace * ratio / RATIO_WANTED):.1f}."
    return f"{table}\n\n{verdict}"
