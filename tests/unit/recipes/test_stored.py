"""`Jobs` and `SharedDict` with `path=`, and the rules for jobs that fail, with and without it."""

import asyncio
import fcntl
import os
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from errno import EIO, EISDIR, ENOENT, ENOSPC
from pathlib import Path
from typing import Any

import pytest

import corral
from corral.real import logfiles
from corral.recipes import ChangesLost, Jobs, SharedDict, StorageError, blocking, jobs, stored
from corral.testing.suite import eventually
from tests.support.plants.beside import caught_by
from tests.unit.recipes.faulty import FaultyDisk

WORKER = """
import os, sys, corral
from corral.recipes.blocking import Jobs
with corral.sync.local() as cluster:
    job = Jobs.open(cluster, "j", path=sys.argv[1]).take()
    if os.fork():
        print(job.data, flush=True)
    os.read(0, 1)
    os._exit(0)
"""


def run(story: Callable[[Any], Awaitable[None]]) -> None:
    async def main() -> None:
        async with corral.local() as cluster:
            await story(cluster)

    asyncio.run(asyncio.wait_for(main(), 60))


def test_the_content_outlives_its_members_and_the_cluster(tmp_path: Path) -> None:
    with corral.sync.local() as cluster:
        queue = blocking.Jobs.open(cluster, "j", path=tmp_path / "j")
        for name in "abc":
            queue.put((name,))
        queue.take().done()
        token = queue.take().token
        with blocking.SharedDict.open(cluster, "d", path=str(tmp_path / "d")) as shared:
            assert [shared.add("a", {1}), shared.add("a", 2), shared.replace("a", {1}, {3})] == [True, False, True]
            assert [shared.add("b", 1), shared.delete("b"), shared.delete("b")] == [True, True, False]
    with corral.sync.local() as cluster:
        with blocking.Jobs.open(cluster, "j", path=tmp_path / "j", create=False) as queue, queue.take() as job:
            assert (job.data, job.attempts, job.token > token, queue.length()) == (("b",), 2, True, 2)
        assert blocking.SharedDict.open(cluster, "d", path=tmp_path / "d").copy() == {"a": {3}}
    assert sorted(os.listdir(tmp_path)) == ["d", "d.lock", "j", "j.lock"]


def test_a_change_wakes_the_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stored, "POLL_SECONDS", 1000)
    (tmp_path / "link").symlink_to("j")

    async def story(cluster: Any) -> None:
        one, two = [await Jobs.open(cluster, "j", path=tmp_path / name) for name in ("j", "link")]
        taking = asyncio.create_task(two.take())
        with pytest.raises(corral.TimedOut, match="waited for"):
            await one.take(timeout=0.05)
        await one.put("a")
        assert (await taking).data == "a"
        assert await one.try_take() is None
        first, second = [await SharedDict.open(cluster, "d", path=tmp_path / "d") for _ in range(2)]
        await first.set("k", 1)
        await eventually(lambda: second.get("k") == 1, "the copy has the change")

    run(story)


@pytest.mark.slow
def test_the_job_of_a_killed_worker_is_free_although_its_child_lives(tmp_path: Path) -> None:
    with corral.sync.local() as cluster, blocking.Jobs.open(cluster, "j", path=tmp_path / "j") as queue:
        queue.put("a")
        command = [sys.executable, "-c", WORKER, str(tmp_path / "j")]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
            assert worker.stdout is not None
            assert worker.stdout.readline() == b"a\n"
            assert queue.try_take() is None
            worker.kill()
            assert queue.take(timeout=60).attempts == 2
    assert sorted(os.listdir(tmp_path)) == ["j", "j.lock"]


def test_a_call_that_times_out_or_is_cancelled_leaves_nothing(tmp_path: Path) -> None:
    async def story(cluster: Any) -> None:
        one, two = [await Jobs.open(cluster, "j", path=tmp_path / "j") for _ in range(2)]
        with (tmp_path / "j.lock").open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            with pytest.raises(corral.TimedOut, match=r"j\.lock") as caught:
                await one.put("late", timeout=0.05)
            assert not isinstance(caught.value, corral.OutcomeUnknown)
        assert await one.length() == 0
        for step in range(12):
            await one.put(step)
            taking = asyncio.create_task(two.try_take())
            await asyncio.sleep(step * step / 50000)
            taking.cancel()
            await asyncio.wait({taking})
            job = await one.take() if taking.cancelled() else taking.result()
            assert job is not None
            async with job:
                assert job.data == step

    run(story)


def test_a_failed_disk_confirms_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = FaultyDisk(tmp_path / "j")
    monkeypatch.setattr(logfiles, "os", disk)

    async def story(cluster: Any) -> None:
        queue = await Jobs.open(cluster, "j", path=tmp_path / "j")
        await queue.put("a")
        disk.faults = {len(disk.steps): OSError(ENOSPC, "full")}
        with pytest.raises(StorageError, match="full; free some space") as caught:
            await queue.put("b")
        assert caught.value.errno == ENOSPC
        job = await queue.take()
        disk.broken = OSError(EIO, "barred")
        for call in (queue.put("c"), job.done()):
            with pytest.raises(corral.OutcomeUnknown):
                await call
        disk.mend()
        assert ((await queue.take()).data, await queue.length()) == ("a", 1)

    run(story)
    disk.end()


