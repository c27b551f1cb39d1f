"""The test of the ports of a new node, between two network namespaces with two links and real firewalls."""

import re
import subprocess
import sys
from contextlib import closing

import pytest
from msgspec.structs import replace

from corral.config.schema import NodeConfig, parse
from corral.deploy import firewall
from corral.deploy.adapters.shell import output_of
from tests.support.configurations import TEXT
from tests.support.real import netns

pytestmark = [
    pytest.mark.slow,
    pytest.mark.root,
    pytest.mark.skipif(bool(netns.missing()), reason=netns.missing() or "none"),
]

NAMES = {1: "member", 2: "new"}
NODES = tuple(NodeConfig(n, f"10.0.0.{n}:7400", name, links=(f"[fd00:1::{n}]",)) for n, name in NAMES.items())
CONFIG = replace(parse(TEXT, "cluster.toml"), nodes=NODES, ports=16)
NAMED = replace(CONFIG, nodes=(NODES[0], NodeConfig(2, "new.test:7400", "new")))
# These are the rules of docs/install/firewall.md.
RULES = "ct state established accept; tcp dport 7400-7416 accept; udp dport 7400 accept; meta l4proto {tcp, udp} drop"


class Inside:
    python = sys.executable

    def __init__(self, network, node, rule):
        self.name, self.enter = NAMES[node], network.enter(node)
        network.run(
            node, "nft", f"table inet t {{ chain c {{ type filter hook input priority 0; {rule}; {RULES}; }}; }}"
        )

    def run(self, script, *, given=None, seconds):
        return output_of(self.name, [*self.enter, "sh", "-c", script], given, seconds)

    def with_hosts(self, file, text):
        """Its scripts see this text as /etc/hosts."""
        file.write_text(text)
        script = 'mount --bind "$0" /etc/hosts && exec "$@"'
        self.enter = [*self.enter, "unshare", "--mount", "sh", "-c", script, str(file)]
        return self


@pytest.fixture
def network():
    with closing(netns.Network(2)) as made:
        made.add_second()
        yield made


@pytest.mark.parametrize(
    ("rule", "closed"),
    [
        ("counter", []),
        (
            "iifname eth0 udp dport 7400 drop; iifname eth0 tcp dport 7416 drop; "
            "iifname eth1 tcp dport 7400 reject with tcp reset",
            ["TCP port 7416 of 10.0.0.2", "UDP port 7400 of 10.0.0.2", "TCP port 7400 of fd00:1::2"],
        ),
    ],
)
def test_a_member_finds_each_closed_port_of_a_new_node(network, rule, closed):
    found = firewall.closed_at_new_node(Inside(network, 1, "counter"), CONFIG, 1, 2, Inside(network, 2, rule))
    assert re.findall(r"\w+ port \d+ of \S+", "".join(found)) == closed


def test_a_new_node_finds_the_closed_ports_of_a_member(network):
    member = Inside(network, 1, "iifname eth1 tcp dport 7416 drop; iifname eth1 tcp dport 7400 reject with tcp reset")
    corrald = "from socket import *; s = create_server(('', 7400), family=AF_INET6, dualstack_ipv6=True); input('\\n')"
    command = [*member.enter, sys.executable, "-c", corrald]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        (found,) = firewall.closed_at_members(Inside(network, 2, "counter"), CONFIG, 2, [1, 2])
        process.communicate(b"\n")
    assert found.startswith(
        "new does not reach member at TCP port 7400 of fd00:1::1 (connection refused), TCP port 7416 of fd00:1::1 (no "
        "answer). Check that network, and let the firewall of member admit TCP ports 7400 to 7416 and UDP port 7400"
    )


def test_a_host_may_be_a_name_and_lack_a_link():
    config = replace(CONFIG, nodes=(NODES[0], NodeConfig(2, "new.invalid:7400")))
    assert {port.host for port in firewall.ports_of(config, 2, 1)} == {"new.invalid"}
    assert {port.host for port in firewall.ports_of(config, 1, 2)} == {"10.0.0.1"}


def test_init_finds_a_closed_port_on_the_second_link(network):
    shells = {1: Inside(network, 1, "counter"), 2: Inside(network, 2, "iifname eth1 udp dport 7400 drop")}
    (found,) = firewall.closed_among_new_nodes(CONFIG, shells)
    assert found.startswith("member does not reach new at UDP port 7400 of fd00:1::2 (no datagram arrives). ")
    assert "firewall-cmd --permanent --add-port=7400-7416/tcp --add-port=7400/udp" in found


def test_a_firewall_needs_no_state_for_datagrams(network):
    shells = {node: Inside(network, node, "udp dport != 7400 drop") for node in NAMES}
    assert firewall.closed_among_new_nodes(CONFIG, shells) == []


def test_a_new_node_may_know_its_own_name_as_a_loopback_address(network, tmp_path):
    member = Inside(network, 1, "counter").with_hosts(tmp_path / "1", "10.0.0.2 new.test\n")
    new = Inside(network, 2, "counter").with_hosts(tmp_path / "2", "127.0.1.1 new.test\n")
    assert firewall.closed_at_new_node(member, NAMED, 1, 2, new) == []


@pytest.mark.parametrize("address", ["10.0.0.2", "fd00:1::2"])
def test_a_running_node_is_found_at_any_address_of_its_name(network, tmp_path, address):
    survivor = Inside(network, 1, "counter").with_hosts(tmp_path / "1", "10.0.0.2 new.test\nfd00:1::2 new.test\n")
    family = "AF_INET6" if ":" in address else "AF_INET"
    corrald = f"from socket import *; s = create_server(('{address}', 7400), family={family}); input('\\n')"
    command = [*network.enter(2), sys.executable, "-c", corrald]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        found = firewall.accepting(survivor, NAMED.nodes[1:])
        process.communicate(b"\n")
    assert found == [NAMED.node(2)]
