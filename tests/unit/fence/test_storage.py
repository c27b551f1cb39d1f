"""Fencing by registration keys: after a success the storage always refuses the victim's writes."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from corral.api.fence import WAITED, Device, DeviceUse, FenceConfig, Method, NodeFencing
from corral.base.errors import ConfigurationError, FenceError
from corral.base.ids import NodeId, NodeIncarnation
from corral.base.time import SECOND
from corral.base.world import Completed
from corral.fence.events import AttemptDone, RunAttempt
from corral.node.fencing.agents.runner import ProgramAgent
from corral.node.fencing.agents.service import FenceAgents
from corral.node.fencing.agents.storage import StorageAccess
from tests.support.fence.fake_world import FakeWorld, in_virtual_time
from tests.support.plants.beside import caught_by

METADATA = Path(__file__).parents[2] / "support" / "fence" / "metadata"
UUID = "11111111-2222-3333-4444-555555555555"
DISK = "/dev/disk/by-id/wwn-1"


class Array:
    """Storage with persistent reservations (write exclusive, registrants only), as fence_scsi drives it."""

    def __init__(self) -> None:
        self.keys: set[str] = set()
        self.reserved = False
        self.supported = True

    def accepts(self, key: str) -> bool:
        return not self.reserved or key in self.keys

    def reset(self) -> None:
        """Simulates a power loss when no key had the attribute aptpl."""
        self.keys.clear()
        self.reserved = False


class Host:
    """One node: corral's agents there, and fence_scsi with the files that it keeps on that host."""

    def __init__(self, me: NodeId, array: Array, *, nodes: int = 3, **device: Any) -> None:
        self.me = NodeIncarnation(me, 1)
        self.array = array
        self.world = FakeWorld()
        self.world.process.programs["/usr/sbin/fence_scsi"] = self.fence_scsi
        self.in_use = False
        self.others: set[NodeId] = set()
        self.left_behind = False
        self.registered = ""  # the key in /run/cluster.key
        self.lies = False
        self.calls: list[tuple[str, str]] = []
        self.config = FenceConfig(
            devices=[Device("disk", "fence_scsi", {"devices": DISK}, **device)],
            nodes={node: NodeFencing([Method("keys", ["disk"])]) for node in range(1, nodes + 1)},
        )
        self.answers: list[AttemptDone] = []
        self.build()

    def build(self) -> None:
        self.agents = FenceAgents(
            self.world,  # type: ignore[arg-type]
            self.config,
            self.answers.append,
            cluster_uuid=UUID,
            own_key=lambda device: self.access.own_key(device),
        )
        self.access = StorageAccess(
            self.config,
            self.me,
            self.agents.registry.program_agent,
            in_use=lambda: self.in_use,
            others=lambda: self.others,
            left_behind=self.left_behind,
        )

    async def fence_scsi(self, lines: dict[str, str]) -> Completed:
        action, array = lines["action"], self.array
        if action == "metadata":
            return Completed(0, (METADATA / "fence_scsi.xml").read_bytes(), b"")
        key = lines["key"]
        self.calls.append((action, key))
        if not array.supported:
            return Completed(1, b"", b"Cannot get registration keys")
        if action == "status":
            return Completed(0 if key in array.keys else 2, b"", b"")
        if action == "on":
            if not self.lies:
                array.keys.add(key)
                array.reserved = True
                self.registered = key
            return Completed(0, b"", b"")
        if key not in array.keys:
            return Completed(0, b"Success: Already OFF", b"")
        if not self.registered:
            return Completed(1, b"", b"Failed: Cannot open file /run/cluster.key")
        if not self.lies:
            array.keys.discard(key)
        return Completed(0, b"", b"")

    def key(self, node: NodeId) -> str:
        return f"c1111111{node:04x}"

    def admit(self) -> str:
        """The reason why a mount is refused; empty if it is accepted."""

        def use() -> None:
            self.in_use = True

        try:
            in_virtual_time(self.access.admit(use))
        except FenceError as error:
            return str(error)
        return ""

    def fence(self, node: NodeId, incarnation: int = 1) -> AttemptDone:
        async def body() -> None:
            victim = NodeIncarnation(node, incarnation)
            self.agents.handle(RunAttempt(1, victim, "keys", ((DeviceUse("disk"),),), "off", 60 * SECOND))
            await asyncio.sleep(100)

        in_virtual_time(body())
        return self.answers.pop()


