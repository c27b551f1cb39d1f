"""The finding of health for a damaged filesystem."""

from corral.base.ids import NodeId
from corral.base.text import shell_word
from corral.base.words import count
from corral.ipc.condition import MountCondition
from corral.monitor.findings import HealthFinding
from corral.monitor.steps import NextStep, Site


class Damage(HealthFinding, frozen=True):
    mount: MountCondition

    def cause(self, site: Site, node: NodeId) -> str:
        mount = self.mount
        damaged, where = f"filesystem {mount.filesystem} is damaged", f"{mount.mountpoint} on {site.node(node)}"
        if mount.overwritten:
            return f"{damaged}: another program has written to the LUN of {where}, so any file may have wrong bytes"
        if mount.damaged_journal:
            reason = mount.damaged_journal.partition("; ")[0]
            return f"{damaged}: no node can replay a journal ({reason}), so programs wait in the mount {where}"
        if not mount.damaged_blocks:
            return f"{damaged}: a mount has found damage, and no repair has followed; it is mounted at {where}"
        return (
            f"{damaged}: the mount {where} has read {count(mount.damaged_blocks, 'damaged block')}, and programs get "
            "errors for the files that need them"
        )

    def next_step(self, site: Site, node: NodeId) -> NextStep:
        text = "unmount it on every node, copy the LUN, and run `corral gfs fsck --repair` after this preview"
        text = "take the LUN away from that program or host; then " * self.mount.overwritten + text
        return site.step(node, text, f"corral gfs fsck {shell_word(self.mount.device)}")
