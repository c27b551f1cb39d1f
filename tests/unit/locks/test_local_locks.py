"""`lock()` as applications use it, with the local provider, in virtual time."""

import asyncio
import time
from itertools import count

import pytest

import corral
from corral.api.dlm import CR, EX, NL, PR, PW, Request
from corral.base.errors import Busy, ClusterError, Deadlock, LockLost, TimedOut, WouldBlock
from corral.base.time import SECOND
from corral.locks import space as locks
from corral.locks.local import LocalLocks
from tests.simulator.simulation import Simulation


def locally(body):
    """Runs `body(manager, world)` in a process of a simulated machine."""

    async def main(world):
        await body(LocalLocks(world), world)
        return 0

    with Simulation(1) as sim:
        process = sim.machine(1).start("app", main)

        async def wait():
            while process.alive:  # noqa: ASYNC110
                await asyncio.sleep(0.01)

        sim.run(wait())
        assert process.status == 0


def test_a_lock_excludes_hands_over_and_its_token_grows():
    async def body(manager, world):
        space = await manager.lockspace("orders")
        log = []

        async def worker(name):
            async with space.lock("invoice", EX) as held:
                log.append((name, held.mode, held.token))
                await asyncio.sleep(1)
                log.append((name, "leaves"))

        await asyncio.gather(worker("a"), worker("b"))
        (_, _, first), (_, _, second) = log[0], log[2]
        assert [entry[0] for entry in log] == ["a", "a", "b", "b"]
        assert second > first

    locally(body)


def test_a_lockspace_is_created_once_and_can_be_released_by_force():
    async def body(manager, world):
        space = await manager.lockspace("orders", exclusive=True)
        with pytest.raises(ClusterError, match="exists already"):
            await manager.lockspace("orders", exclusive=True)
        async with space.lock("kept", EX, keep=True):
            pass
        held = await space.lock("x", EX)
        for force in (0, 1):
            with pytest.raises(Busy):
                await space.release(force)
        await space.release(2)
        with pytest.raises(LockLost):
            await held.convert(NL)
        space = await manager.lockspace("orders", exclusive=True)
        async with space.lock("kept", EX, keep=True):
            pass
        await space.release()

    locally(body)


def test_the_value_travels_with_the_lock():
    async def body(manager, world):
        space = await manager.lockspace("orders")
        anchor = await space.lock("counter", NL)
        for expected in range(3):
            async with space.lock("counter", EX) as held:
                assert held.value_valid
                assert int.from_bytes(held.value, "big") == expected
                await held.unlock(value=(expected + 1).to_bytes(32, "big"))
        await anchor.convert(PR)
        assert int.from_bytes(anchor.value, "big") == 3

    locally(body)


def test_not_waiting_timeouts_and_deadlock_have_their_own_errors():
    async def body(manager, world):
        space = await manager.lockspace("orders")
        first = await space.lock("x", EX)
        with pytest.raises(WouldBlock):
            await space.lock("x", PR, wait=False)
        before = world.now()
        with pytest.raises(TimedOut):
            await space.lock("x", PR, timeout=2)
        assert world.now() - before == 2 * SECOND
        await first.convert(PR)
        second = await space.lock("x", PR)
        waiting = asyncio.ensure_future(first.convert(EX))
        await asyncio.sleep(0)
        with pytest.raises(Deadlock):
            await second.convert(EX)
        await second.unlock()
        await waiting
        assert first.mode == EX

    locally(body)


def test_cancelling_the_task_cancels_the_request_and_loses_no_grant():
    async def body(manager, world):
        space = await manager.lockspace("orders")
        holder = await space.lock("x", EX)
        waiting = asyncio.ensure_future(space.lock("x", EX)._acquire())
        await asyncio.sleep(1)
        waiting.cancel()
        await asyncio.gather(waiting, return_exceptions=True)
        granted = asyncio.ensure_future(space.lock("x", EX)._acquire())
        await asyncio.sleep(1)
        await holder.unlock()  # the grant is on its way when the task is cancelled
        granted.cancel()
        await asyncio.gather(granted, return_exceptions=True)
        async with asyncio.timeout(1):
            await space.lock("x", EX)

    locally(body)


