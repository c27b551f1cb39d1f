"""The cause for which the fencing of each victim waits (`corral fence status`)."""

from typing import NamedTuple

from corral.api.fence import ANY_INCARNATION, VictimStatus
from corral.base import causes
from corral.base.ids import NodeId
from corral.base.time import FOREVER, Instant, to_seconds
from corral.fence.attempt import Attempt
from corral.fence.victim import Victim


class Timings(NamedTuple):
    """The time, this node and the order of turns. `order` is () between rounds."""

    now: Instant
    me: NodeId
    order: tuple[NodeId, ...]


def describe(victim: Victim, attempt: Attempt | None, timings: Timings) -> VictimStatus:
    return VictimStatus(
        victim=victim.incarnation,
        fencer=_fencer(victim, timings),
        turn=victim.turn,
        method=attempt.method if attempt is not None else victim.remote,
        running=attempt is not None or victim.remote != "",
        failures=victim.failures,
        last_error=victim.last_error,
        waits_for=cause_of(victim, attempt, timings).sentence(),
    )


def cause_of(victim: Victim, attempt: Attempt | None, timings: Timings) -> causes.FenceCause:
    node, fencer = victim.node, _fencer(victim, timings)
    if attempt is not None:
        return causes.FenceAgent(node, attempt.method, attempt.agents, to_seconds(timings.now - attempt.started))
    if not timings.order:
        return causes.FenceSuspended(node)
    if victim.remote:
        return causes.FenceElsewhere(node, fencer, victim.remote)
    if victim.waits_delay and victim.not_before >= FOREVER:
        return causes.AbsentNode(node)
    if timings.now < victim.not_before:
        left = to_seconds(victim.not_before - timings.now)
        if victim.waits_delay:
            return causes.FenceDelay(node, victim.incarnation.incarnation != ANY_INCARNATION, left)
        if victim.operator:
            return causes.FenceOperator(node)
        return causes.FenceRetry(node, victim.last_error, left)
    return causes.FenceDevice(node) if fencer == timings.me else causes.FenceElsewhere(node, fencer, "")


def _fencer(victim: Victim, timings: Timings) -> NodeId:
    return timings.order[victim.turn % len(timings.order)] if timings.order else 0
