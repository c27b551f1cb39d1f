"""The released bytes of the messages of process groups."""

import msgspec

from corral.api.group import GroupMember
from corral.base.ids import ViewId
from corral.group import wire


def test_released_bytes_decode() -> None:
    """Version 1. Existing lines never change; a new field gets its own line."""
    member = GroupMember(7, 1, 3, 2, 99)
    entry = wire.Entry(1, 4, "chat", 2, wire.MESSAGES, wire.SAFE, (2, 1), b"x")
    for message, written in (
        (wire.Submit(ViewId(5, 1), [entry]), "9301920501919801 04a46368617402010192 0201c40178"),
        (wire.Received(ViewId(5, 1), 9), "930392050109"),
        (wire.Rows(ViewId(5, 1), [wire.Row("chat", member)]), "94089205019196a463686174950701030263 00c00000c2"),
        (
            wire.Report(ViewId(5, 1), ViewId(4, 1), 0, True, 7, 3, 2, 1, True, 4, False),
            "9d0492050192040100c307030201 c304c2c2",
        ),
    ):
        expected = bytes.fromhex(written)
        assert wire.CODEC.encode(message) == expected
        assert wire.CODEC.decode(expected) == message


def test_reports_of_older_versions_decode() -> None:
    report = wire.Report(ViewId(5, 1), ViewId(4, 1), 0, True, 7, 3, 2, 1, complete=False, heritage=0)
    assert wire.CODEC.decode(bytes.fromhex("990492050192040100c307030201")) == report
    assert wire.CODEC.decode(bytes.fromhex("9a0492050192040100c307030201c2")) == report
    released = wire.Report(ViewId(5, 1), ViewId(4, 1), 0, True, 7, 3, 2, 1, complete=True, heritage=4, bound=None)
    assert wire.CODEC.decode(bytes.fromhex("9b0492050192040100c307030201c304")) == released
    bound = msgspec.structs.replace(released, bound=False, dates_rows=False)
    assert wire.CODEC.decode(bytes.fromhex("9c0492050192040100c307030201c304c2")) == bound


def test_rows_of_older_versions_decode() -> None:
    rows = wire.Rows(ViewId(5, 1), [wire.Row("chat", GroupMember(7, 1, 3, 2, 99), heritage=0)])
    assert wire.CODEC.decode(bytes.fromhex("94089205019195a46368617495070103026300c000c2")) == rows
