"""Compares docs/format/replicas.md with the code."""

from typing import get_args

import msgspec
import pytest

from corral.recipes import jobs, ledger, shareddict
from tests.unit.tables import Page

MAPS = {
    field.type: "map"
    for state in (ledger.Books, shareddict.Entries, jobs.Lists)
    for field in msgspec.structs.fields(state)
    if isinstance(getattr(state(), field.name), dict)
}
PAGE = Page("replicas.md", {ledger.Seat: "seat", **MAPS})
TAGGED = [*get_args(ledger.Message), jobs.Put, jobs.Take, jobs.End]
OTHERS = [shareddict.Store, ledger.Books, shareddict.Entries, jobs.Lists, jobs.Entry]


@pytest.mark.parametrize("message", [*TAGGED, *OTHERS], ids=lambda message: message.__name__)
def test_a_message_has_the_documented_fields(message: type[msgspec.Struct]) -> None:
    documented = [(name, kind) for _, name, kind, _ in PAGE.fields(message.__name__)]
    assert documented == [(field.name, PAGE.word(field.type)) for field in msgspec.structs.fields(message)]


def test_the_documented_tags_are_those_of_the_code() -> None:
    for message in TAGGED:
        assert PAGE.section(message.__name__).strip().startswith(f"Tag {message.__struct_config__.tag}.")
    assert len(PAGE.tags()) == len(TAGGED)
