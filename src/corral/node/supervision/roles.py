"""Keeps programs off a node whose role excludes them: a witness has no participant, and standby allows no new mount."""

from collections.abc import Callable
from typing import Final, final

from corral.base.ids import NodeId
from corral.config.schema import ClusterConfig
from corral.ipc.condition import ReturnWait
from corral.node.membership.roster import Roster
from corral.node.supervision.supervisor import Supervisor

WITNESS: Final = "this node is a witness, which only votes; use locks and filesystems on another node"


@final
class Roles:
    """`active()` returns whether this node is in an active view."""

    def __init__(self, roster: Roster, node: NodeId, supervisor: Supervisor, active: Callable[[], bool]) -> None:
        self._node: Final = node
        self._supervisor: Final = supervisor
        self._active: Final = active
        self._entry = roster.config.node(node)
        supervisor.refusal = self._refusal
        roster.watch(self._changed)

    @property
    def is_witness(self) -> bool:
        return self._entry.witness

    def return_delay(self) -> ReturnWait | None:
        """Returns why no removed mount may come back now, or None."""
        if self._entry.standby:
            return ReturnWait.STANDBY
        return None if self._active() else ReturnWait.VIEW

    def _refusal(self, files: bool) -> str:
        if self._entry.witness:
            return WITNESS
        if files and self._entry.standby:
            return f"this node is on standby, and takes no new mount; `corral node resume {self._node}` ends that"
        return ""

    def _changed(self, _old: ClusterConfig, new: ClusterConfig) -> None:
        """A node that has started with a wrong file learns only now that it is a witness."""
        self._entry = next((each for each in new.nodes if each.id == self._node), self._entry)
        if self._entry.witness:
            for local in self._supervisor.living():
                self._supervisor.evict(local, WITNESS)
