"""The place from which a subscription resumes, and the argument `reconnect`."""

import pytest

import corral
from corral.api.event import Event, Lost
from corral.client import resume
from corral.client.resume import Place


def events(*ids):
    return [Event(id, "t", b"", 2, 1, 1, 0.0) for id in ids]


def test_an_event_that_came_before_older_ones_is_not_repeated():
    place = Place(None)
    place.advance(events(11, 15), 11)
    assert place.resume() == (11, False)
    assert place.advance([*events(15, 12), Lost(2)], 15) == [*events(12), Lost(2)]
    assert place.resume() == (15, False)


def test_a_subscription_without_events_resumes_at_its_position():
    place = Place(None)
    assert place.resume() == (None, True)
    place.advance([], 0)
    assert place.resume() == (0, False)


def test_with_an_older_corrald_it_resumes_after_the_last_event():
    place = Place(3)
    assert place.resume() == (3, False)
    place.advance(events(4, 5), None)
    assert place.resume() == (5, False)


def test_a_subscription_that_is_too_far_ahead_of_its_position_reports_a_gap(monkeypatch):
    monkeypatch.setattr(resume, "AHEAD_MAX", 2)
    place = Place(None)
    place.advance(events(12, 13, 14), 10)
    assert place.resume() == (14, True)


@pytest.mark.parametrize(
    ("value", "error"), [("yes", TypeError), (None, TypeError), (-1, ValueError), (1e99, ValueError)]
)
def test_reconnect_is_a_truth_value_or_seconds(value, error):
    with pytest.raises(error, match="reconnect is"):
        corral.connect("/nowhere", reconnect=value)
