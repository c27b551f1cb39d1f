"""A planned end of a lock service, while a client works under a lock and cannot be stopped, as a thread cannot."""

import asyncio
from contextlib import suppress

import pytest

from corral.api.dlm import EX
from corral.base.errors import ClusterError
from corral.base.time import MILLISECOND, SECOND
from corral.cluster import Cluster
from corral.corrald import lockservice
from tests.simulator import harness
from tests.support.nodes.clients import Nodes
from tests.support.nodes.nodes import PATHS
from tests.support.plants.beside import caught_by


class Site(Nodes):
    programs = ("corrald", "locks")

    async def work(self, node, work_ns, inside):
        """Takes the lock again and again, until the lock service ends. `inside` gets each entry and each exit."""
        cluster = Cluster(PATHS.socket, reconnect=False)
        await cluster._open_in(self.sim.machines[f"n{node}"].attach("program").world)
        space = await cluster.lockspace("work")
        with suppress(ClusterError):
            while True:
                held = await space.lock("counter", EX)
                inside.append(node)
                await self.sim.wait_until(self.sim.now + work_ns)
                inside.append(node)
                await held.unlock()


def end_during_work(seed, work_ns, nodes):
    """Returns whether two clients have worked at the same time, and how long the lock service of node 1 needed."""

    async def body(sim):
        site, inside = Site(sim), []
        await site.settle()
        await site.keep_running(sim.now + SECOND)  # The lock services start again when corrald answers.
        workers = [asyncio.ensure_future(site.work(node, work_ns, inside)) for node in nodes]
        while inside.count(1) % 2 == 0:
            assert not workers[0].done(), workers[0].result()
            await sim.wait_until(sim.now + MILLISECOND)
        service, began = sim.machines["n1"].running("locks"), sim.now
        (main,) = (task for task in asyncio.all_tasks(service.loop) if task.get_name() == "main")
        service.loop.call_soon(main.cancel)  # as SIGTERM does
        await service.wait_gone()
        took = sim.now - began
        await sim.wait_until(sim.now + work_ns + SECOND)
        assert workers[0].done()
        for worker in workers:
            worker.cancel()
        return any(first != second for first, second in zip(inside[::2], inside[1::2], strict=False)), took

    return harness.run(seed, body).result


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [(1,), (1, 2)])
def test_a_client_finishes_its_work_and_gets_no_further_lock(nodes):
    for seed in range(3):
        overlapped, took = end_during_work(seed, 200 * MILLISECOND, nodes)
        assert not overlapped, "RESTART-25"
        assert took < 400 * MILLISECOND


def test_a_client_that_keeps_its_lock_delays_the_end_by_a_quarter_of_recover():
    _, took = end_during_work(0, 3 * SECOND, (1, 2))
    assert 1250 * MILLISECOND <= took < 1500 * MILLISECOND


@caught_by("RESTART-25", lambda: test_a_client_finishes_its_work_and_gets_no_further_lock((1, 2)))
def test_a_planted_end_does_not_wait(monkeypatch):
    monkeypatch.setattr(lockservice, "FINISHING_NS", 0)
