"""The mounts and the recovery. They run with true clocks, because the filesystems sleep for seconds in them."""

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from bench.peers import jobs
from bench.peers.filesystems import Filesystem
from bench.peers.jobs import MIB, Pattern
from bench.peers.rig import MOUNTPOINT, Rig
from bench.peers.stage import Sample, Stage
from bench.peers.trace import Fabric, in_series, totals
from tests.support.san.rig import RigError

MOUNTS: Final = ("mount-first", "mount-further")
RECOVERY: Final = "recovery"
FIRST_WRITES: Final = 32


def _sample(rig: Rig, began: int, ended: int) -> Sample:
    events = [event for event in rig.events(began) if event.end <= ended]
    return Sample((ended - began) / 1e6, in_series(events, rig.fabric), totals(events, 1), [1])


@contextlib.contextmanager
def mounted(kind: type[Filesystem], directory: Path, fabric: Fabric) -> Iterator[tuple[Filesystem, dict[str, Sample]]]:
    """Starts a rig with this filesystem on all nodes. Also yields the costs of the first two mounts."""
    with Rig(directory, fabric).running() as rig:
        filesystem, samples = kind(rig), []
        rig.is_heartbeat = filesystem.is_heartbeat
        command = filesystem.start()
        for node in rig.nodes:
            rig.wait_quiet()
            with rig.paced(1):
                began = time.monotonic_ns()
                node.call(jobs.shell, command)
                samples.append(_sample(rig, began, time.monotonic_ns()))
        yield filesystem, dict(zip(MOUNTS, samples, strict=False))


def recovery(filesystem: Filesystem) -> Sample:
    """Node 3 dies with 200 new files in its journal. The time runs from the moment at which the survivors know of the
    death, until node 1 has made a durable file in that directory.

    The last act of node 3 is a series of flushed first writes. They must survive, because otherwise the rows of thin
    images would not compare the same work."""
    rig, (survivor, witness, victim) = filesystem.rig, filesystem.rig.nodes
    Stage(rig.nodes, MOUNTPOINT)
    victim.call(jobs.mkdir, "files")
    victim.call(jobs.create, "files", 200)
    victim.call(jobs.create, "files", 1, is_durable=True)
    victim.call(jobs.image, "disk", FIRST_WRITES * MIB)
    victim.call(jobs.guest, "disk", Pattern("fresh", FIRST_WRITES * MIB), flush=filesystem.flush_first)
    rig.power_off(victim)
    with rig.paced(1):
        survivor.call(jobs.create, "files", 1, is_durable=True)
        ended = time.monotonic_ns()
    if (found := witness.call(jobs.written_units, "disk")) != FIRST_WRITES:
        raise RigError(f"only {found} of {FIRST_WRITES} flushed first writes have survived the death of their node")
    return _sample(rig, filesystem.death_noticed(), ended)
