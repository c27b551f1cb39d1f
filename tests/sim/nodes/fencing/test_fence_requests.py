"""A program asks for the fence of a node, and something else happens before that fence has ended."""

from collections.abc import Awaitable, Callable
from typing import NamedTuple

import pytest

from corral import cluster as clusters
from corral.base.errors import ClusterError, TimedOut
from corral.base.time import SECOND
from corral.base.view import View
from corral.client.fencing import FenceRequest
from corral.fence.ledger import Ledger
from tests.simulator import harness
from tests.simulator.simulation import Simulation
from tests.support.nodes.nodes import PATHS, Cluster, hold_up, idle
from tests.support.plants.beside import caught_by

pytestmark = pytest.mark.slow


class Outcome(NamedTuple):
    error: ClusterError | None
    fenced: list[int]
    members: tuple[int, ...]
    log: list[str]


def outcome_of(trouble: Callable[[Cluster], Awaitable[None]], seconds: int) -> Outcome:
    """A program on node 1 waits that long for the fence of node 3, and the cluster runs on for a while after that."""
    found = []

    async def program(world) -> None:
        connection = clusters.Cluster(PATHS.socket)
        await connection._open_in(world)
        try:
            found.append(await connection.fence(3, timeout=seconds))
        except ClusterError as error:
            found.append(error)

    async def story(sim: Simulation) -> None:
        cluster = Cluster(sim, 3, idle)
        await sim.wait_until(4 * SECOND)
        sim.machines["n1"].start("program", program)
        await trouble(cluster)
        while not found:
            await sim.wait_until(sim.now + SECOND)
        await sim.wait_until(sim.now + 8 * SECOND)
        first = cluster.oracle.nodes[1]
        fenced = sorted(victim.node for victim in cluster.oracle.fenced)
        found.extend((fenced, first.view.nodes, [each.text for each in first.event_log.since(0)]))

    harness.run(1, story)
    return Outcome(*found)


async def node_2_fails(cluster: Cluster) -> None:
    """Its fence switches it on again after five seconds."""
    cluster.sim.machines["n2"].running("corrald").pause()


def test_the_request_is_repeated_when_the_quorum_can_spare_the_node_again() -> None:
    outcome = outcome_of(node_2_fails, 30)
    assert (outcome.error, outcome.fenced) == (None, [2, 3])


def test_a_request_that_the_cluster_has_given_up_ends_with_its_caller() -> None:
    async def disk_2_hangs(cluster: Cluster) -> None:
        hold_up(cluster.sim, 2, "cman", 100 * SECOND)

    error, fenced, members, log = outcome_of(disk_2_hangs, 7)
    assert isinstance(error, TimedOut)
    assert "corrald has refused to repeat the request: without node 3 (n3) there is no quorum" in str(error)
    assert "node 3 (n3) is not fenced and stays in the cluster: the quorum needs it" in log
    assert (fenced, members) == ([2], (1, 2, 3)), "FENCE-33"


def test_a_node_that_has_left_and_joined_again_is_not_fenced() -> None:
    async def node_3_restarts(cluster: Cluster) -> None:
        sim, node = cluster.sim, cluster.oracle.nodes[3]
        hold_up(sim, 1, "cman", SECOND // 2)
        node.world.spawn(node.leave(), "leave")
        while cluster.oracle.nodes[3] is node:
            await sim.wait_until(sim.now + SECOND // 10)
            cluster.relaunch()

    error, fenced, members, _ = outcome_of(node_3_restarts, 10)
    assert (fenced, members) == ([], (1, 2, 3)), "FENCE-33"
    assert str(error) == "node 3 has joined again before its fence; ask again to fence it now"


@caught_by("FENCE-33", test_a_node_that_has_left_and_joined_again_is_not_fenced)
def test_plant_a_request_is_repeated_for_any_incarnation(patch: pytest.MonkeyPatch) -> None:
    right = FenceRequest._active_view

    def without_node_3(self) -> View | None:
        view = right(self)
        return view and View(view.id, view.members[:2], view.quorate)

    patch.setattr(FenceRequest, "_active_view", without_node_3)


def three_fences_of_a_node_that_has_left() -> list[tuple[bool, list]]:
    """Each such fence is for any incarnation, so the next one replaces it. Node 1 restarts after the first one, and so
    knows that only as history. Returns for each call whether node 4 is on after it, and the new fences at its start."""

    async def story(sim: Simulation) -> None:
        async def program(world) -> None:
            connection = clusters.Cluster(PATHS.socket)
            await connection._open_in(world)
            earlier, call = await connection.fences(), world.spawn(connection.fence(4), "fence")
            await world.sleep_until(world.now() + SECOND // 100)
            during = [each for each in await connection.fences() if each not in earlier]
            await call
            results.append((sim.machines["n4"].powered, during))

        async def restart(number: int, *, is_fenced: bool) -> None:
            node = cluster.oracle.nodes[number]
            node.world.spawn(node.leave(), "leave")
            await sim.wait_until(sim.now + SECOND)
            if is_fenced:
                sim.machines["n1"].start("program", program)
                await sim.wait_until(sim.now + 7 * SECOND)
            cluster.relaunch()
            await sim.wait_until(sim.now + 4 * SECOND)
            assert cluster.settled()

        cluster = Cluster(sim, 4, idle)
        await sim.wait_until(4 * SECOND)
        for number in (4, 1, 4, 4):
            await restart(number, is_fenced=number == 4)

    results = []
    harness.run(1, story)
    return results


def test_a_former_fence_does_not_appear_again_during_the_next_one() -> None:
    assert three_fences_of_a_node_that_has_left() == [(False, [])] * 3, "FENCE-34"


def forget_only_the_fact(self, victim) -> None:
    """A released corrald does this."""
    self._facts.pop(victim, None)


@caught_by("FENCE-34", test_a_former_fence_does_not_appear_again_during_the_next_one)
def test_plant_a_former_fence_stays_in_the_history(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Ledger, "forget", forget_only_the_fact)


def test_a_program_waits_for_its_fence_although_a_former_one_appears(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Ledger, "forget", forget_only_the_fact)
    is_on, during = three_fences_of_a_node_that_has_left()[-1]
    assert during
    assert not is_on, "FENCE-34"
