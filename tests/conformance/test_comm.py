"""Comm: one suite for the native provider over real sockets and in the simulated world."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from corral.base.ids import MemberId
from corral.base.time import SECOND
from corral.base.world import World
from corral.comm.actions import Limits
from corral.participant.comm import NativeComm
from corral.testing import Check, comm
from corral.testing.suite import Maker
from tests.simulator.simulation import Simulation
from tests.support.real.worlds import Bench

SERIALS = count(1)


class Member:
    """A NativeComm with what the suite asks for besides."""

    def __init__(self, world: World, node: int, break_connections: Callable[[], None], die: Callable[[], None]) -> None:
        serial = next(SERIALS)
        self.ticket = serial.to_bytes(32, "big")
        self.native = NativeComm(
            world,
            MemberId(node, 1, serial),
            cluster="corral",
            cluster_uuid=bytes(16),
            limits=Limits.for_detect(2 * SECOND),
            ticket=self.ticket,
        )
        self.break_connections = break_connections
        self.crash = die

    def __getattr__(self, name: str) -> Any:
        return getattr(self.native, name)


def on_sockets(directory: Path) -> Maker:
    @asynccontextmanager
    async def maker(node: int) -> AsyncIterator[Member]:
        bench = Bench(directory)
        world = bench.world(node)

        def break_connections() -> None:
            for stream in list(world.network.open_streams):
                stream._transport.abort()  # type: ignore[union-attr]

        def die() -> None:
            """Does the kernel's work for a process that has ended."""
            member.native.listeners.close()
            break_connections()
            member.native.close()

        member = Member(world, node, break_connections, die)
        try:
            await member.native.start("127.0.0.1:0", datagrams=False)
            yield member
        finally:
            member.native.close()
            await world.close()
        assert bench.bugs == []

    return maker


def simulated(sim: Simulation) -> Maker:
    @asynccontextmanager
    async def maker(node: int) -> AsyncIterator[Member]:
        machine = sim.machines.get(f"n{node}") or sim.machine(node)
        process = machine.attach(f"member {next(SERIALS)}")

        def break_connections() -> None:
            for connection in list(process.connections):
                connection.break_at(sim.now, "broken by the test")

        member = Member(process.world, node, break_connections, process.kill)
        await member.native.start(f"10.0.0.{node}:0", datagrams=False)
        try:
            yield member
        finally:
            member.native.close()

    return maker


@pytest.mark.parametrize("check", comm.CHECKS, ids=str)
def test_on_sockets(check: Check, tmp_path: Path) -> None:
    check.run(on_sockets(tmp_path))


@pytest.mark.parametrize("check", comm.CHECKS, ids=str)
def test_simulated(check: Check) -> None:
    with Simulation(1) as sim:
        check.run(simulated(sim), run=sim.run)


# --- planted bugs ----------------------------------------------------------------------------------------------------


def twice(payloads: list[bytes]) -> list[bytes]:
    return payloads * 2


def backwards(payloads: list[bytes]) -> list[bytes]:
    return payloads[::-1]


def without_the_last(payloads: list[bytes]) -> list[bytes]:
    return payloads[:-1] or payloads


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bug", "words"), [(twice, "delivered twice"), (backwards, "another order"), (without_the_last, "not within")]
)
def test_a_planted_bug_is_caught(bug: Callable[[list[bytes]], list[bytes]], words: str) -> None:
    with Simulation(1) as sim:

        @asynccontextmanager
        async def maker(node: int) -> AsyncIterator[Member]:
            async with simulated(sim)(node) as member:
                listen = member.native.listen
                member.listen = lambda port, deliver: listen(
                    port, lambda peer, round_id, payloads: deliver(peer, round_id, bug(payloads))
                )
                yield member

        with pytest.raises(AssertionError, match=words):
            Check(comm.messages_arrive_once_and_in_order).run(maker, run=sim.run)
