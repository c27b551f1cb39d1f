"""Creates the agents by name: one per device and, for programs and packages, one per use of the device."""

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cache
from typing import Final, NamedTuple

from corral.api.fence import KEYED, NONE, POWERED, Agent
from corral.base.errors import ConfigurationError, FenceError
from corral.base.ids import NodeId, NodeIncarnation
from corral.base.time import Nanoseconds
from corral.base.world import World
from corral.config.agents import is_package
from corral.config.fence import BUILT_IN_PROOF, RESERVATIONS, WATCHDOG, Device, DeviceUse, FenceConfig, Method
from corral.node.fencing.agents.cib import Cib
from corral.node.fencing.agents.dummy import DummyAgent
from corral.node.fencing.agents.manual import ManualAgent
from corral.node.fencing.agents.pacemaker import PROGRAM, READER, PacemakerAgent
from corral.node.fencing.agents.package import PackageAgent
from corral.node.fencing.agents.process import Identities, ProcessAgent
from corral.node.fencing.agents.reservations import RemoveKeys, ReservationsAgent
from corral.node.fencing.agents.runner import Naming, OwnKey, Program, ProgramAgent
from corral.node.fencing.agents.storage import uses_of
from corral.node.fencing.agents.watchdog import WatchdogAgent


class Findings(NamedTuple):
    """The result of a check of the agents. `problems`: one sentence for each. `proofs`: those that Pacemaker's devices
    give, by node and device."""

    problems: list[str]
    proofs: dict[tuple[NodeId, str], int]


def why_no_proof(config: FenceConfig, method: Method) -> str:
    """The reason why a method may never succeed (FENCE-10); empty for every other method."""
    agents = [config.device(use.device).agent for use in method.uses if config.cuts_network(use)]
    if not agents or config.proof_of(method) != NONE:
        return ""
    return (
        f"method {method.name} cannot fence, because {agents[0]} only cuts the network here and the machine still "
        "reaches its disks: use an agent that switches it off, such as fence_aws, or fence_azure_arm without "
        "network_fencing"
    )


