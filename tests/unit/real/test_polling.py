"""When an event loop polls instead of sleeping, with a clock that only the test moves."""

import asyncio
import os
from collections.abc import Callable
from typing import Any, cast

import pytest

from corral.base.time import MICROSECOND, SECOND
from corral.real.polling import CROWDED_NS, LINGER_NS, REST, REST_MAX_NS, WINDOW_NS, Polling
from corral.real.workers import Workers

LOOK_NS = 10 * MICROSECOND


class Machine:
    """A loop and its clock. Other threads keep the processor for `away_ns` when it is offered to them."""

    def __init__(self, *, enabled: bool = True) -> None:
        self.now = SECOND
        self.away_ns = LOOK_NS
        self.ready: list[Callable[[], None]] = []
        self.polling = Polling(cast(Any, self), lambda: self.now, self._give_way)
        if enabled:
            self.polling.enable()

    def call_soon(self, callback: Callable[[], None]) -> None:
        self.ready.append(callback)

    def _give_way(self) -> None:
        self.now += self.away_ns

    def receive(self, after_ns: int) -> None:
        self.now += after_ns
        self.polling.received()

    def awake_ns(self) -> int:
        """Runs the loop until it would sleep."""
        begun = self.now
        while self.ready:
            assert len(self.ready) == 1
            self.ready.pop()()
        return self.now - begun


@pytest.fixture(autouse=True)
def two_processors(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _pid: {0, 1})


def test_single_events_and_their_replies_never_begin_it() -> None:
    machine = Machine()
    for _ in range(10):
        machine.receive(WINDOW_NS)
        machine.polling.sent()
        assert not machine.ready


def test_the_loop_stays_awake_for_one_window_after_the_last_of_close_events() -> None:
    machine = Machine()
    for _ in range(5):
        machine.receive(WINDOW_NS - 1)
    assert machine.awake_ns() == WINDOW_NS
    machine.polling.sent()
    machine.receive(SECOND)
    assert not machine.ready


def test_the_time_for_a_reply_does_not_count_as_a_pause() -> None:
    machine = Machine()
    machine.receive(0)
    machine.now += SECOND
    machine.polling.sent()
    machine.receive(LOOK_NS)
    assert machine.awake_ns() == WINDOW_NS


def test_the_loop_sleeps_during_a_job_for_the_disk_and_polls_after_its_reply() -> None:
    async def body() -> None:
        machine = Machine()
        workers = Workers(asyncio.get_running_loop(), "disk", 1, machine.polling)
        machine.receive(0)
        machine.receive(LOOK_NS)
        job = workers.submit(int)
        assert machine.awake_ns() == 0
        await job
        machine.polling.sent()
        assert machine.awake_ns() == WINDOW_NS
        workers.close()

    asyncio.run(body())


@pytest.mark.parametrize(("away_ns", "rest_ns"), [(2 * CROWDED_NS, 2 * CROWDED_NS * REST), (60 * SECOND, REST_MAX_NS)])
def test_it_rests_when_other_threads_need_the_processor(away_ns: int, rest_ns: int) -> None:
    machine = Machine()
    machine.away_ns = away_ns
    machine.receive(0)
    machine.receive(LOOK_NS)
    assert machine.awake_ns() == away_ns
    begun = machine.now
    while not machine.ready:
        machine.receive(10 * LOOK_NS)
    assert machine.now - begun == rest_ns


@pytest.mark.parametrize(("processors", "enabled"), [({0}, True), ({0, 1}, False)])
def test_it_is_off_with_one_processor_and_until_it_is_enabled(
    monkeypatch: pytest.MonkeyPatch, processors: set[int], enabled: bool
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _pid: processors)
    machine = Machine(enabled=enabled)
    for _ in range(5):
        machine.receive(LOOK_NS)
        machine.polling.sent()
    assert not machine.ready


def test_one_source_is_polled_briefly_and_not_while_the_turn_has_other_work() -> None:
    machine = Machine()
    for _ in range(2):
        machine.receive(LOOK_NS)
    polling, begun = machine.polling, machine.now
    assert polling.linger(lambda: machine.now >= begun + 3 * LOOK_NS, begun + SECOND)
    assert not polling.linger(lambda: False, begun + SECOND)
    assert machine.now == begun + 3 * LOOK_NS + LINGER_NS
    begun, polling.is_turn_due = machine.now, True
    assert polling.linger(lambda: True, begun + SECOND)
    assert not polling.linger(lambda: False, begun + SECOND)
    assert machine.now == begun
