"""A simulated kernel sends SYNCFS, as Linux does from version 7.4 on, to the real session of a whole node."""

import os

import pytest

from corral.base.time import SECOND
from tests.simulator import harness
from tests.simulator.faults import Kill, Partition
from tests.support.mounts.files import DEVICE, SIZE, prepare
from tests.support.mounts.lasting import Calls
from tests.support.mounts.restarts import RestartCluster

CONTENT = b"kept" * 5000


async def story(sim):
    sim.disk(DEVICE, SIZE)
    await prepare(sim, sim.machine(99, hosts=("outside",)).attach("administrator").world)
    cluster = RestartCluster(sim, 3, busy=0)
    cluster.kinds = ()
    await cluster.run_until(cluster.is_whole, "the first mounts")
    one, two = (cluster.points[number].kernel for number in (1, 2))
    here, there = (Calls(kernel, kernel.process) for kernel in (one, two))

    async def syncfs(kernel):
        await kernel.process.call(kernel.in_kernel(kernel.request("syncfs", lambda fs: fs.syncfs())))

    async def write():
        file = await here.open("/copy", os.O_WRONLY | os.O_CREAT)
        await here.write(file, CONTENT)
        await here.close(file)

    async def read():
        return await there.read(await there.open("/copy"), len(CONTENT))

    cluster.mounts[1].volume.options.idle_commit = False
    await one.process.call(write())
    assert not cluster.mounts[1].volume.journal.all_durable
    await syncfs(one)
    Kill("n1", "worker").begin(sim)
    await cluster.run_until(lambda: cluster.points[1].failures == 2 and cluster.is_whole(), "the return")
    assert await two.process.call(read()) == CONTENT, "GFS-88"

    await syncfs(two)
    Partition(["n2"], ["n1", "n3"], False).begin(sim)
    await cluster.run_until(lambda: not cluster.mounts[2].volume.device.may_write(), "the end of the lease")
    asked = sim.now
    await syncfs(two)
    assert sim.now - asked < SECOND // 10


@pytest.mark.slow
@pytest.mark.interpreted
def test_syncfs_survives_a_crash_and_needs_no_quorum_if_everything_is_durable():
    harness.run(1, story)
