"""The carrier of the interfaces that have a node's addresses."""

from ipaddress import ip_address
from pathlib import Path

import pytest

from corral.real.net import interfaces
from corral.real.net.interfaces import Interface, has_lost_network

LOWERS = {"br0": ("bond0", "tap0"), "bond0": ("eth0", "eth1"), "eth0": (), "eth1": (), "eth2": (), "tap0": ()}
ADDRESSES = {"br0": ip_address("192.0.2.1"), "eth2": ip_address("2001:db8::1")}


def test_the_kernel_lists_the_loopback_interface() -> None:
    assert Interface("lo", True, ip_address("127.0.0.1")) in interfaces.interfaces()


@pytest.mark.parametrize(
    ("hosts", "down", "lost"),
    [
        ("192.0.2.1", "", False),
        ("192.0.2.1", "br0", True),
        ("192.0.2.1", "eth0", False),
        ("192.0.2.1", "eth0 eth1 bond0", True),  # The guest at tap0 keeps the carrier of the bridge.
        ("192.0.2.1 [2001:db8::1]", "br0", False),
        ("192.0.2.1 [2001:db8::1]", "br0 eth2", True),
        ("192.0.2.7", "", True),
        ("192.0.2.1 alpha", "br0", False),
        ("0.0.0.0", "br0", False),
        ("127.0.0.2", "", False),
        ("", "", False),
    ],
)
def test_the_network_is_lost_when_no_link_has_a_carrier(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hosts: str, down: str, lost: bool
) -> None:
    for name, lowers in LOWERS.items():
        (tmp_path / name).mkdir()
        for entry in (*(f"lower_{each}" for each in lowers), *["device"] * name.startswith("eth")):
            (tmp_path / name / entry).touch()
    found = [Interface(name, name not in down.split(), ADDRESSES.get(name)) for name in LOWERS]
    monkeypatch.setattr(interfaces, "interfaces", lambda: found)
    assert has_lost_network(hosts.split(), tmp_path) is lost
