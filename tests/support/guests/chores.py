"""Stories in which the work of an operator meets a fault: changed disks, drains, and the end of a protection."""

import asyncio
from contextlib import contextmanager
from functools import partial
from itertools import product
from math import inf
from unittest.mock import AsyncMock, patch

import pytest
from msgspec.structs import replace

from corral import ClusterError, Fenced
from corral.guests.pure.records import CANNOT_START, KEPT_EDIT, UNCHECKED
from tests.support.guests import faults
from tests.support.guests.cluster import Qemus
from tests.support.guests.faults import virsh
from tests.support.guests.libvirt import CD, PLUGGED, SECRET, xml_of
from tests.support.guests.stories import nodes_of, runs_within


async def drain(host):
    while (await host.request("drain")).lines:
        pass


def findings_of(host):
    return [each.kind for each in host.service.me.findings]


@contextmanager
def records_lost(world, host):
    """The datastore of the records fails on one host, and that of the images works."""
    store = host.service.store
    store.read = AsyncMock(side_effect=OSError("the mount has failed"))
    yield
    del store.read


async def copy_and_define_again(host, name):
    """The disk is copied, and a tool of the operator then defines the guest from its former XML."""
    former = host.libvirt.domains[name].stored
    await virsh(host, "switch_image", name, f"/data/new/{name}")
    await virsh(host, "define", former)
    await asyncio.sleep(5)
    return former


async def an_old_definition_that_is_stored_again_starts_no_old_image(world):
    for fault, seconds in product((faults.qemu_crashes, faults.all_power_lost, faults.host_shuts_down), (0, 8)):
        name, host = f"{fault.__name__}{seconds}", world.hosts[1]
        await world.add_guest(name, 1, hosts=(1,))
        await virsh(host, "change", name, "snapshot")
        world.slow_images = {name: seconds}
        former = await copy_and_define_again(host, name)
        with fault(world, host):
            await asyncio.sleep(30)
        await runs_within(world, name, 120)
        assert former in host.edits.values(), "GUEST-9"
        await asyncio.sleep(20)
        await host.request("stop", name)
    world.check_edits()


async def a_stop_after_a_failure_makes_no_old_definition_valid(world):
    await world.add_guest("g", 1)
    await copy_and_define_again(world.hosts[1], "g")
    with faults.power_lost(world, world.hosts[1]):
        await asyncio.sleep(30)
        await world.hosts[2].request("stop", "g")
    await asyncio.sleep(40)
    await virsh(world.hosts[1], "start", "g")
    assert nodes_of(world, "g") == [1]


async def an_edit_of_the_disks_counts_after_a_shutdown(world):
    for seconds, by_hand in product((0, 8), (False, True)):
        name, host = f"g{seconds}{by_hand}", world.hosts[1]
        await world.add_guest(name, 1)
        await virsh(host, "define", host.libvirt.domains[name].stored.replace("/data/", "/data/new/"))
        await asyncio.sleep(5)
        await virsh(host, "stop", name)
        world.images[name], world.slow_images = f"/data/new/{name}", {name: seconds}
        await asyncio.sleep(0 if by_hand else 4.5)
        await (virsh(host, "start", name) if by_hand else host.request("start", name))
        await runs_within(world, name, 40)
        assert not host.edits


async def a_guest_with_a_hot_plugged_disk_starts_when_its_obstacle_is_gone(world):
    await world.add_guest("g", 1)
    world.scratch["g"] = {"/data/g-1"}
    await virsh(world.hosts[1], "plug", "g")
    await asyncio.sleep(5)
    with faults.qemu_crashes(world, world.hosts[1]):
        await asyncio.sleep(10)
    assert "may have newer data" in world.shown()["g"].why
    world.scratch.clear()
    await runs_within(world, "g", 40)


async def a_stored_disk_that_a_hot_plug_has_replaced_is_kept(world):
    host = world.hosts[1]
    await world.add_guest("g", 1, devices=PLUGGED.replace("plugged", "former"))
    await virsh(host, "change", "g", "edit")
    await asyncio.sleep(5)
    host.libvirt.domains["g"].live = host.libvirt.domains["g"].live.replace("former", "plugged")
    await virsh(host, "plug", "g")
    await asyncio.sleep(5)
    with faults.power_lost(world, host):
        await runs_within(world, "g", 110)
    await asyncio.sleep(40)
    world.check_edits()
    assert findings_of(host) == [KEPT_EDIT], "GUEST-9"


