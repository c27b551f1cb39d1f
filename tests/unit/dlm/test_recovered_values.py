"""The value of a resource whose master died: the new master never loses an acknowledged write (DLM-4)."""

import pytest
from tests.support.engines.dlm_members import Members, member

from corral.api.dlm import ALTMODE, ALTPR, CR, EX, IVVALBLK, NL, PR, PW, QUERY_ALL, QUEUE_GRANT, VALBLK, Request
from corral.base.engine import Received
from corral.dlm import space
from corral.dlm.events import Done, Finish
from corral.dlm.space import TOSS_NS

# The next master is the writer's node, or the keeper's.
either = pytest.mark.parametrize("name", [b"d", b"x"])


def number(n: int) -> bytes:
    return n.to_bytes(8, "big")


def mastered_by_the_third(name: bytes, keeper: int = VALBLK) -> Members:
    """Node 2 keeps the resource alive in NL."""
    members = Members(1, 2, 3)
    members.ask(3, 1, 1, Request("lock", name, NL))
    members.ask(2, 1, 1, Request("lock", name, NL, keeper))
    return members


def third_dies_with_the_answer(members: Members, asked: Request) -> list[Done]:
    """Node 1 requests an operation, node 3 does it, and the answer is lost. Returns the later completion."""
    members.held_back = True
    members.submit(1, 1, 1, asked)
    ((_, _, message),) = members.on_the_way
    members.on_the_way.clear()
    members.step(3, Received(member(1), [message]), talk=False)
    for _, receiver, answer in members.on_the_way:
        if receiver == 2:
            members.step(2, Received(member(3), [answer]), talk=False)
    members.held_back = False
    del members.engines[3]
    members.heard.clear()
    members.recover()
    return [event for node, event in members.heard if node == 1 and isinstance(event, Done)]


def lost_master_of_seven(name: bytes) -> Members:
    """Node 1 holds PR and has written the value 7. The master, node 3, has died, and the others have recovered."""
    members = mastered_by_the_third(name)
    members.ask(1, 2, 2, Request("lock", name, EX))
    members.ask(1, 2, 2, Request("convert", mode=PR, flags=VALBLK, value=number(7)))
    del members.engines[3]
    members.recover()
    return members


def read(members: Members, name: bytes, node: int = 2) -> tuple[bytes, bool]:
    answer = members.ask(node, 9, 9, Request("lock", name, CR, VALBLK))
    return answer.value, answer.value_valid


@either
def test_a_write_with_the_alternative_mode_is_not_lost_without_a_report(name: bytes) -> None:
    members = mastered_by_the_third(name)
    members.ask(1, 1, 1, Request("lock", name, PW, VALBLK))
    members.ask(1, 1, 1, Request("convert", mode=PW, flags=VALBLK, value=number(1)))
    members.ask(2, 1, 2, Request("lock", name, CR))
    (done,) = third_dies_with_the_answer(members, Request("convert", mode=EX, flags=VALBLK | ALTPR, value=number(2)))
    assert (done.completion.mode, done.completion.flags & ALTMODE) == (PR, ALTMODE)
    assert not done.completion.value_valid
    assert not read(members, name)[1]


@either
def test_a_value_that_a_client_has_read_stays(name: bytes) -> None:
    members = mastered_by_the_third(name)
    members.ask(1, 1, 1, Request("lock", name, PW, VALBLK))
    members.ask(2, 1, 2, Request("lock", name, CR))
    members.submit(2, 1, 3, Request("lock", name, PR, VALBLK))
    (done,) = third_dies_with_the_answer(members, Request("convert", mode=EX, flags=VALBLK | ALTPR, value=number(2)))
    assert (done.completion.value, done.completion.value_valid) == (number(2), True)
    assert read(members, name) == (number(2), True)


