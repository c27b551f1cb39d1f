"""The objections of this node to another `[fence]` table. They change nothing, on no device and on no disk.

Only the parts that differ are examined, so that a broken device does not prevent the change that replaces it.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, final

from corral.base.errors import FenceError
from corral.base.ids import NodeId
from corral.base.machine import MachineControl
from corral.base.reservations import Reservation, Unit, Units, Unsupported
from corral.config.fence import RESERVATIONS, DeviceUse
from corral.config.schema import ClusterConfig
from corral.fence.key import Key, cluster_tag
from corral.fence.preparations import objection_of_writer
from corral.node.fencing.agents.registry import Registry
from corral.node.fencing.changes import FenceChanges, Host, fenced_in, names_of, why_no_keys, witnesses_of

AGENTS_SECONDS: Final = 30  # for the metadata of all programs, and the answers of all devices
DISKS_SECONDS: Final = 10


@final
class FenceChecks:
    """`left_behind()` returns the pids of earlier incarnations that are not gone."""

    def __init__(
        self,
        host: Host,
        changes: FenceChanges,
        units: Units | None,
        machine: MachineControl | None,
        left_behind: Callable[[], Sequence[int]],
    ) -> None:
        self._host = host
        self._me: Final = host.node
        self._changes = changes
        self._units = units
        self._machine = machine
        self._left_behind = left_behind

    async def objection(self, old: ClusterConfig, new: ClusterConfig) -> str:
        """Implements a check of the roster."""
        if turned := (witnesses_of(old) ^ witnesses_of(new)) & set(old.node_ids) & set(new.node_ids):
            return (
                f"node {min(turned)} cannot become a witness or cease to be one, because a witness is never fenced: "
                "remove the node, and add it again"
            )
        if self._me in witnesses_of(new) or self._me not in new.node_ids:
            return ""
        objection = (
            self._transition(old, new)
            or await self._watchdog(old, new)
            or await _within(DISKS_SECONDS, self._disks(old, new), "a disk does not answer the commands for its keys")
            or await _within(AGENTS_SECONDS, self._agents(old, new), "a fence device or its agent does not answer")
        )
        if not objection:
            self._changes.checked(new)
        return objection

    # -- other kinds of fencing

    def _transition(self, old: ClusterConfig, new: ClusterConfig) -> str:
        before, after = fenced_in(old, self._me), fenced_in(new, self._me)
        prepared = self._changes.admission.prepared
        if prepared is not None and before != after and (objection := objection_of_writer(before, after, prepared)):
            return objection
        if not before.keys - after.keys:
            return ""
        view = self._host.view
        reason = "so the present keys must go on barring it from the disks"  # FENCE-25
        if absent := set(old.node_ids) - witnesses_of(old) - set(() if view is None else view.nodes):
            return (
                f"node {min(absent)} is no member and may still run, {reason}: start it, or switch it off and remove it"
            )
        if stuck := self._left_behind():
            return f"killed process {stuck[0]} has not ended, {reason}: restart this machine"
        return ""

    async def _watchdog(self, old: ClusterConfig, new: ClusterConfig) -> str:
        before, after = old.fence.watchdog_of(self._me), new.fence.watchdog_of(self._me)
        if after is None or (before is not None and before.device == after.device):
            return ""
        if self._machine is None:
            return "agent watchdog works only in corrald"
        if before is not None and self._changes.writers:
            return f"the watchdog {before.device} is armed: unmount on this node, repeat the change, and mount again"
        try:
            return await self._machine.why_unusable(after.device)
        except OSError as error:
            return f"the watchdog {after.device} cannot be examined: {error}; try again"

    # -- disks

    async def _disks(self, old: ClusterConfig, new: ClusterConfig) -> str:
        before, after = old.fence.reservations, new.fence.reservations
        if after is None:
            return ""
        if self._units is None:
            return f"agent {RESERVATIONS} works only in corrald"
        try:
            units = await self._mounted(self._units) if before is None else []
            is_new = before is None or before.disk != after.disk or new.deciding_disk not in ("", old.deciding_disk)
            if after.disk and is_new:
                if (unit := await self._units.named(after.disk)) is None:
                    return f"this node has no path to disk {after.disk}: log in to its storage, or rescan"
                units.append(unit)
            for unit in units:
                await _check_unit(unit, cluster_tag(new.uuid))
        except FenceError as error:
            return str(error)
        except OSError as error:
            return f"the disks of this node cannot be examined: {error.strerror or error}"
        return ""

    async def _mounted(self, units: Units) -> list[Unit]:
        found: list[Unit] = []
        for local in self._changes.writers:
            try:
                if reason := why_no_keys(local):
                    raise Unsupported(reason)
                for disk in local.disks:
                    found += await units.below(disk.number)
            except Unsupported as error:
                raise FenceError(
                    f"reservations cannot guard the mount of {local.device} ({error.strerror or error}): unmount it, "
                    "or use another fence method"
                ) from None
        return found

    # -- agents and devices

    async def _agents(self, old: ClusterConfig, new: ClusterConfig) -> str:
        if (old.fence, names_of(old)) == (new.fence, names_of(new)):
            return ""
        before, after = (self._host.fencing.registry_of(each.fence, names_of(each)) for each in (old, new))
        known = {_meaning(before, old, node, use) for node, _, use in before.uses()}
        changed = [(node, use) for node, _, use in after.uses() if _meaning(after, new, node, use) not in known]
        devices = {use.device for _, use in changed}
        if problems := (await after.examine(devices)).problems if devices else []:
            return problems[0]
        return next(iter((await after.ask_devices(self._me, changed)).values()), "")


def _meaning(registry: Registry, config: ClusterConfig, node: NodeId, use: DeviceUse) -> tuple[object, ...]:
    """Returns all that the checks of one use depend on."""
    fence = registry.config
    device = fence.device(use.device)
    actions = frozenset(method.action for method in fence.nodes[node].methods if use in method.uses)
    return (
        node,
        names_of(config)[node],
        device.agent,
        device.proof,
        frozenset(fence.parameters_of(use).items()),
        actions,
    )


async def _check_unit(unit: Unit, tag: int) -> None:
    """Raises FenceError unless this node could register its key."""
    failure = "this node has no path to it"
    for path in await unit.paths():
        try:
            found = await unit.read(path)
        except OSError as error:
            failure = error.strerror or str(error)
            continue
        if found.reservation is Reservation.OTHER or any(Key.decode(key).tag != tag for key in found.keys):
            raise FenceError(
                f"disk {unit.name} has keys of another cluster or program: make sure that nothing else uses it, then "
                "remove them with `corral fence clear DEVICE`"
            )
        return
    raise FenceError(f"the keys on disk {unit.name} cannot be read ({failure}): use a disk with reservations")


async def _within(seconds: int, check: Awaitable[str], cause: str) -> str:
    try:
        async with asyncio.timeout(seconds):
            return await check
    except TimeoutError:
        return f"{cause} within {seconds} s: check its address and the paths of this node to it"
