"""Explains why the services of programs are stopped."""

from collections.abc import Callable, Iterator
from typing import Final

from corral.api.service import SERVICE_PREFIX
from corral.base.ids import NodeId
from corral.ipc.answers import ServiceWait
from corral.monitor.delays import service_delays
from corral.monitor.explain.choice import Target
from corral.monitor.explain.facts import WaitFacts
from corral.monitor.explain.mounts import Entry

SECONDS_MIN: Final = 0.1


def service_entries(facts: WaitFacts, target: Target, name_of: Callable[[NodeId], str]) -> Iterator[Entry]:
    """Yields one step for each stopped service that concerns the target."""
    meant = {wait.service for node, wait in facts.service_waits if _is_meant(facts, target, node, wait)}
    for node, delay in service_delays(facts.service_waits, SECONDS_MIN):
        if delay.name in meant:
            at_fault, pid = delay.blocker(node)
            fields = {"service": delay.name, "node": at_fault, "pid": pid, "waited": delay.seconds}
            yield {"kind": "service", "text": delay.sentence(node, name_of), **fields}


def _is_meant(facts: WaitFacts, target: Target, node: NodeId, wait: ServiceWait) -> bool:
    """Returns whether the target names this service, or a node or process of its members. A member whose start has
    returned reports no wait, so its process is found in the group."""
    if target.text in (None, wait.service):
        return True
    members = facts.groups[group].members if (group := SERVICE_PREFIX + wait.service) in facts.groups else []
    processes = {(node, wait.pid), *((each.id.node, each.pid) for each in members)}
    return any(where == target.node or (target.pid and pid == target.pid) for where, pid in processes)
