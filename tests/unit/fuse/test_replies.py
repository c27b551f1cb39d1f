"""Replies to the kernel: structure sizes, times before 1970, directory records."""

import struct

import pytest

from corral.api.gfs import Attributes, Dirent, Entry
from corral.fuse import replies
from corral.gfs.ops.listing import dirent_size

SECOND = 1_000_000_000


def attributes(ino: int = 7) -> Attributes:
    return Attributes(ino, 0o100644, 1, 2, 3, 0, 4, 8, atime_ns=-1, mtime_ns=5 * SECOND + 6, ctime_ns=-2 * SECOND)


def test_times_before_1970_keep_a_positive_nanosecond_part() -> None:
    payload = replies.attributes_out(attributes(), 1_500_000_000)
    assert struct.unpack_from("=QI", payload) == (1, 500_000_000)
    assert struct.unpack_from("=qqq", payload, 16 + 24) == (-1, 5, -2)
    assert struct.unpack_from("=III", payload, 16 + 48) == (999_999_999, 6, 0)


def test_an_entry_has_separate_validity_times_for_its_name_and_its_attributes() -> None:
    entry = Entry(7, 9, attributes(), entry_valid_ns=3 * SECOND + 1, attr_valid_ns=4 * SECOND + 2)
    assert struct.unpack_from("=QQQQII", replies.entry_out(entry)) == (7, 9, 3, 4, 1, 2)


def test_directory_records_are_padded_and_fit() -> None:
    entries = [Dirent(b"x" * length, 100 + length, 8, length) for length in range(1, 20)]
    payload, count = replies.directory(entries, 200, plus=False)
    assert len(payload) <= 200
    assert len(payload) % 8 == 0
    assert _names(payload) == [entry.name for entry in entries[:count]]
    assert len(payload) + 24 + len(entries[count].name) > 200


@pytest.mark.parametrize("plus", [False, True])
def test_the_filesystem_expects_the_size_that_a_record_has(plus: bool) -> None:
    """Otherwise it returns entries for which the reply has no room."""
    for length in range(1, 256):
        name = b"x" * length
        payload, _ = replies.directory([Dirent(name, 7, 8, 1)], 4096, plus=plus)
        assert len(payload) == dirent_size(name, plus)


def test_the_nodes_that_the_kernel_would_count_are_read_from_a_readdirplus_reply() -> None:
    entries = [
        Dirent(b".", 1, 4, 1),
        Dirent(b"file", 7, 8, 2, Entry(7, 1, attributes(7))),
        Dirent(b"a longer name", 9, 8, 3, Entry(9, 1, attributes(9))),
    ]
    payload, count = replies.directory(entries, 4096, plus=True)
    assert count == 3
    assert replies.directory_nodes(payload) == [7, 9]


def _names(payload: bytes) -> list[bytes]:
    names, at = [], 0
    while at < len(payload):
        length = struct.unpack_from("=I", payload, at + 16)[0]
        names.append(payload[at + 24 : at + 24 + length])
        at += (24 + length + 7) // 8 * 8
    return names
