"""Two nodes of which one may continue alone: random faults, and the cases that decide whether it may."""

from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

import msgspec
import pytest

from corral.api.dlm import EX, Request
from corral.base.ids import NodeId
from corral.base.time import MILLISECOND, SECOND
from corral.base.view import QuorumRecord
from corral.base.world import World
from corral.config.fence import FenceConfig
from corral.config.schema import ClusterConfig, CmanTable
from corral.node.membership.voteclaim import VoteClaim
from corral.participant.backend import NativeBackend
from corral.participant.lockspace import NativeLockspace
from corral.participant.participant import Participant
from tests.sim.replay import run_seeds
from tests.simulator import harness
from tests.simulator.simulation import Simulation
from tests.support.forms import sized
from tests.support.nodes import keyed, nodes
from tests.support.nodes.pair import Pair, cut_after_a_restart
from tests.support.plants.beside import caught_by

pytestmark = pytest.mark.slow


class Paced(Pair):
    pause_ns = sized(6, 1) * Pair.pause_ns


def test_lock_workers_under_faults() -> None:
    outcome = harness.run(0, partial(nodes.locks, cluster_type=Paced), knobs=harness.nasty(0))
    assert outcome.result["operations"] > 100


def test_whichever_node_an_operator_lets_continue() -> None:
    for run in run_seeds("nodes.confirmed", count=sized(1, 2)):
        assert run.operations > 100


async def started(sim: Simulation) -> Pair:
    pair = Paced(sim, 2, nodes.lock_worker)
    await pair.keep_running(15 * SECOND)
    assert pair.settled()
    return pair


def serves_alone(pair: Pair, number: int) -> bool:
    node = pair.oracle.living().get(number)
    return node is not None and node.active and node.view is not None and node.view.nodes == (number,)


async def a_cut_network(sim: Simulation) -> None:
    """Each node could fence the other. The lower id wins, and the other joins again when the network works."""
    pair = await started(sim)
    sim.network.partition(("n1",), ("n2",))
    await pair.keep_running(sim.now + 20 * SECOND)
    assert serves_alone(pair, 1)
    assert pair.oracle.last_act[1] > sim.now - SECOND
    assert pair.oracle.last_act[2] < sim.now - 10 * SECOND, "the node that started again waits for the other one"
    sim.network.heal()
    await pair.keep_running(sim.now + 20 * SECOND)
    assert pair.settled()


async def the_last_one_starts_again(sim: Simulation) -> None:
    """The machine that continued alone is restarted while the other one is away. It cannot know whether an operator has
    let the other one continue meanwhile, so it waits, and fences nothing."""
    pair = await started(sim)
    sim.machines["n1"].power_cut()
    pair.numbers = (2,)  # nothing starts node 1 again
    await pair.keep_running(sim.now + 15 * SECOND)
    assert serves_alone(pair, 2)
    sim.machines["n2"].power_cut()
    sim.machines["n2"].boot()
    await pair.keep_running(sim.now + 60 * SECOND)
    node = pair.oracle.living()[2]
    assert not node.active
    assert not node.parts.fencing.status().history
    assert "node 1 to join" in node.parts.fencing.status().waits_for
    sim.machines["n1"].boot()
    pair.numbers = (1, 2)
    await pair.keep_running(sim.now + 20 * SECOND)
    assert pair.settled()


async def both_lose_power(sim: Simulation) -> None:
    """One node returns. It cannot know whether the other one continues, so it waits, and fences nothing."""
    pair = await started(sim)
    for name in ("n1", "n2"):
        sim.machines[name].power_cut()
    sim.machines["n2"].boot()
    await sim.wait_until(sim.now + 60 * SECOND)
    node = pair.oracle.living()[2]
    assert not node.active
    assert not node.parts.fencing.status().history
    assert "node 1 to join" in node.parts.fencing.status().waits_for
    node.parts.fencing.acknowledge(1, "it is off")
    await sim.wait_until(sim.now + 10 * SECOND)
    assert serves_alone(pair, 2)


