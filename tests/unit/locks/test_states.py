"""Suspended, lapsed, lost: the effect of each state on held locks and on requests."""

import asyncio
import threading
from functools import partial

import pytest

from corral.api.dlm import EX, NL, PR, LockWaits, Request, SpaceState
from corral.base.errors import Busy, LockLost, TimedOut, WouldBlock
from corral.base.time import FOREVER, SECOND
from corral.dlm.events import Stop
from corral.locks import watching
from corral.locks.watching import Watching
from tests.support.plants.beside import caught_by
from tests.unit.dlm.spaces import WAY, Rig, simulated


async def watched(space, events):
    async for event in space.watch():
        events.append(event)


def states(events):
    return [event.state for event in events if isinstance(event, SpaceState)]


def test_while_a_round_runs_bodies_continue_kept_locks_are_taken_again_and_requests_wait():
    async def body(world):
        rig = Rig(world, 2)
        await rig.recover()
        space, events = rig.space(1), []
        watching_it = asyncio.ensure_future(watched(space, events))
        async with space.lock("kept", EX, keep=True) as kept:
            token = kept.token
        held = await space.lock("held", EX)
        round = asyncio.ensure_future(rig.recover(stopped_ns=3 * SECOND))
        await asyncio.sleep(0.1)
        assert space.state.state == "suspended"
        assert held.valid
        async with space.lock("kept", EX, keep=True) as again:
            assert (again is kept, again.token) == (True, token)
        with pytest.raises(TimedOut):
            await space.lock("new", EX, timeout=0.5)
        unwilling = asyncio.ensure_future(space.lock("new", EX, wait=False)._acquire())
        leaving = asyncio.ensure_future(held.unlock())
        lowering = asyncio.ensure_future(kept.convert(PR))
        await asyncio.sleep(1)
        assert not unwilling.done()
        assert not leaving.done()
        assert not lowering.done()
        await round
        for task in (unwilling, leaving, lowering):
            await asyncio.wait_for(task, 1)
        assert kept.mode == PR
        assert states(events) == ["running", "suspended", "running"]
        await (await unwilling).unlock()
        await space.close()
        await watching_it
        assert states(events)[-1] == "lost"
        await asyncio.sleep(4 * WAY / 1e9)
        assert rig.empty()

    simulated(body)


def test_a_lapsed_lease_is_reported_and_no_kept_lock_is_taken_again():
    async def body(world):
        rig = Rig(world, 1)
        await rig.recover()
        native, space, events = rig.native(1), rig.space(1), []
        native.until = world.now() + SECOND
        watching_it = asyncio.ensure_future(watched(space, events))
        async with space.lock("kept", EX, keep=True) as kept:
            token = kept.token
        held = await space.lock("held", EX)
        await asyncio.sleep(0.9)
        assert (held.valid, states(events)) == (True, ["running"])
        await asyncio.sleep(0.2)
        assert (held.valid, states(events)) == (False, ["running", "lapsed"])
        with pytest.raises(TimedOut):
            await space.lock("kept", EX, keep=True, timeout=0.5)
        assert held.mode == EX  # it is not lost yet
        native.until = world.now() + 100 * SECOND
        native.feed()
        await asyncio.sleep(0.1)
        assert (held.valid, states(events)) == (True, ["running", "lapsed", "running"])
        async with space.lock("kept", EX, keep=True) as again:
            assert (again is kept, again.token) == (True, token)
        native.until = 0
        native.lose("this node was cut off")
        await watching_it
        assert events[-1] == SpaceState("lost", "this node was cut off")
        assert space.state == events[-1]

    simulated(body)


def test_without_a_watcher_no_timer_runs():
    async def body(world):
        rig = Rig(world, 1)
        await rig.recover()
        rig.native(1).until = world.now() + SECOND
        space = rig.space(1)
        assert space._watching._timer is None
        it = space.watch()
        await anext(it)
        assert space._watching._timer is not None
        await it.aclose()
        await asyncio.sleep(2)
        assert space._watching._timer is None

    simulated(body)


