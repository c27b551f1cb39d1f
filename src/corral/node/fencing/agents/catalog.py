"""The agents that Pacemaker's devices may have, and what a success of such a device proves (FENCE-10).

corral runs its own programs with the action `off` and has `status` confirm it. Pacemaker reports only that a device
has succeeded, so here the proof follows from the agent and its parameters. Sources: the agents and the metadata of
ClusterLabs fence-agents, and the plugins of cluster-glue.
"""

from typing import Final, NamedTuple

from corral.api.fence import KEYED, NONE, POWERED, WAITED
from corral.config.fence import NETWORK_SWITCH, PROGRAM_PROOF, program_name
from corral.node.fencing.agents.cib import WATCHDOG, CibDevice
from corral.node.fencing.agents.metadata import MISSING_AS_OFF, Metadata

_FENCE_AGENTS: Final = """
    aliyun alom amt amt_ws apc apc_snmp aws azure_arm bladecenter cdu cisco_ucs cyberpower_ssh docker drac drac5
    eaton_snmp eaton_ssh ecloud emerson eps epsr2 gce hds_cb hetzner_cloud hpblade ibm_powervs ibm_vpc ibmblade ibmz
    idrac ilo ilo2 ilo3 ilo3_ssh ilo4 ilo4_ssh ilo5 ilo5_ssh ilo_moonshot ilo_mp ilo_ssh imm intelmodular ipdu
    ipmilan ipmilanplus ironic kubevirt ldom lindypdu lpar netio nutanix_ahv openstack ovm powerman pve raritan
    raritan_px3 redfish rhevm rsa rsb shelly_gen2 skalar tripplite_snmp vbox virsh virt vmware vmware_rest
    vmware_soap vmware_vcloud wti xenapi xvm zvm zvmip
"""
_GLUE_PLUGINS: Final = ("ec2", "ipmi", "libvirt", "riloe", "vcenter")
POWER_SWITCHES: Final = frozenset(
    (*(f"fence_{name}" for name in _FENCE_AGENTS.split()), *(f"external/{name}" for name in _GLUE_PLUGINS))
)
WATCHDOGS: Final = frozenset((WATCHDOG, "fence_watchdog", "external/sbd"))
# Their metadata is that of a power switch. The first writes a file, and the others cannot ask whether a machine is off.
UNCONFIRMED: Final = frozenset(("fence_dummy", "fence_ovh", "fence_rcd_serial"))
SWITCHING: Final = frozenset(("off", "reboot"))


class DeviceProof(NamedTuple):
    """The proof that a device gives. `proof`: None if it is not known. `why` names the device and the cause."""

    proof: int | None
    why: str


def needs_metadata(device: CibDevice) -> bool:
    """Returns whether only its metadata can show what this agent does."""
    listed = (POWER_SWITCHES, WATCHDOGS, UNCONFIRMED, PROGRAM_PROOF)
    return device.agent.startswith("fence_") and not any(device.agent in names for names in listed)


def reboots_unseen(device: CibDevice) -> bool:
    """Returns whether the action `reboot` of a power switch may report success while the machine still runs."""
    if device.agent == "fence_gce":  # it waits for its reset, unless these parameters end the wait
        return bool(device.values("earlyexit") or device.values("warntimeout"))
    unseen = "cycle" in device.values("method") or "reboot" in device.values("reset_method")
    return unseen and _agent_proof(device, None) in (POWERED, None)


def verdict_of(device: CibDevice, action: str, metadata: Metadata | None) -> DeviceProof:
    """The proof of a success of `action`, which is "off" or "reboot"."""
    named = f"device {device.name} ({device.agent})"
    # The agents test whether such a switch is present, so even the value "false" turns it on.
    if device.values(NETWORK_SWITCH):
        return DeviceProof(NONE, f"{named} has {NETWORK_SWITCH}, with which it only cuts the network")
    actions = device.values(f"pcmk_{action}_action") or device.values("action") or {action}
    if not actions <= SWITCHING:
        return DeviceProof(NONE, f"{named} runs another action in place of {action}")
    proof = _agent_proof(device, metadata)
    if proof == POWERED and device.values(MISSING_AS_OFF):
        return DeviceProof(None, f"{named} has {MISSING_AS_OFF}, with which a wrong name of a machine counts as off")
    if proof == POWERED and "reboot" in actions and reboots_unseen(device):
        return DeviceProof(None, f"{named} does not wait until the machine is off")
    if proof is None:
        return DeviceProof(None, f"{named} is not known to switch machines off")
    return DeviceProof(proof, named if proof == POWERED else f"{named} does not switch the machine off")


def _agent_proof(device: CibDevice, metadata: Metadata | None) -> int | None:
    if device.agent in POWER_SWITCHES:
        return POWERED
    if device.agent in WATCHDOGS:
        return WAITED
    name = device.agent if metadata is None else program_name(metadata.name)  # a wrapper has another name
    if name in PROGRAM_PROOF:
        return PROGRAM_PROOF[name]
    if metadata is None or name in UNCONFIRMED:
        return None
    if metadata.unfences:
        return KEYED
    return POWERED if metadata.actions >= {"off", "reboot", "status"} else None