async def the_one_that_missed_the_last_views_continues(sim: Simulation) -> None:
    """An operator lets the node continue that was away while the other one worked alone. Its state is old, but the
    tokens of its locks are higher than any before (SIM-1). The other one returns before the network does. It must not
    continue alone, although it did so in the newest view that it knows (SIM-2)."""
    pair = await started(sim)
    sim.machines["n2"].power_cut()
    pair.numbers = (1,)
    await pair.keep_running(sim.now + 30 * SECOND)
    assert serves_alone(pair, 1)
    sim.machines["n1"].power_cut()
    sim.machines["n2"].boot()
    await sim.wait_until(sim.now + 20 * SECOND)
    pair.oracle.living()[2].parts.fencing.acknowledge(1, "it is off")
    pair.numbers = (2,)
    await pair.keep_running(sim.now + 20 * SECOND)
    assert serves_alone(pair, 2)
    assert pair.oracle.last_act[2] > sim.now - SECOND
    sim.network.partition(("n1",), ("n2",))
    sim.machines["n1"].boot()
    pair.numbers = (1, 2)
    await pair.keep_running(sim.now + 30 * SECOND)
    assert serves_alone(pair, 2)
    assert not pair.oracle.living()[1].active
    sim.network.heal()
    await pair.keep_running(sim.now + 30 * SECOND)
    assert pair.settled()


async def reopens(cluster: nodes.Cluster, world: World, participant: Participant) -> None:
    """Begins two rounds in a second."""
    while True:
        space = NativeLockspace(world, participant, "work")
        await space.open()
        backend = NativeBackend(world, space)
        granted, handle = await nodes.submit(world, backend, Request("lock", b"alpha", EX))
        if granted.status == 0:
            cluster.oracle.act(participant.me, b"alpha", granted.token)
            await nodes.submit(world, backend, Request("unlock", lock=handle))
        await space.close()
        await world.sleep_until(world.now() + SECOND)


async def one_continues_after_the_other(sim: Simulation) -> None:
    """An operator lets node 2 continue, and soon after that node 1, which does not know the rounds of node 2."""
    pair = Pair(sim, 2, reopens)
    await pair.keep_running(15 * SECOND)
    for number in (2, 1):
        for name in ("n1", "n2"):
            sim.machines[name].power_cut()
        sim.machines[f"n{number}"].boot()
        pair.numbers = (number,)
        await pair.keep_running(sim.now + 5 * SECOND)
        pair.oracle.living()[number].parts.fencing.acknowledge(3 - number, "it is off")
        await pair.keep_running(sim.now + 30 * SECOND)
        assert serves_alone(pair, number)
        assert pair.oracle.last_act[number] > sim.now - 2 * SECOND