def test_a_watcher_that_does_not_read_receives_an_error(monkeypatch):
    monkeypatch.setattr(watching, "EVENTS_MAX", 4)

    async def body(world):
        rig = Rig(world, 1)
        await rig.recover()
        it = rig.space(1).watch()
        await anext(it)
        for _ in range(4):
            rig.native(1).suspend(True)
            rig.native(1).suspend(False)

        async def read_on():
            return [event async for event in it]

        with pytest.raises(Busy, match="events behind"):
            await read_on()

    simulated(body)


def test_a_wait_of_five_seconds_is_reported_with_its_blockers():
    async def body(world):
        rig = Rig(world, 2)
        await rig.recover()
        events = []
        watching_it = asyncio.ensure_future(watched(rig.space(1), events))
        held = await rig.space(2).lock("x", EX)
        for request in (rig.space(1).lock("x", PR)._acquire(), rig.space(1).lock("y", PR)._acquire()):
            waiting = asyncio.ensure_future(request)
            await asyncio.sleep(6)
            if not waiting.done():
                ((wait),) = [event for event in events if isinstance(event, LockWaits)]
                assert (wait.resource, wait.mode) == (b"x", PR)
                assert 5 * SECOND <= wait.waited_ns < 6 * SECOND
                assert [(lock.member.node, lock.granted) for lock in wait.blockers] == [(2, EX)]
                await asyncio.sleep(60)
                await held.unlock()
            await (await asyncio.wait_for(waiting, 1)).unlock()
        assert len(events) == 2  # the state, and the one wait
        watching_it.cancel()

    simulated(body)


def test_every_method_of_a_lost_lock_raises_and_kept_locks_need_a_new_grant():
    async def body(world):
        rig = Rig(world, 1)
        await rig.recover()
        space = rig.space(1)
        async with space.lock("kept", EX, keep=True) as kept:
            pass
        held = await space.lock("held", EX)
        inner_ended = []

        async def nested():
            async with space.lock("a", EX):
                try:
                    async with space.lock("b", EX):
                        await asyncio.sleep(3600)
                finally:
                    inner_ended.append(True)

        async def quick():
            async with space.lock("c", EX):
                await started.wait()  # so that it ends in the same turn as the loss

        async def stubborn():
            async with space.lock("d", EX):
                try:
                    await asyncio.sleep(3600)
                except asyncio.CancelledError:
                    return "swallowed"

        started = asyncio.Event()
        tasks = [asyncio.ensure_future(each()) for each in (nested, quick, stubborn)]
        await asyncio.sleep(0.1)
        rig.native(1).lose("evicted")
        started.set()
        for task in tasks:
            with pytest.raises(LockLost, match="evicted"):
                await asyncio.wait_for(task, 1)
            assert not task.cancelling()
        assert inner_ended == [True]
        assert not held.valid
        for ask in (held.convert(NL), held.unlock(), kept.convert(NL)):
            with pytest.raises(LockLost, match="evicted"):
                await ask
        with pytest.raises(LockLost):
            async with space.lock("kept", EX, keep=True):
                pass

    simulated(body)


def test_a_body_that_is_cancelled_and_lost_at_once_ends_with_the_cancellation():
    async def body(world):
        for swallows in (False, True):
            rig = Rig(world, 1)
            await rig.recover()
            go = asyncio.Event()

            async def holder(rig=rig, go=go, swallows=swallows):
                async with rig.space(1).lock("a", EX):
                    if swallows:
                        await go.wait()
                    else:
                        await asyncio.sleep(3600)

            task = asyncio.ensure_future(holder())
            await asyncio.sleep(0.1)
            go.set()
            rig.native(1).lose("evicted")
            await asyncio.sleep(0) if not swallows else None
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await asyncio.wait_for(task, 1)

    simulated(body)


