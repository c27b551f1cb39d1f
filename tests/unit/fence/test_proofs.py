"""Programs and parameters with which "off" does not mean that the machine is off (FENCE-10)."""

import pytest

from tests.unit.fence.rig import Rig, table

APC = {"name": "pdu", "agent": "fence_apc", "parameters": {"ip": "a", "username": "b"}}


def rig_with(agent, like="fence_aws", **device):
    rig = Rig(table({"name": "d", "agent": agent, **device}))
    return rig, rig.install(agent.rpartition("/")[2], like)


@pytest.mark.parametrize(
    ("agent", "device"),
    [
        ("fence_aws_vpc_net", {}),
        ("/usr/sbin/fence_aws_vpc_net.py", {"proof": "powered"}),
        ("fence_azure_arm", {"parameters": {"network_fencing": True}}),
        ("fence_azure_arm", {"parameters": {"network-fencing": "On"}, "proof": "powered"}),
    ],
)
def test_a_cut_network_fences_nothing(agent, device):
    rig, switch = rig_with(agent, **device)
    assert "only cuts the network" in rig.fence()
    assert "only cuts the network" in rig.check()
    assert not switch.calls


def test_the_switch_may_belong_to_the_use_and_the_next_method_fences():
    use = {"device": "vm", "parameters": {"network-fencing": 1}}
    rig = Rig(table({"name": "vm", "agent": "fence_azure_arm"}, APC, methods=[[use], ["pdu"]]))
    cloud, strip = rig.install("fence_azure_arm", "fence_aws"), rig.install("fence_apc")
    assert rig.fence() == "powered"
    assert (cloud.off, strip.off) == (set(), {"node3"})


def test_a_switch_that_is_off_is_not_passed_on():
    """The agent tests whether the parameter is present, so "0" would turn it on."""
    rig, switch = rig_with("fence_azure_arm", parameters={"network-fencing": False})
    assert rig.fence() == "powered"
    assert not any("network-fencing" in lines for lines in switch.calls)


def test_the_report_of_a_crash_kernel_does_not_end_the_wait_for_the_lease():
    rig, _switch = rig_with("fence_kdump", "fence_kdump")
    assert (rig.fence(), rig.skips_lease) == ("killed", False)


def test_a_wrapper_proves_no_more_than_its_program():
    rig, _switch = rig_with("my-wrapper", "fence_sbd")
    assert 'set proof = "waited"' in rig.fence()
    rig, _switch = rig_with("my-wrapper", "fence_kdump")
    assert rig.fence() == "killed"


@pytest.mark.parametrize("spelling", ["missing_as_off", "missing-as-off"])
def test_a_missing_plug_counts_as_off_only_with_a_declared_proof(spelling):
    rig, switch = rig_with("fence_virsh", "fence_virsh", parameters={spelling: True})
    assert rig.fence() == "powered"
    switch.missing.add("node3")
    assert "no such machine; with missing_as_off" in rig.fence()
    rig, switch = rig_with("fence_virsh", "fence_virsh", parameters={spelling: True}, proof="powered")
    switch.missing.add("node3")
    assert rig.fence() == "powered"
