"""The table of a file's record locks: the part that a node writes for the others, and how it reads their parts."""

import random
from errno import EIO

import pytest

from corral.api.gfs import LockRange
from corral.base.ids import MemberId
from corral.gfs.disk import format as fmt
from corral.gfs.filelocks.locktable import RecordTable, decode
from corral.gfs.locking.ranges import F_RDLCK, F_UNLCK, F_WRLCK, Ranges, Span

ME = MemberId(1, 1750000000, 3)
OTHER = MemberId(2, 1750000001, 4)
LAST = 60  # of the bytes that the random story locks


def table_of(*locks: tuple[int, int, int, int]) -> RecordTable:
    table = RecordTable()
    for owner, start, end, kind in locks:
        table.own.put(owner, start, end, kind)
    return table


def test_the_value_names_bytes_and_not_owners() -> None:
    table = table_of((7, 0, 9, F_RDLCK), (8, 5, 20, F_RDLCK), (7, 21, 22, F_RDLCK), (7, 40, 40, F_WRLCK))
    table.others = {OTHER: ([(100, 200)], [])}
    assert decode(table.encode(ME)) == {ME: ([(0, 22)], [(40, 40)]), OTHER: ([(100, 200)], [])}


def test_a_value_is_read_to_its_end_or_to_where_it_is_padded() -> None:
    table = table_of(*((1, 2 * n, 2 * n, F_WRLCK) for n in range((fmt.LOCKS_MAX - 24) // 16)))
    whole = table.encode(ME)
    assert decode(whole) == decode(whole.ljust(fmt.LOCKS_MAX, b"\0"))
    assert decode(b"") == decode(bytes(fmt.LOCKS_MAX)) == {}


def test_an_invalid_value_is_not_taken_for_an_unlocked_file() -> None:
    with pytest.raises(OSError, match="cannot be read") as caught:
        decode(fmt.LOCK_HOLDER.pack(1, 65535, 65535, 0, 0).ljust(fmt.LOCKS_MAX, b"\0"))
    assert caught.value.errno == EIO


def test_locks_of_other_nodes_are_in_the_way_by_their_kind() -> None:
    table = RecordTable()
    table.others = {OTHER: ([(0, 9)], [(20, 29)])}
    blockers = {
        (start, kind): table.blocker(1, LockRange(start, start, kind)) is not None
        for start in (5, 15, 25)
        for kind in (F_RDLCK, F_WRLCK)
    }
    assert [key for key, blocked in blockers.items() if blocked] == [(5, F_WRLCK), (25, F_RDLCK), (25, F_WRLCK)]


@pytest.mark.parametrize("seed", range(20))
def test_ranges_are_split_and_joined_as_if_each_byte_were_locked_by_itself(seed: int) -> None:
    rng = random.Random(seed)
    ranges, bytes_of = Ranges(), {owner: [F_UNLCK] * (LAST + 1) for owner in (1, 2)}
    for _ in range(100):
        owner, kind = rng.choice((1, 2)), rng.choice((F_RDLCK, F_WRLCK, F_UNLCK))
        start, end = sorted((rng.randrange(LAST + 1), rng.randrange(LAST + 1)))
        other = bytes_of[3 - owner][start : end + 1]
        conflict = kind != F_UNLCK and (F_WRLCK in other or (kind == F_WRLCK and F_RDLCK in other))
        assert (ranges.blocker(owner, start, end, kind) is not None) == conflict
        if conflict:
            continue
        ranges.put(owner, start, end, kind)
        bytes_of[owner][start : end + 1] = [kind] * (end + 1 - start)
        for each, kinds in bytes_of.items():
            joined: list[Span] = []
            for at, there in enumerate(kinds):
                if joined and joined[-1].end == at - 1 and joined[-1].type == there:
                    joined[-1] = joined[-1]._replace(end=at)
                elif there != F_UNLCK:
                    joined.append(Span(at, at, there))
            assert ranges.of(each) == tuple(joined)
