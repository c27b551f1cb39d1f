"""The configuration of the agent `watchdog`, and the table of the times that the nodes have promised."""

import pytest
from msgspec.structs import replace

from corral.base.errors import ConfigurationError
from corral.base.ids import NodeIncarnation, ViewId
from corral.base.time import SECOND
from corral.base.view import View
from corral.base.world import ProcessId
from corral.cman.recovery_events import NewView
from corral.cman.recovery_wire import Attachment, RecoveryState, WatchdogLimit
from corral.cman.watchdogs import merge_watchdogs
from corral.config.fence import Device, DeviceUse, Method, NodeFencing, check_fencing, watchdog_fencing
from corral.config.schema import ClusterConfig, CmanTable, NodeConfig
from corral.config.text import checked

ALL = (1, 2, 3)
WAIT = Method("wait", ["watchdog"])


def with_methods(nodes, *methods, devices=()):
    config = watchdog_fencing(nodes)
    return replace(config, devices=[*config.devices, *devices], nodes=dict.fromkeys(nodes, NodeFencing(list(methods))))


def own(**parameters):
    return Method("wait", [DeviceUse("watchdog", parameters)])


def test_a_node_may_have_its_own_device_and_timeout():
    assert watchdog_fencing(ALL).watchdog_of(1) == ("/dev/watchdog", 20)
    config = with_methods(ALL, own(device="/dev/watchdog1", seconds="600"))
    check_fencing(config, ALL)
    assert config.watchdog_of(1) == ("/dev/watchdog1", 600)
    assert config.device("watchdog").attempt_seconds > 3 * 600


@pytest.mark.parametrize(
    ("methods", "sentence"),
    [
        *(([own(seconds=text)], "from 2 to 600") for text in ("1", "601", "2.5", "", "²")),
        ([own(device="watchdog")], "a path such as"),
        ([own(timeout="5")], "device and seconds"),
        ([Method("wait", ["watchdog"], "reboot")], "off for a watchdog"),
        ([Method("wait", ["watchdog", "watchdog"])], "a watchdog alone"),
        ([WAIT, Method("again", ["watchdog"])], "one method with a watchdog"),
    ],
)
def test_a_wrong_method_is_refused(methods, sentence):
    with pytest.raises(ConfigurationError, match=sentence):
        check_fencing(with_methods(ALL, *methods), ALL)


def test_two_nodes_need_a_device_that_decides():
    def pair(device):
        return with_methods((1, 2), Method("first", ["first"]), WAIT, devices=[device])

    for config in (watchdog_fencing((1, 2)), pair(Device("first", "reservations"))):
        with pytest.raises(ConfigurationError, match="cannot decide which of two nodes"):
            check_fencing(config, (1, 2))
    check_fencing(pair(Device("first", "reservations", {"disk": "naa.6001405"})), (1, 2))
    check_fencing(pair(Device("first", "fence_apc")), (1, 2))


def test_the_membership_of_another_cluster_is_refused():
    nodes = tuple(NodeConfig(number, f"n{number}:7400", f"n{number}") for number in ALL)
    uuid = "00000000-1111-2222-3333-444444444444"
    config = checked(ClusterConfig("corral", uuid, SECOND, 5 * SECOND, nodes, watchdog_fencing(ALL)))
    with pytest.raises(ConfigurationError, match="could go on feeding its watchdog"):
        checked(replace(config, cman=CmanTable(provider="corosync")))


@pytest.mark.parametrize(
    ("before", "own_ns", "clean", "quorate", "after"),
    [
        (None, 0, True, True, None),
        (None, 5, True, True, 5),
        (None, 5, True, False, None),
        (9, 5, True, True, 5),
        (9, 0, True, True, 0),
        (9, 5, False, True, 9),
        (5, 9, False, True, 9),
        (9, 0, False, True, 0),
        (0, 5, False, True, 0),
        (None, 5, False, True, 0),
    ],
)
def test_an_entry_covers_every_incarnation_that_may_have_writers(before, own_ns, clean, quorate, after):
    member = NodeIncarnation(3, 7)
    known = () if before is None else (WatchdogLimit(3, 4, before), WatchdogLimit(3, 2, 1))
    states = [RecoveryState(watchdogs=(entry,)) for entry in known]
    attachment = Attachment(RecoveryState(), ProcessId(1, 1, "b"), ViewId(0, 0), 0, 0, b"", watchdog_ns=own_ns)
    view = View(ViewId(5, 1), (member,), quorate=quorate)
    event = NewView(view, {member: attachment}, (), first=False, unclean=() if clean else (member,))
    assert merge_watchdogs(states, event) == (() if after is None else (WatchdogLimit(3, 5, after),)), "FENCE-21"
