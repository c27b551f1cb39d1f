"""Bugs planted into the fence engine: the method that each replaces, and the invariant that must name it."""

from collections.abc import Callable
from typing import Any

from corral.fence.engine import FenceEngine
from corral.fence.events import AttemptDone
from corral.fence.wire import TurnFailed
from tests.support.engines import fence_cluster

original_done = FenceEngine._attempt_done
original_send = FenceEngine._broadcast
original_start = FenceEngine._start
original_waiting = FenceEngine._waiting_victims


def failure_is_success(engine: Any, now: int, event: AttemptDone) -> None:
    original_done(engine, now, event._replace(ok=True) if "timed out" in event.text else event)


def any_rejoin_is_clean(engine: Any, victim: Any) -> bool:
    member = engine._members.get(victim.node)
    return member is not None and member.incarnation > victim.incarnation


def done_without_waiting(engine: Any) -> None:
    if not engine._done:
        engine._done = True
        engine._out.emit.append(fence_cluster.RoundDone(engine._round.id))


def no_turn_is_passed(engine: Any, message: Any) -> None:
    if not isinstance(message, TurnFailed):
        original_send(engine, message)


def every_member_is_first(engine: Any, now: int, event: Any) -> None:
    original_start(engine, now, event)
    if event.round.id == engine._round.id:
        engine._order = (engine._me, *(node for node in engine._order if node != engine._me))


def what_comes_early_is_lost(engine: Any, now: int, peer: Any, message: Any) -> None:
    if engine._round is not None and message.round <= engine._round.id:
        original_receive(engine, now, peer, message)


original_receive = FenceEngine._receive


def agents_of_old_rounds_are_forgotten(engine: Any) -> None:
    original_stop(engine)
    for attempt in list(engine._attempts.values()):
        if attempt.abandoned:
            del engine._attempts[attempt.id]


original_stop = FenceEngine._stop


def no_startup_victims(engine: Any, event: Any) -> Any:
    return original_victims(engine, event._replace(startup=False))


original_victims = FenceEngine._round_victims


def whichever_incarnation_it_has(engine: Any, now: int, victim: Any, method: Any, action: str) -> None:
    member = engine._members.get(victim.node)
    if member is not None:
        victim = fence_cluster.NodeIncarnation(member.node, member.incarnation)
    original_run(engine, now, victim, method, action)


original_run = FenceEngine._run


def every_word_is_news(engine: Any, now: int, fact: Any, *, announce: bool) -> None:
    engine._ledger.forget(fact.victim)
    original_learn(engine, now, fact, announce=announce)


original_learn = FenceEngine._learn


def a_stopped_member_keeps_its_turn(engine: Any) -> None:
    pass


PLANTS: list[tuple[str, Callable[..., Any], str]] = [
    ("_attempt_done", failure_is_success, "FENCE-1"),
    ("_rejoined_clean", any_rejoin_is_clean, "FENCE-1"),
    ("_finish", done_without_waiting, "FENCE-1"),
    ("_round_victims", no_startup_victims, "FENCE-1"),
    ("_run", whichever_incarnation_it_has, "FENCE-2"),
    ("_broadcast", no_turn_is_passed, "FENCE-3"),
    ("_receive", what_comes_early_is_lost, "FENCE-3"),
    ("_stop", agents_of_old_rounds_are_forgotten, "FENCE-4"),
    ("_learn", every_word_is_news, "FENCE-6"),
    ("_start", every_member_is_first, "FENCE-7"),
    ("_give_up_turns", a_stopped_member_keeps_its_turn, "FENCE-31"),
]
