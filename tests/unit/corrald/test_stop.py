"""SIGTERM cancels the main task of corrald, which then stops the node."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from corral.corrald import main, restarting


async def hanging_systemctl():
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.01):
            await asyncio.sleep(60)
    return False


async def cancelled_twice():
    for _ in ("a signal", "a fatal error"):
        asyncio.current_task().cancel()
    await asyncio.sleep(60)


def test_the_time_limits_of_a_stop_work_in_the_cancelled_task(monkeypatch):
    monkeypatch.setattr(restarting, "is_restart_job", hanging_systemctl)
    monkeypatch.setattr(restarting, "stop_mount_units", AsyncMock())

    async def story():
        node = SimpleNamespace(
            parts=SimpleNamespace(supervisor=SimpleNamespace(storage_in_use=False)),
            config=SimpleNamespace(recover_ns=10_000_000),
            leave=AsyncMock(),
            ended=asyncio.get_running_loop().create_future(),
        )
        with pytest.raises(asyncio.CancelledError):
            await cancelled_twice()
        assert "leaving took too long" in (await main._stop(node, None)).reason
        node.leave.assert_awaited_once()

    asyncio.run(story())


def test_a_stop_before_the_node_runs_unmounts_although_systemctl_hangs(monkeypatch):
    monkeypatch.setattr(restarting, "is_restart_job", hanging_systemctl)
    monkeypatch.setattr(main, "unmount_waiting", unmount := AsyncMock())
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(main._unmount_after_stop(SimpleNamespace(has_failed=False), "socket", cancelled_twice()))
    unmount.assert_awaited_once()
