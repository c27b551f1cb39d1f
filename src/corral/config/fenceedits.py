"""Derives the `[fence]` table of a cluster that gains or loses a node. All functions are pure, and the caller checks
the result as a part of the whole configuration."""

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from corral.base.errors import ConfigurationError
from corral.base.ids import NodeId
from corral.config.fence import (
    BUILT_IN_PROOF,
    RESERVATIONS,
    Device,
    DeviceUse,
    FenceConfig,
    Method,
    NodeFencing,
    program_name,
)

NAMING_ONE_NODE: Final = frozenset(("plug", "port", "key", "uuid"))  # Two nodes never share these parameters.


def with_node(
    fence: FenceConfig, node: NodeId, like: NodeId | None = None, parameters: Mapping[str, str] | None = None
) -> FenceConfig:
    """Returns the table with the methods of node `like` for a new node. The default is the node with the lowest id.

    A parameter that differs between the nodes, such as a plug or the address of a BMC, is never copied and must be in
    `parameters`. A key `DEVICE.NAME` sets a parameter of one device. A node whose model has a device of its own gets
    one too. A witness needs no call of this function. Raises ConfigurationError."""
    like = min(fence.nodes, default=0) if like is None else like
    if like not in fence.nodes:
        raise ConfigurationError(f"node {like} has no fence method that node {node} could take over")
    copy = _Copy(fence, node, like, parameters or {})
    methods = [copy.method(method) for method in fence.nodes[like].methods]
    if unused := sorted(set(copy.given) - copy.used):
        raise ConfigurationError(f"no fence device of node {like} takes the parameter {unused[0]}")
    nodes = dict(sorted({**fence.nodes, node: NodeFencing(methods)}.items()))
    return replace(fence, devices=[*fence.devices, *copy.devices.values()], nodes=nodes)


def without_node(fence: FenceConfig, node: NodeId) -> FenceConfig:
    """Returns the table without the methods of a node, and without the devices that only this node has used."""
    devices = [device for device in fence.devices if set(fence.users_of(device.name)) != {node}]
    return replace(fence, devices=devices, nodes={each: own for each, own in fence.nodes.items() if each != node})


def with_deciding_disk(fence: FenceConfig, disk: str) -> FenceConfig:
    """Returns the table in which the agent `reservations` names this unit. Without that agent it is unchanged."""
    devices = [
        replace(device, parameters={**device.parameters, "disk": disk}) if device.agent == RESERVATIONS else device
        for device in fence.devices
    ]
    return replace(fence, devices=devices)


class _Copy:
    """Copies the methods of one node for another. `devices` has the new devices, by the names of their models."""

    def __init__(self, fence: FenceConfig, node: NodeId, like: NodeId, given: Mapping[str, str]) -> None:
        self.given: Final = given
        self.used: Final[set[str]] = set()
        self.devices: Final[dict[str, Device]] = {}
        self._fence = fence
        self._node = node
        self._like = like
        uses = [use for method in fence.nodes[like].methods for use in method.uses]
        self._needed = {name for use in uses for name in self._individual(use)}

    def method(self, method: Method) -> Method:
        groups = [[self._use(use) for use in group] for group in method.groups]
        return replace(method, devices=[group[0] if len(group) == 1 else group for group in groups])

    def _individual(self, use: DeviceUse) -> set[str]:
        """Returns the parameters of a use that may select the machine of its node."""
        fence, device = self._fence, self._fence.device(use.device)
        if device.agent in BUILT_IN_PROOF:
            return set()
        own = fence.parameters_of(use)
        shared = len(fence.users_of(device.name)) > 1
        others = [
            fence.parameters_of(other)
            for each in fence.devices
            if (each is device if shared else each.agent == device.agent)
            for node, uses in fence.users_of(each.name).items()
            for other in uses
            if node != self._like
        ]
        if not others:
            return set(use.parameters) | NAMING_ONE_NODE.intersection(own)
        return {name for name, value in own.items() if all(other.get(name) != value for other in others)}

    def _use(self, use: DeviceUse) -> str | DeviceUse:
        fence, device = self._fence, self._fence.device(use.device)
        individual, values = self._individual(use), {}
        for key in sorted(self.given, key=lambda key: "." in key):
            owner, _, name = key.rpartition(".")
            is_new = name not in self._needed and device.agent not in BUILT_IN_PROOF
            if owner == device.name or (not owner and (name in individual or is_new)):
                values[name] = self.given[key]
                self.used.add(key)
        if missing := sorted(individual - set(values)):
            raise ConfigurationError(
                f"fence device {device.name} needs its own {' and '.join(missing)} for node {self._node}, because the "
                f"value of node {self._like} would fence that machine: give {missing[0]}=VALUE as a fence parameter"
            )
        if individual - set(use.parameters) and len(fence.nodes) > 1 and len(fence.users_of(device.name)) == 1:
            name = self._own_device(device, {key: values[key] for key in values if key not in use.parameters})
            values = {key: value for key, value in values.items() if key in use.parameters}
        else:
            name = device.name
        parameters = {**use.parameters, **values}
        return DeviceUse(name, parameters) if parameters else name

    def _own_device(self, model: Device, values: Mapping[str, str]) -> str:
        if model.name not in self.devices:
            taken = {device.name for device in (*self._fence.devices, *self.devices.values())}
            name = f"{program_name(model.agent).removeprefix('fence_')}-{self._node}"
            while name in taken:
                name += "b"
            self.devices[model.name] = replace(model, name=name, parameters={**model.parameters, **values})
        return self.devices[model.name].name
