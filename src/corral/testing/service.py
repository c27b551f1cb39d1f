"""The promises of every implementation of services (api/service.py). `maker(node)` opens a cluster with `service()`."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final

from corral.base.errors import ClusterError, NotMember, RoundEnded, TimedOut
from corral.testing.suite import Check, Maker, eventually, raised


class Recorder:
    """A handler that notes its calls. Each start awaits `work(round)`."""

    def __init__(self, work: Callable[[Any], Awaitable[object]] | None = None) -> None:
        self.calls: list[str] = []
        self.work = work

    def stop(self) -> None:
        if self.calls[-1:] != ["stop"]:
            self.calls.append("stop")

    async def start(self, round: Any) -> None:
        self.calls.append("start")
        if self.work is not None:
            await self.work(round)

    def finish(self, round: Any) -> None:
        self.calls.append("finish")


async def _together(*services: Any) -> list[Any]:
    """Returns the rounds of these members when they run together, and without any other."""
    members = {service.me for service in services}

    def is_common() -> bool:
        rounds = [service.round for service in services]
        same = None not in rounds and len({round.id for round in rounds}) == 1
        return same and {each.member for each in rounds[0].members} == members

    await eventually(is_common, "the members finish a common round")
    return [service.round for service in services]


async def each_change_is_a_round_with_stable_slots(maker: Maker) -> None:
    async with maker(1) as first, maker(2) as second:
        handler = Recorder()
        one = await first.service("rounds", handler)
        two = await second.service("rounds", Recorder())
        here, there = await _together(one, two)
        assert (here.slot, there.slot, here.joined) == (0, 1, (two.me,)), f"the second round is {here}"
        assert here.members == there.members, "two members have different lists in one round"
        assert handler.calls[-6:] == ["stop", "start", "finish"] * 2, f"the calls were {handler.calls}"
        await one.leave()
        (alone,) = await _together(two)
        assert (alone.slot, alone.left, alone.failed) == (1, (one.me,), ()), f"the round after a leave is {alone}"
        assert (handler.calls[-1], one.valid, two.valid) == ("stop", False, True), "a member runs after it has left"
        assert await raised(one.running(), NotMember), "a member that has left waits for a round"
        await one.ended()
        await two.leave()


async def a_failed_member_keeps_its_slot_until_it_is_recovered(maker: Maker) -> None:
    async with maker(1) as first, maker(2) as second:
        recovered = asyncio.Event()
        handler = Recorder(lambda round: recovered.wait() if round.failed else asyncio.sleep(0))
        one = await first.service("failures", handler)
        with suppress(ZeroDivisionError):
            async with await second.service("failures", Recorder()) as two:
                await _together(one, two)
                raise ZeroDivisionError
        await eventually(lambda: handler.calls[-1] == "start", "a failure begins a round")
        joining = asyncio.ensure_future(second.service("failures", Recorder()))
        await eventually(lambda: handler.calls[-3:] == ["start", "stop", "start"], "a join cancels a start")
        recovered.set()
        three = await joining
        _, round = await _together(one, three)
        failed = [(each.member, each.slot) for each in round.failed]
        assert (failed, round.slot) == ([(two.me, 1)], 2), f"the round after a failure is {round}"
        await asyncio.gather(one.leave(), three.leave())


async def a_barrier_gathers_the_data_of_all(maker: Maker) -> None:
    async with maker(1) as first, maker(2) as second:
        one, two = await first.service("barrier", Recorder()), await second.service("barrier", Recorder())
        here, there = await _together(one, two)
        assert await raised(here.barrier("step", b"1", timeout=0.1), TimedOut), "a member passes a barrier alone"
        for mine, its in ((b"1", b"2"), (b"3", b"4")):
            found = await asyncio.gather(here.barrier("step", mine), there.barrier("step", its))
            assert list(found) == [{one.me: mine, two.me: its}] * 2, f"a barrier has returned {found}"
        await asyncio.gather(one.leave(), two.leave())


async def messages_belong_to_their_round(maker: Maker) -> None:
    """The first member sends while the second one may not have started yet."""
    received: list[bytes] = []

    async def listen(round: Any) -> None:
        await asyncio.sleep(0.05)
        received.append((await round.receive()).data)

    async with maker(1) as first, maker(2) as second:
        one = await first.service("messages", Recorder(lambda round: round.send(b"%d" % round.id)))
        two = await second.service("messages", Recorder(listen))
        old, unread = await _together(one, two)
        await old.send(b"never taken")
        three = await second.service("messages", Recorder())
        new, *_ = await _together(one, two, three)
        assert received == [b"%d" % old.id, b"%d" % new.id], f"the starts have received {received}"
        assert await raised(old.send(b"late"), RoundEnded), "a round that has ended sends"
        assert [each async for each in unread] == [], "a round that has ended yields a message"
        await asyncio.gather(one.leave(), two.leave(), three.leave())


async def a_handler_that_hangs_delays_only_its_own_service(maker: Maker) -> None:
    async with maker(1) as first, maker(2) as second:
        handler = Recorder()
        one = await first.service("hangs", handler)
        hanging = asyncio.ensure_future(second.service("hangs", Recorder(lambda _: asyncio.Event().wait())))
        await eventually(lambda: handler.calls[-1] == "start", "a join begins a round")
        await (await second.service("beside", Recorder())).leave()
        assert one.round is None, "a round finishes before all starts have returned"
        hanging.cancel()
        (round,) = await _together(one)
        assert len(round.failed) == 1, "a member that has given up in its start does not count as failed"
        await one.leave()


async def an_exception_ends_a_join_and_repeats_a_later_round(maker: Maker) -> None:
    async def fail_once(_round: Any) -> None:
        handler.work = None
        raise ZeroDivisionError

    async with maker(1) as first, maker(2) as second:
        handler = Recorder(fail_once)
        assert await raised(first.service("raises", handler), ZeroDivisionError), "a join hides the exception"
        one = await first.service("raises", handler)
        handler.work = fail_once
        two = await second.service("raises", Recorder())
        await _together(one, two)
        assert handler.calls[-4:] == ["start", "stop", "start", "finish"], f"the calls were {handler.calls}"
        await asyncio.gather(one.leave(), two.leave())


async def the_slots_limit_the_members(maker: Maker) -> None:
    async with maker(1) as first, maker(2) as second, await first.service("slots", Recorder(), slots=1):
        assert await raised(second.service("slots", Recorder(), slots=1), ClusterError), "two members share one slot"


CHECKS: Final = (
    Check(each_change_is_a_round_with_stable_slots),
    Check(a_failed_member_keeps_its_slot_until_it_is_recovered),
    Check(a_barrier_gathers_the_data_of_all),
    Check(messages_belong_to_their_round),
    Check(a_handler_that_hangs_delays_only_its_own_service),
    Check(an_exception_ends_a_join_and_repeats_a_later_round),
    Check(the_slots_limit_the_members),
)
