"""Compares docs/internals/format/events.md with the code."""

from typing import get_args

import msgspec
import pytest

from corral.api.event import Event, Lost
from corral.event import wire
from corral.ipc import events as socket
from tests.unit.tables import Page

PAGE = Page("events.md", {Event | Lost: "item"})
MESSAGES = [*get_args(wire.Ordered), *socket.TO_EVENTS.types, *socket.FROM_EVENTS.types, Event, Lost]


@pytest.mark.parametrize("message", [*MESSAGES, wire.Kept, wire.Snapshot], ids=lambda message: message.__name__)
def test_a_message_has_the_documented_fields(message: type[msgspec.Struct]) -> None:
    PAGE.check(message)


def test_the_documented_tags_are_those_of_the_code() -> None:
    assert PAGE.tags() == sorted(message.__struct_config__.tag for message in MESSAGES)
