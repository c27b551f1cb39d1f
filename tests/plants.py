"""Tests of the checkers: every bug that is planted anywhere, and the seed at which it is caught (`make plants`).

    python -m tests.plants [--only TEXT]

A plant is a bug put into the code by a patch. Each must be caught, by the invariant it is there for where it names one,
within the seeds of `tests/support/plants/search.py`. A table shows the plants of the simulations. Then pytest runs the
tests with the marker `plant`: the plants beside unit tests, those of the conformance suite, and the canaries of the
fuzzer. The exit status is 1 unless all are caught.
"""

import argparse
import re
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from time import monotonic
from typing import Any, Final, NamedTuple

import pytest

from corral.fence.engine import FenceEngine
from corral.gfs.disk.format import BlockDamaged
from corral.gfs.disk.superblock import MountRefused
from corral.gfs.journal.replay import JournalDamaged
from tests.simulator.harness import Body, Failed
from tests.simulator.harness import run as run_body
from tests.support.engines import (
    cman_agents,
    cman_changes,
    cman_cluster,
    fence_cluster,
    group_cluster,
    keys_pair,
    presence_cluster,
    recovery_cluster,
)
from tests.support.engines.gfs import busy, crash, deadlocks, nodes, records, thin
from tests.support.engines.gfs import power as gfs_power
from tests.support.gfs.world import StuckError
from tests.support.plants import (
    change_plants,
    cman_plants,
    comm_plants,
    disk_plants,
    dlm_plants,
    fence_plants,
    gfs_plants,
    group_plants,
    guest_plants,
    key_plants,
    node_plants,
    presence_plants,
    recovery_plants,
    restart_plants,
)
from tests.support.plants.search import seeds_for

GFS_ERRORS: Final = (AssertionError, JournalDamaged, BlockDamaged, MountRefused, OSError, StuckError)


class Planted(NamedTuple):
    """`verdict(seed)`: the report of the checkers, empty if they found nothing.
    `caught_by`: it must begin with one of these."""

    name: str
    caught_by: tuple[str, ...]
    plant: Callable[[pytest.MonkeyPatch], Any]
    verdict: Callable[[int], str]
    first_seed: int = 0


def words_of(run: Callable[..., Any], *arguments: Any, errors: Any = AssertionError, **named: Any) -> str:
    try:
        run(*arguments, **named)
    except errors as error:
        return (str(error).splitlines() or [type(error).__name__])[0] or type(error).__name__
    return ""


# --- where plants are ------------------------------------------------------------------------------------------------


def of_cman() -> Iterator[Planted]:
    yield from of_links("cman", cman_plants.PLANTS, cman_cluster.run)
    yield from of_links("cman.changes", change_plants.PLANTS, cman_changes.run)
    yield from of_links("cman.agents", cman_plants.AGENT_PLANTS, cman_agents.run)
    yield from of_links("presence", presence_plants.PLANTS, partial(presence_cluster.run, faults=14))


def of_links(body: str, plants: Sequence[cman_plants.Plant], run: Callable[..., object]) -> Iterator[Planted]:
    for entry in plants:

        def verdict(seed: int, kinds: tuple[str, ...] = entry.kinds) -> str:
            return words_of(run, seed, kinds=kinds)

        yield Planted(
            f"{body}: {entry.plant.__name__}",
            (entry.caught_by,),
            lambda patch, plant=entry.plant: plant(patch.setattr),  # type: ignore[misc]
            verdict,
        )


def of_recovery() -> Iterator[Planted]:
    for entry in recovery_plants.PLANTS:
        yield Planted(
            f"recovery: {entry.plant.__name__}",
            (entry.caught_by,),
            lambda patch, plant=entry.plant: plant(patch.setattr),  # type: ignore[misc]
            lambda seed: words_of(recovery_cluster.run, seed, errors=recovery_cluster.Violation),
        )


def of_group() -> Iterator[Planted]:
    for entry in group_plants.PLANTS:
        yield Planted(
            f"group: {entry.plant.__name__}",
            (entry.caught_by,),
            lambda patch, plant=entry.plant: plant(patch.setattr),  # type: ignore[misc]
            lambda seed: words_of(group_cluster.run, seed),
        )


def of_fence() -> Iterator[Planted]:
    for method, bug, invariant in fence_plants.PLANTS:
        yield Planted(
            f"fence: {bug.__name__}",
            (invariant,),
            lambda patch, method=method, bug=bug: patch.setattr(FenceEngine, method, bug),  # type: ignore[misc]
            lambda seed: words_of(fence_cluster.run, seed, errors=fence_cluster.Violation),
        )


def of_keys() -> Iterator[Planted]:
    for entry in key_plants.PLANTS:
        verdict = partial(words_of, keys_pair.run)
        yield Planted(f"keys: {entry.plant.__name__}", (entry.caught_by,), entry.plant, verdict, entry.seed)