async def a_qemu_that_cannot_be_found_is_reported(world):
    await world.add_guest("g", 1)
    with patch.object(Qemus, "exists", return_value=False):
        await asyncio.sleep(310)
        assert findings_of(world.hosts[1]) == [UNCHECKED]
    await asyncio.sleep(40)
    assert findings_of(world.hosts[1]) == []


async def slow_images_delay_no_other_guest(world):
    for name in ("hangs", "slow", "quick"):
        await world.add_guest(name, 1)
    world.slow_images = {"hangs": 1e6, "slow": 8}
    for name in world.records:
        await virsh(world.hosts[1], "switch_image", name, f"/data/new/{name}")
    await asyncio.sleep(60)
    assert "not examined yet" in world.shown()["hangs"].risk, "GUEST-4: it would start from its former image"
    assert findings_of(world.hosts[1]) == [CANNOT_START, UNCHECKED]
    world.hosts[1].power_off()
    for name in ("slow", "quick"):
        await runs_within(world, name, 110)


async def a_start_does_not_pass_over_a_home_that_records_nothing(world):
    await world.add_guest("g", 1)
    host = world.hosts[1]
    await host.request("stop", "g")
    with faults.service_stopped(world, host):
        await asyncio.sleep(10)
        world.images["g"] = "/data/new/g"
        await virsh(host, "define", host.libvirt.domains["g"].stored.replace("/data/g", "/data/new/g"))
        with pytest.raises(ClusterError, match="its definition is on h1"):
            await world.hosts[2].request("start", "g")
    await asyncio.sleep(10)
    await world.hosts[2].request("start", "g")
    await runs_within(world, "g", 5)


async def a_halted_guest_continues_when_its_damaged_record_is_removed(world):
    await world.add_guest("g", 1)
    with faults.corrald_restarts(world, world.hosts[1]):
        await asyncio.sleep(3)
    await asyncio.sleep(10)
    world.records["g"] = "it is damaged"
    with faults.switch_reboots(world, None):
        await asyncio.sleep(90)
    with faults.service_crashes(world, world.hosts[1]):
        await asyncio.sleep(30)
    assert not world.executing("g")
    await world.hosts[2].request("unprotect", "g")
    await runs_within(world, "g", 10)
    await asyncio.sleep(40)
    assert (len(world.starts), world.hosts[1].resets_at) == (1, None)


async def a_host_returns_around_the_start_of_its_guest(world):
    await world.add_guest("g", 1)
    for seconds in (88, 89.5, 90, 90.5, 91, 91.5, 93):
        (host,), fences = world.executing("g"), len(world.history)
        host.kills = False
        with faults.isolated(world, host):
            while len(world.history) == fences:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            await asyncio.sleep(seconds)
        await runs_within(world, "g", 90)
        await asyncio.sleep(20)
        assert (len(world.with_qemu("g")), world.resets) == (1, [])


async def a_guest_that_stands_still_is_shown(world):
    await world.add_guest("hangs", 1)
    await world.add_guest("broken", 2)
    await virsh(world.hosts[2], "enter", "broken", (3, 0))
    world.slow_images = {"hangs": 1e6}
    with faults.qemu_crashes(world, world.hosts[1]):
        await asyncio.sleep(160)
    assert (world.shown()["hangs"].state, world.shown()["broken"].state) == ("waiting", "paused")
    assert "has been starting on h1" in world.shown()["hangs"].why


async def looks_and_refusals_change_nothing(world):
    """`Host.request` checks GUEST-10."""
    host = world.hosts[1]
    await virsh(host, "define", xml := xml_of("other", "/data/other", 16))
    await virsh(host, "set_autostart", "other", True)
    world.images["other"] = "/data/other"
    await world.add_guest("g", 1, hosts=(1, 2))
    await virsh(host, "change", "g", "snapshot")
    await host.request("find", "other")
    await host.request("check", "other", xml=xml)
    await host.request("schedule", "g")
    for asked, verb, fields in (
        (1, "migrate", {"node": 3}),
        (2, "migrate", {}),
        (1, "merge", {}),
        (2, "unprotect", {}),
    ):
        with pytest.raises(ClusterError):
            await world.hosts[asked].request(verb, "g", **fields)
    host.service.hypervisor.migration_obstacles = AsyncMock(return_value={"g": "it has invtsc"})
    with pytest.raises(ClusterError, match="invtsc"):
        await host.request("migrate", "g")
    assert host.libvirt.domains["other"].autostart, "GUEST-10"