def test_a_log_that_is_replaced_or_removed_is_reported(tmp_path: Path) -> None:
    async def story(cluster: Any) -> None:
        path = tmp_path / "j"
        queue = await Jobs.open(cluster, "j", path=path)
        await queue.put("a")
        backup = path.read_bytes()
        await queue.put("b")
        path.write_bytes(backup)
        with pytest.raises(ChangesLost) as caught:
            await queue.put("c")
        assert (caught.value.copy, await queue.length()) == (["a", "b"], 1)
        path.unlink()
        with pytest.raises(StorageError, match="is mounted"):
            await queue.put("c")
        await Jobs.open(cluster, "j", path=path)
        with pytest.raises(ChangesLost):
            await queue.length()

    run(story)


def test_wrong_arguments_are_refused(tmp_path: Path) -> None:
    async def story(cluster: Any) -> None:
        for path, create, errno in ((tmp_path, True, EISDIR), (tmp_path / "a/j", True, ENOENT), ("j", False, ENOENT)):
            with pytest.raises(StorageError) as caught:
                await Jobs.open(cluster, "j", path=tmp_path / path, create=create)
            assert caught.value.errno == errno
        other = await Jobs.open(cluster, "other")
        cases: list[tuple[type[Exception], str, dict[str, Any]]] = [
            (TypeError, "path is", {"path": 1}),
            (ValueError, "retry_delay", {"retry_delay": -1}),
            (ValueError, "retry_delay", {"retry_delay": float("inf")}),
            (ValueError, "belong together", {"max_attempts": 3}),
            (ValueError, "max_attempts is", {"max_attempts": 0, "failed": other}),
            (TypeError, "failed is", {"max_attempts": 1, "failed": "other"}),
            (ValueError, "needs a path", {"max_attempts": 1, "failed": other, "path": tmp_path / "j"}),
        ]
        for kind, text, options in cases:
            with pytest.raises(kind, match=text):
                await Jobs.open(cluster, "j", **options)
        assert not os.listdir(tmp_path)

    run(story)


# --- jobs that fail --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("has_path", [False, True])
def test_a_failed_job_waits_and_others_pass_it(tmp_path: Path, has_path: bool) -> None:
    async def story(cluster: Any) -> None:
        path = tmp_path / "j" if has_path else None
        worker, other = [await Jobs.open(cluster, "j", path=path, retry_delay=delay) for delay in (0.2, 1000)]
        for name in "abc":
            await worker.put(name)
        await (await other.take()).give_back()
        begun = time.monotonic()
        with suppress(KeyError):
            async with await worker.take():
                raise KeyError
        if has_path:
            await other.close()
        taken = {(await worker.take()).data for _ in range(2)}
        assert (taken, await worker.try_take(), await worker.length()) == ({"b", "c"}, None, 3)
        assert time.monotonic() - begun >= 0.19

    run(story)


def test_a_job_moves_to_the_failed_ones_after_its_last_attempt(tmp_path: Path) -> None:
    async def story(cluster: Any) -> None:
        for path, failed_path in ((None, None), (tmp_path / "j", tmp_path / "failed")):
            failed = await Jobs.open(cluster, "failed", path=failed_path)
            queue = await Jobs.open(cluster, "j", path=path, max_attempts=2, failed=failed)
            await queue.put(("raises",))
            for _ in range(2):
                with suppress(KeyError):
                    async with await queue.take():
                        raise KeyError
            assert (await queue.length(), await failed.length()) == (0, 1), "REPLICA-9"
            await queue.put("ends its worker")
            await queue.put("good")
            for _ in range(2):
                async with await Jobs.open(cluster, "j", path=path) as worker:
                    await worker.take()
                await queue.length()
                await eventually(lambda queue=queue: not queue._replica.content.taken, "the job is free")
            assert (await queue.take()).data == "good", "REPLICA-9"
            assert [(await failed.take()).data for _ in range(2)] == [("raises",), "ends its worker"]

    run(story)


def test_a_job_stays_while_the_failed_ones_have_no_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "BYTES_MAX", jobs.JOB_COST + 10)

    async def story(cluster: Any) -> None:
        failed = await Jobs.open(cluster, "failed")
        queue = await Jobs.open(cluster, "j", max_attempts=1, failed=failed)
        await failed.put("old")
        await queue.put("new")
        with pytest.raises(corral.Busy, match="jobs:failed is full"):
            await (await queue.take()).give_back()
        assert await queue.length() == 1, "REPLICA-9"

    run(story)


@caught_by("REPLICA-9", test_a_job_moves_to_the_failed_ones_after_its_last_attempt)
def test_plant_a_failed_job_is_dropped(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(jobs.Job, "_fail", lambda self, until: self._end(until, done=True))
