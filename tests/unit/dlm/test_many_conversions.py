"""Each waiting conversion costs the same number of steps, however many wait (DLM-13 and DLM-14)."""

import asyncio
import sys
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
from tests.support.engines.dlm_members import Members
from tests.support.plants.beside import caught_by
from tests.support.plants.source import rewrite
from tests.unit.dlm.spaces import simulated

from corral.api.dlm import ALTPR, CR, EX, IV, NL, PR, PW, Request
from corral.base.ids import MemberId
from corral.base.time import SECOND
from corral.dlm import deadlocks, waits
from corral.dlm.events import Submit
from corral.dlm.modes import EBUSY
from corral.dlm.recovery import install
from corral.dlm.resource import LockEntry, Resource
from corral.locks.local import LocalLocks

pytestmark = pytest.mark.interpreted

HOLDER, CROWD = 1, 2
FEW, MANY = 25, 100


@contextmanager
def counted():
    """Counts the lines of the lock engine that run."""
    count, before = SimpleNamespace(lines=0), sys.gettrace()

    def trace(frame, event, _argument):
        count.lines += event == "line"
        return trace if "/corral/dlm/" in frame.f_code.co_filename else None

    sys.settrace(trace)
    try:
        yield count
    finally:
        sys.settrace(before)


def queued(count, held, asked):
    """Returns members on which so many locks wait for a conversion, behind a holder that came after them."""
    members, handles = Members(1, search_ns=SECOND), range(1, count + 1)
    members.step(1, Submit(CROWD, [(each, 0, Request("lock", b"x", held, owner=each)) for each in handles]))
    members.ask(1, HOLDER, 1, Request("lock", b"x", EX if held == NL else PW))
    with counted() as queueing:
        members.step(1, Submit(CROWD, [(each, 0, Request("convert", mode=asked)) for each in reversed(handles)]))
    return members, queueing.lines


def lines_at_the_master(count, held, asked, ending, recovers):
    members, lines = queued(count, held, asked)
    if recovers:
        members.recover()
        members.engines[1].space.resources.get(b"x").recover_grant = True  # as at a new master
    with counted() as granting:
        members.ask(1, HOLDER, 1, Request("unlock"))
        for handle in range(count, 0, -1):  # A lock that still waited would get EBUSY.
            request = Request("unlock") if ending == "unlock" else Request("convert", mode=held)
            assert members.ask(1, CROWD, handle, request).status != EBUSY
    return (granting.lines + (lines if held == NL else 0)) / count  # Each request examines the holders above NL.


@pytest.mark.parametrize(
    ("held", "asked", "ending", "recovers"),
    [
        (NL, EX, "unlock", False),
        (NL, EX, "unlock", True),
        (NL, EX, "convert", False),
        (NL, PW, "convert", False),
        (NL, PR, "convert", False),
        (CR, PW, "unlock", False),
    ],
)
def test_a_conversion_costs_its_master_the_same_at_any_number(held, asked, ending, recovers):
    few, many = (lines_at_the_master(count, held, asked, ending, recovers) for count in (FEW, MANY))
    assert many < 1.1 * few, "DLM-13"


def at_the_master():
    test_a_conversion_costs_its_master_the_same_at_any_number(NL, EX, "unlock", False)


@caught_by("DLM-13", at_the_master)
def test_plant_each_unlock_tries_all_conversions(patch):
    patch.setattr(Resource, "_all_wait_with_the_first", lambda self: False)


@caught_by("DLM-13", at_the_master)
def test_plant_each_conversion_examines_the_idle_locks(patch):
    patch.setattr(Resource, "above_null", lambda self: self.granted)


def lines_of_the_search(count, held, asked):
    members, _ = queued(count, held, asked)
    with counted() as searching:
        members.wait(SECOND)
    assert members.engines[1].operations.long.count == count
    return searching.lines / count


@pytest.mark.parametrize(("held", "asked"), [(NL, EX), (CR, PW)])
def test_a_conversion_costs_the_search_for_deadlocks_the_same_at_any_number(held, asked):
    few, many = (lines_of_the_search(count, held, asked) for count in (FEW, MANY))
    assert many < 1.1 * few, "DLM-14"


@caught_by("DLM-14", lambda: test_a_conversion_costs_the_search_for_deadlocks_the_same_at_any_number(CR, PW))
def test_plant_each_earlier_conversion_is_compared_with_all_locks(patch):
    rewrite(patch, deadlocks, "find_blockers", "count > 2", "False")


def lines_of_tasks(count):
    """One task takes all locks, and other tasks wait to convert them."""
    lines = []

    async def convert(lock):
        await lock.convert(EX)
        await lock.unlock()

    async def body(world):
        space = await LocalLocks(world).lockspace("s")
        holder, *idle = [await space.lock("x", mode) for mode in (EX, *count * [NL])]
        with counted() as waiting:
            converting = asyncio.gather(*map(convert, idle))
            await asyncio.sleep(1)
            await holder.unlock()
            await converting
        lines.append(waiting.lines)

    simulated(body)
    return lines[0] / count


def test_tasks_that_convert_the_locks_of_the_holder_are_in_no_deadlock(caplog):
    assert lines_of_tasks(MANY) < 1.1 * lines_of_tasks(FEW), "DLM-14"
    assert "deadlock" not in caplog.text


@caught_by("DLM-14", test_tasks_that_convert_the_locks_of_the_holder_are_in_no_deadlock)
def test_plant_the_task_that_has_taken_a_lock_waits_for_its_conversion(patch):
    patch.setattr(waits.LongWaits, "set_waiter", lambda *_: None)


@pytest.mark.parametrize(
    ("earlier", "blockers"),
    [
        ([(PR, EX, 0), (NL, EX, 0), (NL, EX, 0)], [0, 1]),
        ([(NL, EX, ALTPR), (NL, EX, ALTPR), (NL, EX, 0)], [0]),
    ],
)
def test_the_search_finds_the_blockers_of_conversions_that_are_nearly_alike(earlier, blockers):
    resource = Resource(b"x", None)
    for number, (granted, requested, flags) in enumerate([(PR, IV, 0), *earlier, (NL, CR, 0)]):
        lock = LockEntry(number, resource, None, 0)
        lock.granted, lock.requested, lock.flags = granted, requested, flags
        install(resource, lock)
    assert [each.lock for each in waits.find_blockers(resource, lock, MemberId(1, 1, 1))] == blockers