async def a_late_admission_gives_no_guest_up(world):
    """libvirt restarts while its hook waits, and the service admits that start when it has begun the next one."""
    await world.add_guest("g", 1, hosts=(1,))
    host = world.hosts[1]
    store, hypervisor, start = host.service.store, host.service.hypervisor, host.service.hypervisor.start

    async def start_late(uuid, **options):
        await asyncio.sleep(10)
        await start(uuid, **options)

    async def restart_libvirt(*_):
        del store.misplaced
        hypervisor.start = start_late
        host.libvirt.restart()
        await asyncio.sleep(3)

    store.misplaced = restart_libvirt
    with faults.qemu_crashes(world, host):
        await runs_within(world, "g", 60)


async def a_drain_moves_all_guests_that_can_move(world):
    await world.add_guest("bound", 1, priority=90, hosts=(1,))
    await world.add_guest("free", 1)
    await world.add_guest("hangs", 1, priority=70)
    world.slow_images = {"hangs": 1e6}
    world.hosts[1].libvirt.crash(world.hosts[1].libvirt.domains["hangs"])
    await asyncio.sleep(5)
    with pytest.raises(ClusterError, match=r"the guest bound cannot migrate.* hangs cannot migrate: its start"):
        await asyncio.wait_for(drain(world.hosts[1]), 120)
    assert (nodes_of(world, "bound"), nodes_of(world, "free")) == ([1], [2])


async def a_drain_forgets_the_errors_of_an_interrupted_one(world):
    await world.add_guest("g", 1, devices=SECRET)
    with faults.secret_lost(world, world.hosts[2]), faults.secret_lost(world, world.hosts[3]):
        assert "Secret not found" in (await world.hosts[1].request("drain")).lines[0]
    await asyncio.sleep(400)
    await drain(world.hosts[1])
    assert nodes_of(world, "g") == [2]


async def a_drain_waits_for_a_guest_that_arrives(world):
    await world.add_guest("g", 1)
    first = asyncio.create_task(drain(world.hosts[1]))
    while not world.records["g"].runner_on(2):  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    await asyncio.gather(first, drain(world.hosts[2]))
    assert (nodes_of(world, "g"), world.records["g"].returns_to) == ([3], 1)


async def small_guests_leave_first_before_a_shutdown(world):
    await world.add_guest("busy", 1, mebibytes=4096)
    for name in "abc":
        await world.add_guest(name, 1)
    world.never_converge.add("busy")
    world.hosts[1].stop_keeper(with_host=True)
    await asyncio.sleep(320)
    assert [name for name, record in world.records.items() if record.restarts] == ["busy"]


async def a_keeper_with_another_device_feeds_the_armed_one(world):
    await world.add_guest("g", 1)
    world.hosts[1].watchdog = "/dev/watchdog1"
    with faults.keeper_crashes(world, world.hosts[1]):
        await asyncio.sleep(60)
    assert (nodes_of(world, "g"), world.resets) == ([1], [])


async def two_drains_choose_different_hosts(world):
    for needs in ({"apart": "pair"}, {"mebibytes": 6144}):
        names = [f"{min(needs)}{node}" for node in (1, 2)]
        for node, name in enumerate(names, 1):
            await world.add_guest(name, node, hosts=(node, 3, 4), **needs)
        await asyncio.gather(drain(world.hosts[1]), drain(world.hosts[2]))
        assert sorted(nodes_of(world, name) for name in names) == [[3], [4]], "GUEST-8"


two_drains_choose_different_hosts.hosts = 4


