"""Membership: one suite for whole nodes in the simulated world, real corralds, and the smallest membership."""

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from itertools import count
from typing import Any

import pytest

from corral.api.cman import Recoverable
from corral.base.ids import MemberId
from corral.base.view import Round
from corral.participant.endpoint import native_endpoint
from corral.participant.participant import Participant
from corral.testing import Check, cman
from corral.testing.suite import Maker, eventually
from tests.conformance.participant import participant
from tests.conformance.rigs import Corralds, each
from tests.conformance.simulated import Nodes
from tests.conformance.small_membership import Group, SmallMembership
from tests.simulator.simulation import Simulation
from tests.support.nodes.nodes import PATHS


class Process:
    """A participant that can crash."""

    def __init__(self, participant: Participant) -> None:
        self.participant = participant
        self.leave = participant.leave
        self.crash = participant.close

    def __getattr__(self, name: str) -> Any:
        return getattr(self.participant, name)

    async def register(self, group: str, level: int, service: Recoverable, **options: Any) -> None:
        await self.participant.register(group, level, service, **options)


def simulated(sim: Simulation, kind: type[Process] = Process) -> Maker:
    cluster = Nodes(sim)

    @asynccontextmanager
    async def maker(node: int) -> AsyncIterator[Process]:
        await eventually(cluster.settled, "the nodes form a cluster")
        machine = sim.machines[f"n{node}"]
        world = machine.attach("member").world
        process = kind(Participant(world, PATHS.socket, PATHS.participants, native_endpoint, purpose="member"))
        process.fail_node = machine.power_cut
        process.start_node = machine.boot
        process.is_fenced = cluster.is_fenced
        await process.participant.open()
        try:
            yield process
        finally:
            process.participant.close()

    return maker


@each(cman.CHECKS, lacks={cman.FAILURES})
def test_with_corralds(check: Check, corralds: Corralds) -> None:
    """Nodes do not fail here: tests/integration kills real ones."""

    def maker(node: int) -> AbstractAsyncContextManager[Any]:
        return participant(str(corralds.layout.node(node).socket))

    check.run(maker)


@each(cman.CHECKS)
def test_simulated(check: Check) -> None:
    with Simulation(1) as sim:
        check.run(simulated(sim), run=sim.run)


def small(kind: type[Group] = Group) -> Maker:
    groups: dict[str, Group] = {}
    serials = count(1)

    @asynccontextmanager
    async def maker(node: int) -> AsyncIterator[SmallMembership]:
        member = SmallMembership(MemberId(node, 1, next(serials)), groups, kind)
        yield member
        member.crash()

    return maker


@each(cman.CHECKS, lacks={cman.FAILURES})
def test_the_smallest(check: Check) -> None:
    check.run(small())


# --- planted bugs ----------------------------------------------------------------------------------------------------


class Hasty(Process):
    """Calls each view active at once."""

    @property
    def active(self) -> bool:
        return self.participant.view is not None


class Impatient(Process):
    """Finishes a round as soon as it has started here."""

    async def register(self, group: str, level: int, service: Recoverable, **options: Any) -> None:
        start, finish = service.start, service.finish

        async def start_and_finish(round: Round) -> None:
            await start(round)
            finish(round)

        service.start = start_and_finish  # type: ignore[method-assign]
        service.finish = lambda round: None  # type: ignore[method-assign]
        await super().register(group, level, service, **options)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bug", "promise", "words"),
    [
        (Hasty, cman.a_view_is_active_only_when_its_failed_nodes_are_fenced, "was fenced"),
        (Impatient, cman.a_round_is_finished_when_all_members_have_started, "was finished before"),
    ],
)
def test_a_planted_bug_is_caught(bug: type[Process], promise: Any, words: str) -> None:
    with Simulation(1) as sim, pytest.raises(AssertionError, match=words):
        Check(promise).run(simulated(sim, bug), run=sim.run)


class Unstopped(Group):
    """Starts services that still work."""

    def stop(self) -> None:
        pass


class Unforgiving(Group):
    """Reports a failure in each round."""

    def finished(self, round: Round) -> None:
        self.known = set(round.member_ids)


class Unmoved(Group):
    """Does not report the members that have left."""

    def next_round(self) -> Round:
        self.left.clear()
        return super().next_round()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bug", "promise", "words"),
    [
        (Unstopped, cman.a_group_has_the_members_that_registered, "without a stop"),
        (Unforgiving, cman.a_process_that_crashes_is_named_as_failed, "had these failures already"),
        (Unmoved, cman.a_group_has_the_members_that_registered, "have neither left nor failed"),
    ],
)
def test_a_bug_planted_in_the_smallest_is_caught(bug: type[Group], promise: Any, words: str) -> None:
    with pytest.raises(AssertionError, match=words):
        Check(promise).run(small(bug))
