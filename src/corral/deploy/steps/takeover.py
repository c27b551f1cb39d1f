"""Takes the LUNs of a host's cluster from an earlier cluster, or gives them up. Each LUN succeeds or fails alone."""

import asyncio
import os
from collections.abc import Awaitable, Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from corral.base.errors import ClusterError
from corral.base.reservations import Unsupported
from corral.base.troubles import refuse
from corral.config.schema import ClusterConfig, load
from corral.deploy.disks import reservations
from corral.deploy.disks.judgement import table_of
from corral.deploy.disks.keys import through_any_path
from corral.deploy.disks.samples import Text
from corral.fence.key import Key, cluster_tag
from corral.real.disk.blockdevices import device_number
from corral.real.formerclusters import former_clusters
from corral.real.installation import CONFIGURATION
lazy from corral.corrald import fstab
lazy from corral.deploy.steps import lun
lazy from corral.mount import control
lazy from corral.real.disk.reservations import RealUnit, RealUnits, trial

AT_ONCE: Final = 8  # Each LUN that was mounted is watched for some 20 s, and a dead one takes longer.


class OfThirdCluster(ClusterError):
    """The LUN names a cluster of which this host has never been a node, and which may therefore still run."""

    def __init__(self, device: str, uuid: str) -> None:
        super().__init__(
            f"it belongs to another cluster, {uuid}, which has adopted it or taken it over. If that one is off for "
            f"good, `corral datastore add {device}` adopts it (docs/recover/majority-lost.md)"
        )
        self.tag: Final = cluster_tag(uuid)


class TakenOver(msgspec.Struct, frozen=True):
    """`failed` has the reason for each device that is not taken over."""

    lines: list[Text]
    failed: dict[Text, Text]


def take_over(socket: str) -> TakenOver:
    """Bars every earlier cluster from the LUNs, and replays its journals. A LUN that this cluster has already stays
    as it is, so corrald may run."""
    config = load(Path(CONFIGURATION))
    done, tables = TakenOver([], {}), _devices(config)
    spared: set[int] = set()

    def take(devices: list[str]) -> None:
        for device in devices:
            try:
                done.lines.extend(_take(socket, config, device, tables[device]))
            except (ClusterError, OSError) as error:
                done.failed[device] = f"{device} is not taken over: {str(error) or 'it has not answered'}"
                if isinstance(error, OfThirdCluster):
                    spared.add(error.tag)

    with ThreadPoolExecutor(AT_ONCE) as threads:
        list(threads.map(take, _by_disk(tables)))
    try:
        done.lines.extend(_on_units(config, "", partial(_seize, spared=spared), "has only keys of the new cluster"))
    except (ClusterError, OSError) as error:
        done.failed[""] = f"the disk of the [fence] table is not taken over: {str(error) or 'it has not answered'}"
    return done


def _by_disk(devices: Collection[str]) -> list[list[str]]:
    """Groups the devices that lie on the same disks, because they share their keys."""
    groups: dict[object, list[str]] = {}
    for device in devices:
        disks: object = os.path.realpath(device)
        with suppress(OSError):
            disks = lun.disks_of(device) or disks
        groups.setdefault(disks, []).append(device)
    return list(groups.values())


def _take(socket: str, config: ClusterConfig, device: str, table: str) -> list[str]:
    """`table` is that of a datastore, or "" for another line of /etc/fstab. The LUN names the new cluster last, so that
    this name shows that all is done."""
    from corral.mount import images  # See lun.py.

    lun.rescan(device)
    found = lun.judged(socket, device, config.name, config.uuid)
    if not found.table.startswith(f"{config.name}:") or table not in ("", found.table) or found.foreign:
        raise ClusterError(f"it holds {found}. {found.next_step(device)}")
    if found.names(config.uuid):
        return []
    if found.cluster and not any(map(found.names, former_clusters())):
        raise OfThirdCluster(device, found.cluster)
    lines = []
    if not found.is_open_in(config.uuid):
        lines += _on_units(config, device, _seize, "has only keys of the new cluster")
        if not found.is_sound:
            raise ClusterError(f"it holds {found}; repair it with `corral gfs fsck --repair {device}`")
        if not device_number(device) or asyncio.run(reservations.is_open(device)):
            replayed = images.tune(Path(device), new_identity=False, table=None, tell=control.silent)[1]
            lines.append(f"{device} is taken over, and {len(replayed)} of its journals were replayed")
    if table or found.cluster:
        images.set_cluster(Path(device), config.uuid)
    return lines