async def an_interrupted_migration_frees_its_destination(world):
    await world.add_guest("busy", 1, mebibytes=6144)
    await world.add_guest("g", 2, mebibytes=6144)
    world.never_converge.add("busy")
    await world.hosts[1].request("drain")
    with pytest.raises(ClusterError, match="MiB of memory"):
        await world.hosts[2].request("migrate", "g")
    with faults.service_crashes(world, world.hosts[1]):
        await virsh(world.hosts[1], "abort_migration", "busy")
        await asyncio.sleep(10)
    await world.hosts[2].request("migrate", "g")


async def a_start_just_after_a_stop_counts(world):
    await world.add_guest("g", 1)
    host = world.hosts[1]
    for stop, asked in ((host.request, 1), (host.request, 2), (partial(virsh, host), 1)):
        await stop("stop", "g")
        await asyncio.sleep(0.005)
        await world.hosts[asked].request("start", "g")
        await runs_within(world, "g", 10)
        await asyncio.sleep(5)


async def a_forgotten_fence_continues_no_guest_that_was_unprotected(world):
    await world.add_guest("g", 1)
    world.hosts[1].fail_mount = lambda: None
    with faults.isolated(world, world.hosts[1]):
        await runs_within(world, "g", 110, not_on=1)
        await asyncio.sleep(5)
        await world.executing("g")[0].request("unprotect", "g")
        world.history += [Fenced(9, number, "keyed", 0) for number in range(64)]
    await asyncio.sleep(30)
    assert len(world.with_qemu("g")) == 1


async def the_fence_of_an_incarnation_that_joins_afterwards_ends_no_guest(world):
    """FENCE-32. An operator has confirmed the fence of a newcomer that was only cut off, and has an earlier version."""
    host = world.hosts[1]
    await world.add_guest("other", 2)
    with faults.corrald_restarts(world, host):
        await asyncio.sleep(5)
        world.history.append(Fenced(1, host.incarnation + 1, "manual", 0))
        await asyncio.sleep(35)
    await asyncio.sleep(5)
    assert world.members[1] == world.history.pop().incarnation  # corrald forgets the fence.
    await world.add_guest("g", 1)
    with faults.corrald_restarts(world, host):
        await asyncio.sleep(20)
    await asyncio.sleep(20)
    assert (len(world.starts), [each.node for each in world.records["g"].runners]) == (2, [1]), "GUEST-1"


async def an_old_definition_that_was_never_seen_starts_no_old_image(world):
    host = world.hosts[1]
    for name in ("forced", "corrected"):
        await world.add_guest(name, 1)
        former = host.libvirt.domains[name].stored
        await virsh(host, "switch_image", name, f"/data/new/{name}")
        await asyncio.sleep(5)
        with faults.service_stopped(world, host):
            await asyncio.sleep(5)
            await virsh(host, "define", former)
            host.libvirt.crash(host.libvirt.domains[name])
        await asyncio.sleep(60)
        assert all(path in world.shown()[name].why for path in (f"/data/{name}", f"/data/new/{name}"))
        with pytest.raises(ClusterError, match="lacks a disk"):
            await virsh(host, "start", name)
        if name == "forced":
            await host.request("start", name, force=True)
        else:
            await virsh(host, "define", former.replace("/data/", "/data/new/"))
        await runs_within(world, name, 10)
        assert (former in host.edits.values()) == (name == "forced"), "GUEST-9"


async def a_restart_does_not_trust_a_definition_that_was_not_read(world):
    await world.add_guest("g", 1)
    host = world.hosts[1]
    host.service.hypervisor.copies = lambda _: asyncio.sleep(0, {})
    await virsh(host, "define", host.libvirt.domains["g"].stored.replace("/data/", "/data/old/"))
    with faults.qemu_crashes(world, host):
        await runs_within(world, "g", 30)


async def a_crash_after_an_unrecorded_snapshot_or_merge_needs_no_operator(world):
    await world.add_guest("g", 1, hosts=(1,))
    host = world.hosts[1]
    for image in ("/data/g.overlay", "/data/g", "/data/other/g.s"):
        with faults.service_stopped(world, host):
            await asyncio.sleep(5)
            await virsh(host, "switch_image", "g", image)
            host.libvirt.last.clear()  # QEMU has started before the hook was installed.
            host.libvirt.crash(host.libvirt.domains["g"])
        await runs_within(world, "g", 30)
        await asyncio.sleep(5)


