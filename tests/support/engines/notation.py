"""How the events and messages of the engines are written: in the scenarios, and in the story of a simulated seed.

1 in view 3.1 {1,2} quorate, 3 left       an event, after the node that reports it
2>4 Reached round=3                       a message from node 2 that arrives at node 4; scenarios omit the fields
lock 12@3 12.4 orders PR NOQUEUE          a request of client 12 on node 3 for its lock 12.4
"""

from collections import deque
from typing import Any

import corral.api.dlm as api
from corral.api.comm import PeerDown, PeerUp
from corral.api.dlm import MODE_NAMES, Request
from corral.api.fence import HOW_NAMES, FenceDeferred, FenceFailed, FenceStarted, NodeFenced
from corral.api.group import GroupChange
from corral.base.ids import MemberId
from corral.base.time import MILLISECOND
from corral.cman import events as cman
from corral.cman import recovery_events
from corral.comm.actions import Deliver, Rejected, Stuck
from corral.dlm.events import Blocked, Done, RoundDone
from corral.fence import events as fence
from tests.simulator.messages import brief, nodes_of, written

STORY_MAX = 100_000  # lines; a long seed of the engines has 10,000

STATUS = {
    0: "granted",
    api.ECANCEL: "cancelled",
    api.EUNLOCK: "unlocked",
    -2: "refused: no such lock",
    -11: "not granted: would block",
    -16: "refused: busy",
    -22: "refused: illegal",
    -35: "not granted: deadlock",
    -110: "not granted: timed out",
}
FLAGS = (
    *("NOQUEUE", "NOQUEUEBAST", "CONVDEADLK", "QUECVT", "ALTPR", "ALTCW", "VALBLK", "IVVALBLK", "PERSISTENT"),
    *("ORPHAN", "FORCEUNLOCK"),
)


class Story(deque[str]):
    """The newest events of a run, one line each, oldest first. Models write one only on request, because the text
    costs more than the run."""

    def __init__(self) -> None:
        super().__init__(maxlen=STORY_MAX)


def line(now: int, what: str) -> str:
    """One line of a story; `now` in nanoseconds since its begin, shown in milliseconds."""
    return f"{now / MILLISECOND:10.3f}  {what}"


def message(sender: object, receiver: object, sent: Any) -> str:
    return f"{sender}>{receiver} {written(sent)}"


# --- membership and recovery -----------------------------------------------------------------------------------------


def membership(event: Any) -> str:
    """An event of cman after its node; empty for one that has no line."""
    if isinstance(event, cman.StopServices):
        return f"stopped, promised {event.id}"
    if isinstance(event, cman.Installed):
        left = "".join(f", {member.node} left" for member in event.left)
        unclean = "".join(f", {member.node} unclean" for member in event.unclean)
        quorate = "quorate" if event.view.quorate else "inquorate"
        return f"in view {event.view.id} {nodes_of(event.view)} {quorate}{left}{unclean}"
    if isinstance(event, cman.Active):
        return f"declared {event.id} active"
    if isinstance(event, cman.Excluded):
        return f"excluded by view {event.view.id} {nodes_of(event.view)}, starts again"
    if isinstance(event, cman.Outdated):
        return "known already in this incarnation, starts again"
    if isinstance(event, cman.Left):
        return "left" if event.clean else "left, not cleanly"
    if isinstance(event, cman.CleanlyStopped):
        return "wrote its clean stop"
    return ""


def recovery(event: Any) -> str:
    """A decision of the recovery coordinator after its node."""
    if isinstance(event, recovery_events.StopAll):
        return "stops all groups"
    if isinstance(event, recovery_events.StartFence):
        return f"starts round {brief(event.round)}{' at startup' if event.startup else ''}"
    if isinstance(event, recovery_events.StartGroup):
        here = f" with {brief(event.local)} here" if event.local else ""
        return f"starts round {brief(event.round)}{here}"
    if isinstance(event, recovery_events.FinishGroup):
        return f"finishes round {event.round.id} of {event.group}"
    if isinstance(event, recovery_events.ViewActive):
        return f"declared {event.view.id} active"
    if isinstance(event, recovery_events.LocalLeft):
        return f"lets {event.member} leave {event.group}"
    if isinstance(event, recovery_events.LocalRefused):
        return f"refuses {event.member} in {event.group}: {event.reason}"
    if isinstance(event, recovery_events.EvictLocal):
        return f"evicts {event.member}: {event.reason}"
    return type(event).__name__


# --- fencing ---------------------------------------------------------------------------------------------------------


