"""The contract of `corral.base.reservations.Unit`. Each case gets two hosts, and a unit without keys.

In a guest of the SAN for tests, it runs on two paths that have logged in with different initiator names:

    python -m tests.conformance.unit_suite /dev/sda /dev/sdc
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from corral.base.reservations import Conflict, KeyList, Reservation, Unit, Unsupported
from corral.real.disk.blockdevices import device_number
from corral.real.disk.reservations import RealUnits

A, B, C = 0xFEDCBA9876543210, 2, 0x0102030405060708
EMPTY = KeyList((), Reservation.NONE)
CASES = []


class Side(NamedTuple):
    """One path of one host."""

    unit: Unit
    path: str
    write_is_refused: Callable[[], Awaitable[bool]]

    def __getattr__(self, command):
        return partial(getattr(self.unit, command), self.path)


def case(function):
    CASES.append(function)
    return function


async def conflicts(command):
    try:
        await command
    except Conflict:
        return True
    return False


async def fails(command):
    """Returns whether a command met a conflict, or has an outcome that is not known."""
    try:
        await command
    except Unsupported:
        raise
    except OSError:
        return True
    return False


async def reserved_by_both(a, b):
    await a.register(A)
    await b.register(B)
    await a.reserve(A)
    found = await b.read()
    assert found.keys == (B, A)
    assert found.reservation.needs_key
    return found.reservation


@case
async def both_hosts_have_the_same_empty_unit(a, b):
    assert a.unit.name == b.unit.name
    assert a.path in await a.unit.paths()
    assert await a.read() == await b.read() == EMPTY


@case
async def register_replaces_any_key(a, b):
    for key in (A, A, C):
        await a.register(key)
        assert await b.read() == KeyList((key,), Reservation.NONE)
    await b.register(C)
    assert (await a.read()).keys == (C, C)


@case
async def replace_needs_the_old_key(a, b):
    assert await conflicts(a.replace(A, A))
    assert await conflicts(a.replace(A, C))
    await a.register(A)
    await b.register(B)
    for new in (B, C, 0):
        assert await conflicts(a.replace(B, new))
    await a.replace(A, A)
    await a.replace(A, C)
    assert (await b.read()).keys == (B, C)
    await a.replace(C, 0)
    assert (await b.read()).keys == (B,)


@case
async def a_path_without_the_key_changes_nothing(a, b):
    await a.register(A)
    assert await conflicts(b.reserve(A))
    assert await conflicts(b.clear(A))
    assert await conflicts(b.preempt(B, A, Reservation.NONE))
    assert await conflicts(a.reserve(B))
    assert await b.read() == KeyList((A,), Reservation.NONE)


@case
async def only_a_reservation_refuses_writes(a, b):
    await a.register(A)
    assert not await b.write_is_refused()
    await a.reserve(A)
    await a.reserve(A)
    assert await b.write_is_refused()
    assert not await a.write_is_refused()
    await b.register(B)
    assert not await b.write_is_refused()


@case
async def the_holder_can_be_removed_and_the_reservation_stays(a, b):
    kind = await reserved_by_both(a, b)
    await b.preempt(B, A, kind)
    assert await conflicts(a.preempt(A, B, kind))  # the first command after the removal meets a unit attention
    assert await conflicts(a.replace(A, A))
    assert await a.read() == KeyList((B,), kind)
    assert await a.write_is_refused()
    assert not await b.write_is_refused()


@case
async def a_missing_victim_is_a_conflict(a, b):
    kind = await reserved_by_both(a, b)
    assert await conflicts(a.preempt(A, C, kind))
    assert await a.read() == KeyList((B, A), kind)


@case
async def a_key_can_be_removed_without_a_reservation(a, b):
    await a.register(A)
    await b.register(B)
    await a.preempt(A, B, Reservation.NONE)
    assert await b.read() == KeyList((A,), Reservation.NONE)


@case
async def exactly_one_host_wins_a_race(a, b):
    kind = await reserved_by_both(a, b)
    # The loser may meet the unit attention of its own removal. Its command is then repeated, so it cannot know whether
    # the first one was carried out.
    lost = await asyncio.gather(fails(a.preempt(A, B, kind)), fails(b.preempt(B, A, kind)))
    assert sorted(lost) == [False, True]
    assert await a.read() == KeyList((B if lost[0] else A,), kind)


@case
async def the_type_decides_whether_the_reservation_outlasts_its_maker(a, b):
    kind = await reserved_by_both(a, b)
    await a.replace(A, 0)
    assert await b.read() == KeyList((B,), kind if kind is Reservation.ALL_REGISTRANTS else Reservation.NONE)
    await b.replace(B, 0)
    assert await a.read() == EMPTY


@case
async def clear_removes_everything(a, b):
    await reserved_by_both(a, b)
    await b.clear(B)
    assert await a.read() == EMPTY
    assert not await a.write_is_refused()


@case
async def commands_keep_their_order(a, b):
    await asyncio.gather(a.register(1), *(a.replace(key, key + 1) for key in range(1, 9)))
    assert (await b.read()).keys == (9,)


@case
async def a_reset_leaves_the_keys_and_the_reservation(a, b):
    await a.register(A)
    await a.reserve(A)
    before = await a.read()
    with suppress(Unsupported):
        await a.reset()
    assert await b.read() == before
    assert (await a.write_is_refused(), await b.write_is_refused()) == (False, True)


async def run_in_guest(paths):
    (unit,) = await RealUnits().below(device_number(paths[0]))
    a, b = (Side(unit, path, partial(unit.write_is_refused, path)) for path in paths)
    assert await a.read() == EMPTY, "the unit is in use"
    for each in CASES:
        try:
            await each(a, b)
        finally:
            await a.register(A)
            await a.clear(A)
        print("passed:", each.__name__)


if __name__ == "__main__":
    assert "User Mode Linux" in Path("/proc/cpuinfo").read_text(), "reservation commands are only for guests"
    asyncio.run(run_in_guest(sys.argv[1:]))
