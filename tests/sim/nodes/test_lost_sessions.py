"""Two corralds lose their session and cannot connect again, while their heartbeats arrive (CMAN-29)."""

import pytest

from corral.base.time import MILLISECOND, SECOND
from corral.cman.membership import MembershipEngine
from corral.node import assembly
from tests.simulator import harness
from tests.simulator.network import DROP
from tests.support.nodes.nodes import DETECT, RECOVER, Cluster, idle
from tests.support.plants.beside import caught_by

MOMENT = 50 * MILLISECOND
PAIRS = [(1, 2), (1, 3), (2, 3)]


class Parted(Cluster):
    programs = ("corrald",)

    async def part(self, pair):
        await self.keep_running(3 * SECOND)
        assert self.settled()
        self.pair, self.nodes = pair, self.oracle.living()
        self.view = self.nodes[1].view
        hosts = {f"n{number}" for number in pair}
        self.sim.network.firewall = lambda source, target, port: DROP if {source, target} == hosts else ""
        one, other = (self.nodes[number] for number in pair)
        await self.call(pair[0], lambda: one.parts.comm.end_session(other.me.corrald(), "for a test"))

    async def call(self, number, do):
        async def inside():
            do()

        await self.sim.machines[f"n{number}"].running("corrald").call(inside())

    async def wait(self, span):
        await self.keep_running(self.sim.now + span)

    def is_linked(self):
        one, other = self.pair
        return other in self.nodes[one].parts.agreement.links.engine.up

    def survivors(self):
        """Returns the nodes that serve in the incarnation that they had at first."""
        return [number for number, node in self.oracle.living().items() if node is self.nodes[number] and node.active]


def story(count, pair, body):
    async def whole(sim):
        cluster = Parted(sim, count, idle)
        await cluster.part(pair)
        await body(cluster)

    harness.run(1, whole)


@pytest.mark.parametrize("pair", PAIRS)
def test_a_session_that_returns_late_costs_one_view_and_no_node(pair):
    async def body(cluster):
        await cluster.wait(3 * DETECT)
        assert all(node.view == cluster.view and not node.parts.lapses for node in cluster.nodes.values())
        cluster.sim.network.firewall = lambda source, target, port: ""
        await cluster.wait(RECOVER)
        assert cluster.survivors() == [1, 2, 3]
        assert {node.view.id.epoch for node in cluster.nodes.values()} == {cluster.view.id.epoch + 1}

    story(3, pair, body)


@pytest.mark.parametrize("pair", PAIRS)
def test_a_session_that_does_not_return_costs_one_end_within_recover(pair):
    async def body(cluster):
        await cluster.wait(RECOVER + MOMENT)
        assert not cluster.is_linked(), "CMAN-29"
        await cluster.wait(2 * DETECT)
        assert cluster.survivors() == [number for number in (1, 2, 3) if number != pair[1]]

    story(3, pair, body)


def test_a_link_that_has_ended_returns_only_with_a_session():
    async def body(cluster):
        sim = cluster.sim
        sim.network.partition(["n1"], ["n2", "n3"])
        await cluster.wait(2 * DETECT)
        sim.network.heal()
        for _ in range(DETECT // MILLISECOND):
            await sim.wait_until(sim.now + MILLISECOND)
            assert not cluster.is_linked()

    story(3, (1, 3), body)


@pytest.mark.parametrize("failure", ["power", "kill", "leave"])
def test_the_view_after_another_failure_does_not_wait_for_the_session(failure):
    async def body(cluster):
        await cluster.wait(DETECT)
        machine = cluster.sim.machines["n5"]
        if failure == "power":
            machine.power_cut()
        elif failure == "kill":
            machine.running("corrald").kill()
        else:
            node = cluster.nodes[5]
            await cluster.call(5, lambda: node.world.spawn(node.leave(), "leave"))
        await cluster.sim.wait_until(cluster.sim.now + (DETECT if failure == "power" else 0) + 4 * MOMENT)
        assert not cluster.is_linked(), "CMAN-29"
        await cluster.wait(DETECT)  # A second bad link could show a suspect (CMAN-27).
        assert cluster.nodes[1].view.nodes == (1, 2, 4)
        await cluster.wait(2 * DETECT)
        assert cluster.survivors() == [1, 2, 4]

    story(5, (1, 3), body)


@caught_by("CMAN-29", lambda: test_the_view_after_another_failure_does_not_wait_for_the_session("kill"))
def test_plant_links_outlast_while_a_view_waits(patch):
    patch.setattr(MembershipEngine, "_stop_outlasting", lambda self: None)


def test_without_the_feature_the_link_ends_with_the_heartbeats_of_its_session(monkeypatch):
    async def body(cluster):
        await cluster.wait(DETECT + MOMENT)
        assert not cluster.is_linked()

    monkeypatch.setattr(assembly, "FEATURE_OUTLAST", 0)
    story(3, (1, 3), body)
