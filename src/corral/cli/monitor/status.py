"""The command `corral status` shows the members, mounts and waits of all nodes, and the verdict."""

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

import click
from msgspec.structs import replace

from corral.api.cman import FILESYSTEM_PREFIX
from corral.base.errors import ClusterError
from corral.base.ids import NodeId
from corral.base.words import count, yes
from corral.cli import nodenames
from corral.cli.nodenames import quorum_lines
from corral.cli.output import json_option, print_json, print_lines, print_table, tell
from corral.cli.target import (
    Target,
    pass_target,
)
from corral.ipc.answers import NodeState, plain
from corral.ipc.condition import MountCondition, MountState, lock_manager_in
from corral.monitor.health import verdict_of
from corral.monitor.snapshot import NotKnown, Snapshot, snapshot_at
from corral.monitor.status import describe_waits, mounts_in, remedy_for, wait_lines
from corral.monitor.top.text import size
from corral.real.installation import LocalNode
lazy from corral.cli.setup.local import existing
lazy from corral.localcluster.status import LocalStatus
lazy from corral.monitor.silent import waiting_lines

Mounted = dict[NodeId, tuple[MountCondition, ...] | None]


@click.command()
@json_option
@pass_target()
def status(target: Target, as_json: bool) -> None:
    """Show the state of the cluster. Lists the members, the mounts and waits of all nodes, and the failed checks of
    `corral health` with their next steps.

    Exit status 1 when there is no active view."""
    if target.local is None:
        _show(target.member(), as_json=as_json)
        return
    found = existing(target.local).survey()
    if as_json:
        print_json(found.document)
    else:
        _print_local(found)
    if found.snapshot is None or not found.snapshot.membership.active:
        raise SystemExit(1)


def _print_local(found: LocalStatus) -> None:
    document, snapshot = found.document, found.snapshot
    known = {} if snapshot is None else snapshot.known
    remarks = {} if snapshot is None else {node.id: node.remarks() for node in snapshot.membership.nodes}
    rows = []
    for number, entry in document["nodes"].items():
        mounted = "waiting" if entry["waiting_mount"] else "dead" if entry["dead_mount"] else yes(entry["mounted"])
        if (state := known.get(int(number))) is not None:
            view = state.membership
            cells = f"{view.epoch}.{view.coordinator}", ",".join(map(str, view.members)) or "-", yes(view.quorate)
            waiting = view.waits_for and f"waiting for {view.waits_for}"
            remark = "; ".join(filter(None, (*remarks.get(int(number), ()), waiting)))
            rows.append((number, "yes", *cells, yes(view.active), mounted, remark))
        elif entry["running"]:
            rows.append((number, "yes", "?", "?", "?", "?", mounted, f"not known: {entry['error']}"))
        else:
            rows.append((number, "no", "-", "-", "no", "no", mounted, "; ".join(remarks.get(int(number), ()))))
    print_table(
        f"cluster {document['cluster']} in {document['directory']}",
        ("node", "running", "view", "members", "quorate", "active", "mounted", ""),
        rows,
    )
    print_lines(
        *(f"node {number}: {entry['remedy']}" for number, entry in document["nodes"].items() if entry["remedy"])
    )
    for number in map(int, document["nodes"]):
        if number not in known:
            print_lines(*waiting_lines(str(LocalNode.of(document["directory"], number).socket)))
    if snapshot is not None:
        print_lines(*quorum_lines(snapshot.membership))
        reported = {node: mounts_in(state) for node, state in snapshot.nodes.items()}
        _print_details(snapshot, {**reported, **found.without_corrald})


def _show(socket: str, *, as_json: bool) -> None:
    """Exits with status 1 when this node is not in an active view."""
    try:
        snapshot = asyncio.run(snapshot_at(socket))
    except ClusterError:
        for line in waiting_lines(socket):
            tell(line)
        raise
    if as_json:
        print_json(_document(snapshot))
    else:
        _print_nodes(snapshot)
        _print_details(snapshot, {node: mounts_in(state) for node, state in snapshot.nodes.items()})
    if not snapshot.membership.active:
        raise SystemExit(1)