async def a_host_dies_just_after_a_copy_or_a_snapshot_into_another_directory(world):
    host, images = world.hosts[1], {"copied": "/data/other/copied", "snapped": "/data/other/snapped.s"}
    for name in images:
        await world.add_guest(name, 1)
    await virsh(host, "begin_copy", "copied", images["copied"])
    await asyncio.sleep(1)
    for name, image in images.items():
        await virsh(host, "switch_image", name, image)
    with faults.power_lost(world, host):
        await asyncio.sleep(150)
        assert all(image in world.shown()[name].why for name, image in images.items())
    for name in images:
        await runs_within(world, name, 150)


async def a_hot_plugged_disk_migrates_without_a_kept_edit(world):
    await world.add_guest("g", 1)
    await virsh(world.hosts[1], "change", "g", "edit")
    await virsh(world.hosts[1], "plug", "g")
    for source, target in ((1, 2), (2, 3)):
        await asyncio.sleep(5)
        await world.hosts[source].request("migrate", "g", node=target)
    await asyncio.sleep(40)
    assert not any(host.edits for host in world.hosts.values())
    world.check_edits()


async def an_edit_during_the_restoration_of_the_disks_is_kept(world):
    host = world.hosts[1]
    for name in ("slow", "g"):
        await world.add_guest(name, 1)
    await virsh(host, "plug", "g")
    await asyncio.sleep(5)
    world.slow_images = {"slow": 2}
    with faults.service_hangs(world, host):
        await faults.snapshot_by_hand(world, host, "slow")
        host.libvirt.crash(host.libvirt.domains["g"])
        await asyncio.sleep(1)
    await asyncio.sleep(1)
    await virsh(host, "change", "g", "edit")
    await runs_within(world, "g", 30)
    await asyncio.sleep(10)
    world.check_edits()


async def a_failed_mount_does_not_suspend_a_guest_with_a_hot_plugged_disk(world):
    second = "<disk type='file'><source file='/isos/second'/><target dev='vdc'/></disk>"
    await world.add_guest("g", 1, devices=CD + second, hosts=(1,))
    host = world.hosts[1]
    await virsh(host, "plug", "g")
    await asyncio.sleep(5)
    with faults.second_mount_fails(world, host):
        await asyncio.sleep(10)
        await host.request("rules", "g", hosts=())
        await runs_within(world, "g", 10, not_on=1)


async def a_mount_is_used_again_after_a_failure_that_corrald_has_not_announced(world):
    host = world.hosts[1]
    await asyncio.sleep(0.25)
    with faults.second_mount_fails(world, host):
        await host.service_process.call(host.service.local.find_mounts)
    await asyncio.sleep(10)
    assert host.service.me.datastores == ("data", "isos")


async def a_dispute_in_a_record_of_the_first_format_stays(world):
    await world.add_guest("g", 1)
    host = world.hosts[1]
    former = host.libvirt.domains["g"].stored
    await virsh(host, "switch_image", "g", "/data/new/g")
    await asyncio.sleep(5)
    with faults.service_stopped(world, host):
        await asyncio.sleep(5)
        await virsh(host, "define", former)
        host.libvirt.crash(host.libvirt.domains["g"])
    await asyncio.sleep(60)
    known = replace(world.records["g"].definition, was_running=False, stored_disks=None)
    world.records["g"] = replace(world.records["g"], definition=known, recorded_at=0)
    await asyncio.sleep(60)
    assert "name different disks" in world.shown()["g"].why
    await host.request("start", "g", force=True)
    await runs_within(world, "g", 10)


async def a_snapshot_during_a_slow_step_is_newer_than_the_record(world):
    await world.add_guest("g", 1)
    host, version = world.hosts[1], world.records["g"].version
    world.slow_images = {"g": 2.5}
    await virsh(host, "change", "g", "edit")
    await asyncio.sleep(1.5)
    await virsh(host, "switch_image", "g", "/data/other/g.s")
    written_at = host.service.machine.time_of_day()
    while world.records["g"].version == version:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    assert world.records["g"].definition.disks == {"vda": "/data/g"}
    assert world.records["g"].recorded_at < written_at, "GUEST-4: the search would pass over the overlay"