@either
def test_a_wider_range_is_written_with_its_value_when_it_is_granted_by_the_next_master(name: bytes) -> None:
    members = mastered_by_the_third(name)
    members.ask(1, 1, 1, Request("lock", name, PW, VALBLK, range=(0, 10)))
    members.ask(1, 1, 1, Request("convert", mode=PW, flags=VALBLK, value=number(1)))
    members.ask(2, 1, 2, Request("lock", name, PW, range=(11, 20)))
    asked = Request("convert", mode=PW, flags=VALBLK, value=number(2), range=(5, 15))
    assert third_dies_with_the_answer(members, asked) == []
    heard = members.submit(2, 1, 2, Request("unlock"))
    (done,) = [event for node, event in heard if node == 1 and isinstance(event, Done)]
    assert (done.completion.status, done.completion.value) == (0, number(2))
    assert read(members, name) == (number(2), True)


@either
def test_a_value_marked_invalid_stays_so_when_the_client_that_marked_it_becomes_the_master(name: bytes) -> None:
    members = mastered_by_the_third(name)
    members.ask(1, 1, 1, Request("lock", name, EX, VALBLK))
    third_dies_with_the_answer(members, Request("convert", mode=PR, flags=IVVALBLK))
    assert not read(members, name)[1]


@either
def test_a_lock_is_informed_from_when_it_has_read_a_valid_value(name: bytes) -> None:
    """Over the loss of another master too."""
    members = mastered_by_the_third(name)
    members.ask(3, 1, 2, Request("lock", name, EX, VALBLK))
    del members.engines[3]
    members.recover()
    members.ask(1, 1, 1, Request("lock", name, NL, VALBLK))
    assert informed(members, name) == {1: False, 2: True}
    members.ask(1, 1, 1, Request("convert", mode=PR, flags=VALBLK))
    members.ask(1, 1, 1, Request("convert", mode=NL))
    members.join(4)
    members.recover(4)
    assert informed(members, name) == {1: False, 2: True}
    members.ask(2, 1, 1, Request("convert", mode=EX, flags=VALBLK))
    members.ask(2, 1, 1, Request("convert", mode=NL, flags=VALBLK, value=number(1)))
    members.ask(1, 1, 1, Request("convert", mode=PR, flags=VALBLK))
    assert informed(members, name) == {1: True, 2: True}


@either
def test_the_next_master_keeps_a_value_without_locks_for_the_toss_time(name: bytes) -> None:
    members = lost_master_of_seven(name)
    members.gone(2, 1)
    members.ask(1, 2, 2, Request("unlock"))
    assert read(members, name) == (number(7), True)
    members.ask(2, 9, 9, Request("unlock"))
    members.wait(TOSS_NS)
    assert read(members, name) == (number(0), True)


def informed(members: Members, name: bytes) -> dict[int, bool]:
    answer = members.ask(2, 8, 8, Request("query", name, flags=QUERY_ALL | QUEUE_GRANT))
    assert answer.report is not None
    return {lock.member.node: lock.informed for lock in answer.report.locks}


@either
def test_a_value_that_only_the_lost_master_had_is_reported_as_lost(name: bytes) -> None:
    members = mastered_by_the_third(name, keeper=0)
    members.ask(1, 1, 1, Request("lock", name, EX, VALBLK))
    members.ask(1, 1, 1, Request("unlock", flags=VALBLK, value=number(1)))
    assert read(members, name, 1) == (number(1), True)
    members.ask(1, 9, 9, Request("unlock"))
    del members.engines[3]
    members.recover()
    assert not read(members, name)[1]


@either
def test_a_value_of_a_lost_master_ends_with_its_last_lock_like_any_other(name: bytes) -> None:
    """Long after the round no request can come any more that waited for it."""
    members = lost_master_of_seven(name)
    members.wait(TOSS_NS)
    members.ask(1, 2, 2, Request("unlock"))
    members.gone(2, 1)
    assert read(members, name) == (number(0), True)


