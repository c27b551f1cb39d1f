"""The [fence] table of a cluster that gains or loses a node."""

import pytest

from corral.base.errors import ConfigurationError
from corral.config.fence import (
    check_fencing,
    manual_fencing,
    parse_fencing,
    process_fencing,
    reservation_fencing,
    watchdog_fencing,
)
from corral.config.fenceedits import with_deciding_disk, with_node, without_node


def table(devices, uses):
    nodes = {str(node): {"methods": [{"name": "power", "devices": each}]} for node, each in uses.items()}
    return parse_fencing({"devices": devices, "nodes": nodes}, uses)


def plugs(nodes, *names):
    devices = [{"name": name, "agent": "fence_apc", "parameters": {"ip": name}} for name in names]
    return table(devices, {n: [[{"device": name, "parameters": {"plug": n}} for name in names]] for n in nodes})


def bmcs(nodes):
    devices = [
        {"name": f"ipmilan-{n}", "agent": "fence_ipmilan", "parameters": {"ip": f"10.0.0.{n}", "password": "same"}}
        for n in nodes
    ]
    return table(devices, {n: [f"ipmilan-{n}"] for n in nodes})


def parameters(fence, node):
    return [fence.parameters_of(use) for use in fence.nodes[node].methods[0].uses]


@pytest.mark.parametrize("make", [process_fencing, manual_fencing, reservation_fencing, watchdog_fencing])
def test_a_method_without_parameters_is_taken_over(make):
    assert with_node(make([1]), 2) == make([1, 2])
    assert without_node(make([1, 2, 3]), 1) == make([2, 3])


@pytest.mark.parametrize("nodes", [[1], [1, 2]])
def test_a_plug_is_never_copied(nodes):
    with pytest.raises(ConfigurationError, match="needs its own plug for node 3"):
        with_node(plugs(nodes, "a"), 3)
    assert parameters(with_node(plugs(nodes, "a"), 3, parameters={"plug": "7"}), 3) == [{"ip": "a", "plug": "7"}]


def test_two_supplies_may_have_different_plugs():
    fence = with_node(plugs([1, 2], "a", "b"), 3, parameters={"b.plug": "8", "plug": "7"})
    assert [each["plug"] for each in parameters(fence, 3)] == ["7", "8"]
    assert len(fence.nodes[3].methods[0].groups) == 1


def test_a_node_gets_and_loses_its_own_device():
    with pytest.raises(ConfigurationError, match="needs its own ip for node 3"):
        with_node(bmcs([1, 2]), 3)
    assert with_node(bmcs([1, 2]), 3, parameters={"ip": "10.0.0.3"}) == bmcs([1, 2, 3])
    assert without_node(bmcs([1, 2, 3]), 1) == bmcs([2, 3])


def test_the_second_node_overrides_the_address_of_the_first():
    fence = with_node(bmcs([1]), 2, parameters={"ip": "10.0.0.2"})
    assert parameters(without_node(fence, 1), 2) == [{"ip": "10.0.0.2", "password": "same"}]
    with pytest.raises(ConfigurationError, match="needs its own ip for node 3"):
        with_node(fence, 3)
    assert parameters(with_node(fence, 3, parameters={"ip": "x"}), 3)[0]["ip"] == "x"


def test_wrong_requests_are_refused():
    with pytest.raises(ConfigurationError, match="takes the parameter plug"):
        with_node(reservation_fencing([1]), 2, parameters={"plug": "2"})
    with pytest.raises(ConfigurationError, match="node 9 has no fence method"):
        with_node(reservation_fencing([1]), 2, like=9)


def test_the_deciding_disk_is_named():
    assert with_deciding_disk(reservation_fencing([1, 2]), "naa.1") == reservation_fencing([1, 2], "naa.1")
    assert with_deciding_disk(manual_fencing([1, 2]), "naa.1") == manual_fencing([1, 2])


@pytest.mark.parametrize("make", [reservation_fencing, watchdog_fencing])
def test_a_witness_needs_no_method(make):
    check_fencing(make([1, 2]), [1, 2, 3], witnesses=[3])
    with pytest.raises(ConfigurationError, match="node 3 has no method"):
        check_fencing(make([1, 2]), [1, 2, 3])


def test_a_tie_breaker_decides_between_two_watchdogs():
    check_fencing(watchdog_fencing([1, 2]), [1, 2], votes_decide=True)
