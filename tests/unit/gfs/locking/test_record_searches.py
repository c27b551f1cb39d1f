"""The engine that finds deadlocks among record locks, stepped by hand on member 1."""

import pytest

from corral.base.engine import TICK, Received
from corral.base.ids import MemberId
from corral.gfs.filelocks import deadlocks
from corral.gfs.filelocks.deadlocks import (
    AGAIN,
    SEARCH_NS,
    VISITED_MAX,
    ExplainRecords,
    RecordDeadlocked,
    RecordDeadlocks,
    RecordsExplained,
)
from corral.gfs.filelocks.wire import FindHolders, Holders, RecordHolder, RecordWait
from tests.support.plants.beside import caught_by

ONE, TWO = MemberId(1, 1, 1), MemberId(2, 1, 1)
OWNER = 70


def wait(member: MemberId, number: int, holders: list[MemberId], began_ns: int = 0) -> RecordWait:
    """The owner of wait N is 10 N."""
    return RecordWait(member, number, began_ns or number, 10 * number, 0, 1001, 0, 9, 1, 0, holders)


class OneWait:
    """Member 1 has one process, which waits since wait 6 of member 2 and has a lock for which that one waits."""

    me = ONE
    members = frozenset((ONE, TWO))

    def __init__(self) -> None:
        self.own = wait(ONE, 7, [TWO])
        self.change = 1

    def find_wait(self, number: int) -> RecordWait | None:
        return self.own if number == self.own.number else None

    def has_locks(self, owner: int) -> bool:
        return owner == OWNER

    def holders_of(self, wait: RecordWait) -> list[RecordHolder]:
        return [RecordHolder(OWNER, 0, self.change, [self.own])]


class Rig:
    def __init__(self) -> None:
        self.records = OneWait()
        self.engine = RecordDeadlocks(self.records)
        self.now = 0
        self.engine.began(self.now, self.records.own.number)

    def tick(self) -> list[int]:
        """The numbers of the questions to member 2."""
        self.now = max(self.now, self.engine.deadline)
        self.engine.step(self.now, TICK)
        sent = self.engine.ready().send
        assert all(peer == TWO and isinstance(message, FindHolders) for peer, message in sent)
        return [message.number for _, message in sent]

    def answer(self, number: int, *holders: RecordHolder) -> tuple[list[int], list[object]]:
        """The next questions to member 2, and what the engine has found."""
        self.engine.step(self.now, Received(TWO, Holders(number, list(holders))))
        ready = self.engine.ready()
        return [message.number for _, message in ready.send], ready.emit


def holder(change: int, *waits: RecordWait) -> RecordHolder:
    return RecordHolder(60, 0, change, list(waits))


def test_a_cycle_is_found_when_all_of_it_is_confirmed() -> None:
    rig = Rig()
    (question,) = rig.tick()
    assert rig.now == SEARCH_NS
    (check,), found = rig.answer(question, holder(5, wait(TWO, 6, [ONE])))
    assert found == []
    _, (deadlocked,) = rig.answer(check, holder(5, wait(TWO, 6, [ONE])))
    assert isinstance(deadlocked, RecordDeadlocked)
    assert deadlocked.number == 7


def test_a_cycle_with_a_lock_that_was_released_meanwhile_is_none() -> None:
    later = [
        (),  # it has no such lock any more
        (holder(6, wait(TWO, 6, [ONE])),),  # it has released it and has one again
        (holder(5, wait(TWO, 8, [ONE])),),  # it waits in another call
    ]
    for holders in later:
        rig = Rig()
        (question,) = rig.tick()
        (check,), _ = rig.answer(question, holder(5, wait(TWO, 6, [ONE])))
        assert rig.answer(check, *holders) == ([], [])


def test_a_search_is_repeated_because_the_cycle_may_close_later() -> None:
    rig = Rig()
    (question,) = rig.tick()
    assert rig.answer(question, holder(5)) == ([], [])
    (question,) = rig.tick()
    assert rig.now == (1 + AGAIN) * SEARCH_NS
    (check,), _ = rig.answer(question, holder(5, wait(TWO, 6, [ONE])))
    assert len(rig.answer(check, holder(5, wait(TWO, 6, [ONE])))[1]) == 1


def test_the_search_of_an_earlier_wait_finds_nothing() -> None:
    rig = Rig()
    (question,) = rig.tick()
    assert rig.answer(question, holder(5, wait(TWO, 6, [ONE], began_ns=8))) == ([], [])


def test_a_search_is_bounded_and_ends_without_answers() -> None:
    rig = Rig()
    (question,) = rig.tick()
    crowd = [wait(TWO, 1000 + number, [TWO], began_ns=1) for number in range(2 * VISITED_MAX)]
    questions, _ = rig.answer(question, holder(5, *crowd))
    assert len(questions) == VISITED_MAX - 1
    rig.tick()
    assert rig.answer(questions[0], holder(5, wait(TWO, 6, [ONE]))) == ([], [])
    assert rig.engine.stale == 1


def test_an_explanation_ends_with_what_is_known() -> None:
    rig = Rig()
    rig.engine.step(0, ExplainRecords(3, [rig.records.own]))
    assert len(rig.engine.ready().send) == 1
    while not (emitted := rig.engine.ready().emit):
        rig.now = rig.engine.deadline
        rig.engine.step(rig.now, TICK)
    (explained,) = emitted
    assert isinstance(explained, RecordsExplained)
    assert rig.now == AGAIN * SEARCH_NS
    assert [(cause.wait.number, cause.holders) for cause in explained.causes.values()] == [(7, [])]


# --- planted bugs -----------------------------------------------------------------------------------------------------


@caught_by("GFS-18", test_a_cycle_with_a_lock_that_was_released_meanwhile_is_none)
def test_plant_believe_old_answers_about_record_locks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(deadlocks.RecordCheck, "confirms", lambda *_: True)