def test_a_call_from_another_thread_is_refused_and_changes_nothing():
    async def body(world):
        rig = Rig(world, 1)
        await rig.recover()
        space = rig.space(1)
        async with space.lock("kept", EX, keep=True):
            pass
        held = await space.lock("x", PR)
        refused = []

        def elsewhere():
            async def main():
                calls = (
                    lambda: space.submit([Request("lock", b"y", EX)], lambda *_: None),
                    lambda: space.lock("y", EX)._acquire(),
                    lambda: space.lock("kept", EX, keep=True).__aenter__(),
                    lambda: held.convert(EX),
                    lambda: held.unlock(),
                    lambda: held.unlock_nowait(),
                    lambda: space.release(2),
                    lambda: space.close(),
                    lambda: space.watch(),
                )
                for call in calls:
                    try:
                        result = call()
                        if asyncio.iscoroutine(result):
                            await result
                    except RuntimeError as error:
                        refused.append(str(error))

            loop = asyncio.new_event_loop()
            loop.run_until_complete(main())
            loop.close()

        thread = threading.Thread(target=elsewhere)
        thread.start()
        thread.join()
        assert len(refused) == 9
        assert all("corral.sync" in sentence for sentence in refused)
        assert sorted(rig.granted(1, b"x")) == [PR]
        assert rig.granted(1, b"y") == []
        await held.unlock()

    simulated(body)


def test_an_idle_kept_lock_refuses_only_the_first_try_of_another_program():
    async def body(world):
        rig = Rig(world, 2)
        await rig.recover()
        for mode in (PR, EX):
            async with rig.space(1).lock("x", mode, keep=True) as kept:
                pass
            held = await rig.space(2).lock("x", PR if mode == PR else NL)
            with pytest.raises(WouldBlock):
                await held.convert(EX, wait=False)
            await asyncio.sleep(0.1)
            assert not kept.kept
            await held.convert(EX, wait=False)
            await held.unlock()

            async with rig.space(1).lock("x", mode, keep=True) as kept:
                with pytest.raises(WouldBlock):
                    await rig.space(2).lock("x", EX, wait=False)
                await asyncio.sleep(0.1)
                assert kept.valid  # it is in use
            await (await rig.space(2).lock("x", EX, wait=False, timeout=1)).unlock()

    simulated(body)


def test_a_kept_lock_is_released_when_its_lockspace_closes_and_the_value_stays_valid():
    async def body(world):
        rig = Rig(world, 2)
        await rig.recover()
        await rig.space(2).lock(b"v", NL)
        async with rig.space(1).lock(b"v", EX, keep=True) as held:
            await held.convert(EX, value=b"one")
        await rig.space(1).close()
        found = await rig.space(2).lock(b"v", EX, timeout=1)
        assert (found.value.rstrip(b"\0"), found.value_valid) == (b"one", True)

    simulated(body)


@pytest.mark.parametrize("lapses", [False, True], ids=["suspended", "lapsed"])
@pytest.mark.parametrize("master", [1, 2])
def test_a_conversion_waits_no_longer_than_its_timeout_whatever_the_lockspace_does(master, lapses):
    async def body(world):
        rig = Rig(world, 2)
        await rig.recover()
        native, began = rig.native(1), world.now()
        await rig.space(master).lock("x", NL)
        other = await rig.space(2).lock("x", PR)
        held = await rig.space(1).lock("x", PR)
        converting = asyncio.ensure_future(held.convert(EX, timeout=1))
        await asyncio.sleep(0.1)
        if lapses:
            native.until = world.now()
            native.feed()
        else:
            native.feed(Stop())
        with pytest.raises(TimedOut):
            await converting
        assert world.now() - began < 2 * SECOND
        assert held.mode == PR
        if lapses:
            native.until = FOREVER
            native.feed()
        else:
            await rig.recover()
        await other.unlock()
        await held.convert(EX, timeout=1)

    simulated(body)


