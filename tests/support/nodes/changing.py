"""A simulated cluster that an operator changes while it runs. Every machine has its own cluster.toml.

    cluster = ChangingCluster(sim, 3, lock_worker)
    await cluster.settle()
    await cluster.add(4)
    await cluster.change(lambda config: with_node(config, 2, votes=2))
    await cluster.remove(1)

A change takes the way of the commands: a process on a member asks its corrald (`deploy/changing.py`). Virtual time
passes during each call, init starts ended processes again, and the checkers run:

  SIM-17 no acknowledged change is lost: a version has one content, it follows the version that its operator has edited,
         and a node that serves has it or a later one; a refused change never takes effect
  SIM-18 a removed node is never a member again, and fences no node
"""

from collections.abc import Callable, Sequence
from typing import Any

from msgspec.structs import replace

from corral.api.fence import NodeFencing
from corral.base.errors import ClusterError, OutcomeUnknown
from corral.base.ids import NodeId, ViewId
from corral.base.time import MILLISECOND, SECOND, Nanoseconds
from corral.base.view import QuorumRecord
from corral.base.world import Completed, World
from corral.cman.events import Installed
from corral.config.schema import ClusterConfig, NodeConfig
from corral.config.text import checked
from corral.deploy.changing import change_in
from corral.node.membership.record import record_of
from corral.node.node import Node
from tests.simulator.machine import Machine
from tests.simulator.simulation import Simulation
from tests.support.nodes.configfile import SimConfigFile
from tests.support.nodes.nodes import PATHS, Cluster, Violation, views_of

Edit = Callable[[ClusterConfig], ClusterConfig]
STEP_NS = 50 * MILLISECOND  # between two looks of an operator who waits
CHANGE_NS = 180 * SECOND  # Every change has an answer within this time.


def with_node(config: ClusterConfig, number: NodeId, **fields: Any) -> ClusterConfig:
    """Changes the fields of a node. A node that the configuration lacks is added, with the fencing of the first one."""
    if number in config.node_ids:
        nodes = [replace(each, **fields) if each.id == number else each for each in config.nodes]
        return _with_nodes(config, nodes, config.fence.nodes)
    entry = replace(NodeConfig(number, f"n{number}a:7400", f"n{number}"), **fields)
    fencing = config.fence.nodes[min(config.fence.nodes)]
    return _with_nodes(
        config, (*config.nodes, entry), config.fence.nodes | ({} if entry.witness else {number: fencing})
    )


def without_node(config: ClusterConfig, number: NodeId) -> ClusterConfig:
    fencing = {node: each for node, each in config.fence.nodes.items() if node != number}
    return _with_nodes(config, tuple(each for each in config.nodes if each.id != number), fencing)


def _with_nodes(
    config: ClusterConfig, nodes: Sequence[NodeConfig], fencing: dict[NodeId, NodeFencing]
) -> ClusterConfig:
    nodes = tuple(sorted(nodes, key=lambda each: each.id))
    return with_two_node(replace(config, nodes=nodes, fence=replace(config.fence, nodes=fencing)))


def with_two_node(config: ClusterConfig) -> ClusterConfig:
    """Sets `two_node` wherever it is allowed, and clears it otherwise."""
    nodes, cman = config.nodes, config.cman
    alike = len(nodes) == 2 and nodes[0].votes == nodes[1].votes and not any(each.witness for each in nodes)
    return replace(config, cman=replace(cman, two_node=alike and not cman.tie_breaker and not cman.last_man_standing))


def content_of(config: ClusterConfig) -> ClusterConfig:
    return replace(config, version=0, checksum="")


