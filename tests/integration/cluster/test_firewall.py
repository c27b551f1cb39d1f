"""docs/install/firewall.md with real processes: each node has a network namespace whose firewall drops all else."""

import json
import re
import subprocess
from pathlib import Path

import pytest
from msgspec.structs import replace

from corral.base.errors import ClusterError
from corral.ipc.log import HISTORY
from tests.integration.commands import command
from tests.support.real.netns import Network
from tests.support.real.stories import Mounted, until

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.fuse, pytest.mark.netns]

PAGE = Path(__file__).parents[3] / "docs/install/firewall.md"
CLOSED = """
nft add table inet filter
nft add chain inet filter input '{ type filter hook input priority 0; policy drop; }'
nft add rule inet filter input ct state established accept
"""


def commands_of(section):
    found = re.search(rf"^## {section}\n.*?^```sh\n(.*?)^```", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    return found[1].replace("192.0.2.", "10.0.0.")


def shell(network, node, script):
    subprocess.run([*network.enter(node), "sh", "-ec", script], check=True, timeout=60)


def corral(mounted, node, *words):
    return command(f"--socket={mounted.layout.node(node).socket}", *words, check=False).stdout


def rounds(mounted):
    return [each for each in HISTORY.read(mounted.ask(1, "history", codes=True)) if each.kind == "round"]


@pytest.fixture(scope="module")
def network():
    network = Network(3)
    try:
        for node in (1, 2, 3):
            shell(network, node, CLOSED + commands_of("nftables"))
        yield network
    finally:
        network.close()


@pytest.fixture(scope="module")
def mounted(network, tmp_path_factory):
    def apart(config):
        nodes = tuple(replace(entry, address=network.address(entry.id)) for entry in config.nodes)
        return replace(config, nodes=nodes, ports=16)

    mounted = Mounted(tmp_path_factory.mktemp("firewall") / "c", detect=2, change=apart, enter=network.enter)
    try:
        mounted.restore()
        yield mounted
    finally:
        mounted.end()


def test_the_rules_of_the_guide_are_enough(mounted):
    (mounted.mount(1) / "note").write_text("through the firewall")
    assert (mounted.mount(3) / "note").read_text() == "through the firewall"
    until(lambda: json.loads(corral(mounted, 2, "health", "--json"))["checks"] == [], "a healthy cluster")


@pytest.mark.parametrize(
    ("verdict", "error"), [("drop", "no answer within 2 s"), ("reject with tcp reset", "connection refused")]
)
def test_a_mount_behind_a_closed_port_names_it_and_begins_no_round(mounted, network, verdict, error):
    mounted.cluster.mounts.unmount(3)
    shell(network, 3, f"nft add rule ip faults arrive tcp dport 7401-7416 {verdict}")
    before = len(rounds(mounted))
    with pytest.raises(ClusterError) as refusal:
        mounted.mount_again(3)
    named = f"cannot connect to 10.0.0.3:7402 of node 3 ({error})"
    assert named in str(refusal.value)
    assert all("recovered" in each.text for each in rounds(mounted)[before:]), "only the unmount may still finish"
    assert named in corral(mounted, 1, "explain")
    assert any("cannot connect to 10.0.0.3:7402" in text for text in mounted.told(3))
    check = json.loads(corral(mounted, 1, "health", "--json"))["checks"][0]
    assert (check["code"], check["node"], check["fields"]["address"]) == ("PORT_CLOSED", 3, "10.0.0.3:7402")
    network.heal()
    mounted.mount_again(3)
    assert "PORT_CLOSED" not in corral(mounted, 1, "health")
