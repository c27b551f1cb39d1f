"""SIGTERM cancels the main task of corrald, which then stops the node."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from corral.corrald import main, restarting


def test_the_time_limits_of_a_stop_work_in_the_cancelled_task(monkeypatch):
    async def hanging_systemctl():
        assert (await restarting._run(["sleep", "60"], 0.01)).status is None
        return False

    monkeypatch.setattr(restarting, "is_restart_job", hanging_systemctl)
    monkeypatch.setattr(restarting, "stop_mount_units", AsyncMock())

    async def story():
        node = SimpleNamespace(
            parts=SimpleNamespace(supervisor=SimpleNamespace(storage_in_use=False)),
            config=SimpleNamespace(recover_ns=10_000_000),
            leave=AsyncMock(),
            ended=asyncio.get_running_loop().create_future(),
        )
        asyncio.current_task().cancel()
        with pytest.raises(asyncio.CancelledError):
            await asyncio.sleep(60)
        assert "leaving took too long" in (await main._stop(node, None)).reason
        node.leave.assert_awaited_once()

    asyncio.run(story())
