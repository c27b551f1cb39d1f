"""Whole nodes in virtual time: a few seeds, and that a seed replays."""

from collections.abc import Sequence
from functools import partial
from typing import Any

import msgspec
import pytest

from corral.api.fence import FenceConfig, manual_fencing
from corral.base.errors import ConfigurationError
from corral.base.ids import NO_VIEW
from corral.base.time import SECOND
from corral.base.view import QuorumRecord
from corral.base.world import Completed, World
from corral.cman.state import first_state
from corral.cman.timing import Timing
from corral.cman.wire import RECORDS
from corral.config.schema import ClusterConfig, CmanTable, NodeConfig
from corral.node.node import Node
from corral.participant.lockspace import NativeLockspace
from corral.participant.participant import Participant
from tests.sim.replay import run_seeds
from tests.simulator import harness
from tests.simulator.machine import USER
from tests.simulator.simulation import Simulation
from tests.support.forms import sized
from tests.support.nodes import nodes

pytestmark = pytest.mark.slow


class Paced(nodes.Cluster):
    pause_ns = sized(6, 1) * nodes.Cluster.pause_ns


def test_a_calm_cluster_forms_works_and_replays() -> None:
    outcome = harness.replay(1, nodes.calm)
    assert outcome.result["operations"] > 100


def test_lock_workers_under_faults() -> None:
    outcome = harness.run(0, partial(nodes.locks, cluster_type=Paced), knobs=harness.nasty(0))
    assert outcome.result["operations"] > 100


def test_joins_and_leaves_that_cross_rounds_cost_no_participant_its_life() -> None:
    assert all(run.operations for run in run_seeds("nodes.visits", count=3))


def test_participants_that_stand_still_for_less_than_recover_live_on() -> None:
    for seed in sized((2,), (2, 3)):
        harness.run(seed, partial(nodes.stalls, cluster_type=Paced))


async def asleep(sim: Simulation) -> None:
    """All machines stall at once and their clocks go on, as when a laptop sleeps that runs the whole cluster."""
    cluster = Paced(sim, 3, nodes.lock_worker)
    await sim.wait_until(15 * SECOND)
    assert cluster.settled()
    machines = [sim.machines[f"n{number}"] for number in cluster.numbers]
    before = [list(machine.processes) for machine in machines], [node.view for node in cluster.oracle.nodes.values()]
    for span in (nodes.DETECT // 2, 2 * nodes.DETECT, nodes.RECOVER, 3 * nodes.RECOVER):
        for machine in machines:
            machine.halt(clock_stops=False)
        await sim.wait_until(sim.now + span)
        for machine in machines:
            machine.unhalt()
            await sim.wait_until(sim.now + sim.rng.randrange(nodes.DETECT // 10))
        await sim.wait_until(sim.now + 2 * SECOND + sim.rng.randrange(SECOND))
        after = [list(machine.processes) for machine in machines], [node.view for node in cluster.oracle.nodes.values()]
        assert after == before, f"after {span / SECOND} s of sleep"
        assert cluster.settled()
        assert min(cluster.oracle.last_act.values()) > sim.now - SECOND


def test_a_cluster_that_slept_as_a_whole_goes_on_as_it_was() -> None:
    for seed in sized((1,), (1, 2)):
        harness.run(seed, asleep)


def test_a_node_whose_configuration_is_not_what_its_state_promised_refuses_to_start() -> None:
    async def body(sim: Simulation) -> dict[str, int]:
        world = sim.machine(1, hosts=("n1",)).attach("corrald").world
        store = world.store("cman")
        voters = (1, 1), (2, 1), (3, 1)
        record = QuorumRecord(NO_VIEW, voters, 3, Timing(nodes.DETECT, nodes.RECOVER).lease_ns)
        await store.append([RECORDS.encode(written) for written in first_state(record)])
        before = await store.read()
        three = tuple(NodeConfig(number, f"n{number}:7400", f"n{number}") for number in (1, 2, 3))
        right = ClusterConfig("corral", nodes.UUID, nodes.DETECT, nodes.RECOVER, three, FenceConfig())
        back = "set `detect` back to the value it was made with"
        changes: list[tuple[dict[str, Any], str]] = [
            ({"detect_ns": nodes.DETECT // 2, "recover_ns": 5 * nodes.DETECT // 2}, back),
            ({"detect_ns": 2 * nodes.DETECT, "recover_ns": 10 * nodes.DETECT}, back),
            (
                {"nodes": three[:2], "cman": CmanTable(two_node=True)},
                "made with nodes 1, 2, 3, and with `two_node` for nodes 1, 2 .*; copy `cluster.toml` from another node",
            ),
        ]
        for change, words in changes:
            wrong = msgspec.structs.replace(right, **change)
            node = Node(world, wrong, 1, nodes.PATHS, uid=USER, log=lambda _kind, _text: None)
            with pytest.raises(ConfigurationError, match=words):
                await node.start()
            await node.close()
        assert await store.read() == before  # not even a new incarnation
        node = Node(world, right, 1, nodes.PATHS, uid=USER, log=lambda _kind, _text: None)
        await node.start()
        await node.close()
        return {}

    harness.run(1, body)


class Patient(nodes.Cluster):
    """Machines that may stall for long. Only a person can switch them off, or a switch that does not answer. Two
    attempts with the switch and the pause after them take as long as `detect`."""

    detect = 30 * SECOND

    def __init__(self, sim: Simulation, count: int, *, by_hand: bool) -> None:
        self.by_hand = by_hand
        super().__init__(sim, count, idle_worker)
        recover = Timing(self.detect).recover_ns
        self.config = msgspec.structs.replace(self.config, detect_ns=self.detect, recover_ns=recover)

    def fence_config(self) -> FenceConfig:
        config = manual_fencing(self.numbers) if self.by_hand else super().fence_config()
        return msgspec.structs.replace(config, post_join_delay=6.0, retry_delay=5.0)

    def first_record(self) -> QuorumRecord:
        return msgspec.structs.replace(super().first_record(), lease_ns=Timing(self.detect).lease_ns)

    async def power_switch(self, world: World, argv: Sequence[str], stdin: bytes) -> Completed:
        if b"action=metadata" in stdin:
            return await super().power_switch(world, argv, stdin)
        await world.sleep_until(world.now() + 25 * SECOND // 2)
        return Completed(1, b"", b"no answer")


async def idle_worker(_cluster: nodes.Cluster, world: World, participant: Participant) -> None:
    await NativeLockspace(world, participant, "work").open()


@pytest.mark.parametrize("by_hand", [True, False])
@pytest.mark.parametrize(("count", "victims"), [(3, (3,)), (3, (1,)), (5, (4, 5))])
def test_nodes_that_start_again_end_their_fencing(count: int, victims: tuple[int, ...], by_hand: bool) -> None:
    """It fails again and again, and the pauses are shorter than the time for which newcomers wait for others."""

    async def body(sim: Simulation) -> None:
        cluster = Patient(sim, count, by_hand=by_hand)
        await cluster.keep_running(100 * SECOND)
        assert cluster.settled()
        for victim in victims:
            sim.machines[f"n{victim}"].power_cut()
        await sim.wait_until(sim.now + 100 * SECOND)
        for victim in victims:
            sim.machines[f"n{victim}"].boot()
        await cluster.keep_running(sim.now + 60 * SECOND)
        assert cluster.settled()

    harness.run(1, body)
