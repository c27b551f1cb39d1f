"""Passes a change of the settings on to the participants, and refuses one that they would not follow.

A participant of a version without CHANGES keeps the times with which it has attached. Its signs of life could become
too rare, its requests to the disk could fail before `disk_timeout`, and it could forget a value block too early.

  SETTINGS-2  The times do not change while a participant runs that would keep the old ones.
"""

from collections.abc import Callable, Iterable
from typing import Final

from corral.base.capabilities import Capability
from corral.config.schema import ClusterConfig
from corral.node.parts import NodeParts
from corral.node.supervision.participants import Local

_FOLLOWED: Final[dict[str, Callable[[ClusterConfig], object]]] = {
    "detect": lambda config: config.detect_ns,
    "recover": lambda config: config.recover_ns,
    "disk_timeout": lambda config: config.disk_limit_ns,
    "poll": lambda config: config.polls,
}


def follow_settings(node: NodeParts) -> None:
    """Connects the parts that must act at a change. All others read the times when they need them."""

    def changed(_old: ClusterConfig, new: ClusterConfig) -> None:
        node.control.reconfigure()
        node.groups.retime()
        node.disk_watch.reconfigure(new)

    async def objection(old: ClusterConfig, new: ClusterConfig) -> str:
        return older_participants(node.supervisor.living(), old, new)

    node.roster.watch(changed)
    node.roster.check(objection)


def older_participants(participants: Iterable[Local], old: ClusterConfig, new: ClusterConfig) -> str:
    """Returns the sentence that refuses the change, or ""."""
    changed = [key for key, value in _FOLLOWED.items() if value(old) != value(new)]
    older = [local for local in participants if not local.follows]
    if not changed or not older:
        return ""
    more = f", like {len(older) - 1} more," if older[1:] else ""
    return (
        f"process {older[0].process.pid} ({older[0].purpose}){more} has {Capability.CHANGES.lacking}, which cannot "
        "follow a "
        f"change of {', '.join(changed)}; unmount it or end it, and start it with this version"
    )