def of_guests() -> Iterator[Planted]:
    for entry in guest_plants.PLANTS:
        verdict = partial(words_of, entry.play)
        yield Planted(f"guests: {entry.bug}", (entry.caught_by,), entry.plant, verdict)


def of_comm() -> Iterator[Planted]:
    for entry in comm_plants.PLANTS:
        yield Planted(f"comm: {entry.name}", (entry.caught_by,), entry.plant, comm_plants.violation)


def of_dlm() -> Iterator[Planted]:
    for bugs, run in dlm_plants.FOUND_BY:
        for bug, invariants in bugs.items():
            yield Planted(
                f"dlm: {bug.__name__}",
                invariants,
                bug,
                partial(words_of, run),
            )


def of_gfs() -> Iterator[Planted]:
    for name, bug in gfs_plants.PLANTS.items():
        yield Planted(
            f"gfs: {name}",
            ("",),
            bug,
            lambda seed: words_of(crash.run, seed, errors=GFS_ERRORS, operations=160, cuts=8),
        )
    for name, bug in gfs_plants.NODE_PLANTS.items():
        yield Planted(
            f"gfs nodes: {name}",
            ("",),
            bug,
            lambda seed: words_of(nodes.run, seed, errors=GFS_ERRORS, kind=("kill", "sequential")[seed % 2]),
        )
    for name, bug in gfs_plants.POWER_PLANTS.items():
        power = partial(words_of, gfs_power.run, errors=GFS_ERRORS)
        yield Planted(f"gfs power: {name}", ("",), bug, power)
    for name, bug in gfs_plants.BUSY_PLANTS.items():
        yield Planted(f"gfs busy: {name}", ("",), bug, lambda seed: words_of(busy.run, seed, errors=GFS_ERRORS))
    for name, (bug, invariant) in gfs_plants.THIN_PLANTS.items():
        yield Planted(f"gfs thin: {name}", (invariant,), bug, partial(words_of, thin.run), gfs_plants.THIN_FIRST)
    for name, (bug, invariant) in gfs_plants.RECORD_PLANTS.items():
        yield Planted(f"gfs records: {name}", (invariant,), bug, partial(words_of, records.run))
    for name, (bug, invariant) in gfs_plants.DEADLOCK_PLANTS.items():
        yield Planted(f"gfs deadlocks: {name}", (invariant,), bug, partial(words_of, deadlocks.run))


def of_nodes() -> Iterator[Planted]:
    for entry in (*node_plants.PLANTS, *disk_plants.PLANTS, *restart_plants.PLANTS):

        def verdict(seed: int, body: Body = entry.body) -> str:
            said = words_of(run_body, seed, body, errors=Failed)
            named = re.search(r"\b[A-Z]{3,}-\d", said)
            return said[named.start() :] if named else said

        yield Planted(f"nodes: {entry.plant.__name__}", entry.caught_by, entry.plant, verdict, entry.seed)


SOURCES: Final = (
    of_cman,
    of_recovery,
    of_fence,
    of_keys,
    of_guests,
    of_comm,
    of_group,
    of_dlm,
    of_gfs,
    of_nodes,
)


# --- the table -------------------------------------------------------------------------------------------------------


def names(words: str, invariant: str) -> bool:
    """Is this verdict about that invariant? CMAN-10 does not name CMAN-1."""
    after = words[len(invariant) :][:1]
    return words.startswith(invariant) and not (invariant[-1:].isdigit() and after.isdigit())


def catch(planted: Planted) -> tuple[int, str]:
    """The seed at which it was caught and the words, or -1 and the last words that were about something else."""
    last = "nothing was noticed"
    simulation, _, bug = planted.name.partition(": ")
    with pytest.MonkeyPatch.context() as patch:
        planted.plant(patch)
        for seed in seeds_for(simulation, bug, planted.first_seed):
            words = planted.verdict(seed)
            if words and any(names(words, invariant) for invariant in planted.caught_by):
                return seed, words
            last = words or last
    return -1, last


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.plants", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--only", default="", help="plants whose name contains this")
    asked = parser.parse_args()
    missed = 0
    for source in SOURCES:
        for planted in source():
            if asked.only not in planted.name:
                continue
            began = monotonic()
            seed, words = catch(planted)
            missed += seed < 0
            where = f"seed {seed}" if seed >= 0 else "NOT CAUGHT"
            invariant = " or ".join(filter(None, planted.caught_by)) or "any"
            figures = f"{planted.name:58} {where:>10} {monotonic() - began:6.1f} s"
            print(f"{figures}  {invariant}; said: {words[:80]}", flush=True)
    words = " and ".join(re.findall(r"[\w-]+", asked.only))
    command = [sys.executable, "-m", "pytest", "-vv", "-m", "plant", "-k", words, Path(__file__).parent]
    failed = subprocess.run(command).returncode not in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED)
    print("not every plant was caught" if missed or failed else "every plant was caught")
    return 1 if missed or failed else 0


if __name__ == "__main__":
    sys.exit(main())
