"""Examines a host and a LUN before the LUN becomes a datastore. Nothing here writes, and no corrald needs to run."""

import asyncio
from collections.abc import Iterator
from typing import Final

import msgspec
from msgspec.structs import replace

from corral.base.time import to_seconds
from corral.config.datastores import DatastoreConfig
from corral.config.schema import DISK_TIMEOUT_NS, ClusterConfig
from corral.deploy.disks.findings import Finding, Level
from corral.deploy.disks.reservations import Action, Report
from corral.deploy.disks.samples import Sample, Text
from corral.deploy.facts import Facts, mount_problems
from corral.fence.key import Key, cluster_tag
from corral.real.disk.blockdevices import device_number
from corral.real.installation import DEFAULT_SOCKET, local_node_of
from corral.real.paths import exists
lazy from corral.corrald import fstab
lazy from corral.deploy.adapters import platforms, probe
lazy from corral.deploy.disks import check, reservations
lazy from corral.deploy.steps import lun
lazy from corral.mount.control import silent
lazy from corral.real.disk.reservations import RealUnits

# The judgement, the mark and the trial of reservations decide about these findings of `corral gfs check-device`.
DECIDED_ELSEWHERE: Final = frozenset({"SAME_DISK", "LAYERS", "LABEL", "RESERVATIONS", "SAME_KEYS", "KEYS", "FENCING"})


class Inspection(msgspec.Struct, frozen=True):
    """The answer of one host. If `mounts` is false, the host mounts no datastores, and nothing was examined."""

    mounts: bool = True
    problems: list[Text] = []  # These concern the host and the mount point.
    sample: Sample = Sample()
    reservations: Report = Report()
    findings: list[Finding] = []  # These are the warnings and errors of `corral gfs check-device`.


def disk_timeout_of(config: ClusterConfig) -> float:
    return to_seconds(config.disk_timeout_ns or DISK_TIMEOUT_NS)


def mounts_datastores(socket: str) -> bool:
    return socket != DEFAULT_SOCKET or not exists(fstab.NO_MOUNT)


def inspect(socket: str, datastore: DatastoreConfig, disk_timeout: float) -> Inspection:
    is_local, device = local_node_of(socket) is not None, datastore.device
    if not is_local and socket != DEFAULT_SOCKET:
        return Inspection(problems=[f"its corrald does not listen at {DEFAULT_SOCKET}, so /etc/fstab is not its own"])
    if not mounts_datastores(socket):
        return Inspection(mounts=False)
    lun.rescan(device)
    sample = lun.read(socket, device)
    if is_local:
        return Inspection(sample=sample)
    facts = replace(msgspec.convert(probe.examine("", "", datastore.mountpoint), Facts), disk=sample)
    problems = [
        *mount_problems(facts, device, datastore.mountpoint),
        *platforms.problems(facts.platform, datastore, "choose another --name"),
    ]
    if sample.error or not device_number(device):
        return Inspection(problems=problems, sample=sample)
    request = check.Request(device, socket, disk_timeout, with_trial=False, tell=silent)
    findings = [
        each
        for each in asyncio.run(_check_device(request))
        if each.level in (Level.WARNING, Level.ERROR) and each.code not in DECIDED_ELSEWHERE
    ]
    return Inspection(True, problems, sample, reservations.act(device, [Action("look")]), findings)


async def _check_device(request: check.Request) -> list[Finding]:
    return (await check.check(request, RealUnits())).findings


def lun_problems(found: Inspection, config: ClusterConfig, device: str) -> Iterator[str]:
    """Yields the reasons why the cluster cannot share the device, or cannot fence a node from it. This is pure."""
    report, settings = found.reservations, config.fence.reservations
    for each in found.findings:
        if each.level is Level.ERROR:
            yield f"{device}: {each.text}; {each.step}"
    if report.unshared and len(config.nodes) > 1:
        yield f"{device} cannot be shared: {report.unshared}"
    if settings is None:
        return
    if reason := report.failure or report.no_reservations:
        yield f"the cluster fences by reservations, which {device} does not give: {reason}"
    for unit in report.units:
        if any(Key.decode(key).tag != cluster_tag(config.uuid) for key in unit.keys):
            yield (
                f"{device} has keys of another cluster or program. Make sure that nothing uses it, then run: corral "
                f"fence clear {device}"
            )
        if not unit.persistent and not settings.reset:
            yield (
                f"{device} forgets its keys when its target restarts, so a fenced node could write again. Set the "
                "parameter `reset` first (docs/install/fencing-disk.md)"
            )
