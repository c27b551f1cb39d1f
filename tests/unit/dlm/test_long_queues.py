"""The cost of ten thousand requests for one lock: each step of the engine does a limited part of the work."""

import pytest
from tests.support.engines.dlm_members import Members

from corral.api.dlm import EX, NL, NOQUEUE, Request
from corral.base.engine import TICK
from corral.base.time import MILLISECOND, SECOND
from corral.dlm.events import Finish, RoundDone, Stop, Submit, Waiting
from corral.dlm.modes import EAGAIN
from corral.dlm.orphans import ENDED_MAX
from corral.dlm.queries import REPORTED_MAX
from corral.dlm.space import TOSS_NS

MANY = 3 * ENDED_MAX
HOLDER, CROWD = 1, 2


def queue(members: Members, name: bytes = b"x") -> None:
    members.ask(1, HOLDER, 1, Request("lock", name, EX))
    requests = [(handle, handle, Request("lock", name, EX)) for handle in range(1, MANY + 1)]
    members.step(1, Submit(CROWD, requests))


def tick(members: Members) -> int:
    """Ticks until nothing is due. Returns the number of steps."""
    steps = 0
    while members.engines[1].deadline <= members.now:
        members.step(1, TICK)
        steps += 1
    return steps


def test_a_client_receives_its_first_long_wait_and_the_number_of_others() -> None:
    members = Members(1, warn_ns=5 * SECOND)
    queue(members)
    members.heard.clear()
    members.now += 6 * SECOND
    tick(members)
    (waits,) = [event.waits for _, event in members.heard if isinstance(event, Waiting)]
    assert (waits.lock, waits.others, [lock.client for lock in waits.blockers]) == (1, MANY - 1, [HOLDER])


def test_one_step_reports_a_limited_number_of_waits() -> None:
    members = Members(1, warn_ns=5 * SECOND)
    names = [b"%d" % number for number in range(2 * REPORTED_MAX)]
    members.step(1, Submit(HOLDER, [(at, at, Request("lock", name, EX)) for at, name in enumerate(names, 1)]))
    members.step(1, Submit(CROWD, [(at, at, Request("lock", name, EX)) for at, name in enumerate(names, 1)]))
    members.heard.clear()
    members.now += 6 * SECOND
    assert tick(members) == 2
    assert len([event for _, event in members.heard if isinstance(event, Waiting)]) == len(names)


def test_a_client_dies_with_all_its_requests() -> None:
    members = Members(1)
    queue(members)
    members.gone(1, CROWD)
    assert tick(members) == MANY // ENDED_MAX - 1
    assert members.engines[1].space.lock_count == 1


@pytest.mark.slow
def test_a_lock_freed_while_a_client_with_many_requests_for_it_dies_goes_to_the_next_one() -> None:
    members = Members(1)
    queue(members)
    members.step(1, Submit(3, [(1, 7, Request("lock", b"x", EX))]))
    members.gone(1, CROWD)  # most of its requests still wait when the holder dies as well
    members.gone(1, HOLDER)
    tick(members)
    (left,) = members.engines[1].space.locks.in_order()
    assert (left.address >> 32, left.granted) == (3, EX)


def test_a_round_over_many_locks_takes_many_steps_and_clients_end_some_in_between() -> None:
    members = Members(1, 2)
    members.step(1, Submit(CROWD, [(at, at, Request("lock", b"%d" % at, EX)) for at in range(1, 1001)]))
    members.ask(1, HOLDER, 1, Request("lock", b"x", EX))
    members.engines[1].recovery.portion = 100
    members.heard.clear()
    members.recover()
    assert (2, RoundDone) not in [(node, type(event)) for node, event in members.heard]
    members.gone(1, CROWD)
    assert tick(members) > 5
    assert {node for node, event in members.heard if isinstance(event, RoundDone)} == {1, 2}
    for node in (1, 2):
        members.step(node, Finish(members.round_id))
    tick(members)
    assert [engine.state for engine in members.engines.values()] == ["running", "running"]
    (left,) = members.engines[1].space.locks.in_order()
    assert (left.resource.name, left.granted) == (b"x", EX)


def test_the_locks_of_a_lost_master_are_sent_and_received_in_many_steps() -> None:
    members = Members(1, 2, 3)
    for node in (3, 1, 2):
        members.step(node, Submit(CROWD, [(at, at, Request("lock", b"%d" % at, NL)) for at in range(1, 1001)]))
    members.engines[1].recovery.portion = 100
    del members.engines[3]
    members.recover()
    assert tick(members) > 40  # 28 of them before the first barrier
    for node in (1, 2):
        members.step(node, Finish(members.round_id))
    tick(members)
    assert [engine.state for engine in members.engines.values()] == ["running", "running"]
    assert sum(engine.figures()["copies"] for engine in members.engines.values()) == 1000


def test_a_name_whose_requests_time_out_between_the_steps_of_a_round_can_be_locked_after_it() -> None:
    members = Members(1, 2)
    members.step(1, Submit(CROWD, [(at, at, Request("lock", b"%d" % at, EX)) for at in range(1, 1001)]))
    members.engines[1].recovery.portion = 100
    names = [b"free %d" % number for number in range(200)]
    members.step(1, Stop())
    requests = [(at, at, Request("lock", name, EX, timeout_ns=MILLISECOND)) for at, name in enumerate(names, 1)]
    members.step(1, Submit(HOLDER, requests))
    members.recover()
    members.now += MILLISECOND
    tick(members)
    for node in (1, 2):
        members.step(node, Finish(members.round_id))
    tick(members)
    for handle, name in enumerate(names, 1001):
        assert members.ask(1, HOLDER, handle, Request("lock", name, EX)).status == 0
    members.now += TOSS_NS
    tick(members)
    space = members.engines[1].space
    assert all(space.resources.get(lock.resource.name) is lock.resource for lock in space.locks.in_order())
    for handle, name in enumerate(names, 1):
        assert members.ask(2, HOLDER, handle, Request("lock", name, EX, NOQUEUE)).status == EAGAIN
