"""The agent `pacemaker`: a success proves what Pacemaker's devices prove (FENCE-10), and a request ends before its node
joins (FENCE-12)."""

import asyncio

import pytest

from corral.base.errors import ConfigurationError
from corral.base.world import Completed
from corral.node.fencing.agents.pacemaker import PacemakerAgent
from tests.support.fence.pacemaker import Pacemaker, device, level, pairs
from tests.support.plants.beside import caught_by
from tests.unit.fence.rig import VICTIM, Rig, table

IPMI, SCSI, SBD = device("ipmi", "fence_ipmilan"), device("scsi", "fence_scsi"), device("sbd", "fence_sbd")
PING = device("ping", "fence_heuristics_ping")
STOPPED = f"<meta_attributes>{pairs({'target-role': 'Stopped'})}</meta_attributes>"
FROM_TEMPLATE = '<template id="t" class="stonith" type="fence_scsi"/><primitive id="p" template="t"/>'
DECLARE_KEYED, DECLARE, NOTHING = 'set proof = "keyed"', "declare the `proof`", "prove nothing"


def cluster(resources=IPMI, topology="", options=None, **declared):
    rig = Rig(table({"name": "pcmk", "agent": "pacemaker", **declared}))
    return rig, Pacemaker(rig.world, resources, topology, options)


def test_keys_of_pacemaker_do_not_count_as_power():
    rig, pacemaker = cluster(SCSI)
    assert DECLARE_KEYED in rig.fence()
    assert (rig.skips_lease, pacemaker.requests) == (None, [])
    assert DECLARE_KEYED in rig.check()


@pytest.mark.parametrize(
    ("resources", "topology", "outcome"),
    [
        (IPMI, "", "powered"),
        (f"<clone><group>{IPMI}</group></clone>", "", "powered"),
        (device("ipmi", "external/ipmi"), "", "powered"),
        (SBD, "", "waited"),
        (IPMI + SBD, "", "waited"),
        (IPMI + SCSI, "", DECLARE_KEYED),
        (SBD + SCSI, "", DECLARE_KEYED),
        (IPMI + device("scsi", "fence_scsi", STOPPED), "", "powered"),
        (IPMI + device("scsi", "fence_scsi", pcmk_host_list="node1 node33"), "", "powered"),
        (IPMI + device("scsi", "fence_scsi", pcmk_host_list="node1,NODE3"), "", DECLARE_KEYED),
        (IPMI + device("scsi", "fence_mpath", pcmk_host_map="node1:1;node3:3"), "", DECLARE_KEYED),
        (IPMI + device("scsi", "fence_scsi", pcmk_host_list="node1", pcmk_host_check="none"), "", DECLARE_KEYED),
        (IPMI + FROM_TEMPLATE, "", DECLARE_KEYED),
        (IPMI + SCSI, level("ipmi"), "powered"),
        (IPMI + SCSI, level("scsi,ipmi"), "powered"),
        (IPMI + SCSI, level("ipmi") + level("scsi"), DECLARE_KEYED),
        (IPMI + SCSI, level("ipmi", 'target="node1"'), DECLARE_KEYED),
        (IPMI + SCSI, level("ipmi", 'target-pattern="^node[0-9]$"'), "powered"),
        (IPMI + SCSI, level("ipmi", 'target-pattern="[[:alpha:]]"'), DECLARE_KEYED),
        (IPMI + SCSI, level("ipmi", 'target-attribute="rack" target-value="1"'), "powered"),
        (IPMI + SCSI, level("ipmi", 'target-attribute="rack" target-value="2"'), DECLARE_KEYED),
        (IPMI + PING, level("ping,ipmi"), "powered"),
        (IPMI + PING, "", NOTHING),
        (IPMI + device("dump", "fence_kdump"), level("dump") + level("ipmi"), "killed"),
        (IPMI, level("ipmi") + level("watchdog"), "waited"),
        (IPMI + device("yes", "fence_dummy"), level("ipmi") + level("yes"), DECLARE),
        (IPMI, level("registered-by-hand"), DECLARE),
        (device("net", "fence_aws_vpc_net"), "", NOTHING),
        (device("vm", "fence_azure_arm"), "", "powered"),
        (device("vm", "fence_azure_arm", **{"network-fencing": "false"}), "", NOTHING),
        (device("vm", "fence_virsh", missing_as_off="1"), "", DECLARE),
        (device("ipmi", "fence_ipmilan", pcmk_reboot_action="off"), "", "powered"),
        (device("ipmi", "fence_ipmilan", pcmk_reboot_action="metadata"), "", NOTHING),
        (device("own", "fence_not_installed"), "", DECLARE),
        (device("own", "external/ssh"), "", DECLARE),
        ("", "", DECLARE),
    ],
)
def test_the_weakest_device_that_pacemaker_may_use_gives_the_proof(resources, topology, outcome):
    rig, pacemaker = cluster(resources, topology)
    assert outcome in rig.fence()
    assert bool(rig.skips_lease) == (outcome == "powered")
    assert bool(pacemaker.requests) == (outcome in ("powered", "killed", "waited"))


@pytest.mark.parametrize(("like", "outcome"), [("fence_apc", "powered"), ("fence_scsi", DECLARE_KEYED)])
def test_the_metadata_of_an_unlisted_agent_shows_its_kind(like, outcome):
    rig, _pacemaker = cluster(device("own", "fence_own"))
    rig.install("fence_own", like)
    assert outcome in rig.fence()


