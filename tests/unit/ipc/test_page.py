"""The shared page, written by corrald and read by participants (docs/internals/format/ipc.md)."""

import pytest

from corral.ipc.page import LINES, MARK, PAGE_SIZE, PageReader, PageWriter

LEASE = 1 << 40


@pytest.fixture
def memory() -> memoryview:
    return memoryview(bytearray(PAGE_SIZE))


def reader(memory: memoryview, writer: PageWriter, serial: int) -> PageReader:
    slot = writer.add(serial)
    assert slot is not None
    return PageReader(memory, slot, serial)


def test_a_lease_ends_no_later_than_published_and_at_most_two_milliseconds_early(memory: memoryview) -> None:
    writer = PageWriter(memory)
    readers = [reader(memory, writer, serial) for serial in (1, MARK, MARK + 1, 77 << 20 | 5)]
    for lease in (LEASE, LEASE + 1, LEASE + MARK, LEASE - 1):
        writer.publish(lease, 1)
        for one in readers:
            assert lease - 2 * MARK <= one.lease_until() <= lease


def test_a_participant_that_comes_later_has_the_lease_at_once(memory: memoryview) -> None:
    writer = PageWriter(memory)
    writer.publish(LEASE, 1)
    assert reader(memory, writer, 3).lease_until() > 0


@pytest.mark.parametrize("lease", [0, 1, MARK])
def test_there_is_no_lease_before_the_first_one(memory: memoryview, lease: int) -> None:
    writer = PageWriter(memory)
    one = reader(memory, writer, 9)
    assert one.lease_until() == 0
    writer.publish(lease, 1)
    assert one.lease_until() == 0


def test_a_frozen_line_stays_frozen_at_every_later_lease(memory: memoryview) -> None:
    writer = PageWriter(memory)
    frozen, other = reader(memory, writer, 1), reader(memory, writer, 2)
    writer.publish(LEASE, 1)
    writer.freeze(1)
    writer.publish(2 * LEASE, 2)
    assert frozen.lease_until() == 0
    assert other.lease_until() > LEASE


def test_a_participant_whose_line_was_reused_has_no_lease(memory: memoryview) -> None:
    writer = PageWriter(memory)
    writer.publish(LEASE, 1)
    old = reader(memory, writer, 1)
    writer.remove(1)
    assert old.lease_until() == 0
    new = reader(memory, writer, 2)
    writer.publish(2 * LEASE, 2)
    assert (old.lease_until(), new.lease_until() > LEASE) == (0, True)


def test_the_number_of_lines_is_bounded(memory: memoryview) -> None:
    writer = PageWriter(memory)
    assert [writer.add(serial) for serial in range(1, LINES + 2)] == [*range(LINES), None]


def test_a_reader_refuses_a_file_that_is_not_a_page(memory: memoryview) -> None:
    with pytest.raises(ValueError, match="magic"):
        PageReader(memory, 0, 1)
    PageWriter(memory)
    with pytest.raises(ValueError, match="line 63"):
        PageReader(memory, LINES, 1)
    with pytest.raises(ValueError, match="100 bytes"):
        PageReader(memory[:100], 0, 1)
