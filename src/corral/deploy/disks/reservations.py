"""Examines and tries the reservations of a LUN on this host.

`look` reports what the node could be fenced with, and changes nothing. The other actions are the steps of the trial of
reservations (real/disk/reservations/trial.py), each on all units below the device.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Sequence
from contextlib import asynccontextmanager
from typing import Final, Literal

import msgspec

from corral.base.errors import ClusterError
from corral.base.reservations import Reservation, Unsupported
from corral.deploy.disks.samples import Text
from corral.real.disk import layers
from corral.real.disk.blockdevices import SYSFS, attribute, device_at, device_number
lazy from corral.gfs.disk.device import Device
lazy from corral.gfs.disk.superblock import MountRefused
lazy from corral.gfs.disk.superblock import read as read_superblock
lazy from corral.real import watchdog
lazy from corral.real.disk.reservations import RealUnit, RealUnits, trial
lazy from corral.real.world import RealWorld

SECONDS: Final = 60.0  # All actions of one call must end within this time.
SECTOR: Final = 512  # sysfs gives sizes in this unit.


class Action(msgspec.Struct, frozen=True, array_like=True):
    """One action of a node. `node` is the number of the node that acts."""

    name: Literal["look", "require_idle", "join", "reserve", "expect_refusal", "expect_writes", "remove", "clean_up"]
    node: int = 0
    victim: int = 0


class UnitReport(msgspec.Struct, frozen=True):
    """The state of one unit. `keys` omits trial keys. `leftover` is set if an interrupted trial has left some.
    `persistent`: the unit can keep its keys over a restart."""

    name: Text
    size: int
    keys: list[int] = []
    reserved: bool = False
    leftover: bool = False
    persistent: bool = True


class Report(msgspec.Struct, frozen=True):
    """The answer of a node. Each text is a reason, or is empty. If `failure` is set, the node does not know whether the
    disk can fence."""

    no_reservations: Text = ""
    no_watchdog: Text = ""
    failure: Text = ""
    soft_watchdog: bool = False
    units: list[UnitReport] = []
    is_open: bool = False  # the device has a filesystem that was not unmounted
    unshared: Text = ""  # a layer of the device keeps data on this host, or that could not be ruled out


def act(device: str, actions: Sequence[Action]) -> Report:
    """Runs the actions on this node. `look` must be the only action of its call, and `device` may then be empty."""
    if [action.name for action in actions] != ["look"]:
        return asyncio.run(reported(_try(device, actions)))
    report = asyncio.run(reported(_look(device))) if device else Report()
    number = device_number(device)
    return msgspec.structs.replace(
        report,
        no_watchdog=watchdog.why_unusable() or layers.beyond_reset(number, SYSFS),
        soft_watchdog=watchdog.identity() == watchdog.SOFTDOG,
        unshared=_unshared(number) if number else "",
    )


def _unshared(number: int) -> str:
    try:
        reason = layers.host_state(SYSFS, device_at(SYSFS, number))
    except OSError as error:
        return f"its layers cannot be examined, because {_reason(error)}"
    return reason and f"{reason}: {layers.PLAIN_LAYERS}"


async def reported(work: Awaitable[Report]) -> Report:
    try:
        async with asyncio.timeout(SECONDS):
            return await work
    except Unsupported as error:
        return Report(no_reservations=_reason(error))
    except TimeoutError:
        return Report(failure=f"the disk has not answered in {SECONDS:g} s")
    except OSError as error:
        return Report(failure=_reason(error))


async def _look(device: str) -> Report:
    report = await look_at_units(await RealUnits().below(device_number(device)))
    return msgspec.structs.replace(report, is_open=await is_open(device))


async def look_at_units(units: Sequence[RealUnit]) -> Report:
    reports, reason = [], ""
    for unit in units:
        try:
            keys = await trial.read(unit)
            reports.append(
                UnitReport(
                    unit.name,
                    size=SECTOR * max(int(attribute(disk / "size") or 0) for disk in await unit.disks()),
                    keys=sorted({key for key in keys.keys if not trial.is_key(key)}),
                    reserved=keys.reservation is not Reservation.NONE,
                    leftover=any(map(trial.is_key, keys.keys)),
                )
            )
            for path in await unit.paths():
                if not (await unit.capabilities(path)).persistent:
                    reports[-1] = msgspec.structs.replace(reports[-1], persistent=False)
        except Unsupported as error:
            reason = reason or _reason(error)
    return Report(no_reservations=reason, units=reports)


async def is_open(path: str) -> bool:
    """Returns whether the device has a filesystem that was not unmounted."""
    from corral.gfs.tools.inuse import read_signs  # It loads much of the filesystem.

    async with _reading(path) as device:
        try:
            superblock, _ = await read_superblock(device, repair=True)
            return (await read_signs(device, superblock)).is_open
        except MountRefused:
            return False


def journals_on(path: str) -> int:
    """Returns the number of journals of the filesystem on that device, which may be mounted. Raises ClusterError."""

    async def read() -> int:
        async with asyncio.timeout(SECONDS), _reading(path) as device:
            superblock, _ = await read_superblock(device, repair=True)
            return superblock.journals

    try:
        return asyncio.run(read())
    except (MountRefused, OSError) as error:
        raise ClusterError(f"the filesystem on {path} cannot be read: {str(error) or 'no answer'}") from None


@asynccontextmanager
async def _reading(path: str) -> AsyncIterator[Device]:
    world = RealWorld("/nonexistent")  # no state is kept
    try:
        disk = await world.disk(path, read_only=True)
        try:
            yield Device(world, disk)
        finally:
            disk.close()
    finally:
        await world.close()


async def _try(device: str, actions: Sequence[Action]) -> Report:
    return await try_units(await RealUnits().below(device_number(device)), actions)


async def try_units(units: Sequence[RealUnit], actions: Sequence[Action]) -> Report:
    for action in actions:
        for unit in units:
            await _step(unit, action)
    return Report()


async def _step(unit: RealUnit, action: Action) -> None:
    own = trial.key(action.node)
    match action.name:
        case "clean_up":
            await trial.clean_up(unit)
        case "require_idle":
            await trial.require_idle(unit)
        case "join":
            await trial.join(unit, own)
        case "reserve":
            await trial.reserve(unit, own)
        case "expect_refusal":
            await trial.expect_refusal(unit)
        case "expect_writes":
            await trial.expect_writes(unit)
        case "remove":
            await trial.remove(unit, own, trial.key(action.victim))


def _reason(error: OSError) -> str:
    return error.strerror or str(error)
