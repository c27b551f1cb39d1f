"""Answers to the questions of operators and programs: plain dictionaries, so that every program prints the same facts
(docs/format/ipc.md)."""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, final

import msgspec

from corral.api.cman import LEVEL_NAMES
from corral.api.fence import HOW_NAMES, PROOF_NAMES, FenceStatus, NodeFenced
from corral.base.errors import ClusterError
from corral.base.limits import REASON_MAX
from corral.base.text import quoted
from corral.node.control import CHANGING
from corral.node.measuring import ANSWER_NS
from corral.node.names import NodeNames
from corral.node.supervisor import Local

if TYPE_CHECKING:
    from corral.node.node import Node

Arguments = dict[str, Any]
WAITING: Final = "waiting for "
DLM: Final = "dlm:"  # the names of lockspaces among the service groups
GFS: Final = "gfs:"  # those of filesystems
SENTENCES: Final = frozenset({"waits_for", "last_error", "storage", "why", "text"})  # keys of answers

log = logging.getLogger("corral.status")


@final
class Answers:
    def __init__(self, node: "Node") -> None:
        self._node = node
        self._table: Final[dict[str, Callable[[Arguments], Any]]] = {
            "cman.status": self._cman,
            "event.channels": self._event_channels,
            "fence.status": self._fence,
            "fence.ack": self._fence_ack,
            "fence.check": self._fence_check,
            "fence.node": self._fence_node,
            "group.members": self._group_members,
            "figures": self._figures,
            "groups": self._groups,
            "history": self._history,
            "leave": self._leave,
            "lock.deadlocks": self._deadlocks,
            "lock.explain": partial(self._inquire, "explain"),
            "lock.uses": partial(self._inquire, "uses"),
            "lock.waits": partial(self._inquire, "waits"),
            "file.uses": self._file_uses,
            "file.waits": partial(self._inquire, "file waits"),
            "timing": self._timing,
            "participants": self._participants,
            "paths": self._paths,
            "statistics": self._statistics,
        }

    async def __call__(self, what: str, arguments: Arguments) -> Any:
        answer = self._table.get(what)
        if answer is None:
            raise ClusterError(f"corrald does not know {what!r}; use the same version of both")
        names = self._node.names
        try:
            found = answer(arguments)
            return _explained(await found if isinstance(found, Coroutine) else found, names)
        except ClusterError as error:
            raise ClusterError(names.explain(str(error))) from None
        except Exception as error:
            if what in CHANGING:
                raise  # the state may be wrong now
            log.exception("a bug in the answer to the question %r", what)
            raise ClusterError(f"a bug in corral ({error!r}); the log of corrald has more") from None

    def _cman(self, _arguments: Arguments) -> Any:
        node = self._node
        view = node.view
        names = {entry.id: entry.name for entry in node.config.nodes}
        members = [] if view is None else list(view.nodes)
        up = set(node.agreement.links.engine.up)
        return {
            "cluster": node.config.name,
            "provider": node.config.cman.provider,
            "node": node.node,
            "incarnation": node.me.incarnation,
            "members": members,
            "quorate": bool(view is not None and view.quorate),
            "active": node.active,
            "epoch": 0 if view is None else view.id.epoch,
            "coordinator": 0 if view is None else view.id.coordinator,
            "lease": node.lease_until() > node.world.now(),
            "waits_for": self._waits_for(),
            "fence_setup": self._fence_setup(),
            "nodes": [
                {
                    "id": entry.id,
                    "name": names[entry.id],
                    "address": entry.address,
                    "member": entry.id in members,
                    "state": node.agreement.membership.state_of(entry.id),
                    "reported": node.agreement.links.states.get(entry.id, ""),
                    "link": "self" if entry.id == node.node else "up" if entry.id in up else "down",
                    "round_trip": node.agreement.links.engine.round_trip_ns(entry.id) / 1e9,
                    "why": "" if entry.id in up or entry.id == node.node else node.agreement.links.why_down(entry.id),
                }
                for entry in node.config.nodes
            ],
        }

    def summary(self) -> str:
        """The state of this node in one line, as `systemctl status` shows it."""
        waits = self._waits_for()
        return self._node.names.explain(f"waiting for {waits}") if waits else f"{self._node.view} is active"

    def _waits_for(self) -> str:
        """The cause for which this node waits, in one sentence; empty when everything runs."""
        node = self._node
        view = node.view
        trouble = node.agreement.links.trouble
        if trouble:
            return trouble
        if view is None:
            return "the first view: other configured nodes have not answered yet"
        if not view.quorate:
            if node.claim is not None and node.claim.running:
                return f"the vote of the other node: {node.fencing.status().waits_for.removeprefix(WAITING)}"
            present = len(view.members)
            needed = len(node.config.nodes) // 2 + 1
            if present >= needed:
                return "quorum: nodes that have just started, or lost their state, do not vote yet"
            return f"quorum: {present} of {len(node.config.nodes)} nodes are here, {needed} are needed"
        if not node.active:
            fence = node.fencing.status().waits_for
            if fence.startswith(WAITING):
                return fence.removeprefix(WAITING)  # each caller adds this prefix itself
            return f"a fence: {fence}" if fence else "every member to pass its lease guard"
        if node.lease_until() <= node.world.now():
            return f"the lease: {node.agreement.links.why_no_lease}"
        waiting = node.recovery.waiting_for()
        causes = [self._participant_waits(local) for local in node.supervisor.locals.values()]
        here = "; ".join(filter(None, causes))
        for group in sorted(waiting):
            nodes = ", ".join(str(n) for n in waiting[group])
            return f"{group} to recover on node {nodes}" + (
                f" ({here})" if node.node in waiting[group] and here else ""
            )
        return here

    def _fence(self, _arguments: Arguments) -> Any:
        status: FenceStatus = self._node.fencing.status()
        return {
            "round": status.round,
            "done": status.done,
            "waits_for": status.waits_for,
            "storage": self._node.fencing.storage_error,
            "fence_setup": self._fence_setup(),
            "victims": [
                {
                    "node": victim.victim.node,
                    "incarnation": victim.victim.incarnation,
                    "fencer": victim.fencer,
                    "method": victim.method,
                    "running": victim.running,
                    "failures": victim.failures,
                    "last_error": victim.last_error,
                    "waits_for": victim.waits_for,
                }
                for victim in status.victims
            ],
            "history": [_fenced(fact) for fact in status.history],
        }

    def _fence_setup(self) -> Any:
        """Whether fencing would work. `tables` compares the [fence] table of each member with that of this node."""
        node = self._node
        watch = node.fencing.watch
        return {
            "checked": watch.checked,
            "problems": [node.names.explain(problem) for problem in watch.problems],
            "tables": [{"node": n, "table": watch.table_of(n)} for n in (node.view.nodes if node.view else ())],
        }

    def _fence_ack(self, arguments: Arguments) -> Any:
        victim = arguments.get("node")
        operator = arguments.get("operator", "")
        if not isinstance(victim, int) or isinstance(victim, bool):
            raise ClusterError("fence ack needs the id of a node")
        if not isinstance(operator, str) or len(operator) > REASON_MAX:
            raise ClusterError(f"the operator's note has at most {REASON_MAX} characters")
        self._node.fencing.acknowledge(victim, operator or "acknowledged")
        return None

    def _fence_node(self, arguments: Arguments) -> Any:
        victim, reason = arguments.get("node"), arguments.get("reason", "")
        if not isinstance(victim, int) or isinstance(victim, bool):
            raise ClusterError("fence node needs the id of a node")
        if not isinstance(reason, str) or len(reason) > REASON_MAX:
            raise ClusterError(f"the reason has at most {REASON_MAX} characters")
        self._node.fence(victim, reason or "an operator asked for it")
        return None

    def _fence_check(self, _arguments: Arguments) -> Any:
        return self._node.fencing.check()

    def _groups(self, _arguments: Arguments) -> Any:
        recovery = self._node.recovery
        return [
            {
                "name": group.name,
                "level": LEVEL_NAMES[group.level],
                "number": group.number,
                "round": recovery.rounds[group.name].id if group.name in recovery.rounds else 0,
                "members": [
                    {
                        "member": str(entry.member),
                        "incarnation": entry.member.incarnation,
                        "slot": entry.slot,
                        "pid": entry.process.pid,
                    }
                    for entry in group.members
                ],
                "failed": [str(entry.member) for entry in group.failed()],
            }
            for group in (recovery.groups[name] for name in sorted(recovery.groups))
        ]

    def _group_members(self, arguments: Arguments) -> Any:
        """Process groups: all with their numbers of members, or one with the list of its members."""
        wanted = arguments.get("group")
        engine = self._node.groups.engine
        groups = engine.delivery.groups
        if wanted is None:
            return {"groups": [{"group": name, "members": len(groups[name].rows)} for name in sorted(groups)]}
        if not isinstance(wanted, str) or wanted not in groups:
            raise ClusterError(f"no program is in a group {quoted(wanted)}; `corral group members` lists the groups")
        members = groups[wanted].members()
        listed = [{"node": m.node, "incarnation": m.incarnation, "number": m.number, "pid": m.pid} for m in members]
        return {"groups": [{"group": wanted, "members": len(members), "list": listed}]}

    def _event_channels(self, _arguments: Arguments) -> Any:
        engine, now = self._node.events.engine, self._node.world.now()
        return [
            {
                "channel": name,
                "last": channel.last,
                "retained": len(channel.retained.present(now)),
                "subscribers": engine.subscribers(name),
            }
            for name, channel in sorted(engine.channels.items())
        ]

    def _participants(self, _arguments: Arguments) -> Any:
        return [
            {
                "member": str(local.member),
                "pid": local.process.pid,
                "purpose": local.purpose,
                "groups": sorted(local.groups),
                "dying": local.dying,
                "waits_for": self._participant_waits(local),
            }
            for _, local in sorted(self._node.supervisor.locals.items())
        ]

    def _participant_waits(self, local: Local) -> str:
        """The cause for which this participant waits; empty if it does not."""
        return local.waits_for() or self._node.recovery.joins_waiting().get(local.member, "")

    async def _figures(self, _arguments: Arguments) -> Any:
        return await self._node.measuring.figures()

    def _history(self, arguments: Arguments) -> Any:
        since = arguments.get("since", 0)
        if not isinstance(since, int) or isinstance(since, bool):
            raise ClusterError("history needs a time in nanoseconds since boot")
        return [list(entry) for entry in self._node.event_log.since(since)]

    def _leave(self, _arguments: Arguments) -> Any:
        self._node.world.spawn(self._node.leave(), "leave the cluster")
        return None

    async def _deadlocks(self, _arguments: Arguments) -> Any:
        """Those that processes of this node are in."""
        found: set[str] = set()
        for local in list(self._node.supervisor.locals.values()):
            for group in sorted(local.groups):
                if local.answers and not local.dying and group.startswith(DLM):
                    with suppress(ClusterError):  # the others still answer
                        found.update(await self._node.control.inquiries.ask(local, group, "deadlocks", {}))
        return [{"text": text} for text in sorted(found)]

    async def _inquire(self, what: str, arguments: Arguments) -> Any:
        """A question to a process of this node that takes part in the service group `group`."""
        asked = dict(arguments)
        group = asked.pop("group", None)
        for _, local in sorted(self._node.supervisor.locals.items()):
            if local.answers and not local.dying and isinstance(group, str) and group in local.groups:
                return await self._node.control.inquiries.ask(local, group, what, asked)
        raise ClusterError(f"no process of this node can answer for {quoted(group)}; ask on a node that uses it")

    async def _file_uses(self, arguments: Arguments) -> Any:
        """One entry for each mount of this node. `files` is None if it does not answer in time, or is too old."""

        async def ask(local: Local, group: str) -> dict[str, Any]:
            files = None
            with suppress(ClusterError):
                files = await self._node.control.inquiries.ask(local, group, "file uses", arguments, ANSWER_NS)
            return {"filesystem": group.removeprefix(GFS), "pid": local.process.pid, "files": files}

        locals_ = [local for _, local in sorted(self._node.supervisor.locals.items()) if not local.dying]
        asked = [(local, group) for local in locals_ for group in sorted(local.groups) if group.startswith(GFS)]
        return await asyncio.gather(*(ask(local, group) for local, group in asked if local.answers))

    def _timing(self, _arguments: Arguments) -> Any:
        return [
            {"name": name, "seconds": length / 1e9, "meaning": meaning}
            for name, length, meaning in self._node.timing.table()
        ]

    def _paths(self, _arguments: Arguments) -> Any:
        """The settings that a participant needs before it attaches."""
        node = self._node
        return {
            "node": node.node,
            "participants": node.paths.participants,
            "certificates": node.paths.certificates,
            "one_host": _is_one_host({entry.host for entry in node.config.nodes}),
            "poll": node.config.polls,
        }

    def _statistics(self, _arguments: Arguments) -> Any:
        node = self._node
        return {
            "comm": msgspec.to_builtins(node.comm.statistics()),
            "lapses": node.lapses,
            "lease_seconds": max(0, node.lease_until() - node.world.now()) / 1e9,
            "views": node.views,
            "recovery": node.recovery_times.statistics(),
            "fenced": node.fencing.fenced_count,
            "fence_failures": node.fencing.failures,
            "loop": node.loop_statistics(),
            "evictions": node.supervisor.evictions,
            "callers_refused": node.control.refused,
            "dropped": {
                "heartbeat": node.agreement.links.engine.dropped,
                "undecodable": node.agreement.dropped + node.agreement.links.undecodable,
                "recovery": node.recovery.dropped,
                "lift": node.recovery.dropped,  # the released name of the same number
                "fence": node.fencing.dropped,
                "group": node.groups.engine.dropped,
            },
        }


def _explained(answer: Any, names: NodeNames) -> Any:
    """Adds the names of nodes to the sentences in an answer."""
    if isinstance(answer, dict):
        return {
            key: names.explain(value) if key in SENTENCES and isinstance(value, str) else _explained(value, names)
            for key, value in answer.items()
        }
    return [_explained(each, names) for each in answer] if isinstance(answer, list) else answer


def _is_one_host(hosts: set[str]) -> bool:
    """Whether all nodes certainly share one kernel, and with it one page cache."""
    return len(hosts) == 1 or all(host.startswith("127.") or host in ("localhost", "[::1]") for host in hosts)


def _fenced(fact: NodeFenced) -> dict[str, Any]:
    return {
        "node": fact.victim.node,
        "incarnation": fact.victim.incarnation,
        "how": HOW_NAMES[fact.how],
        "proof": PROOF_NAMES[fact.proof],
        "method": fact.method,
        "agent": fact.agent,
        "by": fact.by,
        "seconds": fact.duration_ns / 1e9,
        "at": fact.wall_seconds,
        "text": fact.text,
    }
