"""Compares the tables of docs/internals/format/replicas.md, which describe the log of a recipe, with the code."""

import msgspec
import pytest

from corral.recipes import jobs, ledger, log, shareddict, values
from tests.unit.tables import Page

MAPS = {
    field.type: "map"
    for state in (shareddict.Entries, jobs.Lists)
    for field in msgspec.structs.fields(state)
    if isinstance(getattr(state(), field.name), dict)
}
PAGE = Page("replicas.md", {ledger.Seat: "seat", tuple[int, int]: "pair", **MAPS})
TAGGED = [jobs.Put, jobs.Take, jobs.End, log.Change, log.Release]
OTHERS = [shareddict.Store, shareddict.Entries, jobs.Lists, jobs.Entry, log.Start]


@pytest.mark.parametrize("message", [*TAGGED, *OTHERS], ids=lambda message: message.__name__)
def test_a_message_has_the_documented_fields(message: type[msgspec.Struct]) -> None:
    fields = enumerate(msgspec.structs.fields(message), 1)
    assert PAGE.fields(message.__name__) == [(index, field.name, PAGE.word(field.type)) for index, field in fields]


def test_the_documented_tags_are_those_of_the_code() -> None:
    for message in TAGGED:
        assert PAGE.section(message.__name__).strip().startswith(f"Tag {message.__struct_config__.tag}.")
    assert len(PAGE.tags()) == len(TAGGED)


def test_the_kinds_of_values_have_the_documented_tags() -> None:
    rows = [line.split("|") for line in PAGE.section("Values").splitlines() if line.startswith("|")][2:]
    names = [name.strip() for row in rows for name in row[2].split(",")]
    assert names == [kind.type.__name__ for kind in values.KINDS]
    assert [int(row[1].split()[0]) for row in rows] == [names.index(row[2].split(",")[0].strip()) for row in rows]
