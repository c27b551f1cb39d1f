"""The facts that adapters/probe.py reports of a host, and the reasons against a mount there. All of this is pure."""

import os
from collections.abc import Iterator
from typing import Final

import msgspec

from corral.base.errors import ConfigurationError
from corral.base.ids import NodeId
from corral.base.text import encodable, printable
from corral.config import toml
from corral.corrald import fstab
from corral.deploy.adapters import probe, uses
from corral.deploy.adapters.platforms import File, Platform
from corral.deploy.disks.samples import Sample, Text
from corral.fuse.mounttable import TYPES

MAPPER: Final = "/dev/mapper/"  # These names outlast a boot too, unlike /dev/sdb.


class Identity(msgspec.Struct, frozen=True, kw_only=True):
    """The answer of `probe.py identify`."""

    systemd: bool
    config: File  # cluster.toml
    state: bool  # whether the node has its state
    running: bool
    nodes: list[NodeId] = []  # those whose keys the machine has

    @property
    def cluster(self) -> str:
        """The identity of the cluster in /etc/corral, or "" if there is none."""
        if self.config == File():
            return ""
        try:
            return str(toml.parse(self.config.text, probe.CONFIG).table["cluster"]["uuid"])
        except ConfigurationError, KeyError, TypeError:
            return "unknown"

    def belongs_to(self, cluster: str) -> bool:
        return self.cluster == cluster and self.state


class Facts(Identity, frozen=True):
    """The answer of `probe.py examine`."""

    fuse: bool
    installed: Text  # the version of corral
    mounted: Text  # the type of the filesystem at the mountpoint
    fstab: File
    disk: Sample | None
    hides: Text = ""  # a name in the directory of the mountpoint, where nothing is mounted yet
    directory_error: Text = ""  # The mountpoint exists, but cannot be listed for this reason.
    dead: bool = False  # the process of the mount has ended, so programs get errors there
    lacks: list[Text] = []  # the programs of fence agents that are not installed
    platform: Platform = Platform()
    leads_to: Text = ""  # This is the real path of a mountpoint that lies behind a symbolic link.
    read_only: bool = False  # /etc cannot be written.
    real_paths: dict[str, str] = {}  # those of the paths in /etc/fstab and in the next three
    units: dict[str, File] = {}  # the operator's mount units of systemd, by their paths
    pools: dict[str, File] = {}  # the storage pools of libvirt, by their paths
    cib: File = File()  # the configuration of Pacemaker
    loop: bool = True  # The host can make loop devices.

    def real_path(self, path: str) -> str:
        return self.real_paths.get(path) or os.path.normpath(path)

    def has_line(self, mountpoint: str) -> bool:
        """Returns whether /etc/fstab mounts a filesystem of corral there."""
        return any(self.real_path(each.mountpoint) == mountpoint for each in fstab.entries(self.fstab.text))


def mount_problems(facts: Facts, device: str, mountpoint: str) -> Iterator[str]:
    """Yields the reasons why the host cannot mount the device on that directory."""
    if not facts.fuse:
        yield "there is no /dev/fuse; load the module: modprobe fuse"
    if not facts.loop and not facts.mounted:
        yield "there is no /dev/loop-control, which a mount needs for `sync`; load the module: modprobe loop"
    if facts.read_only and not facts.mounted:
        yield "its root filesystem is read-only, so /etc/fstab cannot be written; `dmesg` there shows why"
    if facts.leads_to:
        yield f"{mountpoint} lies behind a symbolic link; name the directory by its real path, {facts.leads_to}"
    elif facts.mounted not in ("", *TYPES):
        yield f"a filesystem of type {facts.mounted} is mounted on {mountpoint}; unmount it, or name another directory"
    elif facts.directory_error:
        yield f"{mountpoint} cannot be a mount point ({facts.directory_error}); name an empty or new directory"
    elif facts.hides:
        yield f"{mountpoint} contains {facts.hides!r}, which a mount would hide; name an empty or new directory"
    yield from map(printable, (*_other_uses(facts, mountpoint), *_own_lines(facts, device, mountpoint)))


def _other_uses(facts: Facts, mountpoint: str) -> Iterator[str]:
    """Yields the settings that would mount something else on the directory, or use the LUN for something else."""
    files: list[tuple[uses.Reader, str, File]] = [
        (uses.of_fstab, str(fstab.FSTAB), facts.fstab),
        (uses.of_pacemaker, probe.CIB, facts.cib),
        *((uses.of_unit, path, file) for path, file in facts.units.items()),
        *((uses.of_pool, path, file) for path, file in facts.pools.items()),
    ]
    if (proxmox := facts.platform.proxmox) and not proxmox.storage_cfg.error:  # Only guests need a readable one.
        files.append((uses.of_proxmox, probe.STORAGE_CFG, proxmox.storage_cfg))
    for read, path, file in files:
        yield from file.problems(path)
        try:
            found = [] if file.content is None else [*read(path, file.content)]
        except uses.UNREADABLE as error:
            yield f"{path} is not understood ({error}); correct that file, or move it away if it is no longer used"
            continue
        for use in (each for each in found if each.type not in fstab.TYPES):
            has = f"{use.setting} has {use.source or 'a mount'}"
            mount = f" as {use.type}" * bool(use.type) + f" on {use.mountpoint}"
            if facts.real_path(use.mountpoint) == mountpoint:
                yield f"{has}{mount}; {use.removal}, or name another directory"
            elif _names_lun(facts, use.source):
                yield (
                    f"{has}, which is this LUN{f',{mount}' * bool(use.mountpoint)}; {use.removal} if its data is no "
                    "longer needed, or name another LUN"
                )


def _own_lines(facts: Facts, device: str, mountpoint: str) -> Iterator[str]:
    """Yields the lines of corral for the directory that have another path for it, or no lasting name of the LUN."""
    for number, entry in fstab.numbered(facts.fstab.text):
        if entry.type not in fstab.TYPES or facts.real_path(entry.mountpoint) != mountpoint:
            continue
        line = f"{fstab.FSTAB}:{number} has {entry.device}"
        is_mapped = entry.device.startswith(MAPPER) and _names_lun(facts, entry.device)
        if os.path.normpath(entry.mountpoint) != mountpoint:
            yield f"{line} on {entry.mountpoint}, which leads to {mountpoint}; write that path there"
        elif facts.disk and not facts.mounted and not is_mapped and entry.device not in (device, *facts.disk.links):
            yield f"{line} for {mountpoint}; remove that line, or name another directory"


def _names_lun(facts: Facts, source: str) -> bool:
    """Returns whether the device in a setting of the host is the LUN, a partition of it, or its volume group."""
    disk = facts.disk or Sample()
    if source.startswith(probe.VOLUME_GROUP):
        return source in disk.names
    if source.startswith("/"):
        return facts.real_path(source) in disk.names
    tag, _, value = encodable(source).partition("=")
    value = value[1:-1] if value.startswith(("'", '"')) else value
    return f"{probe.LINKS}/{value}" in disk.links if tag == "ID" else f"{tag}={value}" in disk.names