class ChangingCluster(Cluster):
    """`config` is the newest configuration that was in effect on any node, and `numbers` has its nodes. `files` has the
    cluster.toml of each machine. `edit` changes the first configuration."""

    def __init__(self, sim: Simulation, count: int, worker: Any, edit: Edit | None = None) -> None:
        self.files: dict[NodeId, SimConfigFile] = {}
        self.versions: dict[int, ClusterConfig] = {}  # as they were in effect on any node
        self.acknowledged_version = 0
        self.removed: dict[NodeId, ViewId] = {}  # Each has the view that has removed it.
        self.refused: set[str] = set()  # These are the summaries of the refused changes.
        self.attempts = 0
        self.relaunch_at = 0
        self.stopped: set[NodeId] = set()  # No program starts on these machines.
        self.broken: set[NodeId] = set()  # These machines stay off.
        self.violation = ""
        self.followers: list[Callable[[Node], None]] = []  # These are called with each corrald that has started.
        super().__init__(sim, count, worker)
        nodes = [replace(each, address=f"{each.name}a:7400") for each in self.config.nodes]
        self.config = _with_nodes(self.config, nodes, self.config.fence.nodes)
        self.begin_with(edit or (lambda config: config))

    def begin_with(self, edit: Edit) -> None:
        """Changes the first configuration. Call this before time passes."""
        self.config = self.versions[0] = checked(edit(self.config))
        self.files.update({number: SimConfigFile(self.config) for number in self.numbers})

    def make_machine(self, number: NodeId) -> Machine:
        """Machine n1 has the hosts n1a, n1b and n1c, on three networks."""
        return self.sim.machine(number, hosts=tuple(f"n{number}{network}" for network in "abc"))

    def config_of(self, number: NodeId) -> ClusterConfig:
        return self.files[number].load()

    def config_file(self, number: NodeId) -> SimConfigFile:
        return self.files[number]

    def first_record(self) -> QuorumRecord:
        return record_of(self.versions[0])

    # -- programs

    def corrald(self, number: NodeId) -> Any:
        return self.unless_stopped(number, super().corrald(number))

    def attached(self, number: NodeId) -> Any:
        return self.unless_stopped(number, super().attached(number))

    def unless_stopped(self, number: NodeId, program: Any) -> Any:
        async def main(world: World) -> int:
            return 0 if number in self.stopped else await program(world)

        return main

    def switch_on(self, machine: Machine) -> None:
        if machine.node not in self.broken:
            machine.boot()

    def relaunch(self) -> None:
        for number in sorted(self.files.keys() - self.stopped):
            machine = self.sim.machines[f"n{number}"]
            if machine.powered and not machine.halted:
                for program in self.programs:
                    if machine.running(program) is None:
                        machine.launch(program)

    # -- checkers

    def started(self, number: NodeId, node: Node) -> None:
        super().started(number, node)
        installed = views_of(node)._installed

        def check_view(event: Installed) -> None:
            installed(event)
            back = [each for each in event.view.nodes if each in self.removed and self.removed[each] <= event.view.id]
            if event.view.quorate and back:
                self.violate(f"SIM-18 node {number} installs {event.view}, although node {back[0]} was removed")

        views_of(node)._installed = check_view
        if node.config.version:  # A crash may have come between the write of its record and the use.
            self.took_effect(node, node.config)
        node.roster.watch(lambda _old, new: self.took_effect(node, new))
        for follow in self.followers:
            follow(node)

    def took_effect(self, node: Node, config: ClusterConfig) -> None:
        if content_of(self.versions.setdefault(config.version, config)) != content_of(config):
            self.violate(f"SIM-17 version {config.version} has another content on node {node.node} than before")
        if config.version > self.config.version:
            for gone in set(self.numbers) - set(config.node_ids):
                self.removed[gone] = node.roster.record.version
            self.config, self.numbers = config, config.node_ids
        if lost := self.refused & {revision.summary for revision in node.roster.history}:
            self.violate(f"SIM-17 node {node.node} uses the change {min(lost)!r}, which was refused")

    async def power_switch(self, world: World, argv: Sequence[str], stdin: bytes) -> Completed:
        me = world.process.me
        (caller,) = (m.node for m in self.sim.machines.values() for p in m.processes.values() if p.identity == me)
        if caller in self.removed and b"action=off" in stdin:
            self.violate(f"SIM-18 node {caller}, which was removed, switches another one off")
        return await super().power_switch(world, argv, stdin)

    def violate(self, sentence: str) -> None:
        """Keeps the violation for `judge`, because the code of a node may catch an exception."""
        self.violation = self.violation or sentence

    def judge(self) -> None:
        for number, node in self.serving().items():
            if node.config.version < self.acknowledged_version:
                self.violate(
                    f"SIM-17 node {number} serves with version {node.config.version}, and version "
                    f"{self.acknowledged_version} was acknowledged"
                )
        if self.violation:
            raise Violation(self.violation)

    def serving(self) -> dict[NodeId, Node]:
        living = self.oracle.living()
        return {n: node for n, node in living.items() if node.active and node.world.now() < node.lease_until()}

    def is_out(self, number: NodeId) -> bool:
        """Returns whether the cluster serves without that node, which has therefore left or was fenced."""
        return any(number not in node.view.nodes for node in self.serving().values())

    def settled(self) -> bool:
        """Returns whether all nodes are in one active view, with the newest configuration and all their votes."""
        votes = {each.id: each.votes for each in self.config.nodes}
        nodes = [node for number, node in self.oracle.living().items() if number in votes]
        return super().settled() and all(
            node.config == self.config and node.roster.coming is None and dict(node.roster.record.voters) == votes
            for node in nodes
        )

    # -- time

    async def wait_for(self, condition: Callable[[], object], limit_ns: Nanoseconds) -> bool:
        """Lets time pass until the condition holds, and returns whether it does."""
        end = self.sim.now + limit_ns
        while not condition():
            if self.sim.now >= end:
                return False
            await self.sim.wait_until(self.sim.now + STEP_NS)
            if self.sim.now >= self.relaunch_at:
                self.relaunch_at = self.sim.now + SECOND
                self.relaunch()
            self.oracle.look()
            self.judge()
        return True

    async def keep_running(self, until: int) -> None:
        await self.wait_for(lambda: False, until - self.sim.now)

    async def settle(self, limit_ns: Nanoseconds = 30 * SECOND) -> None:
        if not await self.wait_for(self.settled, limit_ns):
            states = {
                number: (node.config.version, node.roster.record and node.roster.record.voters, node.answers.summary())
                for number, node in self.oracle.living().items()
            }
            raise Violation(
                f"SIM-4 nodes {self.numbers} are not one cluster of version {self.config.version} after "
                f"{limit_ns // SECOND} s: {states}"
            )

    # -- the operator

    async def change(self, edit: Edit, summary: str = "change", on: NodeId | None = None) -> ClusterConfig:
        """Changes the configuration through the corrald of node `on`, by default of the lowest one that serves. Raises
        the errors of `change_in`, and OutcomeUnknown if the operator's process ends without an answer."""
        on = on or min(self.serving(), default=self.numbers[0])
        machine = self.sim.machines[f"n{on}"]
        if not machine.powered:
            raise ClusterError(f"machine n{on} is off")
        self.attempts += 1
        summary = f"{summary} (attempt {self.attempts})"
        edited: list[tuple[int, ClusterConfig]] = []
        outcome: list[ClusterConfig | ClusterError] = []

        def noted(config: ClusterConfig) -> ClusterConfig:
            edited.append((config.version, edit(config)))
            return edited[-1][1]

        async def operator(world: World) -> None:
            try:
                config = await change_in(world, PATHS.socket, noted, summary)
            except ClusterError as error:
                outcome.append(error)
            else:
                self.acknowledge(config, *edited[-1])
                outcome.append(config)

        self.sim.note(f"the operator on n{on} begins: {summary}")
        process = machine.start(f"operator{self.attempts}", operator)
        if not await self.wait_for(lambda: not process.alive, CHANGE_NS):
            raise Violation(f"SIM-4 the operator has no answer to {summary!r} after {CHANGE_NS // SECOND} s")
        result = outcome[0] if outcome else OutcomeUnknown(f"machine n{on} has lost its power")
        self.sim.note(
            f"{summary}: {f'version {result.version}' if isinstance(result, ClusterConfig) else repr(result)}"
        )
        if isinstance(result, ClusterConfig):
            return result
        if not isinstance(result, OutcomeUnknown):
            self.refused.add(summary)
        raise result

    def acknowledge(self, config: ClusterConfig, base: int, wanted: ClusterConfig) -> None:
        """An edit that changes nothing gets no new version."""
        self.acknowledged_version = max(self.acknowledged_version, config.version)
        in_effect = self.versions.get(config.version)
        if config.version - base not in (0, 1) or not in_effect or content_of(in_effect) != content_of(checked(wanted)):
            self.violate(f"SIM-17 the edit of version {base} was acknowledged, and is not in version {config.version}")

    def boot_new(self, number: NodeId) -> None:
        """Starts a node that the configuration has and that never ran. It gets the file, and no state."""
        self.formatted.add(number)
        self.files[number] = SimConfigFile(self.config)
        self.install(number)
        self.relaunch()

    async def add(self, number: NodeId, **fields: Any) -> None:
        """Returns when the node is a member with its votes. `fields` are those of its NodeConfig."""
        await self.change(lambda config: with_node(config, number, **fields), f"add node {number}")
        self.boot_new(number)
        await self.settle()

    async def stop(self, number: NodeId) -> None:
        """Does what `systemctl disable --now corrald` does. Delete the node from `stopped` to start it again."""
        self.stopped.add(number)
        machine = self.sim.machines[f"n{number}"]
        if (node := self.oracle.living().get(number)) is not None:
            machine.running("corrald").spawn(node.leave(), "leave the cluster")
            await self.wait_for(lambda: not machine.running("corrald"), 3 * self.config.recover_ns)
        for program in self.programs:
            if process := machine.running(program):
                process.kill()

    async def remove(self, number: NodeId) -> None:
        await self.change(
            lambda config: with_node(config, number, votes=0, standby=True), f"take the votes of node {number}"
        )
        await self.stop(number)
        await self.wait_for(lambda: self.is_out(number), CHANGE_NS)
        await self.change(lambda config: without_node(config, number), f"remove node {number}")
        await self.settle()
