"""The findings of health about long waits and deadlocks. `findings.py` has their base class."""

from collections.abc import Callable, Iterable
from typing import Literal, get_args

from corral.base.ids import NodeId
from corral.base.time import SECOND
from corral.ipc.answers import PackedCause, ServiceWait
from corral.ipc.ports import Delay
from corral.monitor.findings import HealthFinding, after_remedy
from corral.monitor.steps import NextStep, Site


class LongWait(HealthFinding, frozen=True):
    """The longest wait of one kind. `name` is that of the lockspace or the filesystem."""

    kind: Literal["lock", "disk", "operation", "mount"]
    name: str
    seconds: float

    def cause(self, site: Site, node: NodeId) -> str:
        waited = f"on {site.node(node)} has waited {self.seconds:.0f} s"
        return {
            "lock": f"a request {waited} for a lock of {self.name}",
            "disk": f"a write {waited} for the disk of filesystem {self.name}",
            "operation": f"a program {waited} in filesystem {self.name}",
            "mount": f"the mount {self.name} {waited} to start",
        }[self.kind]

    def next_step(self, site: Site, node: NodeId) -> NextStep:
        if self.kind == "mount":
            return site.step(node, "see for what it waits", site.corral(node, "status"))
        if self.kind == "disk":
            return site.step(node, "find the files that are written most", site.corral(node, "top"))
        return site.step(node, "find the process that causes the wait", site.corral(node, "explain"))


class ServicesWait(HealthFinding, frozen=True):
    """Services of a node with quorum are suspended, or recover."""

    seconds: float
    waits_for: str
    wait: PackedCause
    kind: Literal["recovery"] = "recovery"

    def cause(self, site: Site, node: NodeId) -> str:
        waited = f"have waited {self.seconds:.0f} s" if self.seconds >= 1 else "wait"
        return f"services on {site.node(node)} {waited} for {self.waits_for}"

    def next_step(self, site: Site, node: NodeId) -> NextStep:
        return after_remedy(self.wait, site, node)


class ServiceDelay(HealthFinding, frozen=True):
    """The round of a program's service waits for the process `pid`. `delay` is a `ports.Delay`. `awaited` has the
    node and the pid of a member for which that process waits."""

    name: str
    seconds: float
    pid: int
    delay: str
    detail: str
    awaited: tuple[int, int] | None
    kind: Literal["service"] = "service"

    def cause(self, site: Site, node: NodeId) -> str:
        return self.sentence(node, site.node)

    def blocker(self, node: NodeId) -> tuple[NodeId, int]:
        """Returns the node and the pid of the process that delays the round. `node` has reported the wait."""
        return self.awaited or (node, self.pid)

    def sentence(self, node: NodeId, name_of: Callable[[NodeId], str]) -> str:
        node, pid = self.blocker(node)
        process = f"process {pid} on {name_of(node)}"
        cause = {
            "failed": f"the handler of {process} has failed: {self.detail}",
            "handler": f"the handler of {process} has not returned from its start",
        }.get(self.delay, f"{process} {'has not reached' if self.awaited else 'waits for'} {self.detail}")
        return f"service {self.name} has been stopped for {self.seconds:.0f} s, because {cause}"

    def next_step(self, site: Site, node: NodeId) -> NextStep:
        if self.awaited is None and self.delay in ("below", "members"):
            return site.step(node, "that process is not at fault; look for the cause", site.corral(node, "status"))
        node, pid = self.blocker(node)
        return site.step(node, "read the log of that program, and end it to let the others go on", f"ps -f -p {pid}")


def service_delays(waits: Iterable[tuple[NodeId, ServiceWait]], seconds: float) -> list[tuple[NodeId, ServiceDelay]]:
    """Returns the member with the most exact cause for each service that has waited for at least `seconds`."""
    rank = {cause: place for place, cause in enumerate(get_args(Delay))}
    ordered = sorted(waits, key=lambda each: rank.get(each[1].cause, len(rank)), reverse=True)
    long = {wait.service: (node, wait) for node, wait in ordered if wait.waited_ns >= seconds * SECOND}
    return [
        (node, ServiceDelay(name, wait.waited_ns / SECOND, wait.pid, wait.cause, wait.detail, wait.awaited))
        for name, (node, wait) in sorted(long.items())
    ]


class DeadlockFound(HealthFinding, frozen=True):
    text: str

    def cause(self, site: Site, node: NodeId) -> str:
        return self.text

    def next_step(self, site: Site, node: NodeId) -> NextStep:
        return site.step(node, "end one of these programs; this shows their locks", site.corral(node, "explain"))
