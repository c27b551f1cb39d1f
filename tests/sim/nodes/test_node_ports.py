"""Ports and services on whole nodes: a seed of the campaign's body, with a planted bug for each promise."""

import asyncio

import pytest

from corral.base.time import SECOND
from corral.client.ports import service
from corral.client.ports.rounds import Mail, ServiceRound
from corral.ipc.ports import MESSAGES
from corral.node.ports.members import ServiceMembers
from tests.simulator import harness
from tests.simulator.simulation import Simulation
from tests.support.nodes.node_ports import Nodes, talk
from tests.support.plants.beside import caught_by

pytestmark = pytest.mark.slow


def test_programs_talk_and_recover_under_faults() -> None:
    harness.run(1, talk)


def test_a_node_loses_its_power_and_a_handler_raises_in_the_recovery() -> None:
    async def body(sim: Simulation) -> None:
        nodes = Nodes(sim, 3)
        nodes.calm = True
        await nodes.keep_running(3 * SECOND)
        nodes.running[1].raises = True
        sim.machines["n3"].power_cut()
        await nodes.keep_running(5 * SECOND)
        assert [peer.node for peer in nodes.running[1].port.peers] == [2], "a silent node stays a peer"
        sim.machines["n3"].boot()
        await nodes.keep_running(20 * SECOND)
        nodes.check_end()

    harness.run(1, body)


def test_ports_work_without_a_quorum_and_services_do_not() -> None:
    async def body(sim: Simulation) -> None:
        nodes = Nodes(sim, 4)
        nodes.calm = True
        await nodes.keep_running(3 * SECOND)
        assert nodes.running[1].was_quorate
        for name in ("n3", "n4"):
            sim.machines[name].power_cut()
        await nodes.keep_running(8 * SECOND)
        one = nodes.running[1]
        assert one.answered[2] > 7 * SECOND
        assert (one.was_quorate, one.service.valid, one.service.round) == (False, False, None)

    harness.run(1, body)


@caught_by("SERVICE-1", test_a_node_loses_its_power_and_a_handler_raises_in_the_recovery)
def test_plant_a_member_counts_as_failed_when_its_handler_has_raised(patch: pytest.MonkeyPatch) -> None:
    def repeat(self: ServiceMembers, member, _round_id: int) -> None:
        self.depart(member, clean=False)

    patch.setattr(ServiceMembers, "_repeat", repeat)


@caught_by("SERVICE-2", test_a_node_loses_its_power_and_a_handler_raises_in_the_recovery)
def test_plant_a_service_starts_beside_its_locks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ServiceMembers, "_below", lambda _self, _member: [])


@caught_by("SERVICE-3", test_programs_talk_and_recover_under_faults)
def test_plant_late_messages_reach_the_next_round(patch: pytest.MonkeyPatch) -> None:
    right = service.Rounds.arrived

    def arrived(self, session, packet, quorate) -> None:
        if packet.kind == MESSAGES:
            packet.number = max(packet.number, self._over + 1)
        right(self, session, packet, quorate)

    patch.setattr(service.Rounds, "arrived", arrived)


@caught_by("SERVICE-4", test_programs_talk_and_recover_under_faults)
def test_plant_one_arrival_opens_a_barrier(patch: pytest.MonkeyPatch) -> None:
    right = Mail.missing
    patch.setattr(
        Mail,
        "missing",
        lambda self, name, members: [] if name and name in self.barriers else right(self, name, members),
    )


@caught_by("SERVICE-5", test_programs_talk_and_recover_under_faults)
def test_plant_a_start_waits_for_no_other_stop(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ServiceRound, "all_stopped", lambda _self: asyncio.sleep(0))