@pytest.mark.parametrize("written", [True, False])
def test_a_value_stays_for_a_request_that_arrives_two_rounds_later(written: bool) -> None:
    """Node 1 waits at the lost master, and sends its request again after the second round. In between node 2, the next
    master, has unlocked, and so no lock keeps the value."""
    name = b"x"
    members = Members(1, 2, 3)
    members.ask(3, 1, 1, Request("lock", name, NL))
    members.ask(2, 1, 1, Request("lock", name, EX, VALBLK))
    members.submit(1, 1, 1, Request("lock", name, EX, VALBLK))
    members.lapse(1)
    del members.engines[3]
    members.recover()
    flags = VALBLK if written else IVVALBLK
    members.ask(2, 1, 1, Request("unlock", flags=flags, value=number(7)))
    members.recover()
    members.heard.clear()
    members.renew(1)
    (done,) = [event.completion for _, event in members.heard if isinstance(event, Done)]
    assert (done.status, done.value_valid) == (0, written)
    assert done.value == number(7 if written else 0)


def test_a_value_is_reported_as_lost_if_the_request_that_waited_is_looked_up_again() -> None:
    """Node 3 is master and directory, and queues the request of node 1, whose answer is lost in a round. In this round
    node 4 becomes the directory. So node 1 asks node 4 when the master and the last holder die."""
    name = b"q"
    members = Members(1, 2, 3)
    members.ask(3, 1, 1, Request("lock", name, NL))
    members.ask(2, 1, 1, Request("lock", name, EX, VALBLK))
    members.ask(2, 1, 1, Request("convert", mode=EX, flags=VALBLK, value=number(7)))
    members.gone(3, 1)
    members.held_back = True
    members.submit(1, 1, 1, Request("lock", name, EX, VALBLK))
    ((_, _, message),) = members.on_the_way
    members.step(3, Received(member(1), [message]))
    members.join(4)
    members.begin_round(4)
    members.talk()
    for node in members.engines:
        members.step(node, Finish(members.round_id))
    del members.engines[2], members.engines[3]
    members.held_back = False
    members.heard.clear()
    members.recover()
    (done,) = [event.completion for _, event in members.heard if isinstance(event, Done)]
    assert (done.status, done.value_valid) == (0, False)


@pytest.mark.interpreted
def test_a_value_stays_for_a_request_although_there_are_too_many_unused_resources(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Node 1 waits at the lost master for the value of x. Node 2 is the next master of all names."""
    monkeypatch.setattr(space, "TOSSED_MAX", 1)
    members = Members(1, 2, 3)
    for handle, name in enumerate((b"x", b"y", b"z"), 1):
        members.ask(3, 1, handle, Request("lock", name, NL))
        members.ask(2, 1, handle, Request("lock", name, EX, VALBLK))
    members.submit(1, 1, 1, Request("lock", b"x", EX, VALBLK))
    members.lapse(1)
    del members.engines[3]
    members.recover()
    members.ask(2, 1, 1, Request("unlock", flags=VALBLK, value=number(7)))
    for name in (b"a", b"b", b"c"):
        members.ask(2, 1, 9, Request("lock", name, EX))
        members.ask(2, 1, 9, Request("unlock"))
    assert sorted(members.engines[2].space.resources) == [b"x", b"y", b"z"]
    members.heard.clear()
    members.renew(1)
    (done,) = [event.completion for _, event in members.heard if isinstance(event, Done)]
    assert (done.value, done.value_valid) == (number(7), True)


def test_values_that_never_existed_take_no_memory_after_a_death() -> None:
    """A node may have a million locks without a value."""
    members = Members(1, 2, 3)
    for handle in range(1, 40):
        members.ask(3, handle, handle, Request("lock", b"%d" % handle, PR))
        members.ask(1, handle, handle, Request("lock", b"%d" % handle, PR))
    del members.engines[3]
    members.recover()
    tables = [members.engines[node].operations.space.resources for node in (1, 2)]
    found = [resource.value for table in tables for resource in table.in_order() if resource.value is not None]
    assert len(found) > 5
    assert len({id(value) for value in found}) <= 2
