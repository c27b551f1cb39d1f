"""Explains the waits and errors of programs at a mount that is between two processes, or has been."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from corral.base.ids import NodeId
from corral.ipc.condition import MountCondition
from corral.monitor.explain.choice import Target
from corral.monitor.explain.facts import WaitFacts
from corral.monitor.ownmounts import waiting_for
from corral.real.proc.procstates import states_of

Entry = dict[str, Any]  # a step of --json


def mount_entries(facts: WaitFacts, target: Target) -> Iterator[tuple[NodeId, Entry]]:
    """Yields the steps for the mounts that concern the target. Each text follows the name of its node."""
    for node, mounts in sorted(facts.conditions.items()):
        is_here = node == facts.asked or target.local
        state = facts.processes.get((node, target.pid)) or facts.processes.get((facts.asked, target.pid))
        in_fuse = is_here and state is not None and state.in_fuse
        for mount in mounts:
            is_meant = target.text is None or target.node == node or (is_here and _is_below(target, mount))
            if mount.waiting is not None and (is_meant or in_fuse):
                yield node, _waiting(mount)
            for pid in mount.barred:
                if is_meant or (is_here and pid == target.pid):
                    yield node, _barred(mount, pid)


def own_entries(socket: str, local_cluster: str, text: str | None) -> list[Entry]:
    """Returns the steps for the mounts of this machine that wait for a corrald which does not answer."""
    pid = int(text) if text is not None and text.isdecimal() and len(text) < 10 else 0
    in_fuse = any(state.in_fuse for state in states_of([pid]).values())
    return [
        {**_waiting(mount), "node": node or None}
        for node, mount in waiting_for(socket, local_cluster)
        if text is None or in_fuse or _is_below(Target(text), mount)
    ]


def _is_below(target: Target, mount: MountCondition) -> bool:
    return target.text is not None and Path(os.path.abspath(target.text)).is_relative_to(mount.mountpoint)


def _waiting(mount: MountCondition) -> Entry:
    assert mount.waiting is not None
    text = f"{mount.waiting.sentence()}; `corral health` has the next step"
    facts = {"mountpoint": mount.mountpoint, "after": mount.waiting.kind, "attempts": mount.waiting.attempts}
    return {"kind": "mount", "text": text, "pid": mount.guardian, **facts, "error": mount.waiting.error}


def _barred(mount: MountCondition, pid: int) -> Entry:
    text = (
        f"pid {pid} gets errors in {mount.mountpoint}, because it may have lost data or a lock when that mount failed; "
        "end it, and start it again"
    )
    return {"kind": "barred", "text": text, "pid": pid, "mountpoint": mount.mountpoint}