def test_a_kept_lock_is_taken_again_with_its_token_until_another_client_requests_it():
    async def body(manager, world):
        space = await manager.lockspace("orders")
        async with space.lock("x", EX, keep=True) as held:
            token = held.token
        async with space.lock("x", EX, keep=True) as held:
            assert held.token == token
        async with space.lock("x", PR) as other:
            assert other.token > token
        async with space.lock("x", EX, keep=True) as held:
            assert held.token > token

    locally(body)


@pytest.mark.interpreted
def test_a_kept_lock_stays_kept_when_the_turn_that_its_task_yields_is_long():
    async def body(manager, world):
        space = await manager.lockspace("orders")
        async with space.lock("x", EX, keep=True) as held:
            token = held.token
        clock = count(world.now(), 2 * locks.TURN_NS)
        space.now = lambda: next(clock)
        async with space.lock("x", EX, keep=True) as held:
            assert held.token == token

    locally(body)


def test_a_kept_lock_is_not_taken_again_once_its_lease_has_lapsed():
    async def body(manager, world):
        space = await manager.lockspace("orders")
        async with space.lock("x", PR, keep=True) as held:
            token = held.token
        space.backend.lease_until = lambda: world.now()
        async with space.lock("x", PR, keep=True) as other:
            assert other is not held
            assert not other.valid
        space.backend.lease_until = lambda: world.now() + 1
        async with space.lock("x", PR, keep=True) as again:
            assert (again is held, again.token, again.valid) == (True, token, True)

    locally(body)


def test_a_kept_lock_has_one_user_at_a_time():
    async def body(manager, world):
        space = await manager.lockspace("orders")
        async with space.lock("x", PR, keep=True) as first:
            pass
        async with space.lock("x", PR, keep=True) as inner:
            assert inner is first
            async with space.lock("x", PR, keep=True) as other:
                assert other is not first
            assert (first.mode, other.mode) == (PR, -1)
        async with space.lock("x", PR, keep=True) as held:
            assert held is first

    locally(body)


def test_a_task_that_has_left_a_kept_lock_cannot_change_it_while_another_task_uses_it():
    async def body(manager, world):
        space = await manager.lockspace("orders")
        async with space.lock("x", EX, keep=True) as mine:
            pass

        async def use_in_a_body():
            async with space.lock("x", EX, keep=True):
                await asyncio.sleep(1)
                assert mine.mode == EX

        for _ in range(2):
            with mine:
                mine._check()  # this task uses it
            using = asyncio.ensure_future(use_in_a_body())
            await asyncio.sleep(0.5)
            for change in (mine.unlock(), mine.unlock(value=b"x"), mine.convert(NL)):
                with pytest.raises(ValueError, match="no longer held by this task"):
                    await change
            mine.unlock_nowait()
            await using
        assert mine.kept

    locally(body)


def test_a_kept_lock_stays_held_for_the_first_other_task_that_enters_it():
    """`with` alone shows that another task uses it: the task that took it is the only one that has had it before."""

    async def body(manager, world):
        space = await manager.lockspace("orders")
        async with space.lock("x", EX, keep=True) as held:
            pass

        async def use():
            with held:
                await asyncio.sleep(1)
                assert held.mode == EX

        using = asyncio.ensure_future(use())
        await asyncio.sleep(0.5)
        with pytest.raises(ValueError, match="no longer held by this task"):
            await held.unlock()
        held.unlock_nowait()
        await using
        assert held.kept

    locally(body)


def test_a_kept_lock_that_was_taken_by_hand_can_be_released_by_any_task():
    """Also by one that has used it before: a program may take it in one task and give it to another."""

    async def body(manager, world):
        space = await manager.lockspace("orders")
        async with space.lock("x", EX, keep=True):
            pass

        async def take():
            taken.set_result(await space.lock("x", EX, keep=True))
            await asyncio.sleep(1)

        taken = asyncio.get_running_loop().create_future()
        taking = asyncio.ensure_future(take())
        held = await taken
        held.unlock_nowait()
        assert held.mode == -1
        await taking

    locally(body)


def test_a_kept_lock_that_no_task_uses_can_be_changed_by_any_task():
    async def body(manager, world):
        space = await manager.lockspace("orders")

        async def use():
            async with space.lock("x", EX, keep=True) as held:
                return held

        for change in (lambda: mine.unlock(), lambda: mine.convert(PR)):
            async with space.lock("x", EX, keep=True) as mine:
                pass
            assert await asyncio.ensure_future(use()) is mine
            await change()
        assert mine.mode == PR

    locally(body)