def _document(snapshot: Snapshot) -> dict[str, Any]:
    """The keys at the top describe the asked node, and each entry of `nodes` has the same facts of its node."""
    return {
        **plain(snapshot.membership),
        **describe_waits(snapshot.here),
        "nodes": [{**plain(node), **_reported(snapshot.nodes[node.id])} for node in snapshot.membership.nodes],
        "mounts": [
            {"path": each.mountpoint, "device": each.device, "served": each.served}
            for each in snapshot.here.condition.mounts
            if each.waiting or each.state not in (MountState.STARTING, MountState.MISSING, MountState.DETACHED)
        ],
        "remedy": remedy_for(snapshot.membership),
        "health": verdict_of(snapshot),
    }


def _reported(state: NodeState | NotKnown) -> dict[str, Any]:
    if isinstance(state, NotKnown):
        unknown = ("version", "waits_for", "mounts", "deadlocks", "disk_waits", "lock_waits")
        return {"not_known": state, **dict.fromkeys(unknown)}
    facts = {"version": state.version, "waits_for": state.membership.waits_for, "mounts": mounts_in(state)}
    return {"not_known": None, **facts, **describe_waits(state)}


def _print_nodes(snapshot: Snapshot) -> None:
    here = snapshot.membership
    rows = []
    for node in here.nodes:
        state = snapshot.nodes[node.id]
        if isinstance(state, NotKnown):
            remark = f"not known: {node.why}" if node.why else str(state)
        elif node.id != here.node and state.membership.waits_for:
            remark = f"waiting for {state.membership.waits_for}"
        else:
            remark = node.why
        rows.append((node.id, node.name, yes(node.member), node.link, nodenames.remark_on(node, remark)))
    print_table(nodenames.summary(here), ("node", "name", "member", "link", ""), rows)
    print_lines(*nodenames.quorum_lines(here))
    if here.waits_for:
        print_lines(f"waiting for {here.waits_for}")
    if remedy := remedy_for(here):
        print_lines(f"what to do: {remedy}")


def _print_details(snapshot: Snapshot, mounted: Mounted) -> None:
    """Prints the mounts, the waits and the verdict. In `mounted`, None stands for mounts that are not known."""
    names = snapshot.names
    rows: list[tuple[str, ...]] = []
    for node, found in mounted.items():
        if found is None:
            rows.append((names.label(node), "not known", "", "", ""))
        for each in found or ():
            state = f"{each.state} (ro)" if each.read_only and each.served else each.shown_state
            state += " (discard)" if each.served and "discard" in each.options.split(",") else ""
            state += f" ({name})" if (name := lock_manager_in(each.options)) else ""
            state += f" ({each.freeze.state})" if each.freeze else ""
            state += f" (keeps locks of node {', '.join(map(str, each.kept_for))})" if each.kept_for else ""
            rows.append((names.label(node), state, _space(each), each.mountpoint, each.device))
    if any(mounted.values()) or any(group.name.startswith(FILESYSTEM_PREFIX) for group in snapshot.groups):
        print_lines("")
        print_table("", ("node", "mount", "free", "mountpoint", "device"), rows)
    print_lines(*_deletion_lines(names.label, mounted))
    if waits := wait_lines(snapshot):
        print_lines("", *waits)
    print_lines("", *replace(verdict_of(snapshot), trims=(), scrubs=()).lines())  # `corral health` has these notes.


def _deletion_lines(label: Callable[[NodeId], str], mounted: Mounted) -> Iterator[str]:
    for node, found in mounted.items():
        for each in found or ():
            if each.deletions is not None and each.deletions.files:
                files, most = count(each.deletions.files, "removed file"), size(each.deletions.bytes_max)
                yield f"node {label(node)} is still freeing {files} in {each.mountpoint}; up to {most} will become free"


def _space(mount: MountCondition) -> str:
    if mount.free_bytes is None or mount.size_bytes is None:
        return "-"
    return f"{size(mount.free_bytes)} of {size(mount.size_bytes)}"