@pytest.mark.parametrize("stops", [False, True], ids=["no round", "a round"])
def test_a_request_waits_no_longer_than_its_timeout_although_its_master_is_dead(stops):
    async def body(world):
        rig = Rig(world, 2)
        await rig.recover()
        held, dead = await rig.space(2).lock("x", PR), rig.native(2)
        feed, dead.feed = dead.feed, lambda *_: None
        began = world.now()
        asking = asyncio.ensure_future(rig.space(1).lock("x", EX, timeout=1)._acquire())
        await asyncio.sleep(1.1)  # by now the master has been asked to cancel the request
        if stops:
            rig.native(1).feed(Stop())
        with pytest.raises(TimedOut):
            await asyncio.wait_for(asking, 10)
        assert world.now() - began < 2 * SECOND
        dead.feed = feed
        await rig.recover()
        await held.unlock()
        await asyncio.sleep(0.1)
        assert rig.empty()

    simulated(body)


# --- grants that arrive late: this process stalled while its lease ran out --------------------------------------------


async def granted_late(world, op):
    """A body that begins with a grant, and a task that waits in front of it with a lease that has lapsed."""
    rig = Rig(world, 2)
    await rig.recover()
    native, entered = rig.native(1), []
    other = await rig.space(2).lock("x", PR)
    held = await rig.space(1).lock("x", PR) if op == "convert" else None

    async def work():
        if held is not None:
            await held.convert(EX, timeout=2)
            entered.append(held.valid)
        else:
            async with rig.space(1).lock("x", EX, timeout=2) as fresh:
                entered.append(fresh.valid)

    def lapse():
        native.until = world.now()

    working = asyncio.ensure_future(work())
    await asyncio.sleep(0.1)
    native.moment = lapse
    await other.unlock()
    await asyncio.sleep(0.1)
    native.moment = lambda: None
    assert not working.done()
    return rig, working, entered


@pytest.mark.parametrize("op", ["lock", "convert"])
def test_no_body_begins_with_a_grant_whose_lease_has_lapsed(op):
    async def body(world):
        rig, working, entered = await granted_late(world, op)
        rig.native(1).until = FOREVER
        await asyncio.wait_for(working, 1)
        assert entered == [True]

    simulated(body)


@pytest.mark.parametrize("op", ["lock", "convert"])
def test_a_grant_whose_lockspace_is_lost_begins_no_body(op):
    async def body(world):
        rig, working, entered = await granted_late(world, op)
        rig.native(1).lose("the lock service has ended")
        with pytest.raises(LockLost, match="the lock service has ended"):
            await working
        assert not entered

    simulated(body)


@pytest.mark.parametrize("cancelled", [False, True])
@pytest.mark.parametrize(("op", "left"), [("lock", []), ("convert", [PR])])
def test_a_grant_whose_lease_stays_lapsed_is_given_back(op, left, cancelled):
    async def body(world):
        rig, working, entered = await granted_late(world, op)
        if cancelled:
            working.cancel()
        with pytest.raises(asyncio.CancelledError if cancelled else TimedOut):
            await asyncio.wait_for(working, 3)
        rig.native(1).until = FOREVER
        rig.native(1).feed()
        await asyncio.sleep(0.1)
        assert rig.granted(1, b"x") == left
        assert not entered

    simulated(body)


# --- planted bugs -----------------------------------------------------------------------------------------------------


@caught_by("DLM-11", partial(test_no_body_begins_with_a_grant_whose_lease_has_lapsed, "lock"))
def test_plant_a_grant_is_good_whenever_it_arrives(patch: pytest.MonkeyPatch) -> None:
    async def wait_lease(_self: Watching, _until: int, _what: str) -> None:
        return

    patch.setattr(Watching, "wait_lease", wait_lease)