def test_a_node_that_never_registered_is_barred_before_it_counts_as_fenced() -> None:
    """fence_scsi answers "already off" for it, and without any key the storage accepts its writes."""
    array = Array()
    one = Host(1, array)
    assert array.accepts(one.key(3))
    assert one.fence(3).ok
    assert not array.accepts(one.key(3))
    assert array.accepts(one.key(1))


def test_the_key_is_read_before_and_after() -> None:
    array = Array()
    one, three = Host(1, array), Host(3, array)
    assert one.admit() == three.admit() == ""
    one.calls.clear()
    assert one.fence(3).ok
    assert one.calls == [("status", one.key(3)), ("off", one.key(3)), ("status", one.key(3))]
    assert not array.accepts(one.key(3))


def test_a_false_success_of_an_agent_is_no_fence() -> None:
    array = Array()
    one, three = Host(1, array), Host(3, array)
    assert one.admit() == three.admit() == ""
    one.lies = True
    answer = one.fence(3)
    assert (answer.ok, answer.text.endswith("its status reports that node 3 is on")) == (False, True)
    one.array = Array()
    one.in_use = False
    assert "its status reports that node 1 is off" in one.admit()
    assert not one.in_use


def test_a_node_that_is_already_fenced_can_be_fenced_again() -> None:
    """The first fencer may have died before it could report."""
    array = Array()
    one, two, three = Host(1, array), Host(2, array), Host(3, array)
    assert [host.admit() for host in (one, two, three)] == ["", "", ""]
    assert one.fence(3).ok
    two.calls.clear()
    assert two.fence(3).ok
    assert "on" not in {action for action, _key in two.calls}, "a key that this node uses is never registered again"


def test_storage_that_lost_its_reservation_proves_nothing() -> None:
    array = Array()
    one, three = Host(1, array), Host(3, array)
    assert one.admit() == three.admit() == ""
    array.reset()
    answer = one.fence(3)
    assert not answer.ok
    assert "has lost the key of node 1" in answer.text
    assert array.accepts(one.key(3)), "which is why it must not count as fenced"


def test_a_node_without_its_key_may_not_mount() -> None:
    array = Array()
    array.supported = False
    one = Host(1, array)
    assert "fence_scsi on: failed with status 1: Cannot get registration keys" in one.admit()
    assert not one.in_use


def test_a_fenced_node_gets_its_key_again_only_when_all_its_processes_have_ended() -> None:
    array = Array()
    one, three = Host(1, array), Host(3, array)
    assert one.admit() == three.admit() == ""
    assert one.fence(3).ok
    assert "unmount its filesystems" in three.admit(), "its mounts are still there"
    assert not array.accepts(three.key(3))
    three.in_use, three.left_behind = False, True
    three.build()
    assert "restart the machine" in three.admit()
    assert not array.accepts(three.key(3))
    three.left_behind = False
    three.build()
    assert three.admit() == ""
    assert array.accepts(three.key(3))


def test_the_first_key_does_not_cut_off_a_node_that_writes_without_one() -> None:
    """A member of an older version, or with another configuration."""
    array = Array()
    one = Host(1, array)
    one.others = {2}
    assert "node 2 uses the storage without the key" in one.admit()
    assert array.accepts(one.key(2))


def test_a_key_that_another_cluster_removed_is_reported_and_registered_by_the_next_mount() -> None:
    array = Array()
    one = Host(1, array)
    assert one.admit() == ""
    array.keys = {"abc"}
    assert "has lost the key of node 1" in one.admit()
    one.in_use = False
    assert one.admit() == ""
    assert one.key(1) in array.keys


@pytest.mark.parametrize("devices", ["/dev/a, /dev/b", "/dev/a /dev/b", ' "/dev/a,\t/dev/b," '])
def test_one_of_several_disks_is_not_enough(devices: str) -> None:
    class Pair(Host):
        async def fence_scsi(self, lines: dict[str, str]) -> Completed:
            if lines["action"] == "status" and lines["devices"] == "/dev/b":
                return Completed(2, b"", b"")
            return await super().fence_scsi(lines)

    one = Pair(1, Array())
    one.config.devices[0].parameters["devices"] = devices
    assert one.admit() == ""
    assert "/dev/b (device disk) has lost the key" in one.admit()


