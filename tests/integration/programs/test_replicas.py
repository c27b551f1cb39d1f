"""The replicated dictionary and the job queue on real corralds, which stop, die and start again."""

import asyncio
import errno
import subprocess
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import corral
from corral.recipes import Jobs, SharedDict, blocking, replica
from corral.recipes.stored import PROBE_SECONDS
from tests.integration.localdisk import command, local_cluster
from tests.support.forms import sized
from tests.support.real.forked import FORKED
from tests.support.real.stories import Mounted

pytestmark = pytest.mark.slow

REST = sized(0.08, 0.02)  # seconds between two changes of a user

# It puts jobs until an error, and prints each confirmed one. With a job of its own, a failure of its mount bars it.
PRODUCER = """
import itertools, sys, corral
from corral.recipes import blocking
with corral.sync.connect(sys.argv[1]) as cluster:
    jobs = blocking.Jobs.open(cluster, "j", path=sys.argv[2])
    held = jobs.take()
    try:
        for number in itertools.count():
            jobs.put((number, bytes(20000)))
            print(number, flush=True)
    except corral.ClusterError:
        pass
    for call in (held.done, lambda: jobs.put("late")):
        try:
            call()
        except corral.recipes.StorageError as error:
            print(error.errno, file=sys.stderr)
"""


async def until(holds: Callable[[], bool]) -> None:
    while True:
        if holds():
            return
        await asyncio.sleep(0.05)


async def story(directory: Path, sockets: list[Path]) -> None:
    async def node(what: str, *numbers: int) -> None:
        calls = [asyncio.to_thread(command, "node", what, str(number), f"--dir={directory}") for number in numbers]
        await asyncio.gather(*calls)

    added: list[int] = []
    put: list[int] = []
    done: list[int] = []
    ends = asyncio.Event()

    async def add(shared: SharedDict) -> None:
        while not ends.is_set():
            value = await shared.read("count")
            if await shared.replace("count", value, value + 1):
                added.append(value)
            await asyncio.sleep(REST)

    async def produce(jobs: Jobs) -> None:
        for number in count():
            await jobs.put(number)
            put.append(number)
            await asyncio.sleep(REST)
            if ends.is_set():
                return

    async def work(jobs: Jobs) -> None:
        while True:
            job = await jobs.take()
            await asyncio.sleep(0.01)
            try:
                await job.done()
            except corral.LockLost:
                continue
            done.append(job.data)

    async def progress() -> None:
        before = len(added), len(done)
        await until(lambda: len(added) >= before[0] + 5 and len(done) >= before[1] + 5)

    async with AsyncExitStack() as stack:
        clusters = [await stack.enter_async_context(corral.connect(socket)) for socket in sockets]
        dicts = [await stack.enter_async_context(await SharedDict.open(each, "d")) for each in clusters]
        queues = [await stack.enter_async_context(await Jobs.open(each, "j")) for each in clusters]
        await dicts[0].set("count", 0)
        alone = await stack.enter_async_context(await Jobs.open(clusters[0], "alone", transient=True))
        await alone.put("old")
        async with asyncio.TaskGroup() as tasks:
            users = [*(tasks.create_task(add(each)) for each in dicts), tasks.create_task(produce(queues[0]))]
            workers = [tasks.create_task(work(each)) for each in queues]
            for what, *numbers in (("stop", 1), ("restart", 2), ("stop", 3), ("kill", 1), ("stop", 1, 2, 3)):
                await progress()
                may_join = hold_back(alone) if len(numbers) == 3 else asyncio.Event()
                await node(what, *numbers)
                if what != "restart":
                    await node("start", *numbers)
            await progress()
            ends.set()
            await asyncio.wait(users)
            await until(lambda: len(done) >= len(put))
            for worker in workers:
                worker.cancel()
        assert sorted(added) == list(range(await dicts[1].read("count")))
        assert (sorted(done), await queues[1].length()) == (put, 0)

        # The only member is slower than a newcomer on its own node, after every corrald has started again.
        opening = asyncio.create_task(Jobs.open(clusters[0], "alone", patience=300))
        await until(lambda: opening.done() or any_waits())
        may_join.set()
        async with await opening as producer:
            await producer.put("new")
        assert await alone.length() == 2, "REPLICA-10"


def hold_back(jobs: Any) -> asyncio.Event:
    """Delays the next join of a member until the result is set."""
    may_join, cluster = asyncio.Event(), jobs._replica._cluster

    async def group(name: str, **options: Any) -> Any:
        await may_join.wait()
        return await cluster.group(name, **options)

    jobs._replica._cluster = SimpleNamespace(group=group, _ended="")
    return may_join


def any_waits() -> bool:
    return any("which may have the content" in each._waits_for for each in replica._opened.values())


def test_no_change_is_lost_or_repeated_in_restarts(tmp_path: Path) -> None:
    with local_cluster(tmp_path / "c", "--detect=3", nodes=3) as layout:
        asyncio.run(asyncio.wait_for(story(layout.root, [layout.node(node).socket for node in (1, 2)]), 300))


@pytest.mark.root
@pytest.mark.fuse
def test_a_queue_in_a_file_loses_no_job_with_its_mount(tmp_path: Path) -> None:
    mounted = Mounted(tmp_path / "c", nodes=2, size=128 << 20, detect=3, options="")
    try:
        mounted.restore()
        with corral.sync.connect(mounted.layout.node(2).socket) as cluster:
            jobs = blocking.Jobs.open(cluster, "j", path=mounted.mount(2) / "jobs")
            jobs.put("held")
            arguments = [*FORKED, "-c", PRODUCER, mounted.layout.node(1).socket, mounted.mount(1) / "jobs"]
            with subprocess.Popen(arguments, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as producer:
                try:
                    assert producer.stdout is not None
                    assert producer.stderr is not None
                    confirmed, done = producer.stdout.readline(), []
                    for _ in range(40):
                        with jobs.take(timeout=60) as job:
                            done.append(job.data[0])
                    mounted.cluster.kill(1, "mount")
                    producer.wait(120)
                    confirmed, errors = confirmed + producer.stdout.read(), producer.stderr.read()
                finally:
                    producer.kill()
            assert errors.split() == [str(errno.EIO)] * 2
            time.sleep(PROBE_SECONDS)  # While other jobs are free, a taker looks for lost workers only so often.
            with jobs.take(timeout=60) as job:
                assert (job.data, job.attempts) == ("held", 2)
            while jobs.length():
                with jobs.take(timeout=60) as job:
                    done.append(job.data[0])
            assert done == list(range(len(done)))
            assert len(done) - len(confirmed.split()) in (0, 1), "REPLICA-7"
    finally:
        mounted.end()
