"""The declarations of fence agents in packages, as the configuration uses them: `proof` and `Settings`.

A weaker proof than "powered" is written into the table of the device. So it travels with the configuration, and a
machine without the package draws the same conclusions from it.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

import msgspec

from corral.base.errors import ProviderError
from corral.base.proofs import KEYED, KILLED, NONE, POWERED, PROOF_NAMES
from corral.config.fence import BUILT_IN_PROOF, DeviceUse, FenceConfig
from corral.config.providers import FENCE_AGENTS, NoSettings
from corral.config.providertables import check_settings
from corral.config.settings import wrong
from corral.config.toml import WrongSetting

PROGRAM_PREFIX: Final = "fence_"
PROOFS: Final = (POWERED, KILLED, KEYED, NONE)  # strongest first; the others need corral's own part in the fence


def may_be_package(agent: str) -> bool:
    """Returns whether a package may have this name for its agent. It cannot replace a built-in agent or a program of
    fence-agents."""
    return agent not in BUILT_IN_PROOF and not agent.startswith((PROGRAM_PREFIX, "/"))


def is_package(agent: str) -> bool:
    return may_be_package(agent) and FENCE_AGENTS.is_installed(agent)


def declared_proof(agent: str) -> int:
    """Raises ProviderError."""
    proof = getattr(FENCE_AGENTS.load(agent), "proof", None)
    if type(proof) is not int or proof not in PROOFS:
        raise ProviderError(
            f"the fence agent {agent} declares no proof; its class needs the attribute `proof` with POWERED, KILLED, "
            "KEYED or NONE"
        )
    return proof


def proves(declared: int, proof: int) -> bool:
    """Returns whether the proof that an agent has declared is at least as strong as `proof`."""
    return proof in PROOFS[PROOFS.index(declared) :]


def typed(agent: str, parameters: Mapping[str, str]) -> dict[str, Any]:
    """Converts each parameter from text to the type that the agent's `Settings` has for it, if the text allows that.
    Raises ProviderError."""
    values: dict[str, Any] = dict(parameters)
    with FENCE_AGENTS.blaming(agent, "describe its settings"):
        for field in msgspec.structs.fields(getattr(FENCE_AGENTS.load(agent), "Settings", NoSettings)):
            with suppress(KeyError, msgspec.ValidationError):
                value = msgspec.convert(parameters[field.encode_name], field.type, strict=False)
                if type(value) in (bool, int, float):
                    values[field.encode_name] = value
    return values


def with_declared_proofs(table: Mapping[str, Any]) -> Mapping[str, Any]:
    """Completes a `[fence]` table, which need not be valid. Raises WrongSetting."""
    devices = table.get("devices") if isinstance(table, Mapping) else None
    return {**table, "devices": list(map(_with_proof, devices))} if isinstance(devices, list) else table


def _with_proof(device: Any) -> Any:
    agent = device.get("agent") if isinstance(device, dict) else None
    if not isinstance(agent, str) or not is_package(agent):
        return device
    try:
        declared = declared_proof(agent)
    except ProviderError:
        return device  # The node starts, `corral fence check` reports the cause, and each attempt fails.
    given = device.get("proof", "")
    if given == "":
        return device if declared == POWERED else {**device, "proof": PROOF_NAMES[declared]}
    accepted = [PROOF_NAMES[each] for each in PROOFS if proves(declared, each)]
    if given not in accepted:
        raise wrong(("fence", f"devices.{device.get('name')}.proof"), f"{' or '.join(accepted)} for {agent}", given)
    return device


def check_parameters(fence: FenceConfig) -> None:
    """Has each installed agent check the parameters of its uses. Raises WrongSetting."""
    for device in fence.devices:
        if is_package(device.agent):
            for node, uses in fence.users_of(device.name).items():
                for use in uses:
                    _check_use(fence, node, use)


def _check_use(fence: FenceConfig, node: int, use: DeviceUse) -> None:
    device = fence.device(use.device)
    try:
        values = typed(device.agent, fence.parameters_of(use))
    except ProviderError:
        return  # `corral fence check` reports it.
    try:
        check_settings(FENCE_AGENTS, device.agent, values, ("parameters",))
    except WrongSetting as error:
        key = error.path[-1]
        is_own = key in device.parameters and key not in use.parameters
        place = f"devices.{device.name}.parameters.{key}" if is_own else f"nodes.{node}.methods"
        raise WrongSetting(("fence", place), f"[fence] node {node}, device {device.name}: {error}") from None