async def a_move_that_was_never_seen_outlasts_its_former_definition(world):
    host = world.hosts[1]
    for name, fault in (("stopped", faults.service_stopped), ("hangs", faults.service_hangs), ("blind", records_lost)):
        await world.add_guest(name, 1)
        with fault(world, host):
            await asyncio.sleep(5)
            former = await copy_and_define_again(host, name)
            host.libvirt.crash(host.libvirt.domains[name])
            await asyncio.sleep(10)
        await runs_within(world, name, 60)
        assert former in host.edits.values(), "GUEST-9"


async def a_host_without_the_records_reports_a_move(world):
    host = world.hosts[1]
    for name in ("crashes", "dies", "unchanged"):
        await world.add_guest(name, 1)
    with records_lost(world, host):
        for name in ("crashes", "dies"):
            await virsh(host, "switch_image", name, f"/data/new/{name}")
        host.libvirt.crash(host.libvirt.domains["crashes"])
        await asyncio.sleep(10)
        host.power_off()
    await runs_within(world, "unchanged", 110)
    await asyncio.sleep(30)
    assert all("could not record" in world.shown()[name].why for name in ("crashes", "dies"))


async def a_move_outlasts_a_crash_while_libvirt_is_slow(world):
    """libvirt reports the end of the guest, but not its definitions."""
    host = world.hosts[1]
    await world.add_guest("g", 1)
    with patch.object(host.libvirt, "copies", lambda _: asyncio.sleep(20, {})):
        await copy_and_define_again(host, "g")
        host.libvirt.crash(host.libvirt.domains["g"])
        await asyncio.sleep(60)
    await runs_within(world, "g", 60)


async def a_move_outlasts_the_crash_of_an_undefined_guest(world):
    """By default, `virsh blockcopy` needs a transient guest, and libvirt forgets such a guest when it ends."""
    host = world.hosts[1]
    for name, fault in (("hangs", faults.service_hangs), ("blind", records_lost)):
        await world.add_guest(name, 1)
        with fault(world, host):
            await asyncio.sleep(5)
            await virsh(host, "undefine", name, host.libvirt.domains[name].copy())
            await virsh(host, "switch_image", name, f"/data/new/{name}")
            host.libvirt.crash(host.libvirt.domains[name])
            await asyncio.sleep(10)
        await runs_within(world, name, 60)


async def a_host_without_the_records_reports_the_end_of_a_copy(world):
    host = world.hosts[1]
    await world.add_guest("g", 1)
    await virsh(host, "begin_copy", "g", "/data/new/g")
    await asyncio.sleep(5)
    with records_lost(world, host):
        await copy_and_define_again(host, "g")
        host.libvirt.crash(host.libvirt.domains["g"])
        await asyncio.sleep(10)
    await runs_within(world, "g", 60)


async def a_host_without_the_records_reports_a_move_to_a_device(world):
    host = world.hosts[1]
    await world.add_guest("g", 1)
    with records_lost(world, host):
        await virsh(host, "switch_image", "g", "/dev/volume")
        domain = host.libvirt.domains["g"]
        domain.live = domain.live.replace("'file'><source file=", "'block'><source dev=")
        await asyncio.sleep(10)
        host.power_off()
    await asyncio.sleep(150)
    assert "could not record" in world.shown()["g"].why


async def an_unseen_move_to_a_device_blocks_the_restart_after_a_crash(world):
    host = world.hosts[1]
    await world.add_guest("g", 1)
    with faults.service_hangs(world, host):
        await asyncio.sleep(5)
        await copy_and_define_again(host, "g")
        domain = host.libvirt.domains["g"]
        domain.live = domain.live.replace("'file'><source file=", "'block'><source dev=")
        host.libvirt.crash(domain)
    await asyncio.sleep(60)
    assert "is not a file on a datastore" in world.shown()["g"].why


async def a_hook_that_may_no_longer_write_starts_no_old_image(world):
    await world.add_guest("g", 1)
    world.hosts[1].libvirt.hook_may_write = False
    for image in ("/data/first/g", "/data/second/g"):
        await virsh(world.hosts[1], "switch_image", "g", image)
        await asyncio.sleep(5)
        with faults.qemu_crashes(world, world.hosts[1]):
            await runs_within(world, "g", 60)