def fencing(event: Any) -> str:
    """An event of fencing after its node; empty for one that has no line."""
    if isinstance(event, fence.RunAttempt):
        devices = " then ".join(" with ".join(use.device for use in group) for group in event.groups)
        return f"runs {devices}: {event.action} {brief(event.victim)}"
    if isinstance(event, fence.CancelAttempt):
        return "stops its agent"
    if isinstance(event, NodeFenced):
        return f"knows {brief(event.victim)} fenced ({HOW_NAMES[event.how]})"
    if isinstance(event, FenceFailed):
        return f"failed to fence {brief(event.victim)} by {event.method or 'anything'}: {event.text}"
    if isinstance(event, FenceDeferred):
        return f"defers {brief(event.victim)} to {event.to}"
    if isinstance(event, fence.RoundDone):
        return f"is done with round {event.round}"
    if isinstance(event, fence.ExpelNode):
        return f"wants {brief(event.member)} out of the view: {event.reason}"
    if isinstance(event, fence.FenceRefused):
        return f"refuses: {event.text}"
    assert isinstance(event, FenceStarted), event
    return ""  # the line of RunAttempt is enough


# --- locks -----------------------------------------------------------------------------------------------------------


def request(client: int, node: MemberId, handle: int, asked: Request) -> str:
    """As the command of a scenario; the name of a lock consists of client and handle."""
    flags = "".join(f" {name}" for name in FLAGS if asked.flags & getattr(api, name))
    flags += f" timeout={asked.timeout_ns // MILLISECOND}" if asked.timeout_ns else ""
    flags += f" value={asked.value.hex()}" if asked.value else ""
    if asked.op == "lock":
        return f"lock {client}@{node.node} {client}.{handle} {asked.resource.decode()} {MODE_NAMES[asked.mode]}{flags}"
    if asked.op == "convert":
        return f"convert {client}.{handle} {MODE_NAMES[asked.mode]}{flags}"
    if asked.op == "purge":
        return f"purge {client}@{node.node} {asked.owner} {asked.lock}"
    if asked.op == "query":
        return f"query {client}@{node.node} {asked.resource.decode()}"
    return f"{asked.op} {client}.{handle}{flags}"


def outcome(event: Done, value: str, *, cancel: bool = False) -> str:
    """The answer to a request after the name of its lock; `value` as text."""
    completion = event.completion
    words = [STATUS[completion.status]]
    if cancel and completion.status == 0:
        words = ["under way"]
    elif completion.mode >= 0:
        words.append(MODE_NAMES[completion.mode])
        if completion.status == 0:
            words.append(f"token={completion.token >> 32}.{completion.token & 0xFFFFFFFF}")
    if value:
        words.append(f"value={value}")
    words += [flag for flag in ("DEMOTED", "VALNOTVALID", "ALTMODE") if completion.flags & getattr(api, flag)]
    return " ".join(words)


def locking(node: MemberId, event: Any) -> str:
    """An event of a lockspace on this node."""
    if isinstance(event, Done):
        return f"{event.client}.{event.handle} {outcome(event, event.completion.value.hex())}"
    if isinstance(event, Blocked):
        return f"{event.client}.{event.handle} blocks {MODE_NAMES[event.mode]}"
    if isinstance(event, RoundDone):
        return f"{node.node} done with round {event.round_id}"
    return f"{node.node} {type(event).__name__}"


# --- groups ----------------------------------------------------------------------------------------------------------


def group_change(change: GroupChange) -> str:
    """After the group and its node."""
    joined = "".join(f", {brief(member)} joined" for member in change.joined)
    left = "".join(f", {brief(member)} left ({reason})" for member, reason in change.left)
    kind = "transitional " if change.transitional else ""
    return f"has {kind}members {brief(change.members)} from {change.position} on{joined}{left}"


# --- sessions --------------------------------------------------------------------------------------------------------


def session(event: Any, delivered: str = "") -> str:
    """An event of comm after its member; `delivered` names the messages."""
    if isinstance(event, PeerUp):
        return f"has session {event.session} with {event.peer}.{event.peer.incarnation}"
    if isinstance(event, PeerDown):
        return f"lost session {event.session} with {event.peer}.{event.peer.incarnation}: {event.reason}"
    if isinstance(event, Deliver):
        return f"received {delivered} from {event.peer}.{event.peer.incarnation} for port {event.port}"
    if isinstance(event, Stuck):
        return f"avoids {event.address}"
    assert isinstance(event, Rejected), event
    return f"refused {event}"
