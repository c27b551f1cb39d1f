"""Permanent statuses on whole nodes, which lose their power, their state or their disk."""

import asyncio
from random import Random
from types import SimpleNamespace

import pytest

from corral.api.host import PERMANENT_STATUS_MAX, PERMANENT_TOGETHER_MAX
from corral.base.errors import ClusterError
from corral.base.time import SECOND
from corral.ipc.answers import PERMANENT_STATUSES
from corral.ipc.condition import newest_data
from corral.monitor.health import verdict_of
from corral.monitor.snapshot import take_snapshot
from corral.node.answers.permanent import STORE, PermanentStatuses
from tests.simulator import harness
from tests.support.forms import sized
from tests.support.nodes.mounttable import Kernel
from tests.support.nodes.nodes import Cluster
from tests.support.plants.source import rewrite


class Keeping(Cluster):
    """Three nodes. `model` has the statuses that each of them must get."""

    programs = ("corrald",)

    def __init__(self, sim):
        super().__init__(sim, 3, lambda *_: asyncio.Event().wait())
        self.model = {}

    def host_mounts(self, number):
        return Kernel()

    def host(self, number):
        return self.sim.machines[f"n{number}"]

    async def passes(self, seconds):
        await self.keep_running(self.sim.now + int(seconds * SECOND))

    async def ask(self, number, what, *calls):
        """Puts the question with each of these arguments at the same time, and returns the last answer."""

        async def answer(arguments):
            try:
                return await self.oracle.nodes[number].answers(what, arguments)
            except ClusterError as error:
                return error

        tasks = [self.host(number).running("corrald").spawn(answer(each), "ask") for each in calls]
        while not all(each.done() for each in tasks):
            await self.passes(0.001)
        return tasks[-1].result()

    async def set(self, number, **statuses):
        calls = [{"name": name, "data": data, "valid": None} for name, data in statuses.items()]
        if not (error := await self.ask(number, "status.set", *calls)):
            self.model = {name: data for name, data in (self.model | statuses).items() if data is not None}
        return error

    async def snapshot(self, number):
        corrald = SimpleNamespace(ask=lambda what, **arguments: self.oracle.nodes[number].answers(what, arguments))
        task = self.host(number).running("corrald").spawn(take_snapshot(corrald), "ask")
        await self.passes(1)
        return task.result()

    async def health(self, number):
        return " ".join(each.cause for each in verdict_of(await self.snapshot(number)).checks)

    async def check(self):
        for number in self.numbers:
            if not self.host(number).powered:
                self.host(number).boot()
        await self.passes(30)
        for number in self.numbers:
            assert newest_data(PERMANENT_STATUSES.read(await self.ask(number, "status.list", {}))) == self.model, (
                "REPL-5"
            )


def play(body, seed=1):
    async def whole(sim):
        cluster = Keeping(sim)
        await cluster.passes(8)
        await body(cluster)
        await cluster.check()
        return {}

    harness.run(seed, whole)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(sized(2, 4)))
def test_the_last_status_outlasts_power_losses_and_the_node_that_has_set_it(seed):
    async def body(cluster):
        random = Random(seed)
        for _ in range(4):
            setter, away = random.sample(cluster.numbers, 2)
            cluster.host(setter).jump_wall_clock(random.randint(-9999, 9999) * SECOND)
            cluster.host(away).power_cut()
            changes = {name: random.choice((None, b"", random.randbytes(9))) for name in random.sample("abcd", 3)}
            assert not await cluster.set(setter, **changes)
            for number in {*cluster.numbers} - {away}:
                cluster.host(number).power_cut()
            cluster.host(setter).lose_state("corrald")
            await cluster.check()

    play(body, seed)


@pytest.mark.slow
def test_a_new_node_gets_a_full_table_and_a_removal_makes_room():
    async def body(cluster):
        data = bytes(PERMANENT_STATUS_MAX)
        assert not cluster.host(1).state("corrald").has_store(STORE)
        assert not await cluster.set(1, **{f"s{n}": data for n in range(PERMANENT_TOGETHER_MAX // len(data) - 1)})
        assert "remove some" in str(await cluster.set(2, more=data))
        assert "almost no room" in await cluster.health(3)
        assert "cannot be set" in str(await cluster.set(2, s0=data + b"x"))
        assert not await cluster.set(2, s0=None, more=data)
        cluster.host(3).power_cut()
        cluster.host(3).lose_state("corrald")

    play(body)


@pytest.mark.slow
def test_a_member_with_a_full_disk_says_so_and_stores_the_status_later():
    async def body(cluster):
        state = cluster.host(2).state("corrald")
        state.fail_after = 0
        assert not await cluster.set(1, a=b"kept")
        assert "No space left" in str(await cluster.set(2, a=b"kept"))
        await cluster.passes(12)
        assert "No space left" in (await cluster.snapshot(1)).nodes[2].condition.permanent_error
        state.fail_after = None
        await cluster.passes(12)
        assert not (await cluster.snapshot(1)).nodes[2].condition.permanent_error
        assert b"kept" in state.records(STORE)[-1]

    play(body)


@pytest.mark.slow
def test_health_on_a_node_that_has_just_returned_has_the_newest_statuses():
    async def body(cluster):
        await cluster.set(1, a=b"old", b=b"old")
        cluster.host(3).power_cut()
        await cluster.set(1, a=b"new", b=None)
        await cluster.passes(30)
        cluster.host(3).boot()
        await cluster.passes(3)
        snapshot = await cluster.snapshot(3)
        assert snapshot.here.condition.permanent_digest != snapshot.nodes[1].condition.permanent_digest
        assert snapshot.permanent == {"a": b"new"}

    play(body)


@pytest.mark.slow
def test_a_node_that_has_just_returned_replaces_a_status_from_a_clock_that_was_ahead():
    async def body(cluster):
        cluster.host(3).power_cut()
        cluster.host(1).jump_wall_clock(86400 * SECOND)
        await cluster.set(1, a=b"old")
        await cluster.passes(30)
        cluster.host(3).boot()
        await cluster.passes(3)
        assert not await cluster.set(3, a=b"new")

    play(body)


@pytest.mark.slow
@pytest.mark.parametrize("records", [[], [b"\xc1"]])
@pytest.mark.parametrize("damaged", [(1,), (1, 2, 3)])
def test_health_reports_a_damaged_store_until_the_statuses_are_back_or_corrald_restarts(records, damaged):
    async def body(cluster):
        await cluster.set(1, a=b"kept")
        for number in damaged:
            cluster.host(number).power_cut()
            cluster.host(number).state("corrald").put(STORE, records)
        if is_lost := len(damaged) == 3:
            cluster.model = {}
        await cluster.check()
        await cluster.set(1, b=b"new")
        assert ("was damaged" in await cluster.health(2)) == is_lost
        cluster.host(1).power_cut()
        await cluster.check()
        assert "was damaged" not in await cluster.health(2)

    play(body)


def a_new_member_gets_no_permanent_statuses(patch):
    rewrite(patch, PermanentStatuses, "installed", "self._compare_later(self._peers)", "")


@pytest.mark.slow
@pytest.mark.interpreted
def test_the_planted_bug_is_caught(monkeypatch):
    a_new_member_gets_no_permanent_statuses(monkeypatch)
    with pytest.raises(AssertionError, match="REPL-5"):
        test_a_new_node_gets_a_full_table_and_a_removal_makes_room()
