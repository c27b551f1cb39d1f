"""The facts that adapters/probe.py reports of a host, and the reasons against a mount there. All of this is pure."""

from collections.abc import Iterator

import msgspec

from corral.base.ids import NodeId
from corral.deploy.adapters.platforms import Platform
from corral.deploy.disks.samples import Sample, Text
from corral.fuse.mounttable import TYPES


class Identity(msgspec.Struct, frozen=True, kw_only=True):
    """The answer of `probe.py identify`."""

    systemd: bool
    cluster: Text  # the identity of the cluster in /etc/corral
    state: bool  # whether the node has its state
    running: bool
    nodes: list[NodeId] = []  # those whose keys the machine has

    def belongs_to(self, cluster: str) -> bool:
        return self.cluster == cluster and self.state


class Facts(Identity, frozen=True):
    """The answer of `probe.py examine`."""

    fuse: bool
    installed: Text  # the version of corral
    mounted: Text  # the type of the filesystem at the mountpoint
    fstab: Text  # the device for the mountpoint
    hides: Text  # a name in the directory of the mountpoint, where nothing is mounted yet
    disk: Sample | None
    dead: bool = False  # the process of the mount has ended, so programs get errors there
    lacks: list[Text] = []  # the programs of fence agents that are not installed
    platform: Platform = Platform()
    leads_to: Text = ""  # This is the real path of a mountpoint that lies behind a symbolic link.
    read_only: bool = False  # /etc cannot be written.
    fstab_links: list[Text] = []  # the names in /dev/disk/by-id of `fstab`, if that is a name in /dev/mapper
    loop: bool = True  # The host can make loop devices.


def mount_problems(facts: Facts, device: str, mountpoint: str) -> Iterator[str]:
    """Yields the reasons why the host cannot mount the device on that directory."""
    listed = {facts.fstab, *facts.fstab_links}
    if not facts.fuse:
        yield "there is no /dev/fuse; load the module: modprobe fuse"
    if not facts.loop and not facts.mounted:
        yield "there is no /dev/loop-control, which a mount needs for `sync`; load the module: modprobe loop"
    if facts.read_only and not facts.mounted:
        yield "its root filesystem is read-only, so /etc/fstab cannot be written; `dmesg` there shows why"
    if facts.leads_to:
        yield f"{mountpoint} lies behind a symbolic link; name the directory by its real path, {facts.leads_to}"
    elif facts.mounted not in ("", *TYPES):
        yield f"a filesystem of type {facts.mounted} is mounted on {mountpoint}; name another directory"
    elif facts.hides:
        yield f"{mountpoint} contains {facts.hides!r}, which a mount would hide; name an empty or new directory"
    elif facts.fstab and facts.disk and not facts.mounted and listed.isdisjoint((device, *facts.disk.links)):
        yield f"/etc/fstab has {facts.fstab} for {mountpoint}; remove that line, or name another directory"