async def a_failed_start_does_not_return_to_the_disks_of_an_earlier_run(world):
    await world.add_guest("g", 1)
    await world.hosts[1].request("migrate", "g", node=2)
    await virsh(world.hosts[2], "switch_image", "g", "/data/new/g")
    await asyncio.sleep(5)
    libvirt = world.hosts[1].libvirt

    async def admit_and_fail(*arguments):
        del libvirt._hook
        await libvirt._hook(*arguments)
        libvirt.last["g"] = libvirt.domains["g"].stored.replace("/new/", "/")  # Its removal has failed.
        raise ClusterError("its network is missing")

    libvirt._hook = admit_and_fail
    world.hosts[2].power_off()
    await runs_within(world, "g", 130)


async def a_foreign_overlay_of_an_idle_disk_blocks_no_restart(world):
    await world.add_guest("g", 1)
    await asyncio.sleep(100)
    world.foreign_overlays["g"] = world.hosts[1].service.machine.time_of_day()
    await asyncio.sleep(120)
    with faults.all_power_lost(world, None):
        world.hosts[1].boot = lambda: None
    await runs_within(world, "g", 140)


async def a_host_dies_after_a_copy_that_its_service_has_not_seen(world):
    host = world.hosts[1]
    await world.add_guest("g", 1)
    await asyncio.sleep(100)
    with faults.service_hangs(world, host):
        await virsh(host, "switch_image", "g", "/data/copy")
        host.power_off()
    await asyncio.sleep(300)
    assert "/data/copy may be a newer copy" in world.shown()["g"].why
    world.images["g"] = "/data/g"  # The operator gives the copy up.
    await world.hosts[2].request("start", "g", force=True)
    await runs_within(world, "g", 10)


async def a_host_boots_first_after_the_copy_of_an_undefined_guest(world):
    """The copy of `blind` is reported in time, but the search would miss it. The guest `same` has no copy."""
    host, names = world.hosts[1], ("blind", "copied", "same")
    for name in names:
        await world.add_guest(name, 1)
    with records_lost(world, host):
        await asyncio.sleep(35)
        for name in names:
            await virsh(host, "undefine", name, host.libvirt.domains[name].copy())
        await virsh(host, "switch_image", "blind", "/data/deep")
        del world.written["/data/deep"]
        await asyncio.sleep(10)
        with faults.service_hangs(world, host):
            await virsh(host, "switch_image", "copied", "/data/copy")
            host.power_off()
    await asyncio.sleep(5)
    host.boot()
    await runs_within(world, "same", 60)
    host.kill_service()
    await asyncio.sleep(60)
    assert "could not record" in world.shown()["blind"].why
    assert "/data/copy may be a newer copy" in world.shown()["copied"].why
    for name in names[:2]:
        world.images[name] = f"/data/{name}"  # The operator gives the copy up.
        await host.request("start", name, force=True)
        await runs_within(world, name, 10)


async def a_image_list_without_the_unprotected_guests_ends_no_search(world):
    host = world.hosts[1]
    host.service._unprotected._images = AsyncMock(side_effect=ClusterError("libvirt is slow"))
    host.service._unprotected.images = None
    await a_host_dies_after_a_copy_that_its_service_has_not_seen(world)


async def add_unprotected(world, name, node):
    world.images[name] = f"/data/{name}"
    await virsh(world.hosts[node], "define", xml_of(name, world.images[name], 16))
    await virsh(world.hosts[node], "start", name)


async def images_of_the_same_size_block_no_restart(world):
    """All images are written until the failure, and all clocks agree."""
    nodes = {"g": 1, "protected": 1, "beside": 1, "stopped": 1, "elsewhere": 3, "new": 2}
    world.sizes = dict.fromkeys(nodes, 1 << 30)
    for host in world.hosts.values():
        host.offset = 0
    for name in ("g", "protected"):
        await world.add_guest(name, 1)
    for name in ("beside", "stopped", "elsewhere"):
        await add_unprotected(world, name, nodes[name])
    await asyncio.sleep(15)
    for name in ("stopped", "elsewhere"):
        await virsh(world.hosts[nodes[name]], "stop", name)
    await asyncio.sleep(15)
    world.hosts[1].power_off()
    world.hosts[2].service._unprotected._images = AsyncMock(return_value=frozenset())  # It has not seen the next one.
    await add_unprotected(world, "new", 2)
    for name, node in nodes.items():
        world.note_write(world.hosts[node], name)
    for name in ("g", "protected"):
        await runs_within(world, name, 110)
    assert [world.records[name].attempts[1:] for name in ("g", "protected")] == [(), ()], "GUEST-2"