async def cut_before_a_view_of_both_is_active(sim: Simulation) -> None:
    """Node 2 has worked alone since its start. So node 1 cannot be the one that continues, and node 2 may fence it."""
    pair = await started(sim)
    for name in ("n1", "n2"):
        sim.machines[name].power_cut()
    sim.machines["n2"].boot()
    pair.numbers = (2,)
    await pair.keep_running(sim.now + 20 * SECOND)
    node = pair.oracle.living()[2]
    node.parts.fencing.acknowledge(1, "it is off")
    await pair.keep_running(sim.now + 10 * SECOND)
    assert serves_alone(pair, 2)
    sim.machines["n1"].boot()
    while node.view is None or node.view.nodes != (1, 2):
        await sim.wait_until(sim.now + MILLISECOND // 10)
    assert not node.active
    sim.network.partition(("n1",), ("n2",))
    await pair.keep_running(sim.now + 30 * SECOND)
    assert serves_alone(pair, 2)


async def one_loses_its_state(sim: Simulation) -> None:
    """The other one gives it its memory back, as a majority would."""
    pair = await started(sim)
    machine = sim.machines["n1"]
    machine.power_cut()
    machine.lose_state("corrald")
    machine.boot()
    await pair.keep_running(sim.now + 30 * SECOND)
    assert pair.settled()


class Grown(Pair):
    """Node 2 ran alone until node 1 was added to its `cluster.toml`. Only node 1 has `two_node` set."""

    def __init__(self, sim: Simulation) -> None:
        super().__init__(sim, 2, nodes.lock_worker)
        self.formatted = {1}  # it gets its memory from node 2

    def first_record(self) -> QuorumRecord:
        return msgspec.structs.replace(super().first_record(), voters=((2, 1),), expected=1)

    def config_of(self, number: NodeId) -> ClusterConfig:
        fence = msgspec.structs.replace(self.config.fence, post_fail_delay=5.0 * (number == 2), startup=False)
        return msgspec.structs.replace(self.config, cman=CmanTable(two_node=number == 1), fence=fence)


async def others_than_these_two_vote(sim: Simulation) -> None:
    """Node 2 is a quorum by itself, so node 1 must neither fence it nor continue alone."""
    pair = Grown(sim)
    await pair.keep_running(15 * SECOND)
    assert pair.settled()
    life = pair.oracle.living()[2].me
    sim.network.partition(("n1",), ("n2",))
    await pair.keep_running(sim.now + 30 * SECOND)
    assert serves_alone(pair, 2)
    assert pair.oracle.living()[2].me == life


@pytest.mark.parametrize(
    "story",
    [
        a_cut_network,
        the_last_one_starts_again,
        both_lose_power,
        the_one_that_missed_the_last_views_continues,
        one_continues_after_the_other,
        cut_before_a_view_of_both_is_active,
        one_loses_its_state,
        others_than_these_two_vote,
    ],
)
def test_the_right_node_continues(story: Callable[[Simulation], Coroutine[Any, Any, None]]) -> None:
    harness.run(1, story)


@pytest.mark.parametrize("leaver", [1, 2])
def test_a_node_that_has_left_and_returned_is_fenced_before_the_other_one_continues(leaver: int) -> None:
    harness.run(1, partial(cut_after_a_restart, leaver=leaver))


def unplugged(by_disk: bool, numbers: tuple[int, ...], winner: int, *, dead: int = 0) -> None:
    """The nodes of `numbers` lose their carrier, and the machine `dead` its power. Delays prefer node 1 on a disk."""

    class Preferring(keyed.KeyedLocks):
        def fence_config(self) -> FenceConfig:
            config = super().fence_config()
            first = msgspec.structs.replace(config.nodes[1], delay=3.0)
            return msgspec.structs.replace(config, nodes={**config.nodes, 1: first})

    async def story(sim: Simulation) -> None:
        pair = await (keyed.started(sim, 2, Preferring) if by_disk else started(sim))
        for number in numbers:
            sim.machines[f"n{number}"].has_carrier = False
        if dead:
            sim.machines[f"n{dead}"].power_cut()
        sim.network.partition(("n1",), ("n2",))
        deadline = sim.now + 30 * SECOND
        while not (alone := [each for each in (1, 2) if serves_alone(pair, each)]) and sim.now < deadline:
            await sim.wait_until(sim.now + SECOND // 4)
        assert alone == [winner], "CMAN-24"

    harness.run(1, story)


@pytest.mark.parametrize("by_disk", [False, True])
def test_the_preferred_node_loses_only_if_it_alone_has_no_carrier(by_disk: bool) -> None:
    unplugged(by_disk, (1,), winner=2)
    unplugged(by_disk, (1, 2), winner=1)


@pytest.mark.parametrize("by_disk", [False, True])
def test_a_node_continues_when_its_direct_cable_dies_with_the_other_one(by_disk: bool) -> None:
    unplugged(by_disk, (2,), winner=2, dead=1)


@caught_by("CMAN-24", lambda: unplugged(True, (1,), winner=2))
def test_plant_a_node_without_a_carrier_claims_at_once(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(VoteClaim, "_yield_ns", lambda _self: 0)