@pytest.mark.parametrize(("seconds", "outcome"), [("0", "powered"), ("10s", "waited"), ("-1", "waited")])
def test_a_watchdog_without_a_device_counts(seconds, outcome):
    rig, _pacemaker = cluster(options={"stonith-watchdog-timeout": seconds})
    assert rig.fence() == rig.check() == outcome


@pytest.mark.parametrize(
    ("resources", "proof", "outcome"),
    [
        (SCSI, "keyed", "keyed"),
        (IPMI, "keyed", "keyed"),
        (SCSI, "powered", DECLARE_KEYED),
        (SCSI, "waited", DECLARE_KEYED),
        (SBD, "powered", "waited"),
        (device("own", "external/ssh"), "powered", "powered"),
        (device("net", "fence_aws_vpc_net"), "powered", NOTHING),
    ],
)
def test_a_declaration_replaces_only_what_is_not_known(resources, proof, outcome):
    rig, _pacemaker = cluster(resources, proof=proof)
    assert outcome in rig.fence()
    assert outcome in rig.check()
    assert bool(rig.config.leaves_running) == (proof == "keyed")


def test_only_the_proofs_of_devices_can_be_declared():
    with pytest.raises(ConfigurationError, match="powered or keyed or waited for pacemaker"):
        cluster(proof="manual")


@pytest.mark.parametrize(
    "answer",
    [Completed(102, b"", b"not connected"), Completed(0, b"<configuration><res", b""), Completed(0, b"<cib/>", b"")],
)
def test_a_configuration_that_cannot_be_read_proves_nothing(answer):
    rig, pacemaker = cluster()

    async def cibadmin(_lines):
        return answer

    rig.world.process.programs["cibadmin"] = cibadmin
    assert "configuration" in rig.fence()
    assert not pacemaker.requests


@pytest.mark.parametrize(
    ("options", "asked"),
    [
        ({}, "--reboot node3 --timeout 60"),
        ({"stonith-action": "poweroff", "stonith-timeout": "144s"}, "--fence node3 --timeout 144"),
        ({"stonith-action": "reboot", "fencing-action": "off"}, "--fence node3 --timeout 60"),
        ({"stonith-timeout": "20", "fencing-timeout": "3min"}, "--reboot node3 --timeout 180"),
        ({"stonith-timeout": "PT2M30S"}, "--reboot node3 --timeout 150"),
    ],
)
def test_pacemaker_is_asked_with_its_own_action_and_timeout(options, asked):
    """It merges only requests with the same action, and merged requests share one timeout."""
    rig, pacemaker = cluster(options=options)
    assert rig.fence() == "powered"
    assert pacemaker.requests == [f"stonith_admin {asked} --tag corral --tolerance 5"]


def test_a_device_whose_reboot_is_not_confirmed_is_asked_for_off():
    rig, pacemaker = cluster(device("ipmi", "fence_ipmilan", method="cycle"))
    assert rig.fence() == "powered"
    assert pacemaker.requests[0].startswith("stonith_admin --fence")


@pytest.mark.parametrize(("known", "options"), [(6.1, "--tolerance 5"), (3.9, "--tolerance 2"), (1.9, ""), (0, "")])
def test_the_fencing_of_an_earlier_incarnation_does_not_count(known, options):
    """A container joins within a second or two after it was fenced, and Pacemaker rounds to seconds."""
    rig, pacemaker = cluster()
    rig.fence(known)
    assert pacemaker.requests[0].partition(" --tag corral")[2].strip() == options


def test_the_reason_of_pacemaker_is_reported():
    rig, pacemaker = cluster()
    pacemaker.answer = Completed(237, b"", b"warning: x\nstonith_admin: No such device\n")
    assert rig.fence() == "Pacemaker could not fence node3 (status 237): stonith_admin: No such device"
    del rig.world.process.programs["stonith_admin"]
    assert "install pacemaker" in rig.fence()
    assert "install pacemaker" in rig.check()


@pytest.mark.parametrize("seconds", [62, 200])
def test_a_device_may_take_longer_than_an_attempt(seconds):
    """After 62 seconds the answer arrives in the pause between two attempts."""
    rig, pacemaker = cluster()
    pacemaker.seconds = seconds

    async def body(fencing):
        await rig.lose_victim(fencing)
        await asyncio.sleep(seconds + 10)
        return fencing.fenced(VICTIM)

    assert rig.run(body)
    assert len(pacemaker.requests) == 1


def test_a_node_may_not_join_while_pacemaker_works_on_it():
    rig, pacemaker = cluster()
    pacemaker.seconds = 200

    async def body(fencing):
        await rig.lose_victim(fencing)
        await asyncio.sleep(10)
        fencing.stop()
        await asyncio.sleep(180)
        assert rig.held == {3}, "FENCE-12"
        await asyncio.sleep(20)
        assert not rig.held

    rig.run(body)


# --- planted bugs -----------------------------------------------------------------------------------------------------


@caught_by("FENCE-10", test_keys_of_pacemaker_do_not_count_as_power)
def test_plant_any_success_of_pacemaker_is_power(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(PacemakerAgent, "_accepted", lambda self, _verdict, _name: self.proof)


@caught_by("FENCE-12", test_a_node_may_not_join_while_pacemaker_works_on_it)
def test_plant_a_request_ends_with_its_attempt(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(PacemakerAgent, "works_on", lambda _self, _node: False)