async def _seize(unit: RealUnit, config: ClusterConfig, spared: Collection[int] = ()) -> bool:
    """The unit is never without a reservation, so a node of the earlier cluster that runs after all cannot write.
    `spared` has the tags of the clusters whose keys must stay."""
    tag = cluster_tag(config.uuid)
    own = Key(tag, config.node_ids[0], 0, confirmed=False).number  # corrald takes it for that of an earlier start.
    found = await through_any_path(unit, unit.read)
    if found.keys and all(Key.decode(key).tag == tag for key in found.keys):
        return False
    if any(Key.decode(key).tag in spared for key in found.keys):
        raise ClusterError("it has keys of another cluster; `corral fence keys` lists them")
    for path in await unit.paths():
        await unit.register(path, own)
    if not (await through_any_path(unit, unit.read)).reservation.needs_key:
        await through_any_path(unit, lambda path: unit.reserve(path, own))
    for victim in set((await through_any_path(unit, unit.read)).keys) - {own}:
        await trial.remove(unit, own, victim)
    return True


def release(socket: str) -> list[str]:
    """Removes the keys and the name of this host's cluster from the LUNs. No corrald of that cluster may run. A LUN
    that cannot be read is only reported, so that a dead one does not prevent the end of a cluster."""
    config = load(Path(CONFIGURATION))
    lines, errors = [], []
    for device in _devices(config):
        if error := lun.read(socket, device).error:
            lines.append(f"{device} {error}, so it keeps the keys and the name of this cluster")
            continue
        try:
            lines += _on_units(config, device, _release, "has no keys any more")
            lun.disown(socket, device, "", config.uuid)
        except (ClusterError, OSError) as failure:
            errors.append(f"{device} is not released: {str(failure) or 'it has not answered'}")
    refuse(errors)
    return [*lines, *_on_units(config, "", _release, "has no keys any more")]


async def _release(unit: RealUnit, config: ClusterConfig) -> bool:
    keys = (await through_any_path(unit, unit.read)).keys
    if not keys or any(Key.decode(key).tag != cluster_tag(config.uuid) and not trial.is_key(key) for key in keys):
        return False

    async def clear(path: str) -> None:
        await unit.register(path, trial.key(0))  # Only a host with a key may clear.
        await unit.clear(path, trial.key(0))

    await through_any_path(unit, clear)
    return True


def _devices(config: ClusterConfig) -> dict[str, str]:
    """Returns the device of each datastore with its table, and with "" those of the other lines of /etc/fstab that use
    this cluster."""
    others = {
        entry.device: ""
        for entry in fstab.entries(fstab.read())
        if not any(option.startswith(("socket=", "lockproto=lock_nolock", "norecovery")) for option in entry.options)
    }
    return others | {each.device: table_of(config, each) for each in config.datastores}


def _on_units(
    config: ClusterConfig, device: str, work: Callable[[RealUnit, ClusterConfig], Awaitable[bool]], result: str
) -> list[str]:
    """Works on the units below a device, or without one on the unit that the [fence] table names, if the cluster fences
    by keys. Returns a sentence for each unit that `work` has changed."""

    async def run(deciding: str) -> list[str]:
        found: list[RealUnit | None] = []
        async with asyncio.timeout(lun.WORK_SECONDS):
            if device:
                with suppress(Unsupported):
                    found += await RealUnits().below(device_number(device))
            elif deciding:
                found.append(await RealUnits().named(deciding))
            return [f"the disk {unit.name} {result}" for unit in found if unit and await work(unit, config)]

    settings = config.fence.reservations
    return [] if settings is None else asyncio.run(run(settings.disk))
