"""The `[fence]` table of cluster.toml: its schema, its defaults, and the parser with its checks
(docs/install/fencing.md)."""

from collections.abc import Collection, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from corral.base import limits, units
from corral.base.ids import NAME_MAX, NodeId
from corral.base.machine import WATCHDOG_DEVICE
from corral.base.proofs import KEYED, KILLED, MANUAL, NONE, POWERED, PROOF_NAMES, WAITED
from corral.base.time import Nanoseconds, Seconds, from_seconds
from corral.config.settings import convert, wrong
from corral.config.toml import WrongSetting

RESERVATIONS: Final = "reservations"
WATCHDOG: Final = "watchdog"
BUILT_IN_PROOF: Final[Mapping[str, int]] = {
    "process": KILLED,
    "manual": MANUAL,
    "dummy": POWERED,
    "pacemaker": POWERED,
    RESERVATIONS: KEYED,
    WATCHDOG: WAITED,
}
# the proofs that an operator may declare for the devices of Pacemaker
PACEMAKER_PROOFS: Final = (POWERED, KEYED, WAITED)
# The most that a success of these programs of fence-agents proves. All others switch machines off.
PROGRAM_PROOF: Final[Mapping[str, int]] = {
    "fence_scsi": KEYED,
    "fence_mpath": KEYED,
    "fence_brocade": KEYED,
    "fence_cisco_mds": KEYED,
    "fence_ifmib": KEYED,
    "fence_sanbox2": KEYED,
    "fence_sbd": WAITED,
    "fence_heuristics_ping": NONE,
    "fence_crosslink": NONE,  # a cable without an answer counts as a machine that is off
    "fence_compute": NONE,  # this and the next make OpenStack move instances, and switch nothing off
    "fence_evacuate": NONE,
    "fence_kdump": KILLED,  # the victim reports that it runs its crash kernel; nothing is switched off
    "fence_aws_vpc_net": NONE,
}
KEY_AGENTS: Final = (RESERVATIONS, "fence_scsi", "fence_mpath")
# Programs, and switches of programs, with which "off" means only that the network is cut. Shared disks of clouds do not
# use that network.
NETWORK_PROGRAMS: Final = ("fence_aws_vpc_net",)
NETWORK_SWITCH: Final = "network_fencing"  # of fence_azure_arm
FALSE: Final = units.FALSE | {""}  # values of a switch

PARAMETER_MAX: Final = limits.PARAMETER_MAX  # bytes in one parameter value
DEVICES_MAX: Final = 256
METHODS_MAX: Final = 9
SECONDS_MAX: Final = 3600.0
WATCHDOG_SECONDS: Final = 20  # This is enough for systemd to restart a corrald that has crashed.
WATCHDOG_SECONDS_MIN: Final = 2
WATCHDOG_SECONDS_MAX: Final = 600