def test_other_tasks_change_a_lock_for_its_user():
    """Programs do so by `asyncio.wait_for`, `gather` and in `on_block`."""

    async def body(manager, world):
        space = await manager.lockspace("orders")

        async def use():
            async with space.lock("x", EX, keep=True) as held:
                await asyncio.wait_for(held.convert(PW), 1)
                await asyncio.gather(held.convert(PR))
                await asyncio.ensure_future(held.convert(EX))

        for _ in range(2):
            await use()
            await asyncio.ensure_future(use())
        async with space.lock("x", EX, keep=True) as held:
            await asyncio.ensure_future(held.unlock())
            assert held.mode == -1
        async with space.lock("x", EX) as held:
            await asyncio.ensure_future(held.unlock())

        async with space.lock("x", EX, keep=True):
            pass
        await asyncio.ensure_future(use())
        for _ in range(2):
            held = await asyncio.wait_for(space.lock("x", EX, keep=True), 1)  # a task of its own takes it
            await held.convert(EX)
            await held.unlock()
            async with space.lock("x", EX, keep=True):
                pass

    locally(body)


def test_a_kept_lock_that_is_requested_while_in_use_is_released_when_its_body_ends():
    async def body(manager, world):
        space = await manager.lockspace("orders")
        async with space.lock("x", EX, keep=True):
            pass
        async with space.lock("x", EX, keep=True) as held:
            waiting = asyncio.ensure_future(space.lock("x", EX)._acquire())
            await asyncio.sleep(1)
            assert not waiting.done()
            assert held.mode == EX
        other = await waiting
        assert (held.mode, other.mode) == (-1, EX)

    locally(body)


def test_a_kept_lock_that_was_converted_is_kept_in_its_new_mode():
    async def body(manager, world):
        space = await manager.lockspace("orders")
        async with space.lock("x", EX, keep=True) as held:
            pass
        async with space.lock("x", EX, keep=True) as held:
            await held.convert(PR)
        async with space.lock("x", EX, keep=True) as other:
            assert other is not held
            assert held.mode == -1  # it blocked another request
        async with space.lock("y", EX, keep=True) as held:
            await held.unlock()
        async with space.lock("y", EX, keep=True) as other:
            assert other is not held

    locally(body)


@pytest.mark.interpreted
def test_the_number_of_kept_locks_is_limited(monkeypatch):
    monkeypatch.setattr(locks, "KEPT_MAX", 2)

    async def body(manager, world):
        space = await manager.lockspace("orders")
        kept = []
        for name in ("a", "b", "c", "d"):
            async with space.lock(name, EX, keep=True) as held:
                kept.append(held)
        assert [held.mode for held in kept] == [-1, -1, EX, EX]

    locally(body)


def test_with_takes_a_kept_lock_again_without_waiting():
    async def body(manager, world):
        space = await manager.lockspace("orders")
        async with space.lock("x", EX, keep=True) as held:
            token = held.token
            assert not held.kept
            with pytest.raises(WouldBlock, match="in use"), held:
                pytest.fail("it has one user at a time")
        for _ in range(3):
            assert held.kept
            with held as again:
                assert (again is held, held.token, held.valid, held.kept) == (True, token, True, False)
                with pytest.raises(WouldBlock, match="in use"), held:
                    pytest.fail("it has one user at a time")
        async with space.lock("x", PR):
            assert not held.kept
        with pytest.raises(WouldBlock, match="released"), held:
            pytest.fail("somebody else had it")

    locally(body)


def test_with_does_not_take_a_kept_lock_again_once_its_lease_has_lapsed():
    async def body(manager, world):
        space = await manager.lockspace("orders")
        async with space.lock("x", EX, keep=True) as held:
            pass
        space.backend.lease_until = lambda: world.now()
        assert not held.kept
        with pytest.raises(WouldBlock, match="lapsed"), held:
            pytest.fail("the lease has lapsed")
        space.backend.lease_until = lambda: world.now() + 1
        with held:
            space.backend.lost.set_result("evicted")
            space.backend.lease_until = lambda: 0
            with pytest.raises(WouldBlock, match="in use"), held:
                pytest.fail("it is in use")
        with pytest.raises(WouldBlock, match="lapsed"), held:
            pytest.fail("the loss is known by the lease before it is told")
        await asyncio.sleep(1)
        with pytest.raises(LockLost, match="evicted"), held:
            pytest.fail("it is lost")

    locally(body)


