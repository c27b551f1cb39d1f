"""The finding for a mount that has lost changes in a failure, with the step that acknowledges the loss."""

from typing import Final

from corral.base.ids import NodeId
from corral.base.text import shell_word
from corral.ipc.condition import MountCondition
from corral.monitor.findings import HealthFinding, lost_changes
from corral.monitor.steps import NextStep, Site

ADVICE: Final = "check what programs wrote there in the seconds before"


class ChangesLost(HealthFinding, frozen=True):
    mount: MountCondition

    def cause(self, site: Site, node: NodeId) -> str:
        return lost_changes(self.mount, site, node)

    def next_step(self, site: Site, node: NodeId) -> NextStep:
        root = f"/proc/{self.mount.namespace_pid}/root" if self.mount.namespace_pid else ""
        command = f"corral gfs ack {shell_word(root + self.mount.mountpoint)}"
        return site.step(node, f"{ADVICE}; then acknowledge the loss", command)

    def line(self, site: Site, node: NodeId) -> str:
        """Returns the sentence that stays after the warning has ended."""
        return f"{self.cause(site, node)}; {ADVICE}"
