"""The preparations that fence methods need on their victims, and the changes of methods that keep them true
(docs/internals/design/fence-changes.md).

A power switch works on any machine. But the removal of a key stops only a writer that has written under that key, and
the wait for a watchdog only one for which the watchdog was armed. A *preparation* is a short text that names such a
condition. It contains no secret.

FENCE-24  After a change of the configuration, a method fences only a victim whose writers were all prepared for it.
FENCE-25  A node gives a preparation up only when no member can rely on it any more: neither for a later fence, nor for
          an earlier one whose victim may still run.
"""

import hashlib
from collections.abc import Collection
from typing import Final, NamedTuple

from corral.api.fence import KEYED, NONE, WAITED
from corral.base.ids import NodeId
from corral.config.fence import RESERVATIONS, WATCHDOG, DeviceUse, FenceConfig, Method, program_name

ONLINE: Final = frozenset((RESERVATIONS, WATCHDOG))  # A node can make these for writers that already run.
IDENTIFYING: Final = ("devices", "key", "plug", "port")  # These parameters select the disks, and the node on them.


class Fenced(NamedTuple):
    """A node as one `[fence]` table fences it. `name` is its name on the devices."""

    config: FenceConfig
    node: NodeId
    name: str

    @property
    def methods(self) -> list[Method]:
        return self.config.nodes[self.node].methods if self.node in self.config.nodes else []

    @property
    def needs(self) -> frozenset[str]:
        """Returns the preparations for all its methods."""
        return frozenset(need for method in self.methods for need in self.needs_of(method))

    @property
    def keys(self) -> frozenset[str]:
        """Returns the preparations that make the storage refuse other hosts."""
        uses = (use for method in self.methods for use in method.uses)
        return frozenset(self._need(use) for use in uses if self.config.proof_of_use(use) == KEYED)

    def needs_of(self, method: Method) -> frozenset[str]:
        proofs = [(use, self.config.proof_of_use(use)) for use in method.uses]
        needs = {self._need(use) for use, proof in proofs if proof in (KEYED, WAITED)}
        if RESERVATIONS not in needs and all(proof in (KEYED, NONE) for _, proof in proofs):
            needs |= {f"{need} alone" for need in needs}  # The disks of each writer were compared (FENCE-11).
        return frozenset(needs)

    def _need(self, use: DeviceUse) -> str:
        agent = self.config.device(use.device).agent
        if agent in ONLINE:
            return agent
        parameters = self.config.parameters_of(use)
        identity = "\n".join((program_name(agent), self.name, *(parameters.get(each, "") for each in IDENTIFYING)))
        return hashlib.sha256(identity.encode()).hexdigest()[:16]


def why_unprepared(victim: Fenced, method: Method, prepared: Collection[str] | None) -> str:
    """Returns why the method would prove nothing, or "". `prepared` is None for a victim that had no writer when it
    last reported, because its later writers were admitted under the present methods."""
    if prepared is None or victim.needs_of(method).issubset(prepared):
        return ""
    return (
        f"method {method.name} proves nothing for node {victim.node}, because that node had mounts from before the "
        "method was configured, and has not reported that the method covers them"
    )


def objection_of_writer(old: Fenced, new: Fenced, prepared: Collection[str]) -> str:
    """Returns why a node whose writers have the preparations `prepared` cannot change its methods, or ""."""
    if old.keys - new.keys:
        return (
            "this node has mounts, and the change ends or alters fencing by keys, whose reservation would stay on "
            "their disks. Either keep that method unchanged as the last one, or unmount on all nodes and repeat the "
            "change"
        )
    for method in new.methods:
        if new.needs_of(method) - ONLINE - set(prepared):
            return (
                f"method {method.name} covers only mounts that begin after it is configured, and this node has mounts: "
                "unmount on this node, repeat the change, and mount again"
            )
    if new.methods and all(why_unprepared(new, method, prepared) for method in new.methods):
        if not new.needs - old.needs:
            return (
                f"method {new.methods[0].name} does not cover the mounts of this node yet: repeat the change when "
                "`corral fence check` reports no problem"
            )
        return (
            f"method {new.methods[0].name} does not cover the mounts of this node yet, so nothing could fence it "
            "during the change: first add the new method beside the present one, then remove the present one in a "
            "second change"
        )
    return ""
