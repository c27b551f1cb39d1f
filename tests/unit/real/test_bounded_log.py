"""Failures that peers cause fill neither the log nor the memory."""

import logging

import pytest

from corral.base.time import SECOND
from corral.real.net.bounded_log import LINES_MAX, SOURCES_MAX, BoundedLog


@pytest.fixture
def log(caplog: pytest.LogCaptureFixture) -> BoundedLog:
    caplog.set_level(logging.WARNING)
    return BoundedLog(logging.getLogger("test.bounded_log"))


def test_one_line_per_source_and_minute_and_the_rest_is_counted(
    log: BoundedLog, caplog: pytest.LogCaptureFixture
) -> None:
    for second in range(61):
        log.warning(1000 * SECOND + second * SECOND, "10.0.0.7", "10.0.0.7 knocks")
    assert caplog.messages == ["10.0.0.7 knocks", "10.0.0.7 knocks (59 more like it were not shown)"]
    assert log.suppressed == 59


def test_a_lasting_failure_is_logged_at_growing_intervals(log: BoundedLog, caplog: pytest.LogCaptureFixture) -> None:
    day = 24 * 3600
    for second in range(0, day, 5):
        log.warning(second * SECOND, "10.0.0.7", "10.0.0.7 has no certificate")
    assert len(caplog.messages) < 13
    log.warning((day + 60) * SECOND, "10.0.0.7", "10.0.0.7 has an old certificate")
    assert caplog.messages[-1].startswith("10.0.0.7 has an old certificate")
    log.warning((day + 3600) * SECOND, "10.0.0.7", "10.0.0.7 has an old certificate")  # again, after an hour
    assert caplog.messages[-1] == "10.0.0.7 has an old certificate"


def test_each_source_has_its_own_intervals(log: BoundedLog, caplog: pytest.LogCaptureFixture) -> None:
    for source in ("a", "b", "a"):
        log.warning(0, source, source)
    assert caplog.messages == ["a", "b"]


def test_many_sources_fill_neither_log_nor_memory(log: BoundedLog, caplog: pytest.LogCaptureFixture) -> None:
    for number in range(10_000):
        log.warning(1000 * SECOND + number, f"10.0.{number}", "knock")
    assert len(caplog.messages) == LINES_MAX
    assert len(log._sources) <= SOURCES_MAX
