"""Data that grows over the life of a cluster: months of ordinary use, in a few virtual seconds."""

import pytest

from corral.base.time import SECOND
from corral.base.world import World
from corral.driver import LOG_MAX
from corral.participant.lockspace import NativeLockspace
from corral.participant.participant import Participant
from tests.simulator import harness
from tests.simulator.simulation import Simulation
from tests.support.forms import sized
from tests.support.nodes.nodes import Cluster, lock_worker

pytestmark = pytest.mark.slow


async def opener(_cluster: Cluster, world: World, participant: Participant) -> None:
    """Needs its lockspace for a moment only, again and again."""
    while True:
        space = NativeLockspace(world, participant, "orders")
        await space.open()
        await space.close()


async def lockspaces_come_and_go(sim: Simulation) -> None:
    cluster = Cluster(sim, 3, opener)

    async def round_after(earlier: int, number: int, seconds: int) -> int:
        """The long form goes on for the whole time."""
        end = sim.now + seconds * SECOND
        while True:
            await sim.wait_until(sim.now + sized(SECOND // 2, seconds * SECOND))
            if cluster.settled() and (found := cluster.oracle.nodes[number].parts.recovery.state.round) > earlier:
                return found
            assert sim.now < end

    rounds = await round_after(2 * LOG_MAX, 1, 8)
    for number in cluster.numbers:
        records = sim.machines[f"n{number}"].state("corrald").records("lift")
        assert len(records) <= LOG_MAX, "the log grows until it may not, on every node at once"
    sim.machines["n2"].power_cut()
    cluster.worker = lock_worker
    sim.machines["n2"].boot()
    await round_after(rounds, 2, 10)


def test_logs_stay_short_however_many_rounds_there_are() -> None:
    harness.run(1, lockspaces_come_and_go)
