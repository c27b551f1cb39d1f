"""The calls of the tooz driver end in time while its lockspace is suspended, for instance without a quorum."""

import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from oslo_utils import netutils
from tooz import ToozError
from tooz.coordination import LeaderElected, OperationTimedOut, ToozConnectionError

from corral.dlm.events import Stop
from corral.integrations import tooz
from corral.sync import Space, local


@pytest.fixture
def suspended() -> Iterator[Space]:
    with local() as cluster:
        space = cluster.lockspace("tooz", value_size=tooz.VALUE_SIZE)
        backend: Any = space.asynchronous.backend

        async def stop() -> None:
            backend.engine.step(time.monotonic_ns(), Stop())

        space.call(stop())
        yield space


def test_a_lock_that_is_requested_without_waiting_returns_without_a_quorum(
    suspended: Space, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tooz, "AT_ONCE_SECONDS", 0.05)
    lock = tooz.CorralLock(suspended, b"x")
    assert not lock.acquire(blocking=False)
    assert not lock.acquire(blocking=True, timeout=0)
    assert not lock.acquired


def test_the_timeout_of_a_coordinator_limits_its_candidacies(suspended: Space) -> None:
    url = netutils.urlsplit("corral://")
    coordinator = tooz.CorralDriver(b"host-7", url, {"timeout": "0.05"})
    nothing: Any = None
    roster: Any = SimpleNamespace(ended="")
    coordinator._connection = tooz.Connection(nothing, suspended, roster)
    elected: list[LeaderElected] = []
    coordinator._hooks_elected_leader[b"group"].append(elected.append)
    with pytest.raises(OperationTimedOut, match="stands"):
        coordinator.run_elect_coordinator()
    assert not elected


def test_a_timeout_may_be_text(suspended: Space) -> None:
    lock = tooz.CorralLock(suspended, b"x")
    assert not lock.acquire(blocking="0.01")
    with pytest.raises(ToozError, match="soon"):
        lock.acquire(blocking="soon")


def test_a_leader_learns_that_its_lease_has_lapsed_and_is_elected_again_when_it_returns() -> None:
    with local() as cluster:
        space = cluster.lockspace("tooz", value_size=tooz.VALUE_SIZE)
        backend: Any = space.asynchronous.backend
        coordinator = tooz.CorralDriver(b"host-7", netutils.urlsplit("corral://"), {"timeout": "0.2"})
        roster: Any = SimpleNamespace(ended="")
        coordinator._connection, coordinator._started = tooz.Connection(cluster, space, roster), True
        elected: list[LeaderElected] = []
        coordinator.watch_elected_as_leader(b"group", elected.append)
        coordinator.run_watchers()
        running, backend.lease_until = backend.lease_until, lambda: 0
        for call in (coordinator.run_watchers, coordinator.run_elect_coordinator, coordinator.heartbeat):
            with pytest.raises(ToozConnectionError, match="may take over"):
                call()
        with pytest.raises(OperationTimedOut):
            coordinator.get_leader(b"group").get()
        assert len(elected) == 1
        backend.lease_until = running
        coordinator.run_watchers()
        coordinator.run_watchers()
        assert len(elected) == 2


def test_a_release_without_a_lease_does_not_wait_and_reports_the_loss() -> None:
    with local() as cluster:
        space = cluster.lockspace("tooz", value_size=tooz.VALUE_SIZE)
        backend: Any = space.asynchronous.backend

        async def cut_off() -> None:
            backend.engine.step(time.monotonic_ns(), Stop())
            backend.lease_until = lambda: 0

        with pytest.raises(ToozError, match="was lost while it was held"), tooz.CorralLock(space, b"x"):
            space.call(cut_off())
