"""Locks that threads keep: taken again without the event loop, and never used by two threads at once."""

import gc
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest

from corral import sync
from corral.api.dlm import ALTPR, EX, NL, PR
from corral.base.errors import ClusterError, LockLost, WouldBlock
from corral.base.time import FOREVER
from corral.sync import kept
from corral.sync.loop import LoopThread
from tests.support.real.interrupts import Interrupt, Interrupted


@pytest.fixture
def cluster() -> Iterator[sync.Cluster]:
    with sync.local() as cluster:
        yield cluster


def token_of(space: sync.Space, name: str = "a", mode: int = EX, *, keep: bool = True) -> int:
    with space.lock(name, mode, keep=keep, timeout=60) as held:
        assert held.valid
        return held.token


def test_any_thread_takes_it_again_without_the_event_loop(
    cluster: sync.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    space = cluster.lockspace("x")
    first = token_of(space)
    with monkeypatch.context() as patched, ThreadPoolExecutor(1) as pool:
        patched.setattr(LoopThread, "_schedule", None)
        assert token_of(space) == pool.submit(token_of, space).result() == first


def test_another_request_gets_an_idle_lock(cluster: sync.Cluster) -> None:
    space = cluster.lockspace("x")
    assert token_of(space) < token_of(space, keep=False) < token_of(space)


def test_all_objects_for_a_lockspace_share_its_kept_locks(cluster: sync.Cluster) -> None:
    assert token_of(cluster.lockspace("x")) == token_of(cluster.lockspace("x"))
    cluster.lockspace("x").release()  # it would be refused with a lock


def test_another_request_gets_a_lock_in_use_after_its_body(cluster: sync.Cluster) -> None:
    space = cluster.lockspace("x")
    former: list[int] = []
    asked = threading.Event()
    with space.lock("a", keep=True, on_block=former.append):
        pass
    with ThreadPoolExecutor(1) as pool:
        with space.lock("a", keep=True, on_block=lambda _mode: asked.set()) as held:
            waiting = pool.submit(token_of, space, keep=False)
            assert asked.wait(60)
            assert held.valid
            assert not waiting.done()
        assert waiting.result() > held.token
    assert not former


def test_a_request_at_any_step_of_the_end_of_a_body_releases_it(cluster: sync.Cluster) -> None:
    """The blocking callback comes only once, so it must not be missed."""
    space = cluster.lockspace("x")

    def ask_at_step(frame: Any, _event: str, _argument: object) -> Any:
        nonlocal left
        if frame.f_code is not kept.KeptLocks.give_back.__code__:
            return None
        left -= 1
        if not left:
            with suppress(WouldBlock):
                space.lock("a", wait=False).unlock()
            space.lock("b").unlock()  # the callback has run
        return ask_at_step

    for step in range(1, 100):
        left, before = step, sys.gettrace()
        with space.lock("a", keep=True):
            sys.settrace(ask_at_step)
        sys.settrace(before)
        if left > 0:
            break
        space.lock("b").unlock()
        space.lock("a", wait=False).unlock()
    assert 5 < step < 99


def test_threads_exclude_each_other(cluster: sync.Cluster) -> None:
    space = cluster.lockspace("x")
    inside = threading.Lock()
    tokens: list[int] = []

    def work(number: int) -> None:
        for turn in range(300):
            with space.lock("a", keep=number > 0, timeout=60) as held:
                assert inside.acquire(blocking=False)
                tokens.append(held.token)
                if turn % 10 == 0:
                    space.lock(f"another {number}").unlock()  # other threads run meanwhile
                inside.release()

    with ThreadPoolExecutor(6) as pool:
        list(pool.map(work, range(6)))
    assert tokens == sorted(tokens)


def test_a_thread_that_has_left_its_body_cannot_touch_the_lock(cluster: sync.Cluster) -> None:
    space = cluster.lockspace("x")
    with space.lock("a", keep=True) as left:
        pass
    with space.lock("a", keep=True) as held:
        assert (left.valid, left.mode) == (False, -1)
        for change in (left.unlock, lambda: left.convert(NL), left.__enter__):
            with pytest.raises(ValueError, match="no longer held by this thread"):
                change()
        left.__exit__(None, None, None)
        with pytest.raises(WouldBlock):
            space.lock("a", keep=True, wait=False)
        assert held.valid


@pytest.mark.parametrize("change", [sync.Held.unlock, lambda held: held.convert(PR)])
def test_a_lock_that_was_unlocked_or_converted_is_not_kept(cluster: sync.Cluster, change: Any) -> None:
    space = cluster.lockspace("x")
    with space.lock("a", keep=True) as first:
        change(first)
    with space.lock("a", keep=True, wait=False) as second:
        assert second.mode == EX
        assert second.token > first.token


def test_a_lock_that_was_granted_in_another_mode_is_not_taken_for_the_requested_one(cluster: sync.Cluster) -> None:
    space = cluster.lockspace("x")

    async def from_a_task() -> None:
        async with space.asynchronous.lock("a", EX, keep=True, flags=ALTPR) as held:
            assert held.mode == PR
        with pytest.raises(WouldBlock):
            await space.asynchronous.lock("a", EX, keep=True, wait=False)

    with space.lock("a", PR):
        with space.lock("a", EX, keep=True, flags=ALTPR) as held:
            assert held.mode == PR
        with pytest.raises(WouldBlock):
            space.lock("a", EX, keep=True, wait=False)
        space.call(from_a_task())


@pytest.mark.parametrize(
    ("function", "first"), [(sync.Space.lock, 1), (kept.KeptLocks.take, 1), (kept.KeptLocks.give_back, 2)]
)
def test_an_interrupt_at_any_step_leaves_no_lock(cluster: sync.Cluster, function: Any, first: int) -> None:
    """But before the first statement at the end of a `with`, which no Python code can protect."""
    space = cluster.lockspace("x")
    for step in range(first, 100):
        token_of(space)
        interrupt = Interrupt(function, step)
        with suppress(Interrupted), interrupt, space.lock("a", keep=True):
            pass
        token_of(space, keep=False)
        if interrupt.left > 0:
            break
    assert first < step < 99


def test_the_garbage_collector_releases_no_lock_that_is_in_use(cluster: sync.Cluster) -> None:
    """It may end a body, as that of a generator in a cycle. The next body then has the lock."""
    space = cluster.lockspace("x")

    def rows(_cycle: list[Any]) -> Iterator[None]:
        with space.lock("a", keep=True):
            yield

    cycle: list[Any] = []
    cycle.append(rows(cycle))
    next(cycle[0])
    del cycle
    gc.collect()
    space.lock("a", keep=True, wait=False).__enter__()  # and nothing refers to it
    gc.collect()
    for _ in range(2):
        with pytest.raises(WouldBlock):
            space.lock("a", wait=False)


def test_of_two_shared_locks_one_is_kept(cluster: sync.Cluster) -> None:
    space = cluster.lockspace("x")
    with space.lock("a", PR, keep=True), space.lock("a", PR, keep=True) as inner:
        pass
    assert token_of(space, mode=PR) == inner.token
    assert token_of(space) > inner.token


@pytest.mark.interpreted
def test_a_lock_is_not_taken_again_after_the_lease_has_lapsed(cluster: sync.Cluster) -> None:
    space = cluster.lockspace("x")
    first = token_of(space)
    backend: Any = space.asynchronous.backend
    lapsed = iter([0])
    backend.lease_until = lambda: next(lapsed, FOREVER)
    assert token_of(space) > first


def test_the_oldest_lock_is_released_at_the_limit(cluster: sync.Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kept, "KEPT_MAX", 2)
    space = cluster.lockspace("x")
    tokens = {name: token_of(space, name) for name in "abc"}
    assert [name for name in "cba" if token_of(space, name) == tokens[name]] == ["c", "b"]


def test_no_lock_is_taken_again_after_a_close(cluster: sync.Cluster) -> None:
    closed, other = cluster.lockspace("x"), cluster.lockspace("y")
    token_of(closed)
    token_of(other)
    closed.close()
    with pytest.raises(LockLost):
        token_of(closed)
    cluster.close()
    with pytest.raises(ClusterError, match="closed"):
        token_of(other)