def test_the_loss_of_a_lock_taken_by_with_is_reported_when_its_body_ends():
    async def body(manager, world):
        space = await manager.lockspace("orders")
        async with space.lock("x", EX, keep=True) as held:
            pass

        async def use():
            with held:
                space.backend.lost.set_result("evicted")
                await asyncio.sleep(1)
                assert not held.valid

        with pytest.raises(LockLost, match="evicted"):
            await use()

    locally(body)


def test_a_kept_lock_requested_while_taken_by_with_is_released_when_its_body_ends():
    async def body(manager, world):
        space = await manager.lockspace("orders")
        async with space.lock("x", EX, keep=True) as held:
            pass
        with held:
            waiting = asyncio.ensure_future(space.lock("x", EX)._acquire())
            await asyncio.sleep(1)
            assert not waiting.done()
            assert held.mode == EX
        other = await waiting
        assert (held.mode, other.mode) == (-1, EX)

    locally(body)


def test_a_pending_lock_is_used_once():
    async def body(manager, world):
        space = await manager.lockspace("orders")
        for keep in (True, False):
            pending = space.lock("x", PR, keep=keep)
            async with pending:
                with pytest.raises(ValueError, match="awaited already"):
                    await pending
            with pytest.raises(ValueError, match="awaited already"):
                await pending.__aenter__()

    locally(body)


def test_a_holder_receives_the_modes_that_others_request():
    async def body(manager, world):
        space = await manager.lockspace("orders")
        wanted = []
        held = await space.lock("x", EX, on_block=wanted.append)
        reader = asyncio.ensure_future(space.lock("x", CR)._acquire())
        await asyncio.sleep(1)
        assert wanted == [CR]
        await held.unlock()
        await reader

    locally(body)


def test_a_lost_lockspace_cancels_bodies_and_refuses_later_calls():
    async def body(manager, world):
        space = await manager.lockspace("orders")
        waiting = None

        async def holder():
            async with space.lock("x", EX):
                await asyncio.sleep(3600)

        task = asyncio.ensure_future(holder())
        await asyncio.sleep(1)
        waiting = asyncio.ensure_future(space.lock("x", EX)._acquire())
        await asyncio.sleep(1)
        space.backend.lost.set_result("evicted")
        for lost in (task, waiting):
            with pytest.raises(LockLost, match="evicted"):
                await lost
        with pytest.raises(LockLost):
            await space.lock("y", EX)

    locally(body)


def test_a_cancellation_from_outside_is_not_mistaken_for_a_loss():
    async def body(manager, world):
        space = await manager.lockspace("orders")

        async def holder():
            async with space.lock("x", EX):
                await asyncio.sleep(3600)

        task = asyncio.ensure_future(holder())
        await asyncio.sleep(1)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        async with asyncio.timeout(1):
            await space.lock("x", EX)

    locally(body)


def test_submit_answers_every_request_once_and_never_before_it_returns():
    async def body(manager, world):
        space = await manager.lockspace("orders")
        answers = []
        requests = [Request("lock", b"x", EX), Request("lock", b"", EX), Request("convert", lock=99, mode=PR)]
        handles = space.submit(requests, lambda handle, completion: answers.append((handle, completion.status)))
        assert answers == []
        await asyncio.sleep(0.1)
        assert sorted(answers) == sorted([(handles[0], 0), (handles[1], -22), (99, -2)])

    locally(body)


def test_opening_a_lockspace_twice_is_the_same_one_and_sizes_must_agree():
    async def body(manager, world):
        space = await manager.lockspace("orders")
        assert await manager.lockspace("orders") is space
        with pytest.raises(ClusterError):
            await manager.lockspace("orders", value_size=64)
        await space.close()
        assert await manager.lockspace("orders", value_size=64) is not space

    locally(body)


def test_a_loop_that_takes_a_kept_lock_again_and_again_lets_others_have_it():
    """None of its steps waits, so without a pause the event loop would never run other tasks."""

    async def story():
        async with corral.local() as cluster:
            space = await cluster.lockspace("kept")
            async with space.lock("a", keep=True):
                pass
            other = asyncio.ensure_future(space.lock("a", EX, timeout=120)._acquire())
            other.add_done_callback(lambda done: done.result().unlock_nowait())
            end = time.monotonic() + 60
            while not other.done() and time.monotonic() < end:
                async with space.lock("a", keep=True):
                    pass
            assert other.done()

    asyncio.run(story())
