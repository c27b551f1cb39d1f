"""The replicated dictionary and the job queue over the group services of several nodes in one event loop."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import corral
from corral.base.errors import Busy, LockLost, NotMember, OutcomeUnknown, TimedOut
from corral.base.ids import NodeId
from corral.base.time import SECOND
from corral.node.groups.absences import Absences
from corral.recipes import (
    ChangesLost,
    ContentLost,
    Jobs,
    SharedDict,
    blocking,
    jobs,
    ledger,
    replica,
    shareddict,
    values,
)
from corral.testing.suite import eventually
from tests.support.plants.beside import caught_by
from tests.unit.group.services import Nodes


class Program:
    """A connection to one node, which the test can break as a restart of corrald does."""

    _ended = ""

    def __init__(self, nodes: Nodes, node: NodeId) -> None:
        self._groups = nodes.program(node)
        self._up = asyncio.Event()
        self._up.set()

    async def group(self, name: str, **options: Any) -> Any:
        await self._up.wait()
        return await self._groups.join(name, **options)

    def _spawn(self, work: Any, name: str) -> asyncio.Task[None]:
        return asyncio.create_task(work, name=name)

    def stop(self) -> None:
        self._up.clear()
        assert self._groups._connection is not None
        self._groups._connection.end.close()

    def start(self) -> None:
        self._up.set()


def run(story: Callable[..., Awaitable[None]]) -> None:
    async def main() -> None:
        nodes = Nodes(3)
        await story(nodes, *(Program(nodes, node) for node in nodes.nodes))

    asyncio.run(asyncio.wait_for(main(), 60))


def members(recipe: Any) -> int:
    return len(recipe._replica._ledger.books.members)


# --- the dictionary --------------------------------------------------------------------------------------------------


def test_the_calls_of_a_dictionary() -> None:
    async def story(_nodes: Nodes, one: Program, two: Program, _three: Program) -> None:
        async with await SharedDict.open(one, "d") as first:
            await first.set("colour", {"rgb": [0, 255, 0], "raw": b"\0"})
            second = await SharedDict.open(two, "d")
            assert second.get("colour") == {"rgb": [0, 255, 0], "raw": b"\0"}
            assert [await second.add("size", None), await first.add("size", 2)] == [True, False]
            assert [await first.replace("size", 1, 3), await first.replace("size", None, 4)] == [False, True]
            assert [await second.delete("colour"), await second.delete("colour")] == [True, False]
            assert (await first.read("colour", "none"), first.copy()) == ("none", {"size": 4})
            await second.close()
        with pytest.raises(NotMember, match="it is closed"):
            first.get("size")
        assert (await SharedDict.open(two, "d")).copy() == {}

    run(story)


def test_arguments_and_sizes_are_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shareddict, "BYTES_MAX", 300)

    async def story(_nodes: Nodes, one: Any, *_: Program) -> None:
        shared: Any = await SharedDict.open(one, "d")
        for kind, arguments in (
            (TypeError, (1, 1)),
            (ValueError, ("k" * 1025, 1)),
            (TypeError, ("k", object())),
            (TypeError, ("k", "\ud800")),
            (ValueError, ("k", bytes(values.VALUE_MAX))),
            (Busy, ("k", bytes(300))),
        ):
            with pytest.raises(kind):
                await shared.set(*arguments)
        for _ in range(5):
            await shared.set("k", bytes(150))
        with pytest.raises(ValueError, match="patience"):
            await SharedDict.open(one, "d", patience=0)
        with pytest.raises(TypeError, match="cluster is"):
            await SharedDict.open(None, "d")  # type: ignore[arg-type]

    run(story)


def test_messages_of_other_programs_are_dropped() -> None:
    async def story(_nodes: Nodes, one: Program, two: Program, _three: Program) -> None:
        shared = await SharedDict.open(one, "d")
        await shared.set("k", 1)
        stranger = await two.group("dict:d", receive=False)
        for message in (b"\xff", ledger.Call(9, b""), ledger.Adopt(0, True, []), ledger.Part(0, b"x")):
            await stranger.send(message if isinstance(message, bytes) else ledger.encode(message))
        assert await shared.read("k") == 1

    run(story)


def test_a_node_that_is_cut_off_returns_no_value_and_names_the_cause() -> None:
    async def story(nodes: Nodes, one: Program, _two: Program, three: Program) -> None:
        first, third = await SharedDict.open(one, "d"), await SharedDict.open(three, "d")
        await third.set("price", "old")
        nodes.cut_off(3)
        await first.set("price", "new")
        await eventually(lambda: "quorum (" in third._replica._obstacle(), "it has joined again")
        with pytest.raises(NotMember, match="may be old, because it waits for a quorum"):
            third.get("price")
        with pytest.raises(TimedOut, match="for a quorum") as caught:
            await third.set("price", "cut off", timeout=0.01)
        assert not isinstance(caught.value, OutcomeUnknown)
        nodes.heal()
        assert await third.read("price") == "new"

    run(story)


def test_a_copy_without_answers_is_too_old() -> None:
    async def story(nodes: Nodes, _one: Program, two: Program, _three: Program) -> None:
        shared = await SharedDict.open(two, "d", max_age=0.05)
        nodes.hold(frozenset((1, 2)))
        with pytest.raises(OutcomeUnknown, match="for an answer of the group"):
            await shared.set("k", 1, timeout=0.1)
        with pytest.raises(NotMember, match="may be old"):
            shared.get("k")
        nodes.pass_on(frozenset((1, 2)))
        assert await shared.read("k") == 1

    run(story)


def test_the_newest_copy_continues_although_an_older_one_is_back_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica, "PART_SIZE", 16)

    async def story(_nodes: Nodes, one: Program, two: Program, three: Program) -> None:
        first, second = await SharedDict.open(one, "d"), await SharedDict.open(two, "d")
        two.stop()
        await first.set("price", "new")
        one.stop()
        two.start()
        await eventually(lambda: "members on node 1" in second._replica._obstacle(), "it waits for the other one")
        opening = asyncio.create_task(SharedDict.open(three, "d"))
        with pytest.raises(TimedOut, match="members on node 1"):
            await second.read("price", timeout=0.05)
        one.start()
        assert [await each.read("price") for each in (first, second, await opening)] == ["new"] * 3

    run(story)


def test_an_older_copy_continues_with_a_report_if_the_newest_stays_away() -> None:
    async def story(_nodes: Nodes, one: Program, two: Program, _three: Program) -> None:
        first, second = await SharedDict.open(one, "d"), await SharedDict.open(two, "d", patience=0.05)
        await second.set("price", "old")
        two.stop()
        await first.set("price", "new")
        one.stop()
        two.start()
        for program, shared, had in ((two, second, "old"), (one, first, "new")):
            program.start()
            await eventually(lambda shared=shared: shared._replica._loss is not None, "the loss is known")
            shared._replica._patience = 20
            with pytest.raises(ChangesLost) as caught:
                await shared.set("price", "not made")
            assert caught.value.copy == {"price": had}
            assert await shared.read("price") == "old"

    run(story)


def test_a_call_whose_session_was_forgotten_is_not_applied_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ledger, "SESSIONS_MAX", 1)
    book = ledger.Ledger(jobs.Lists)
    first, other, again, put = (1, 1, 1), (2, 1, 1), (1, 2, 1), ledger.Call(1, ledger.encode(jobs.Put(b"\x01")))
    for sender, message in (
        (first, ledger.Hello(first, 0, 0, [first], [])),
        (first, ledger.Adopt(0, False, [first])),
        (first, put),
        (first, put),
        (first, ledger.Sweep([first])),
        (other, ledger.Hello(other, 0, 0, [other], [])),
        (other, ledger.Sweep([other])),
        (again, ledger.Hello(first, 1, 5, [first, again], [])),
        (again, put),
    ):
        book.apply(sender, message, 1)
    assert (book.content.plain(), book.books.sessions) == ([1], {first: (1, ledger.UNKNOWN)})


# --- the job queue ---------------------------------------------------------------------------------------------------


def test_jobs_come_in_order_and_return_to_their_place() -> None:
    async def story(_nodes: Nodes, one: Program, two: Program, _three: Program) -> None:
        first, second = await Jobs.open(one, "j"), await Jobs.open(two, "j")
        for name in "abc":
            await first.put(name)
        a, b = await first.take(), await second.take()
        await b.give_back()
        with pytest.raises(KeyError):
            async with a:
                raise KeyError
        await eventually(lambda: not second._replica.content.taken, "both jobs are free")
        for name, attempts in (("a", 2), ("b", 2), ("c", 1)):
            async with await second.take() as job:
                assert (job.data, job.attempts, job.token > b.token) == (name, attempts, True)
        assert (await first.try_take(), await first.length()) == (None, 0)
        with pytest.raises(TimedOut, match="waited for a job"):
            await first.take(timeout=0.01)

    run(story)


def test_a_put_waits_for_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "BYTES_MAX", jobs.JOB_COST + 10)

    async def story(_nodes: Nodes, one: Program, *_: Program) -> None:
        queue = await Jobs.open(one, "j")
        await queue.put("a")
        with pytest.raises(TimedOut):
            await queue.put("b", timeout=0.05)
        putting = asyncio.create_task(queue.put("c"))
        await (await queue.take()).done()
        await putting
        assert (await queue.take()).data == "c"

    run(story)


def test_a_lost_worker_can_end_its_job_unless_another_one_has_taken_it() -> None:
    async def story(nodes: Nodes, one: Program, _two: Program, three: Program) -> None:
        first, third = await Jobs.open(one, "j"), await Jobs.open(three, "j")
        await first.put("a")
        await first.put("b")
        a, b = await third.take(), await third.take()
        nodes.cut_off(3)
        again = await first.take()
        assert (again.data, again.attempts) == ("a", 2)
        nodes.heal()
        with pytest.raises(LockLost, match="went to another worker"):
            await a.done()
        await b.done()
        await again.done()
        assert await third.length() == 0

    run(story)


@caught_by("REPLICA-5", test_a_lost_worker_can_end_its_job_unless_another_one_has_taken_it)
def test_plant_every_taker_ends_a_job(patch: pytest.MonkeyPatch) -> None:
    end = jobs.Lists._end
    patch.setattr(jobs.Lists, "_end", lambda self, client, order: end(self, client, order) or jobs.ACCEPTED)


def test_the_only_member_keeps_its_jobs_and_its_waiting_take_through_a_restart() -> None:
    async def story(_nodes: Nodes, one: Program, *_: Program) -> None:
        queue = await Jobs.open(one, "j")
        await queue.put("a")
        job, taking = await queue.take(), asyncio.create_task(queue.take())
        one.stop()
        putting = asyncio.create_task(queue.put("b"))
        one.start()
        await putting
        assert (await taking).data == "b"
        await job.done()

    run(story)


def test_a_take_that_is_cancelled_at_any_moment_loses_no_job() -> None:
    async def story(_nodes: Nodes, one: Program, two: Program, _three: Program) -> None:
        first, second = await Jobs.open(one, "j"), await Jobs.open(two, "j")
        for step in range(40):
            await first.put(step)
            taking = asyncio.create_task(second.take())
            for _ in range(step):
                await asyncio.sleep(0)
            taking.cancel()
            await asyncio.wait({taking})
            async with await first.take() if taking.cancelled() else taking.result() as job:
                assert job.data == step

    run(story)


def test_a_job_that_is_put_while_the_connection_breaks_is_there_once() -> None:
    async def story(_nodes: Nodes, one: Program, _two: Program, three: Program) -> None:
        first, third = await Jobs.open(one, "j"), await Jobs.open(three, "j")
        for jobs_before, turns in enumerate(range(0, 24, 4)):
            putting = asyncio.create_task(third.put("a"))
            for _ in range(turns):
                await asyncio.sleep(0)
            three.stop()
            await eventually(lambda: members(first) == 1, "the member is removed")
            three.start()
            await putting
            assert [await first.length(), await third.length()] == [jobs_before + 1] * 2, "REPLICA-1"

    run(story)


@caught_by("REPLICA-1", test_a_job_that_is_put_while_the_connection_breaks_is_there_once)
def test_plant_calls_are_applied_again(patch: pytest.MonkeyPatch) -> None:
    enter = ledger.Ledger._enter

    def _enter(self: ledger.Ledger[Any], seat: ledger.Seat, hello: ledger.Hello) -> None:
        self.books.sessions[hello.client] = (0, 0)
        enter(self, seat, hello)

    patch.setattr(ledger.Ledger, "_enter", _enter)


# --- members that have lost their corrald -----------------------------------------------------------------------------


async def lose_a_worker(nodes: Nodes, three: Program) -> Jobs:
    worker = await Jobs.open(three, "j")
    await worker.put("old")
    nodes.cut_off(3)
    await eventually(lambda: all(nodes.services[node].absences.keeper for node in (1, 2)), "the others remember it")
    return worker


def test_a_newcomer_waits_for_a_member_that_has_lost_its_corrald() -> None:
    async def story(nodes: Nodes, one: Program, _two: Program, three: Program) -> None:
        worker = await lose_a_worker(nodes, three)
        openings = [asyncio.create_task(Jobs.open(one, "j", create=create)) for create in (True, False)]

        def waits() -> bool:
            return any("on node 3, which may have" in each._waits_for for each in replica._opened.values())

        await eventually(lambda: waits() or openings[0].done(), "the first one has asked")
        assert not any(opening.done() for opening in openings), "REPLICA-10"
        nodes.heal()
        for opening in openings:
            async with await opening as producer:
                await producer.put("new")
        assert await worker.length() == 3
        with pytest.raises(ContentLost):
            await worker.close()
        with pytest.raises(NotMember, match="create=False"):
            await Jobs.open(one, "j", create=False)

    run(story)


def test_a_member_that_returns_too_late_is_notified_although_the_newcomer_has_left() -> None:
    async def story(nodes: Nodes, one: Program, _two: Program, three: Program) -> None:
        worker = await lose_a_worker(nodes, three)
        for service in nodes.services.values():
            for known in service.absences._absent.values():
                known.lost_ns -= 100 * SECOND
        with pytest.raises(NotMember, match="create=False"):
            await Jobs.open(one, "j", create=False)
        async with await Jobs.open(one, "j", transient=True) as producer:
            await producer.put("lost")
        nodes.heal()
        with pytest.raises(ChangesLost):
            await worker.length()
        three.stop()
        three.start()
        assert (await worker.take()).data == "old"

    run(story)


@caught_by("REPLICA-10", test_a_newcomer_waits_for_a_member_that_has_lost_its_corrald)
def test_plant_absent_members_are_not_awaited(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Absences, "_may_return", lambda *_: False)


@caught_by("REPLICA-10", test_a_member_that_returns_too_late_is_notified_although_the_newcomer_has_left)
def test_plant_a_newcomer_begins_in_silence(patch: pytest.MonkeyPatch) -> None:
    ask = replica.Replica._ask
    patch.setattr(replica.Replica, "_ask", lambda self, **_: ask(self))


def test_the_last_member_that_closes_waits_for_one_that_has_lost_its_corrald() -> None:
    async def story(nodes: Nodes, one: Program, two: Program, three: Program) -> None:
        producers = [await Jobs.open(program, "j") for program in (one, two)]
        worker = await lose_a_worker(nodes, three)
        for producer in producers:
            await producer.put("new")
        _, waiting = await asyncio.wait([asyncio.create_task(each.close()) for each in producers], timeout=0.3)
        assert waiting, "REPLICA-11"
        nodes.heal()
        await asyncio.wait(waiting)
        assert await worker.length() == 3

    run(story)


@caught_by("REPLICA-11", test_the_last_member_that_closes_waits_for_one_that_has_lost_its_corrald)
def test_plant_the_last_member_leaves_at_once(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(replica.Replica, "_hand_over", lambda *_: asyncio.sleep(0))


def test_a_member_that_has_closed_is_not_awaited_although_its_departure_was_missed() -> None:
    async def story(_nodes: Nodes, one: Program, _two: Program, three: Program) -> None:
        worker, producer = await Jobs.open(three, "j"), await Jobs.open(one, "j")
        await producer.put("a")
        closing = asyncio.create_task(producer.close())
        while members(worker) > 1:
            await worker._replica.wakeup.wait()
        three.stop()
        await closing
        three.start()
        assert await worker.length(timeout=20) == 1

    run(story)


def test_a_loss_is_reported_if_the_heir_of_a_closing_member_is_killed() -> None:
    async def story(nodes: Nodes, one: Program, two: Program, three: Program) -> None:
        producer = await Jobs.open(one, "j")
        worker = await lose_a_worker(nodes, three)
        worker._replica._closers.add(producer._replica._seats[-1])  # as if it had just seen the Sweep below
        worker._replica._kept.books.members.pop(producer._replica._seats[-1])
        closing = asyncio.create_task(producer.close())
        await eventually(lambda: not producer._replica.is_member, "it is the last member")
        await (await Jobs.open(two, "j")).put("lost")
        await closing
        two.stop()
        await eventually(lambda: not nodes.services[1].absences._present, "both have left")
        nodes.heal()
        with pytest.raises(ChangesLost):
            await worker.length(timeout=20)

    run(story)


def test_a_member_that_was_killed_is_not_remembered() -> None:
    async def story(nodes: Nodes, one: Program, _two: Program, three: Program) -> None:
        await (await Jobs.open(three, "j")).put("old")
        three.stop()
        await eventually(lambda: not nodes.services[1].absences._present, "it has left")
        assert await (await Jobs.open(one, "j", patience=1000)).length() == 0

    run(story)


@pytest.mark.parametrize("together", [False, True])
def test_only_the_last_close_reports_the_jobs_that_are_left(together: bool) -> None:
    async def story(_nodes: Nodes, *programs: Program) -> None:
        first, *others = [await Jobs.open(program, "j") for program in programs]
        await first.put("invoice")
        await first.close()
        if not together:
            await others.pop().close()
        ends = await asyncio.gather(*(each.close() for each in others), return_exceptions=True)
        assert [loss.copy for loss in ends if isinstance(loss, ContentLost)][:1] == [["invoice"]], "REPLICA-12"
        await others[0].close()

    run(story)


@caught_by("REPLICA-12", lambda: test_only_the_last_close_reports_the_jobs_that_are_left(False))
def test_plant_the_last_copy_ends_in_silence(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(replica.Replica, "_loss_at_end", lambda self, absent: None)


def test_a_close_reports_the_loss_although_corrald_is_away_or_another_member_was_killed() -> None:
    async def story(_nodes: Nodes, one: Program, two: Program, _three: Program) -> None:
        places = (two, "alone"), (one, "d"), (two, "d")
        alone, shared, killed = [await SharedDict.open(*each, transient=False) for each in places]
        for each in (alone, shared):
            await each.set("k", 1)
        killed._replica._end("it is killed")
        await eventually(lambda: members(shared) == 1, "the other member is gone")
        two.stop()
        await eventually(lambda: not alone._replica.is_member, "it has lost its corrald")
        for each in (alone, shared):
            with pytest.raises(ContentLost):
                await each.close()

    run(story)


def test_threads_have_the_same_calls() -> None:
    with corral.sync.local() as cluster:
        with blocking.SharedDict.open(cluster, "d") as shared, blocking.Jobs.open(cluster, "j") as queue:
            shared.set("a", 1)
            assert [shared.add("b", 2), shared.replace("b", 2, 3), shared.delete("a")] == [True] * 3
            assert (shared.get("a", 0), shared.read("b"), shared.copy()) == (0, 3, {"b": 3})
            queue.put("a")
            queue.take().give_back()
            with queue.take() as job:
                assert (job.data, job.attempts, queue.length()) == ("a", 2, 1)
            assert queue.try_take() is None
        with pytest.raises(TypeError, match=r"corral\.recipes\.blocking"):
            asyncio.run(SharedDict.open(cluster, "d"))  # type: ignore[arg-type]
        left_open = blocking.Jobs.open(cluster, "j")
    left_open.close()
