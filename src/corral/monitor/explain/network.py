"""Explains a bad network: the present suspect, and the story of a host with a bad port.

The story comes from the event logs of the other nodes, because the bad host begins a new log each time it is left out.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from msgspec.structs import asdict, replace

from corral.base.causes import Label
from corral.base.ids import NodeId
from corral.base.packets import LOST, PASS
from corral.base.words import count
from corral.ipc import log
from corral.monitor.explain.choice import Target
from corral.monitor.explain.facts import WaitFacts
from corral.monitor.explain.mounts import Entry
from corral.monitor.linkchecks import common_node
from corral.monitor.remedies import STALL_REMEDY, failed_connections
from corral.monitor.snapshot import names_in
from corral.real.clock import local_time, timestamp

CALM_SECONDS: Final = 3600  # A story is over after so long without an event.
FIRST_SHOWN: Final = 8
LAST_SHOWN: Final = 12


class Happening(NamedTuple):
    wall_seconds: float
    code: str
    text: str


class Story(NamedTuple):
    node: NodeId
    seen_by: NodeId
    events: list[Happening]

    @property
    def weight(self) -> tuple[int, int]:
        """The kinds of events count first, because not every node has warned of the loss."""
        return len({each.code for each in self.events}), len(self.events)

    def lines(self, label: Label) -> Iterator[str]:
        yield f"what has happened to node {label(self.node)}, as node {label(self.seen_by)} saw it:"
        lines = [f"  {local_time(each.wall_seconds)}  {each.text}" for each in self.events]
        if (more := len(lines) - FIRST_SHOWN - LAST_SHOWN) > 1:
            lines[FIRST_SHOWN:-LAST_SHOWN] = [f"  ({more} more events, which `corral cman history` shows on that node)"]
        yield from lines

    def entry(self) -> Entry:
        events = [{"time": timestamp(each.wall_seconds), "code": each.code, "text": each.text} for each in self.events]
        return {"node": self.node, "seen_by": self.seen_by, "events": events}


def network_entries(facts: WaitFacts, target: Target, *, has_waits: bool) -> Iterator[Entry]:
    """Yields the steps for the suspect, and for the handshakes of the asked node that stall."""
    view = facts.memberships[facts.asked]
    suspect = view.suspect
    if suspect is not None and (target.text is None or target.node == suspect.node or has_waits):
        # Each member counts for itself, and the longest wait holds.
        same = [it for each in facts.memberships.values() if (it := each.suspect) and it.node == suspect.node]
        exclusions, wait = max(each.exclusions for each in same), max(each.wait_seconds for each in same)
        suspect = replace(suspect, exclusions=exclusions, wait_seconds=wait)
        text = f"{suspect.sentence(names_in(view).label)}; check its cable, its switch port and its MTU"
        yield {"kind": "network", "text": text, **asdict(suspect)}
    for node, cause in failed_connections(view).items():
        if cause.stalls and (target.text is None or target.node in (node, facts.asked)):
            text = f"there is no link to node {names_in(view).label(node)}: {cause.error}; {STALL_REMEDY}"
            yield {"kind": "link", "text": text, "node": node}


def stories(facts: WaitFacts, target: Target, now: float) -> Iterator[Story]:
    """Yields the story of the target if the logs point to that node. Without a target, it yields the story of each
    such node, unless it is over. Each story comes from the log of the node that has seen most of it."""
    logs = {node: [(it.wall_seconds, it.entry.event) for it in entries] for node, entries in facts.histories.items()}
    label = names_in(facts.memberships[facts.asked]).label
    for node in sorted(_blamed(logs)):
        told = [
            Story(node, other, _last_part(list(_about(node, logs[other], label)))) for other in logs if other != node
        ]
        story = max(told, key=lambda each: (*each.weight, each.seen_by == facts.asked), default=None)
        if story is None or not story.events:
            continue
        if target.node == node or (target.text is None and now < story.events[-1].wall_seconds + CALM_SECONDS):
            yield story


Log = list[tuple[float, log.LogEvent]]


def _blamed(logs: dict[NodeId, Log]) -> set[NodeId]:
    """Returns the former and present suspects, the nodes that have failed to join, and the node that all links with a
    warning have in common."""
    events = [(node, event) for node, entries in logs.items() for _, event in entries]
    blamed = {event.node for _, event in events if isinstance(event, log.NodeSuspected | log.JoinFailed)}
    pairs = [(node, event.node) for node, event in events if isinstance(event, log.PacketLoss | log.LargePackets)]
    return blamed | ({common_node(pairs)} - {0}) if pairs else blamed


def _last_part(events: list[Happening]) -> list[Happening]:
    calm = (at for at in range(1, len(events)) if events[at].wall_seconds > events[at - 1].wall_seconds + CALM_SECONDS)
    return events[max(calm, default=0) :]


def _about(node: NodeId, entries: Log, label: Label) -> Iterator[Happening]:
    is_member: bool | None = None
    is_suspect = False
    for at, event in entries:
        text = ""
        if isinstance(event, log.NewMembers) and event.quorate:
            was_member, is_member = is_member, node in event.nodes
            if was_member is not None and was_member != is_member:
                text = "it joins" if is_member else "the others go on without it"
        elif isinstance(event, log.NodeSuspected | log.NoSuspect):
            was_suspect, is_suspect = is_suspect, isinstance(event, log.NodeSuspected) and event.node == node
            if is_suspect or was_suspect:
                text = event.sentence(label) if is_suspect else "it is no longer suspected"
        elif getattr(event, "node", None) == node:
            text = _sentence(event, label)
        if text:
            yield Happening(at, event.code, text)


def _sentence(event: log.LogEvent, label: Label) -> str:
    """Returns the words for an event about the node of the story, or "" for one that the story does not need."""
    match event:
        case log.PacketLoss(link=link, state=state, loss=loss):
            losing = f"its link {link} loses {100 * (loss or 0):.1f} % of its packets"
            return {LOST: losing, PASS: f"its link {link} no longer loses packets"}.get(state, "")
        case log.LargePackets(link=link, state=state, size=size):
            dropping = f"its link {link} drops packets with {size} bytes of data"
            return {LOST: dropping, PASS: f"its link {link} carries large packets again"}.get(state, "")
        case log.LinkLost(reason=reason):
            return f"the link to it is down: {reason}"
        case log.JoinFailed():
            return f"it fails to join: {event.why(label)}"
        case log.ReturnDelayed(exclusions=exclusions, seconds=seconds):
            return f"it was left out {count(exclusions, 'time')}, so it waits up to {seconds:.0f} s before it joins"
        case log.FencingDone(how="agent", by=by, method=method):
            return f"it is fenced by node {label(by)}, with the method {method}"
        case log.FencingDone() | log.FencingFailed():
            return event.sentence(label)
    return ""
