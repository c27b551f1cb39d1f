"""The status of a local cluster. Every node is asked at its own socket, so it is shown also without a link to the
others. The processes and mounts are found on this machine."""

import asyncio
from collections.abc import Collection
from pathlib import Path
from typing import Any, NamedTuple

from corral.base.errors import ClusterError, NoAnswer
from corral.base.ids import NodeId
from corral.base.text import shell_word
from corral.config.schema import ClusterConfig
from corral.fuse import mounttable
from corral.fuse.mounting import is_dead
from corral.ipc.answers import NO_ANSWER, NO_LINK, NodeState, plain
from corral.ipc.condition import MountCondition, MountState
from corral.localcluster.layout import Layout
from corral.localcluster.mounts import Mounts
from corral.monitor.health import verdict_of
from corral.monitor.ownmounts import waiting_for
from corral.monitor.silent import unreachable
from corral.monitor.snapshot import NotKnown, Snapshot, snapshot_at
from corral.monitor.status import describe_waits, mounts_in, remedy_for


class LocalStatus(NamedTuple):
    """The status of a local cluster. `snapshot` has the view of a node in the best state, and is None if no node
    answers. `without_corrald` has the mounts of the nodes that do not run, or None where their state is not known."""

    snapshot: Snapshot | None
    document: dict[str, Any]
    without_corrald: dict[NodeId, tuple[MountCondition, ...] | None]


def local_status(layout: Layout, config: ClusterConfig, mounts: Mounts, running: Collection[NodeId]) -> LocalStatus:
    found = asyncio.run(_ask(layout, running))
    states: dict[NodeId, NodeState | NotKnown] = dict.fromkeys(sorted(config.node_ids), NotKnown(NO_LINK))
    for node, each in found.items():
        states[node] = each.here if isinstance(each, Snapshot) else each
    answered = [each for each in found.values() if isinstance(each, Snapshot)]
    best = max(answered, key=lambda each: (each.membership.active, each.membership.quorate), default=None)
    snapshot = None if best is None else Snapshot(best.asked, states, best.groups, best.permanent)
    if snapshot is not None:
        verdict = verdict_of(snapshot)
    elif running:
        verdict = unreachable(str(layout.node(min(running)).socket), NoAnswer("no node answers"), str(layout.root))
    else:
        verdict = unreachable("", "no node answers", str(layout.root))
    nodes = {str(node): _entry(layout, mounts, node, state, running=node in running) for node, state in states.items()}
    document = {"cluster": config.name, "directory": str(layout.root), "nodes": nodes, "health": plain(verdict)}
    stopped = {node: _mounts_left(layout, node) for node in states if node not in running}
    return LocalStatus(snapshot, document, stopped)


def _mounts_left(layout: Layout, node: NodeId) -> tuple[MountCondition, ...] | None:
    """Finds the mounts of a node without corrald in the table of mounts. Returns None if a process still serves one."""
    files = layout.node(node)
    root = files.root.resolve()
    found = {mount.mountpoint: mount for _, mount in waiting_for(str(files.socket))}
    for each in mounttable.mounts():
        if each.is_corral and Path(each.path).parent == root and each.path not in found:
            if not is_dead(each.path):
                return None
            found[each.path] = MountCondition(state=MountState.DEAD, mountpoint=each.path, device=each.source)
    return tuple(found.values())


async def _ask(layout: Layout, nodes: Collection[NodeId]) -> dict[NodeId, Snapshot | NotKnown]:
    async def ask(node: NodeId) -> Snapshot | NotKnown:
        try:
            return await snapshot_at(str(layout.node(node).socket), [node])
        except ClusterError as error:
            return NotKnown(NO_ANSWER, str(error))

    return dict(zip(nodes, await asyncio.gather(*map(ask, nodes)), strict=True))


def _entry(
    layout: Layout, mounts: Mounts, node: NodeId, state: NodeState | NotKnown, *, running: bool
) -> dict[str, Any]:
    mounted, served = mounts.is_mounted(node), mounts.is_served(node)
    entry: dict[str, Any] = {"running": running, "mounted": mounted and served, "dead_mount": mounted and not served}
    entry["waiting_mount"] = entry["dead_mount"] and mounts.is_waiting(node)
    remedy = ""
    if isinstance(state, NodeState):
        entry |= {**plain(state.membership), **describe_waits(state), "mounts": plain(mounts_in(state))}
        remedy = remedy_for(state.membership)
    elif running:
        entry["error"] = state.detail
    start = f"corral node start {node} --dir {shell_word(str(layout.root))}"
    if not running:
        remedy = f"start it with: {start}"
    elif entry["dead_mount"] and not entry["waiting_mount"]:
        remedy = f"mount it again with: {start}"
    return entry | {"remedy": remedy}
