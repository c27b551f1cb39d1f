"""The job queue of docs/guide/messages.md when a node is cut off for a while."""

import asyncio
import re
from pathlib import Path
from typing import Any

import pytest

from corral.base.errors import NotMember
from corral.base.ids import NodeId
from corral.testing.suite import eventually
from tests.unit.group.services import Nodes

GUIDE = (Path(__file__).parents[3] / "docs" / "guide" / "messages.md").read_text()
(CODE,) = re.findall(r"^```python\n# jobs.py\n(.*?)^```$", GUIDE, re.MULTILINE | re.DOTALL)
NAMES: dict[str, Any] = {}
exec(CODE, NAMES)


class Program:
    """The part of `corral.Cluster` that the job queue uses."""

    def __init__(self, nodes: Nodes, node: NodeId) -> None:
        self.group = nodes.groups[node].join


async def opened(nodes: Nodes, node: NodeId) -> Any:
    return await NAMES["Jobs"].open(Program(nodes, node), "jobs")


async def settled(*workers: Any) -> None:
    """Every worker has the same lists."""

    def lists(worker: Any) -> tuple[Any, ...]:
        return worker.waiting, worker.idle, {name: jobs for name, jobs in worker.taken.items() if jobs}

    for worker in workers:
        assert not worker._task.done(), worker._task.exception()
    await eventually(lambda: all(lists(worker) == lists(workers[0]) for worker in workers), "the lists are the same")


def test_a_worker_that_was_cut_off_can_go_on() -> None:
    async def main() -> None:
        nodes = Nodes(3)
        one, two, three = workers = [await opened(nodes, node) for node in (1, 2, 3)]
        await one.put("a")
        assert await three.take() == "a"
        nodes.cut_off(3)
        assert await asyncio.wait_for(two.take(), 30) == "a", "the job of a lost worker is free again"
        nodes.heal()
        await three.done("a")  # too late
        await settled(*workers)
        await two.done("a")
        await one.put("b")
        assert await three.take() == "b"
        await settled(*workers)

    asyncio.run(asyncio.wait_for(main(), 60))


def test_a_worker_that_is_cut_off_gets_no_jobs_of_the_others() -> None:
    async def main() -> None:
        nodes = Nodes(3)
        one, two, three = workers = [await opened(nodes, node) for node in (1, 2, 3)]
        await one.put("a")
        assert await two.take() == "a"
        waiting = asyncio.ensure_future(three.take())
        await eventually(lambda: bool(one.idle), "the request has arrived")
        nodes.cut_off(3)
        await asyncio.sleep(0.1)
        assert not waiting.done()
        await two.done("a")
        nodes.heal()
        await asyncio.sleep(0.1)
        assert not waiting.done()
        await one.put("b")
        assert await waiting == "b"
        await settled(*workers)

    asyncio.run(asyncio.wait_for(main(), 60))


def test_a_lost_worker_of_the_others_frees_no_job_on_the_side_that_is_cut_off() -> None:
    """Also when the partition ends, before that side has the lists of the others."""

    async def main() -> None:
        nodes = Nodes(3)
        one, two, three = [await opened(nodes, node) for node in (1, 2, 3)]
        await one.put("a")
        assert await two.take() == "a"
        waiting = asyncio.ensure_future(three.take())
        await eventually(lambda: bool(one.idle), "the request has arrived")
        nodes.cut_off(3)
        await asyncio.sleep(0.05)
        nodes.kill_program(2)
        with pytest.raises(NotMember):
            await two._task
        assert await asyncio.wait_for(one.take(), 30) == "a"
        nodes.heal()
        await asyncio.sleep(0.1)
        assert not waiting.done()
        await one.put("b")
        assert await waiting == "b"
        await settled(one, three)

    asyncio.run(asyncio.wait_for(main(), 60))


def test_a_job_for_a_cancelled_request_goes_to_another_worker() -> None:
    async def main() -> None:
        nodes = Nodes(2)
        one, two = workers = [await opened(nodes, node) for node in (1, 2)]
        for _ in range(3):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(two.take(), 0.05)
            await eventually(lambda: bool(one.idle), "the request has arrived")
        await settled(*workers)
        assert len(one.idle) == 1, "the next call continues the request"
        await one.put("a")
        assert await asyncio.wait_for(one.take(), 30) == "a"
        await one.done("a")
        await one.put("b")
        assert await asyncio.wait_for(two.take(), 30) == "b"
        await settled(*workers)
        assert not one.idle

    asyncio.run(asyncio.wait_for(main(), 60))


def test_a_request_that_is_cancelled_at_any_moment_loses_no_job() -> None:
    async def main() -> None:
        nodes = Nodes(2)
        one, two = workers = [await opened(nodes, node) for node in (1, 2)]
        for step in range(60):
            taking = asyncio.ensure_future(two.take())
            await one.put(step)
            for _ in range(step):
                await asyncio.sleep(0)
            taking.cancel()
            await asyncio.wait({taking})
            worker, job = (
                (one, await asyncio.wait_for(one.take(), 30)) if taking.cancelled() else (two, taking.result())
            )
            assert job == step
            await worker.done(job)
        await settled(*workers)

    asyncio.run(asyncio.wait_for(main(), 60))


@pytest.mark.parametrize("turns", range(0, 16, 2))
def test_a_job_that_is_put_while_the_node_is_cut_off_is_there_once(turns: int) -> None:
    async def main() -> None:
        nodes = Nodes(3)
        one, _two, three = workers = [await opened(nodes, node) for node in (1, 2, 3)]
        await three.put("a")
        putting = asyncio.ensure_future(three.put("b"))
        for _ in range(turns):
            await asyncio.sleep(0)
        nodes.cut_off(3)
        await one.put("c")
        nodes.heal()
        await putting
        await settled(*workers)
        assert sorted(one.waiting) == ["a", "b", "c"]

    asyncio.run(asyncio.wait_for(main(), 60))
