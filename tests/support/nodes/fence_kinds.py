"""A changing cluster with mounts that fences by a power switch, by keys on its disk, by watchdogs, or by several.

SIM-20 when the faults are over, each node that mounts has its key on a disk with reservations, and no removed node
       has one
"""

from collections import Counter
from collections.abc import Sequence
from random import Random

from msgspec.structs import replace

from corral.api.fence import PROOF_NAMES, NodeFenced
from corral.base.hostfiles import MountedDisk
from corral.base.ids import NodeId
from corral.base.time import SECOND
from corral.base.world import World
from corral.config.fence import RESERVATIONS, WATCHDOG, Device, Method, NodeFencing
from corral.config.schema import ClusterConfig
from corral.node.node import Node
from tests.simulator.simulation import Simulation
from tests.simulator.units import SimUnits
from tests.support.mounts.files import DEVICE, FileCluster
from tests.support.nodes.changing import ChangingCluster, Edit
from tests.support.nodes.keyed import NUMBER, make_lun
from tests.support.nodes.nodes import FENCE_PROGRAM, Violation

POWER = FENCE_PROGRAM
NAMES = {POWER: "power", RESERVATIONS: "keys", WATCHDOG: "watchdog"}
CHOICES = ((POWER,), (RESERVATIONS,), (POWER, RESERVATIONS), (POWER, WATCHDOG), tuple(NAMES), tuple(NAMES))


def fenced_by(config: ClusterConfig, devices: Sequence[Device]) -> ClusterConfig:
    """Gives each node one method for each device."""
    methods = NodeFencing([Method(device.name, [device.name]) for device in devices])
    nodes = dict.fromkeys(config.fence.nodes, methods)
    return replace(config, fence=replace(config.fence, devices=list(devices), nodes=nodes))


def with_device(config: ClusterConfig, device: Device) -> ClusterConfig:
    """Makes the device the first one, in place of another one of its kind."""
    return fenced_by(config, [device, *(each for each in config.fence.devices if each.agent != device.agent)])


def without_others(config: ClusterConfig, agent: str) -> ClusterConfig:
    """Removes the devices of the other kinds, except the keys, which must stay while there are mounts."""
    if all(each.agent != agent for each in config.fence.devices):
        return config
    return fenced_by(config, [each for each in config.fence.devices if each.agent in (agent, RESERVATIONS)])


def with_a_decision(config: ClusterConfig) -> ClusterConfig:
    """Adds a power switch where watchdogs would have to decide between two nodes."""
    nodes, devices = config.nodes, config.fence.devices
    undecided = len(nodes) == 2 and nodes[0].votes == nodes[1].votes and not config.cman.tie_breaker
    if undecided and all(each.agent == WATCHDOG for each in devices):
        return fenced_by(config, [Device("switch", POWER, timeout=20.0, limit=0), *devices])
    return config


class FencedFiles(FileCluster, ChangingCluster):
    """`agents` has the kinds of devices that this run may use. The second LUN has no filesystem."""

    disk = MountedDisk(DEVICE, NUMBER)

    def __init__(self, sim: Simulation, count: int, agents: Sequence[str], edit: Edit) -> None:
        sim.disk("/dev/other", 1 << 20)
        self.agents = agents
        self.luns = [make_lun(sim), make_lun(sim, "/dev/other", NUMBER + 1)]
        self.devices = 0
        self.fences: Counter[str] = Counter()  # This counts the fences by their proof.
        super().__init__(sim, count)
        self.oracle.waits_for_leases = RESERVATIONS in agents
        first = self.new_device(sim.rng)
        self.begin_with(lambda config: with_a_decision(fenced_by(edit(config), [first])))

    def new_device(self, rng: Random, agent: str = "") -> Device:
        agent = agent or rng.choice(self.agents)
        self.devices += 1
        if agent == RESERVATIONS:
            return Device("disk", agent, {"disk": rng.choice(self.luns).name}, limit=0)
        if agent == WATCHDOG:
            return Device("watchdog", agent, {"seconds": rng.choice(("3", "4", "6"))}, limit=0)
        return Device(f"switch{self.devices}", agent, timeout=20.0, limit=0)

    def units(self, world: World, number: NodeId) -> SimUnits:
        return SimUnits(self.luns, self.sim.machines[f"n{number}"], world)

    def started(self, number: NodeId, node: Node) -> None:
        super().started(number, node)
        emit = node.parts.fencing._driver._emit

        def counted(event: object) -> None:
            if isinstance(event, NodeFenced) and event.by == number and event.agent:
                rule = " with last man standing" * node.config.cman.last_man_standing
                self.fences[f"fences: {PROOF_NAMES[event.proof]}{rule}"] += 1
            emit(event)

        node.parts.fencing._driver._emit = counted

    def judge(self) -> None:
        FileCluster.judge(self)
        ChangingCluster.judge(self)

    def owners(self) -> set[NodeId]:
        """Returns the nodes that have a key on the disk of the filesystem."""
        return {int(login.host[1:]) for login in self.luns[0].keys.keys}

    async def check_keys(self) -> None:
        def is_right() -> bool:
            mounting = {each.id for each in self.config.nodes if not each.witness and not each.standby}
            return not mounting or mounting <= self.owners() <= set(self.numbers)

        if self.config.fence.reservations is not None and not await self.wait_for(is_right, 10 * SECOND):
            raise Violation(f"SIM-20 nodes {sorted(self.owners())} have keys, and the nodes are {self.numbers}")
