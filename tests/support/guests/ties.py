"""Guests with hot-plugged devices and with ties to a host, each beside the failure of a host."""

import asyncio
from unittest.mock import AsyncMock, patch

import pytest
from msgspec.structs import replace

from corral import ClusterError
from corral.guests.pure.records import CANNOT_START
from tests.support.guests import faults
from tests.support.guests.faults import virsh
from tests.support.guests.libvirt import BLOCK, HUGE, LAN, LOCAL_CD, LOCAL_DISK, PLUGGED, USB
from tests.support.guests.stories import nodes_of, runs_within, stays_off


def warned(world):
    hosts = (host for host in world.hosts.values() if host.service)
    return [host.node for host in hosts for each in host.service.me.findings if each.kind == CANNOT_START]


async def a_hot_plugged_disk_brings_no_bridge_into_the_record(world):
    await world.add_guest("g", 1, devices=LAN)
    await virsh(world.hosts[1], "change", "g", "edit")
    await virsh(world.hosts[1], "plug", "g")
    await asyncio.sleep(5)
    with faults.power_lost(world, world.hosts[2]), faults.qemu_crashes(world, world.hosts[1]):
        await asyncio.sleep(30)
    await asyncio.sleep(30)
    with faults.power_lost(world, world.hosts[1]):
        await runs_within(world, "g", 110, not_on=1)
    await asyncio.sleep(40)
    live = world.executing("g")[0].libvirt.domains["g"].live
    assert all(each in live for each in (PLUGGED, *world.edit_tags)), "GUEST-4"
    assert not any(host.edits for host in world.hosts.values())


async def a_disk_that_was_plugged_just_before_a_crash_returns(world):
    host = world.hosts[1]
    await world.add_guest("g", 1, devices=LAN)
    with faults.service_hangs(world, host):
        await virsh(host, "plug", "g")
        host.libvirt.crash(host.libvirt.domains["g"])
        await asyncio.sleep(1)
    await runs_within(world, "g", 30)
    assert PLUGGED in host.libvirt.domains["g"].live, "GUEST-4"


async def a_local_cd_and_a_device_of_one_run_are_no_ties(world):
    await world.add_guest("g", 1)
    await virsh(world.hosts[1], "plug", "g", LOCAL_CD, True)
    await virsh(world.hosts[1], "plug", "g", USB)
    await asyncio.sleep(5)
    with faults.lun_lost(world, world.hosts[1]):  # Its guest report has the running definition.
        await runs_within(world, "g", 70, not_on=1)


async def a_tied_guest_restarts_only_when_it_is_pinned_to_its_host(world):
    for name, tie in (("disk", LOCAL_DISK), ("device", USB)):
        await world.add_guest(name, 1)
        await virsh(world.hosts[1], "plug", name, tie, True)
    await asyncio.sleep(5)
    with faults.power_lost(world, world.hosts[1]):
        for hosts in ((), (2,), (1, 2), (1,)):
            for name in list(world.records):
                await world.hosts[3].request("rules", name, hosts=hosts)
            await asyncio.sleep(120)
    for name in list(world.records):
        await runs_within(world, name, 60)
    with faults.power_lost(world, world.hosts[2]), faults.qemu_crashes(world, world.hosts[1]):
        await asyncio.sleep(30)
    assert [(nodes_of(world, name), it.risk) for name, it in world.shown().items()] == [([1], "")] * 2


async def a_guest_with_local_variables_restarts_only_on_its_host(world):
    """Version 0.5.0 has overlooked that tie."""
    host, nvram = world.hosts[1], "</devices><os><nvram type='block'><source dev='/dev/vars'/></nvram></os><devices>"
    await world.add_guest("g", 1, devices=nvram)
    world.records["g"] = replace(record := world.records["g"], definition=replace(record.definition, obstacle=""))
    await asyncio.sleep(40)
    assert ("/dev/vars" in world.shown()["g"].risk, len(world.starts)) == (True, 1)
    for _ in range(2):
        host.libvirt.crash(host.libvirt.domains["g"])
        await runs_within(world, "g", 30)
    with faults.power_lost(world, host):
        await asyncio.sleep(120)
        assert "only its own host" in world.shown()["g"].why
    await runs_within(world, "g", 60)
    await host.request("stop", "g", force=True)
    await asyncio.sleep(10)
    assert not world.executing("g")
    await world.hosts[2].request("start", "g")
    await runs_within(world, "g", 10)
    assert {node for *_, node in world.starts} == {1}, "GUEST-4"