async def an_unknown_file_blocks_no_start_after_an_end_that_was_seen(world):
    await world.add_guest("g", 1)
    world.written["/data/unknown"] = "g", inf
    with faults.lun_lost(world, world.hosts[1]):
        await runs_within(world, "g", 90, not_on=1)
    await asyncio.sleep(10)
    (host,) = world.executing("g")
    await host.request("stop", "g")
    await asyncio.sleep(10)
    host.power_off()
    await asyncio.sleep(30)
    await world.hosts[1].request("start", "g")
    await runs_within(world, "g", 10)


STORIES = (
    a_host_boots_first_after_the_copy_of_an_undefined_guest,
    a_image_list_without_the_unprotected_guests_ends_no_search,
    a_host_dies_after_a_copy_that_its_service_has_not_seen,
    images_of_the_same_size_block_no_restart,
    an_unknown_file_blocks_no_start_after_an_end_that_was_seen,
    a_move_outlasts_a_crash_while_libvirt_is_slow,
    a_move_outlasts_the_crash_of_an_undefined_guest,
    a_host_without_the_records_reports_the_end_of_a_copy,
    a_host_without_the_records_reports_a_move_to_a_device,
    an_unseen_move_to_a_device_blocks_the_restart_after_a_crash,
    a_hook_that_may_no_longer_write_starts_no_old_image,
    a_move_that_was_never_seen_outlasts_its_former_definition,
    a_host_without_the_records_reports_a_move,
    a_failed_start_does_not_return_to_the_disks_of_an_earlier_run,
    a_foreign_overlay_of_an_idle_disk_blocks_no_restart,
    an_old_definition_that_is_stored_again_starts_no_old_image,
    an_edit_of_the_disks_counts_after_a_shutdown,
    a_stop_after_a_failure_makes_no_old_definition_valid,
    a_guest_with_a_hot_plugged_disk_starts_when_its_obstacle_is_gone,
    a_stored_disk_that_a_hot_plug_has_replaced_is_kept,
    a_qemu_that_cannot_be_found_is_reported,
    slow_images_delay_no_other_guest,
    a_start_does_not_pass_over_a_home_that_records_nothing,
    a_halted_guest_continues_when_its_damaged_record_is_removed,
    a_host_returns_around_the_start_of_its_guest,
    a_guest_that_stands_still_is_shown,
    looks_and_refusals_change_nothing,
    a_late_admission_gives_no_guest_up,
    a_drain_moves_all_guests_that_can_move,
    a_drain_forgets_the_errors_of_an_interrupted_one,
    a_drain_waits_for_a_guest_that_arrives,
    small_guests_leave_first_before_a_shutdown,
    a_keeper_with_another_device_feeds_the_armed_one,
    two_drains_choose_different_hosts,
    an_interrupted_migration_frees_its_destination,
    a_start_just_after_a_stop_counts,
    a_forgotten_fence_continues_no_guest_that_was_unprotected,
    the_fence_of_an_incarnation_that_joins_afterwards_ends_no_guest,
    an_old_definition_that_was_never_seen_starts_no_old_image,
    a_restart_does_not_trust_a_definition_that_was_not_read,
    a_crash_after_an_unrecorded_snapshot_or_merge_needs_no_operator,
    a_host_dies_just_after_a_copy_or_a_snapshot_into_another_directory,
    a_hot_plugged_disk_migrates_without_a_kept_edit,
    an_edit_during_the_restoration_of_the_disks_is_kept,
    a_failed_mount_does_not_suspend_a_guest_with_a_hot_plugged_disk,
    a_mount_is_used_again_after_a_failure_that_corrald_has_not_announced,
    a_dispute_in_a_record_of_the_first_format_stays,
    a_snapshot_during_a_slow_step_is_newer_than_the_record,
)