class Device(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """An agent with its parameters, which can cut nodes off: for example one power distribution unit.

    `agent`: one of those that BUILT_IN_PROOF lists, that of a package, or a program of the FenceAgentAPI by name
    (looked up in the directories of PATH and in the system's own) or absolute path.
    `proof`: what a success proves; "" means the agent's
    own proof, which is "powered" for programs that PROGRAM_PROOF does not list, and for "pacemaker" the proof of its
    devices. `limit`: how many victims the device can work on at once, 0 for any number."""

    name: str
    agent: str
    parameters: dict[str, str] = {}
    proof: str = ""
    timeout: Seconds = 60.0
    limit: int = 1

    @property
    def attempt_seconds(self) -> Seconds:
        """Returns the time limit of one attempt. `timeout` must not shorten the wait for a watchdog."""
        return SECONDS_MAX if self.agent == WATCHDOG else self.timeout

    @property
    def proof_number(self) -> int:
        """The configured proof, limited to what the agent can prove."""
        most = BUILT_IN_PROOF.get(self.agent, PROGRAM_PROOF.get(program_name(self.agent), POWERED))
        if not self.proof or most == NONE:
            return most
        declared = PROOF_NAMES.index(self.proof)
        return NONE if declared == NONE else max(declared, most)


class DeviceUse(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A device as one node's method uses it. `parameters`, such as plug, replace the device's parameters."""

    device: str
    parameters: dict[str, str] = {}


class Method(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """All devices must succeed, in order. A list inside the list is a group whose devices work at the same time.

    `action` "off" leaves the node off. "reboot" switches all devices off, which fences the victim, and then all on.
    """

    name: str
    devices: list[str | DeviceUse | list[str | DeviceUse]]
    action: str = "off"

    @property
    def groups(self) -> tuple[tuple[DeviceUse, ...], ...]:
        return tuple(
            tuple(_use(use) for use in entry) if isinstance(entry, list) else (_use(entry),) for entry in self.devices
        )

    @property
    def uses(self) -> tuple[DeviceUse, ...]:
        return tuple(use for group in self.groups for use in group)


class NodeFencing(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The fencing of one node: its methods in order of preference. Fencing waits for `delay` before it begins, so when
    two halves of a cluster fence each other, the half with the longer delays wins."""

    methods: list[Method]
    delay: Seconds = 0.0


class ReservationSettings(NamedTuple):
    """The settings of the device with the agent `reservations`. `disk` is the name of a unit, or empty."""

    disk: str
    reset: bool
    timeout_ns: Nanoseconds
    device: str  # its name in the configuration


class WatchdogSettings(NamedTuple):
    """The watchdog of one node: the path of its device, and its timeout."""

    device: str
    seconds: int


class FenceConfig(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The `[fence]` table. `post_join_delay` -1 waits without limit for missing nodes. `startup` false treats every
    missing node as clean when the cluster first forms; only an operator can know that."""

    devices: list[Device] = []
    nodes: dict[NodeId, NodeFencing] = {}
    post_join_delay: Seconds = 6.0
    post_fail_delay: Seconds = 0.0
    retry_delay: Seconds = 5.0
    concurrent: int = 8
    startup: bool = True

    def device(self, name: str) -> Device:
        for device in self.devices:
            if device.name == name:
                return device
        raise KeyError(name)

    def proofs_of(self, node: NodeId) -> frozenset[int]:
        """The proofs that a fence of this node may give, one per method. A service must accept each of them."""
        fencing = self.nodes.get(node)
        return frozenset(self.proof_of(method) for method in fencing.methods) if fencing else frozenset()

    @property
    def leaves_running(self) -> tuple[NodeId, ...]:
        """The nodes with a method that only bars them from the storage."""
        return tuple(node for node in sorted(self.nodes) if KEYED in self.proofs_of(node))

    @property
    def reservations(self) -> ReservationSettings | None:
        """Returns the settings of the agent `reservations`, or None if no method uses that agent."""
        for device in self.devices:
            if device.agent == RESERVATIONS and self.users_of(device.name):
                parameters = device.parameters
                disk, reset = parameters.get("disk", ""), is_set(parameters, "reset")
                return ReservationSettings(disk, reset, from_seconds(device.timeout), device.name)
        return None

    def watchdog_of(self, node: NodeId) -> WatchdogSettings | None:
        """Returns the watchdog settings of the node, or None if none of its methods uses the agent `watchdog`."""
        for method in self.watchdog_methods(node):
            parameters = self.parameters_of(method.uses[0])
            seconds = int(parameters.get("seconds", WATCHDOG_SECONDS))
            return WatchdogSettings(parameters.get("device", WATCHDOG_DEVICE), seconds)
        return None

    def watchdog_methods(self, node: NodeId) -> list[Method]:
        methods = self.nodes[node].methods if node in self.nodes else []
        return [each for each in methods if any(self.device(use.device).agent == WATCHDOG for use in each.uses)]

    def only_waits(self, node: NodeId, method: str) -> bool:
        """Returns whether the method with this name waits for a watchdog, and so does nothing to the node."""
        return any(each.name == method for each in self.watchdog_methods(node))

    def users_of(self, device: str) -> dict[NodeId, list[DeviceUse]]:
        """Returns the nodes that have a method with this device, each with its uses of the device."""
        found = {
            node: [use for method in fencing.methods for use in method.uses if use.device == device]
            for node, fencing in sorted(self.nodes.items())
        }
        return {node: uses for node, uses in found.items() if uses}

    def proof_of(self, method: Method) -> int:
        """The weakest proof of its devices. Gates, which prove nothing, do not count."""
        return max(self.proof_of_use(use) for use in method.uses)

    def proof_of_use(self, use: DeviceUse) -> int:
        return NONE if self.cuts_network(use) else self.device(use.device).proof_number

    def parameters_of(self, use: DeviceUse) -> dict[str, str]:
        return {**self.device(use.device).parameters, **use.parameters}

    def cuts_network(self, use: DeviceUse) -> bool:
        """Returns whether the agent answers "off" for a machine that runs and reaches its disks (FENCE-10)."""
        program = program_name(self.device(use.device).agent)
        return program in NETWORK_PROGRAMS or is_set(self.parameters_of(use), NETWORK_SWITCH)


def program_name(agent: str) -> str:
    """The name of an agent's program, without its directory and without the suffix that it has in a source tree."""
    return agent.rpartition("/")[2].removesuffix(".py")


def parameter_name(spelling: str) -> str:
    """The programs of fence-agents accept dashes for underscores."""
    return spelling.replace("-", "_")


def is_set(parameters: Mapping[str, str], switch: str) -> bool:
    """Returns whether a switch is on, in any spelling."""
    return any(parameter_name(name) == switch and value.lower() not in FALSE for name, value in parameters.items())


def _use(entry: str | DeviceUse) -> DeviceUse:
    return DeviceUse(entry) if isinstance(entry, str) else entry


def process_fencing(nodes: Collection[NodeId], *, machine: str = "", post_join_delay: Seconds = 1.0) -> FenceConfig:
    """The default of `corral up`: all nodes are processes of one machine, and are fenced by killing them. `machine` is
    its /etc/machine-id; with it, a process from before a reboot counts as ended (node/fencing/agents/process.py)."""
    parameters = {"machine": machine} if machine else {}
    method = Method("process", ["process"])
    return FenceConfig(
        devices=[Device("process", "process", parameters, timeout=10.0, limit=0)],
        nodes={node: NodeFencing([method]) for node in sorted(nodes)},
        post_join_delay=post_join_delay,
        retry_delay=1.0,
    )


def manual_fencing(nodes: Collection[NodeId]) -> FenceConfig:
    """Returns the configuration of a new cluster without fence devices: an operator switches a failed node off and
    confirms it."""
    method = Method("by-hand", ["operator"])
    return FenceConfig(
        devices=[Device("operator", "manual")], nodes={node: NodeFencing([method]) for node in sorted(nodes)}
    )


def reservation_fencing(nodes: Collection[NodeId], disk: str = "", *, reset: bool = False) -> FenceConfig:
    """Returns the configuration that fences by keys on every mounted disk, and on the unit named `disk`."""
    method = Method("key", ["disk"])
    parameters = ({"disk": disk} if disk else {}) | ({"reset": "1"} if reset else {})
    return FenceConfig(
        devices=[Device("disk", RESERVATIONS, parameters, limit=0)],
        nodes={node: NodeFencing([method]) for node in sorted(nodes)},
    )


def watchdog_fencing(nodes: Collection[NodeId]) -> FenceConfig:
    """Returns the configuration in which each node has the watchdog of its machine."""
    method = Method(WATCHDOG, [WATCHDOG])
    return FenceConfig(
        devices=[Device(WATCHDOG, WATCHDOG, limit=0)], nodes={node: NodeFencing([method]) for node in sorted(nodes)}
    )


def parse_fencing(
    table: Mapping[str, Any],
    nodes: Collection[NodeId],
    *,
    witnesses: Collection[NodeId] = (),
    votes_decide: bool = False,
) -> FenceConfig:
    """Convert the `[fence]` table of the TOML file and check it against the nodes. Raises ConfigurationError."""
    config = convert(_with_texts(table), FenceConfig, ("fence",))
    check_fencing(config, nodes, witnesses=witnesses, votes_decide=votes_decide)
    return config


def _with_texts(table: Any) -> Any:
    """Convert every agent parameter to text, which agents expect: `ipport = 623` and `lanplus = true` are natural in
    TOML."""
    if isinstance(table, list):
        return [_with_texts(entry) for entry in table]
    if not isinstance(table, Mapping):
        return table
    return {
        key: {name: _text(each) for name, each in value.items()}
        if key == "parameters" and isinstance(value, Mapping)
        else _with_texts(value)
        for key, value in table.items()
    }


def _text(value: Any) -> Any:
    if isinstance(value, bool):
        return "1" if value else "0"
    return str(value) if isinstance(value, int | float) else value


def check_fencing(
    config: FenceConfig, nodes: Collection[NodeId], *, witnesses: Collection[NodeId] = (), votes_decide: bool = False
) -> None:
    """Check what types cannot express. Raises ConfigurationError with key, cause and accepted values. The `witnesses`
    among the nodes need no method. With `votes_decide`, at most one of two nodes is quorate alone."""
    join = config.post_join_delay
    _require(join == -1 or 0 <= join <= SECONDS_MAX, "post_join_delay", "-1 (wait for ever) or 0 to 3600 seconds", join)
    fail, retry = config.post_fail_delay, config.retry_delay
    _require(0 <= fail <= SECONDS_MAX, "post_fail_delay", "0 to 3600 seconds", fail)
    _require(0 < retry <= SECONDS_MAX, "retry_delay", "more than 0 and at most 3600 seconds", retry)
    _require(1 <= config.concurrent <= 64, "concurrent", "1 to 64", config.concurrent)
    _require(len(config.devices) <= DEVICES_MAX, "devices", f"at most {DEVICES_MAX} devices", len(config.devices))
    names: set[str] = set()
    for device in config.devices:
        _check_device(device)
        _require(device.name not in names, "devices", "names that differ", f"{device.name!r} twice")
        names.add(device.name)
    for node in sorted(config.nodes):
        _require(node in nodes, f"nodes.{node}", f"one of the configured nodes {sorted(nodes)}", node)
        _check_node(config, node, names)
    guarded = sorted(set(nodes).difference(witnesses))
    for node in guarded:
        fencing = config.nodes.get(node)
        if fencing is None or not fencing.methods:
            raise WrongSetting(
                ("fence", "nodes", str(node)),
                f"[fence] node {node} has no method, so its failure would stop the cluster: configure one, "
                f"or a device of agent 'manual' if an operator does it",
            )
    _check_reservations(config, guarded)
    for node in sorted(nodes):
        _check_watchdog(config, node, undecided=len(nodes) == 2 and not votes_decide)


def _check_watchdog(config: FenceConfig, node: NodeId, *, undecided: bool) -> None:
    """`undecided`: the votes do not decide which of two nodes continues."""
    methods, key = config.watchdog_methods(node), f"nodes.{node}.methods"
    if not methods:
        return
    _require(len(methods) == 1, key, "one method with a watchdog", [method.name for method in methods])
    method, key = methods[0], f"{key}.{methods[0].name}"
    _require(len(method.uses) == 1, f"{key}.devices", "a watchdog alone", [use.device for use in method.uses])
    _require(method.action == "off", f"{key}.action", "off for a watchdog", method.action)
    use = method.uses[0]
    for name, value in config.parameters_of(use).items():
        where = f"{key}.{use.device}" if name in use.parameters else f"devices.{use.device}.parameters"
        _require(name in ("device", "seconds"), where, "device and seconds", name)
        if name == "device":
            _require(value.startswith("/dev/"), f"{where}.device", "a path such as /dev/watchdog1", value)
        else:
            fits = value in map(str, range(WATCHDOG_SECONDS_MIN, WATCHDOG_SECONDS_MAX + 1))
            accepted = f"a whole number from {WATCHDOG_SECONDS_MIN} to {WATCHDOG_SECONDS_MAX}"
            _require(fits, f"{where}.seconds", accepted, value)
    decides = POWERED in config.proofs_of(node) or (config.reservations is not None and config.reservations.disk)
    if undecided and not decides:
        raise WrongSetting(
            ("fence", "nodes", str(node)),
            f"[fence] node {node}: a watchdog cannot decide which of two nodes goes on; add a third node, a method "
            "that switches the power, or the agent `reservations` with its parameter `disk`",
        )


def _check_reservations(config: FenceConfig, nodes: Collection[NodeId]) -> None:
    """Checks that only one device registers keys and that all nodes use it. A host has only one key on a disk, and a
    reservation refuses every host without a key."""
    devices = [device for device in config.devices if device.agent == RESERVATIONS]
    if not devices:
        return
    others = [each.name for each in config.devices if each is not devices[0] and program_name(each.agent) in KEY_AGENTS]
    _require(not others, "devices", f"no other device that registers keys beside {devices[0].name}", others)
    where, parameters = f"devices.{devices[0].name}.parameters", devices[0].parameters
    for name in parameters:
        _require(name in ("disk", "reset"), where, "disk and reset", name)
    disk, reset = parameters.get("disk", ""), parameters.get("reset", "0")
    named = len(disk.encode()) <= limits.UNIT_NAME_MAX and not disk.startswith("/")
    _require(named, f"{where}.disk", "the identifier that `corral fence keys DEVICE` shows, not a path", disk)
    _require(reset in ("0", "1"), f"{where}.reset", "1 or 0, or in a file true or false", reset)
    users = config.users_of(devices[0].name)
    for node in sorted(nodes) if users else ():
        key = f"nodes.{node}.methods"
        _require(node in users, key, f"one with device {devices[0].name}, as the other nodes have", "none")
        own = [name for use in users[node] for name in use.parameters]
        _require(not own, key, f"parameters of {devices[0].name} only in the table of that device", own)


def _check_device(device: Device) -> None:
    where = f"devices.{device.name}"
    _require(0 < len(device.name.encode()) <= NAME_MAX, "devices", f"names of 1 to {NAME_MAX} bytes", device.name)
    agent = device.agent
    _require(len(agent.encode()) <= PARAMETER_MAX, f"{where}.agent", f"at most {PARAMETER_MAX} bytes", agent)
    plain = bool(agent) and agent.isprintable() and " " not in agent
    _require(
        plain and ("/" not in agent or agent.startswith("/")),
        f"{where}.agent",
        f"{', '.join(BUILT_IN_PROOF)}, or a program's name or absolute path",
        agent,
    )
    _require(device.proof in ("", *PROOF_NAMES), f"{where}.proof", f"one of {', '.join(PROOF_NAMES)}", device.proof)
    if agent in BUILT_IN_PROOF:
        proofs = [PROOF_NAMES[each] for each in (PACEMAKER_PROOFS if agent == "pacemaker" else [BUILT_IN_PROOF[agent]])]
        _require(device.proof in ("", *proofs), f"{where}.proof", f"{' or '.join(proofs)} for {agent}", device.proof)
    _require(0 < device.timeout <= SECONDS_MAX, f"{where}.timeout", "more than 0, at most 3600 seconds", device.timeout)
    _require(0 <= device.limit <= 64, f"{where}.limit", "0 (any number) to 64", device.limit)
    _check_parameters(where, device.parameters)


def _check_parameters(where: str, parameters: Mapping[str, str]) -> None:
    for name, value in parameters.items():
        key = f"{where}.parameters.{name}"
        legal = name.isascii() and name.replace("_", "").replace("-", "").isalnum()
        _require(legal and len(name) <= NAME_MAX, key, "names of letters, digits, _ and -", name)
        _require(name not in ("action", "nodename"), key, "parameters other than action and nodename", name)
        # Do not show the value, because it may be a password.
        clean = not any(character in value for character in "\n\r\0") and len(value.encode()) <= PARAMETER_MAX
        _require(clean, key, f"one line of at most {PARAMETER_MAX} bytes", f"{len(value)} characters")


def _check_node(config: FenceConfig, node: NodeId, devices: set[str]) -> None:
    fencing = config.nodes[node]
    where = f"nodes.{node}"
    _require(0 <= fencing.delay <= SECONDS_MAX, f"{where}.delay", "0 to 3600 seconds", fencing.delay)
    _require(len(fencing.methods) <= METHODS_MAX, f"{where}.methods", f"at most {METHODS_MAX}", len(fencing.methods))
    names: set[str] = set()
    for method in fencing.methods:
        key = f"{where}.methods.{method.name}"
        _require(0 < len(method.name.encode()) <= NAME_MAX, key, f"a name of 1 to {NAME_MAX} bytes", method.name)
        _require(method.name not in names, key, "names that differ", f"{method.name!r} twice")
        names.add(method.name)
        _require(method.action in ("off", "reboot"), f"{key}.action", "off or reboot", method.action)
        uses = method.uses
        _require(0 < len(uses) <= DEVICES_MAX, f"{key}.devices", "at least one device", len(uses))
        for use in uses:
            _require(use.device in devices, f"{key}.devices", f"one of {', '.join(sorted(devices))}", use.device)
            _check_parameters(f"{key}.{use.device}", use.parameters)
        keyed = [use.device for use in uses if _is_declared_keyed(config.device(use.device))]
        _require(not keyed or method.action == "off", f"{key}.action", "off for a device that only bars storage", keyed)
        # A released version accepted a method that only cuts the network. So it loads, always fails, and is reported.
        loads = config.proof_of(method) != NONE or any(config.cuts_network(use) for use in uses)
        _require(loads, f"{key}.devices", "at least one device that proves something", "only gates")
        alone = len(uses) == 1 or all(config.device(use.device).agent != "manual" for use in uses)
        _require(alone, f"{key}.devices", "'manual' alone in its method", [use.device for use in uses])


def _is_declared_keyed(device: Device) -> bool:
    return device.proof == PROOF_NAMES[KEYED] or device.agent == RESERVATIONS


def _require(condition: bool, key: str, accepted: str, got: object) -> None:
    if not condition:
        raise wrong(("fence", key), accepted, got)