async def a_tie_hides_no_doubt(world):
    host = world.hosts[1]
    await world.add_guest("g", 1, devices=USB, hosts=(1,))
    world.scratch["g"] = {"/data/g-1"}
    await asyncio.sleep(340)
    assert "may have newer data" in world.shown()["g"].risk
    with faults.power_lost(world, host):
        await asyncio.sleep(120)
        await world.hosts[2].request("start", "g", force=True)
        await world.hosts[2].request("rules", "g", hosts=())
        await asyncio.sleep(120)
        await world.hosts[2].request("rules", "g", hosts=(1,))
    await runs_within(world, "g", 60)


async def a_pinned_guest_does_not_return_to_its_former_block_device(world):
    host = world.hosts[1]
    for name, seconds in (("seen", 5), ("unseen", 0)):
        await world.add_guest(name, 1, devices=BLOCK, hosts=(1,))
        await asyncio.sleep(5)
        domain = host.libvirt.domains[name]
        domain.live, host.libvirt.changes = domain.live.replace("former", "copy"), host.libvirt.changes + 1
        await asyncio.sleep(seconds)
        host.libvirt.crash(domain)
        await asyncio.sleep(60)
        assert not world.executing(name), "GUEST-4"
        assert "another device for its disk vde" in world.shown()[name].why
        await virsh(host, "define", domain.stored.replace("former", "copy"))
        await runs_within(world, name, 60)


async def a_hot_plugged_block_device_returns_until_a_stop_on_purpose(world):
    """The service has not seen the device of one guest before its crash."""
    host = world.hosts[1]
    for name in ("seen", "unseen", "rebooted", "stopped"):
        await world.add_guest(name, 1, devices=LOCAL_DISK, hosts=(1,))
        await asyncio.sleep(5)
        await virsh(host, "plug", name, BLOCK)
        await asyncio.sleep(0 if name == "unseen" else 5)
        if name == "stopped":
            await host.request("stop", name)
            await host.request("start", name)
        elif name == "rebooted":
            with faults.power_lost(world, host):
                await asyncio.sleep(5)
        else:
            host.libvirt.crash(host.libvirt.domains[name])
        await runs_within(world, name, 60)
        assert (BLOCK in host.libvirt.domains[name].live) == (name != "stopped"), f"GUEST-4: {name}"
    assert not host.edits


async def a_hot_plugged_block_device_is_a_tie_also_after_a_crash(world):
    host = world.hosts[1]
    await world.add_guest("g", 1)
    await virsh(host, "plug", "g", BLOCK)
    await asyncio.sleep(5)
    host.libvirt.crash(domain := host.libvirt.domains["g"])
    await asyncio.sleep(60)
    assert not world.executing("g"), "GUEST-4"
    assert "its disk vde has the type block" in world.shown()["g"].why
    await virsh(host, "define", domain.stored.replace(BLOCK, ""))
    await runs_within(world, "g", 30)


async def no_start_lacks_a_block_device_that_is_not_stored_yet(world):
    host = world.hosts[1]
    await world.add_guest("g", 1, hosts=(1,))
    await virsh(host, "plug", "g", BLOCK)
    await asyncio.sleep(5)
    with patch.object(host.service.recorder, "_restore_disks", AsyncMock(return_value=False)):
        host.libvirt.crash(host.libvirt.domains["g"])
        await asyncio.sleep(30)
        assert not world.executing("g"), "GUEST-4"
    await runs_within(world, "g", 130)
    assert BLOCK in host.libvirt.domains["g"].live


async def a_pinned_guest_without_a_home_keeps_its_rule(world):
    """A restore has taken its home, and its record is from version 0.4.0."""
    await world.add_guest("g", 1, devices=LOCAL_DISK, hosts=(1,))
    await world.hosts[1].request("stop", "g")
    await asyncio.sleep(5)
    with faults.power_lost(world, world.hosts[1]):
        await asyncio.sleep(30)
        record = world.records["g"]
        world.records["g"] = replace(record, home=0, definition=replace(record.definition, on_datastores=()))
        with pytest.raises(ClusterError, match="start that host first"):
            await world.hosts[2].request("rules", "g", hosts=(2,))
        await world.hosts[2].request("start", "g")
        await stays_off(world, "g")
    await runs_within(world, "g", 60)


