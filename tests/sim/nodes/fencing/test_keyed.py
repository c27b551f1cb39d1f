"""Whole nodes that fence by reservations: random faults, and single ones with their expected outcome."""

import asyncio

import pytest

from tests.sim.replay import run_seeds
from tests.simulator import harness
from tests.simulator.disk import Outage
from tests.simulator.units import SimUnit
from tests.support.nodes import abort_stories
from tests.support.nodes.keyed import KeyedLocks, started
from tests.support.nodes.keyed_stories import STORIES, queue_writes, run_for
from tests.support.plants.key_plants import NODE_PLANTS

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("body", ["keys.locks", "keys.files", "keys.aborts"])
def test_under_faults(body):
    for run in run_seeds(body, count=1):
        assert run.operations > 100


@pytest.mark.parametrize("story", STORIES + abort_stories.STORIES)
def test_story(story):
    harness.run(1, story)


def test_a_node_is_isolated_only_without_its_lease_and_its_key():
    """GUEST-6 relies on this."""

    async def story(sim):
        cluster = await started(sim, 3, KeyedLocks)

        async def isolated_after(seconds):
            await run_for(cluster, seconds)
            return (await cluster.node(3).answers("host", {}))["isolated"]

        assert await isolated_after(3) == 0
        sim.network.partition(("n1",), ("n2", "n3"))
        sim.network.partition(("n2",), ("n3",))
        assert await isolated_after(20) < 2
        cluster.lun.device.begin_outage(outage := Outage("n3"))
        assert 19 < await isolated_after(20) < 22
        sim.network.heal()
        assert await isolated_after(10) == 0
        cluster.lun.device.end_outage(outage)

    harness.run(1, story)


@pytest.mark.interpreted
def test_a_missing_key_cuts_no_mount_off_while_the_abort_has_no_answer(monkeypatch):
    """LIO removes the key at once, and answers when the writes that it has begun have ended."""
    right = SimUnit.preempt

    async def preempt(*arguments):
        await right(*arguments)
        await asyncio.Event().wait()

    async def story(sim):
        cluster = await started(sim, 3)
        monkeypatch.setattr(SimUnit, "preempt", preempt)
        await queue_writes(cluster, "n3")
        (mount,) = (local for local in cluster.node(3).parts.supervisor.locals.values() if local.has_files)
        sim.machines["n3"].processes[mount.process.pid].kill()
        await run_for(cluster, 5)
        assert mount.dying
        assert "n3" not in {login.host for login in cluster.lun.keys.keys}
        assert not mount.is_cut_off, "FENCE-18"

    harness.run(1, story)


@pytest.mark.plant
@pytest.mark.parametrize(("plant", "story"), NODE_PLANTS)
def test_a_planted_bug_is_caught(plant, story, monkeypatch):
    plant(monkeypatch)
    with pytest.raises(harness.Failed, match=r"SIM-3|GFS-72|FENCE-3[278]"):  # GFS-72 finds a late write in the journal.
        harness.run(1, story)