class Registry:
    """The agents of one configuration. Built-in agents keep their state per device. The metadata of a program is stored
    per program. `ended` is called when `requested` may have changed."""

    def __init__(
        self,
        world: World,
        config: FenceConfig,
        *,
        identities: Identities | None,
        machine_id: str,
        naming: Naming,
        own_key: OwnKey | None = None,
        known_ns: Callable[[NodeIncarnation], Nanoseconds] = lambda victim: 0,
        ended: Callable[[], None] = lambda: None,
        remove_keys: RemoveKeys | None = None,
        watchdog: WatchdogAgent | None = None,
    ) -> None:
        self._world = world
        self.config: Final = config
        self._identities = identities
        self._machine_id = machine_id
        self._naming = naming
        self._own_key = own_key
        self._known_ns = known_ns
        self._ended = ended
        self._remove_keys = remove_keys
        self.watchdog: Final = watchdog or WatchdogAgent(world, lambda: config.nodes)
        self._built_in: dict[str, Agent] = {}
        self._programs: dict[str, Program] = {}
        self._is_package: Final = cache(is_package)  # until the next check, because the search is slow

    def agent(self, use: DeviceUse) -> Agent:
        device = self.config.device(use.device)
        if self._is_package(device.agent):
            names = {node: self._naming.name(node) for node in self.config.nodes}
            return PackageAgent(self._world, device, lambda _node: self.config.parameters_of(use), names)
        if device.agent not in BUILT_IN_PROOF:
            return self.program_agent(use)
        if device.name not in self._built_in:
            self._built_in[device.name] = self._make(device, self.config.parameters_of(use))
        return self._built_in[device.name]

    def program_agent(self, use: DeviceUse) -> ProgramAgent:
        device = self.config.device(use.device)
        parameters = self.config.parameters_of(use)
        return ProgramAgent(self._world, self.program(device.agent), device, parameters, self._naming, self._own_key)

    def program(self, name: str) -> Program:
        if name not in self._programs:
            self._programs[name] = Program(self._world, name)
        return self._programs[name]

    def _make(self, device: Device, parameters: Mapping[str, str]) -> Agent:
        if device.agent == "manual":
            return ManualAgent()
        if device.agent == RESERVATIONS:
            return ReservationsAgent(self._remove_keys)
        if device.agent == WATCHDOG:
            return self.watchdog
        if device.agent == "pacemaker":
            return PacemakerAgent(
                self._world,
                device,
                name=self._naming.name,
                known_ns=self._known_ns,
                metadata=lambda agent: self.program(agent).metadata(),
                ended=self._ended,
            )
        if device.agent == "dummy":
            return DummyAgent(parameters.get("script", "ok"))
        if self._identities is None:
            raise ConfigurationError("agent process works only where corrald knows its peers' processes (`corral up`)")
        machine = parameters.get("machine", "")
        return ProcessAgent(self._world.process, self._identities, machine_id=self._machine_id, machine=machine)

    @property
    def requested(self) -> set[NodeId]:
        """Returns the nodes that a request which has outlived its attempt may still switch off."""
        return {node for agent in self._pacemakers() for node in self.config.nodes if agent.works_on(node)}

    async def close(self) -> None:
        for agent in self._pacemakers():
            await agent.close()

    def _pacemakers(self) -> list[PacemakerAgent]:
        return [agent for agent in self._built_in.values() if isinstance(agent, PacemakerAgent)]

    def program_paths(self) -> list[str]:
        """Returns every path at which a program of the fence methods may be installed."""
        agents = sorted({self.config.device(use.device).agent for _node, _method, use in self.uses()})
        paths = [path for agent in agents if agent not in BUILT_IN_PROOF for path in self.program(agent).paths]
        return [*paths, PROGRAM, READER] if "pacemaker" in agents else paths

    def uses(self) -> list[tuple[NodeId, Method, DeviceUse]]:
        nodes = self.config.nodes
        return [(node, method, use) for node in sorted(nodes) for method in nodes[node].methods for use in method.uses]

    async def check(self) -> None:
        """Raises ConfigurationError with the problems that `examine` finds."""
        findings = await self.examine()
        if findings.problems:
            raise ConfigurationError("; ".join(findings.problems))

    async def ask_devices(self, me: NodeId, uses: Sequence[tuple[NodeId, DeviceUse]]) -> dict[str, str]:
        """Logs in to the devices of these uses, and switches nothing. Returns the problem of each device that fails."""
        devices = sorted({use.device for _, use in uses if self.config.device(use.device).agent not in BUILT_IN_PROOF})
        problems = await asyncio.gather(*(self._ask(me, device, uses) for device in devices))
        return {device: problem for device, problem in zip(devices, problems, strict=True) if problem}

    async def _ask(self, me: NodeId, device: str, uses: Sequence[tuple[NodeId, DeviceUse]]) -> str:
        """Asks a device for the state of each node, one after the other, because many devices allow one login. A node
        does not fence itself, and often cannot reach its own BMC."""
        for node, use in uses:
            try:
                if use.device != device or node == me or (agent := self.agent(use)).proof == NONE:
                    continue
                if not isinstance(agent, ProgramAgent):
                    await agent.status(NodeIncarnation(node, 0))
                elif "status" in (metadata := await agent.metadata()).actions:
                    await agent.is_on(NodeIncarnation(node, 0), metadata)
            except FenceError as error:
                return f"fence device {device} does not report the state of node {node} ({error}): check its parameters"
        return ""

    async def examine(self, devices: Collection[str] | None = None) -> Findings:
        """Compares all uses with the present metadata of their programs and with the present devices of Pacemaker. It
        switches nothing, and logs in to no device. With `devices`, only these are examined."""
        problems: dict[str, str] = {}  # the first one of each device
        proofs: dict[tuple[NodeId, str], int] = {}
        programs: dict[str, str] = {}  # why each program cannot run; "" if it can
        cibs: dict[str, Cib] = {}
        packages: set[str] = set()  # the devices whose agents have checked all their uses
        self._is_package.cache_clear()
        for node, method, use in self.uses():
            if use.device in problems or (devices is not None and use.device not in devices):
                continue
            try:
                agent = self.agent(use)
                if reason := why_no_proof(self.config, method):
                    raise FenceError(reason)
                if isinstance(agent, ProgramAgent):
                    await self._check_program(self.config.device(use.device).agent, programs)
                    await agent.check(node, method.action)
                elif isinstance(agent, PackageAgent) and use.device not in packages:
                    packages.add(use.device)
                    uses = self.config.users_of(use.device).values()
                    await agent.check([self.config.parameters_of(each) for some in uses for each in some])
                elif isinstance(agent, ProcessAgent):
                    agent.check(node)
                elif isinstance(agent, WatchdogAgent):
                    await agent.check(node)
                elif isinstance(agent, PacemakerAgent):
                    if use.device not in cibs:
                        await agent.check_installed()
                        cibs[use.device] = await agent.configuration()
                    proofs[node, use.device] = (await agent.plan(node, cibs[use.device])).proof
            except FenceError as error:
                problems[use.device] = f"[fence] node {node}, device {use.device}: {error}"
            except ConfigurationError as error:
                problems[use.device] = str(error)
        return Findings(list(problems.values()) or await self._conflicts(devices), proofs)

    async def _check_program(self, name: str, known: dict[str, str]) -> None:
        """Runs the program, unless `known` has the outcome already. Raises FenceError."""
        if name not in known:
            known[name] = ""
            try:
                await self.program(name).refresh()
            except TimeoutError:
                known[name] = f"agent {name} did not send its metadata in 10 s"
            except (ConfigurationError, FenceError) as error:
                known[name] = str(error)
        if known[name]:
            raise FenceError(known[name])

    async def _conflicts(self, devices: Collection[str] | None) -> list[str]:
        """The first conflict between nodes, whose uses are each correct."""
        try:
            examined = [device for device in self.config.devices if devices is None or device.name in devices]
            examined = [device for device in examined if not self._is_package(device.agent)]
            await self._check_targets({device.agent for device in examined})
            for device in examined:
                if device.proof_number == KEYED:
                    await self._check_keys(device.name)
        except ConfigurationError as error:
            return [str(error)]
        return []

    async def _check_targets(self, agents: set[str]) -> None:
        """Checks that each node has its own target on a power switch. If a device switches two nodes off with the same
        parameters, it treats them as one machine: fencing one node could leave it running and hit the other."""
        owners: dict[tuple[str, frozenset[tuple[str, str]]], NodeId] = {}
        for node in sorted(self.config.nodes):
            uses = [use for method in self.config.nodes[node].methods for use in method.uses]
            targets = set()
            for use in uses:
                device = self.config.device(use.device)
                if device.agent in agents - BUILT_IN_PROOF.keys() and self.config.proof_of_use(use) == POWERED:
                    targets.add((device.agent, await self.program_agent(use).target(node)))
            for target in sorted(targets, key=str):
                if target in owners:
                    raise ConfigurationError(
                        f"[fence] agent {target[0]} has the same parameters for nodes {owners[target]} and {node}, so "
                        "it would switch off one machine for both: give each node its own, such as `plug` or `ip`"
                    )
                owners[target] = node

    async def _check_keys(self, device: str) -> None:
        """Each node needs its own key on a device that registers keys, to write there and to fence others."""
        users = {node: uses_of(self.config, node).get(device) for node in sorted(self.config.nodes)}
        if not any(users.values()) or not (await self.program(self.config.device(device).agent).metadata()).registers:
            return
        owners: dict[str, NodeId] = {}
        for node, use in users.items():
            if use is None:
                raise ConfigurationError(
                    f"[fence] device {device} registers a key for each node, and the storage refuses writes without "
                    f"one: give node {node} a method with it too"
                )
            key = await self.program_agent(use).key_of(node)
            if key in owners:
                raise ConfigurationError(
                    f"[fence] device {device}: nodes {owners[key]} and {node} have the same key, so one cannot fence "
                    "the other: set `key` for each node, or for none"
                )
            owners[key] = node
