"""Compares docs/internals/format/codes.md with the code, and reads entries of the log as a tool does."""

import re

import msgspec
import pytest

from corral.base import causes
from corral.base.ids import MemberId
from corral.base.limits import NOTICE_MAX
from corral.ipc import log
from corral.ipc.answers import plain
from corral.node.eventlog import EventLog
from tests.unit.tables import Page

PAGE = Page("codes.md", {})


def documented(heading):
    rows = re.findall(r"^\| `(\S+)` \|(.*?)\|", PAGE.section(heading), flags=re.M)
    return {code: tuple(fields.replace(",", " ").split()) for code, fields in rows}


def coded(base):
    """The fields by code, of all classes below `base` that have a code of their own."""
    found = {}
    for each in base.__subclasses__():
        if each.__struct_config__.tag != each.__name__:
            found[each.__struct_config__.tag] = each.__struct_fields__
        found |= coded(each)
    return found


def test_every_cause_is_documented_and_can_be_read():
    assert documented("Causes of waits") == coded(causes.WaitCause)
    assert {each.__struct_config__.tag for each in causes.CAUSES} == set(coded(causes.WaitCause))


def test_every_event_is_documented_and_can_be_read():
    assert documented("Events of the log") == coded(log.LogEvent) | {"note": ()}
    assert set(log.EVENTS) == set(coded(log.LogEvent))


def received(event):
    event_log = EventLog(lambda: 7, lambda _kind, _text: None)
    event_log.add(event)
    (entry,) = log.HISTORY.read(msgspec.json.decode(msgspec.json.encode(plain(event_log.since(0)))))
    return entry


@pytest.mark.parametrize("event", [log.RoundBegun("gfs:a", 4, (MemberId(2, 9, 1),)), log.Note("lock", "a long wait")])
def test_an_event_travels_as_plain_data(event):
    entry = received(event)
    assert (entry.kind, entry.text, entry.code, entry.event) == (event.kind, event.sentence(), event.code, event)


def test_a_text_in_the_fields_is_cut():
    assert len(received(log.LinkLost(2, "x" * 100_000)).event.reason) == NOTICE_MAX


@pytest.mark.parametrize("rest", [[], ["link.of_a_later_version", {}], ["link.up", {"node": "three"}]])
def test_an_entry_without_a_known_code_is_only_text(rest):
    (entry,) = log.HISTORY.read([[7, "link", "link to node 3 is up", *rest]])
    assert entry.event == log.Note("link", "link to node 3 is up")