@pytest.mark.parametrize("proof", ["powered", "keyed", ""])
def test_a_storage_device_never_proves_more_than_keyed(proof: str) -> None:
    one = Host(1, Array(), proof=proof)
    if proof == "powered":
        with pytest.raises(ConfigurationError, match='set proof = "keyed"'):
            in_virtual_time(one.agents.registry.check())
    else:
        in_virtual_time(one.agents.registry.check())
    assert one.config.proofs_of(1) == {3}


def check(config: FenceConfig) -> str:
    one = Host(1, Array())
    one.config = config
    one.build()
    with pytest.raises(ConfigurationError) as caught:
        in_virtual_time(one.agents.registry.check())
    return str(caught.value)


def test_the_check_requires_a_separate_key_for_each_node() -> None:
    def config(device: Device, *methods: Method) -> FenceConfig:
        return FenceConfig([device], {node: NodeFencing([method]) for node, method in enumerate(methods, 1)})

    keys = Method("keys", ["disk"])
    same = Device("disk", "fence_scsi", {"devices": DISK, "key": "abc"})
    assert "nodes 1 and 2 have the same key" in check(config(same, keys, keys))
    disk = Device("disk", "fence_scsi", {"devices": DISK})
    missing = FenceConfig(
        [disk, Device("me", "manual")], {1: NodeFencing([keys]), 2: NodeFencing([Method("m", ["me"])])}
    )
    assert "give node 2 a method with it too" in check(missing)
    assert "use action 'off'" in check(config(disk, Method("keys", ["disk"], "reboot")))


# --- a watchdog ------------------------------------------------------------------------------------------------------


class Slots(Host):
    """fence_sbd: messages in slots of a shared disk. A message counts as delivered when `msgwait` has passed."""

    def __init__(self, me: NodeId, slots: dict[str, str], **device: Any) -> None:
        super().__init__(me, Array(), **device)
        self.slots = slots
        self.config.devices[0] = Device("disk", "fence_sbd", {"devices": DISK}, **device)
        self.world.process.programs["/usr/sbin/fence_sbd"] = self.fence_sbd
        self.build()

    async def fence_sbd(self, lines: dict[str, str]) -> Completed:
        action, plug = lines["action"], lines.get("plug", "")
        if action == "metadata":
            return Completed(0, (METADATA / "fence_sbd.xml").read_bytes(), b"")
        self.calls.append((action, plug))
        if plug not in self.slots:
            return Completed(1, b"", f'ERROR: node "{plug}" not found in node list'.encode())
        if action != "status" and self.slots[plug] != action:
            self.slots[plug] = action
            await asyncio.sleep(10)
        return Completed(2 if action == "status" and self.slots[plug] == "off" else 0, b"", b"")


def test_a_message_of_another_fencer_is_waited_for_in_full() -> None:
    one = Slots(1, {"node1": "on", "node3": "off"})
    assert one.fence(3).ok
    assert [action for action, _plug in one.calls] == ["status", "on", "off", "status"]


def test_a_node_without_a_watchdog_may_not_mount() -> None:
    slots = {"node1": "on", "node2": "off"}
    assert Slots(1, slots).admit() == ""
    assert "start sbd on this node" in Slots(2, slots).admit()
    assert 'node "node3" not found' in Slots(3, slots).admit()
    assert Slots(1, slots).config.proofs_of(1) == {WAITED}


# --- planted bugs -----------------------------------------------------------------------------------------------------


@caught_by("FENCE-8", test_a_fenced_node_gets_its_key_again_only_when_all_its_processes_have_ended)
def test_plant_a_key_in_use_is_registered_again(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(StorageAccess, "_still_there", StorageAccess._register)


@caught_by("FENCE-9", test_storage_that_lost_its_reservation_proves_nothing)
def test_plant_already_off_is_off(patch: pytest.MonkeyPatch) -> None:
    async def confirm(*_arguments: object) -> None:
        """As the agent's own answer."""

    patch.setattr(ProgramAgent, "_confirm_barred", confirm)
