"""Compares the disk of a mount with the disks that the keys guard (FENCE-11).

fence_scsi and fence_mpath remove a key only from the disks of their parameter `devices`, so the proof KEYED says
nothing about another disk. Every method of this node that relies on keys alone must therefore guard every logical unit
below the mounted device.
"""

import asyncio
from collections.abc import Iterable
from typing import Final, final

from corral.api.fence import KEYED, NONE
from corral.base.errors import FenceError
from corral.base.hostfiles import HostFiles, MountedDisk
from corral.base.ids import NodeId
from corral.base.time import SECOND
from corral.base.world import World
from corral.config.fence import RESERVATIONS, FenceConfig, Method
from corral.node.fencing.agents.pacemaker import PacemakerAgent
from corral.node.fencing.agents.package import PackageAgent
from corral.node.fencing.agents.registry import Registry
from corral.node.fencing.agents.runner import split_devices

LIST_VOLUMES: Final = ("vgs", "--noheadings", "--separator", ":", "--options", "vg_attr,pv_name")
ANSWER_SECONDS: Final = 60


@final
class GuardedDisks:
    def __init__(self, world: World, config: FenceConfig, me: NodeId, registry: Registry, files: HostFiles) -> None:
        self._world = world
        self._config = config
        self._me = me
        self._registry = registry
        self._files = files

    async def check(self, disk: MountedDisk) -> None:
        """Raises FenceError with cause and next step when a fence of this node would not bar it from that disk."""
        try:
            async with asyncio.timeout(ANSWER_SECONDS):
                for method in self._config.nodes[self._me].methods:
                    for where, parameters in await self._guards(method):
                        await self._compare(disk, method, where, await self._paths(parameters))
        except TimeoutError:
            raise FenceError(f"the disks that the keys guard were not found within {ANSWER_SECONDS} s") from None
        except OSError as error:
            raise FenceError(f"{disk.path} cannot be compared with the disks that the keys guard: {error}") from None

    async def _guards(self, method: Method) -> list[tuple[str, list[str]]]:
        """Returns the place where the disks are configured, and the values of `devices`, for each way in which the
        method succeeds by keys alone. There is none if the method also stops the machine, or closes a port of a
        switch."""
        uses = [use for use in method.uses if self._config.proof_of_use(use) != NONE]
        if not uses or any(self._config.proof_of_use(use) != KEYED for use in uses):
            return []
        if any(self._config.device(use.device).agent == RESERVATIONS for use in uses):
            return []  # This agent guards every disk that is mounted.
        own: list[str] = []
        levels: list[list[str]] | None = None
        for use in uses:
            agent = self._registry.agent(use)
            if isinstance(agent, PacemakerAgent):
                levels = [disks for disks in await agent.guarded_disks(self._me) if disks is not None]
                continue
            if isinstance(agent, PackageAgent):
                return []  # It registers no keys.
            metadata = await self._registry.program_agent(use).metadata()
            if not metadata.registers or "devices" not in metadata.parameters:
                return []
            own.append(self._config.parameters_of(use).get("devices", ""))
        if levels is not None:
            return [("Pacemaker's fence device", own + disks) for disks in levels]
        return [(f"fence device {uses[0].device} in the cluster.toml of every node", own)]

    async def _paths(self, parameters: Iterable[str]) -> list[str]:
        paths: list[str] = []
        for text in parameters:
            paths += split_devices(text) or await self._shared_volumes()
        return paths

    async def _shared_volumes(self) -> list[str]:
        """Returns the disks of the volume groups that are clustered or shared, which fence_scsi guards when it has no
        `devices`."""
        try:
            done = await self._world.process.run(LIST_VOLUMES, b"", ANSWER_SECONDS * SECOND)
        except FileNotFoundError:
            return []
        rows = (line.strip().partition(":") for line in done.stdout.decode(errors="replace").splitlines())
        return [path for attributes, _, path in rows if attributes[5:6] in ("c", "s")]

    async def _compare(self, disk: MountedDisk, method: Method, where: str, paths: list[str]) -> None:
        cause = f"method {method.name} fences this node only by keys on {', '.join(paths) or 'no disk'}"
        if not disk.number and disk.path in paths:
            return  # fence_scsi refuses to register on an image, so only an agent that can guard one gets further
        if not disk.number:
            raise FenceError(
                f"{disk.path} is an image file, which no key guards, and {cause}: keep the filesystem on a guarded "
                "disk, or fence by power"
            )
        guarded: set[str] = set()
        for path in paths:
            if number := await self._files.device_number(path):
                guarded |= await self._files.units(number)
        if not await self._files.units(disk.number) <= guarded:
            raise FenceError(
                f"{disk.path} is on a disk that the keys do not guard, so a fenced node could still write to it; "
                f"{cause}: add every disk below {disk.path} to the parameter `devices` of {where}"
            )