async def a_missing_link_is_no_tie_in_a_record_without_the_list_of_files(world):
    """Version 0.4.0 has found all files on datastores, and has not listed them. A bind mount is missing since then."""
    await world.add_guest("g", 1, devices=LOCAL_DISK, hosts=(1,))
    await world.hosts[1].request("stop", "g")
    await asyncio.sleep(10)
    record = world.records["g"]
    world.records["g"] = replace(record, definition=replace(record.definition, obstacle="", on_datastores=()))
    await virsh(world.hosts[1], "change", "g", "edit")
    await asyncio.sleep(5)
    assert "was on a datastore" in world.records["g"].obstacle, "GUEST-4"


async def a_guest_that_no_host_begins_to_start_is_shown_as_waiting(world):
    host = world.hosts[3]
    await world.add_guest("g", 3, devices=LOCAL_DISK, hosts=(3,))
    await asyncio.sleep(5)
    with patch.object(host.service._engine, "_cause_of_wait", return_value="its protection is suspended"):
        host.libvirt.crash(host.libvirt.domains["g"])
        await asyncio.sleep(160)
        assert (world.shown()["g"].state, "h3 has not begun" in world.shown()["g"].why) == ("waiting", True), "GUEST-2"
    await runs_within(world, "g", 60)


async def protect_accepts_a_tie_only_for_its_own_host(world):
    await world.add_guest("g", 1, devices=LOCAL_DISK + HUGE)
    host = world.hosts[1]
    host.has_huge_pages, xml = False, world.records["g"].definition.xml
    replies = [await host.request("check", "g", xml=xml, hosts=each) for each in (None, (2,), (1, 2), (1,))]
    assert ["--hosts" in str(each.lines) for each in replies] == [True, True, True, False]
    assert (replies[-1].lines, "hugetlbfs" in str(replies[-1].warnings)) == ([], True)


async def a_host_without_a_command_line_is_named_and_tried_last(world):
    await world.add_guest("large", 3, mebibytes=4096)
    with faults.without(world.hosts[2], "has_huge_pages"):
        await world.add_guest("g", 1, devices=HUGE)
        await asyncio.sleep(10)
        assert warned(world) == [2]
        with faults.power_lost(world, world.hosts[1]):
            await runs_within(world, "g", 110)
        assert world.records["g"].attempts == (3,)
    await asyncio.sleep(45)
    assert warned(world) == []


async def a_false_warning_prevents_no_attempt(world):
    def answers(node, error):
        return patch.object(world.hosts[node].service.checker._trials, "_attempt", AsyncMock(return_value=error))

    with answers(2, "this is too strict"), answers(3, ""):
        await world.add_guest("g", 1, devices=HUGE)
        await asyncio.sleep(10)
        assert warned(world) == [2]
        with faults.without(world.hosts[3], "has_huge_pages"), faults.power_lost(world, world.hosts[1]):
            await runs_within(world, "g", 200)


STORIES = (
    a_hot_plugged_disk_brings_no_bridge_into_the_record,
    a_disk_that_was_plugged_just_before_a_crash_returns,
    a_local_cd_and_a_device_of_one_run_are_no_ties,
    a_tied_guest_restarts_only_when_it_is_pinned_to_its_host,
    a_guest_with_local_variables_restarts_only_on_its_host,
    a_tie_hides_no_doubt,
    a_pinned_guest_does_not_return_to_its_former_block_device,
    a_hot_plugged_block_device_returns_until_a_stop_on_purpose,
    a_hot_plugged_block_device_is_a_tie_also_after_a_crash,
    no_start_lacks_a_block_device_that_is_not_stored_yet,
    a_pinned_guest_without_a_home_keeps_its_rule,
    a_missing_link_is_no_tie_in_a_record_without_the_list_of_files,
    a_guest_that_no_host_begins_to_start_is_shown_as_waiting,
    protect_accepts_a_tie_only_for_its_own_host,
    a_host_without_a_command_line_is_named_and_tried_last,
    a_false_warning_prevents_no_attempt,
)
