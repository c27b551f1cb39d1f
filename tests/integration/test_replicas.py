"""The replicated dictionary and the job queue on real corralds, which stop, die and start again."""

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack
from itertools import count
from pathlib import Path

import pytest

import corral
from corral.recipes import Jobs, SharedDict
from tests.integration.localdisk import command, local_cluster

pytestmark = pytest.mark.slow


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
            await asyncio.sleep(0.02)

    async def produce(jobs: Jobs) -> None:
        for number in count():
            await jobs.put(number)
            put.append(number)
            await asyncio.sleep(0.02)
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
        async with asyncio.TaskGroup() as tasks:
            users = [*(tasks.create_task(add(each)) for each in dicts), tasks.create_task(produce(queues[0]))]
            workers = [tasks.create_task(work(each)) for each in queues]
            for what, *numbers in (("stop", 1), ("restart", 2), ("stop", 3), ("kill", 1), ("stop", 1, 2, 3)):
                await progress()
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


def test_no_change_is_lost_or_repeated_in_restarts(tmp_path: Path) -> None:
    with local_cluster(tmp_path / "c", "--detect=3", nodes=3) as layout:
        asyncio.run(asyncio.wait_for(story(layout.root, [layout.node(node).socket for node in (1, 2)]), 300))
