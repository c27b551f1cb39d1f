"""Single faults under protected guests, each with the outcome and the time that the manual states."""

import asyncio
from contextlib import suppress
from itertools import product

from msgspec.structs import replace

from corral import ClusterError
from corral.guests.pure.activities import Activity
from corral.guests.pure.records import CANNOT_SEND, CANNOT_START, KEPT_EDIT, End, Finding, Wanted
from tests.support.guests import faults
from tests.support.guests.libvirt import CD, SECRET


def nodes_of(world, uuid):
    return [host.node for host in world.executing(uuid)]


async def runs_within(world, uuid, seconds, *, not_on=0):
    deadline = world.now + seconds
    while not set(nodes_of(world, uuid)) - {not_on}:
        assert world.now < deadline, f"GUEST-2: {uuid} does not run after {seconds} s: {world.shown().get(uuid)}"
        await asyncio.sleep(0.1)


async def stays_off(world, uuid):
    await asyncio.sleep(300)
    assert not world.executing(uuid), f"GUEST-3: {uuid} runs"


async def a_host_that_is_switched_off_is_replaced_at_once(world):
    for number in range(6):
        await world.add_guest(f"g{number}", 1)
    world.hosts[1].power_off()
    while not world.history:  # noqa: ASYNC110
        await asyncio.sleep(0.1)
    for number in range(6):
        await runs_within(world, f"g{number}", world.active_at + 2 - world.now)
    assert sorted(node for number in range(6) for node in nodes_of(world, f"g{number}")) == [2, 2, 2, 3, 3, 3]


async def an_isolated_host_halts_its_guest_first(world):
    await world.add_guest("g", 1)
    with faults.isolated(world, world.hosts[1]):
        await asyncio.sleep(55)
        assert nodes_of(world, "g") == [1]
        assert "may still run on h1" in world.shown()["g"].why
        await runs_within(world, "g", 50, not_on=1)
        assert world.starts[-1][0] < world.active_at + 93
        world.hosts[1].kills = False
    await asyncio.sleep(10)
    assert (len(world.with_qemu("g")), world.resets) == (1, [])


async def the_watchdog_resets_a_host_whose_keeper_hangs(world):
    await world.add_guest("g", 1)
    with faults.isolated(world, world.hosts[1]):
        await asyncio.sleep(57)
        with faults.keeper_hangs(world, world.hosts[1]):
            await runs_within(world, "g", 50, not_on=1)
    assert world.resets == [1]


async def a_return_begins_the_wait_anew(world):
    await world.add_guest("g", 1)
    with faults.corrald_restarts(world, world.hosts[1]):
        await asyncio.sleep(40)
    await asyncio.sleep(20)
    with faults.isolated(world, world.hosts[1]):
        await runs_within(world, "g", 110, not_on=1)


async def single_outages_and_restarts_end_no_guest(world):
    await world.add_guest("g", 1)
    harmless = {
        faults.array_down: 600,
        faults.network_down: 600,
        faults.corrald_restarts: 45,
        faults.libvirt_hangs: 200,
    }
    harmless |= dict.fromkeys((faults.libvirt_restarts, faults.keeper_crashes, faults.service_stopped), 100)
    for fault, seconds in harmless.items():
        with fault(world, world.hosts[1]):
            await asyncio.sleep(seconds)
        await asyncio.sleep(30)
    assert (len(world.starts), nodes_of(world, "g"), world.shown()["g"].risk) == (1, [1], "")


async def a_member_without_its_lun_reports_the_end(world):
    await world.add_guest("g", 1)
    with faults.lun_lost(world, world.hosts[1]):
        await runs_within(world, "g", 70, not_on=1)


async def a_late_guest_report_clears_no_newer_start(world):
    await world.add_guest("g", 2)
    await faults.virsh(world.hosts[2], "stop", "g")
    with faults.lun_lost(world, world.hosts[2]):
        await asyncio.sleep(40)
        world.hosts[2].port.send = lambda *_, **__: asyncio.sleep(0)  # The others keep its last announcement.
    await faults.virsh(world.hosts[2], "start", "g")
    await asyncio.sleep(60)
    assert (len(world.starts), nodes_of(world, "g")) == (2, [2])


async def a_guest_is_killed_when_its_guardian_does_not_do_it(world):
    await world.add_guest("g", 1)
    world.hosts[1].kills = False
    world.hosts[1].fail_mount()
    await asyncio.sleep(15)
    assert (len(world.starts), len(world.executing("g"))) == (2, 1)


async def a_host_with_a_full_local_disk_reports_the_end(world):
    await world.add_guest("g", 1)
    with faults.without(world.hosts[1], "has_space"), faults.qemu_crashes(world, world.hosts[1]):
        await runs_within(world, "g", 15, not_on=1)


async def an_outdated_copy_does_not_start(world):
    await world.add_guest("g", 1)
    await world.hosts[1].request("stop", "g")
    await faults.virsh(world.hosts[2], "define", world.records["g"].definition.xml)
    with suppress(ClusterError):
        await faults.virsh(world.hosts[2], "start", "g")
    await stays_off(world, "g")


async def a_host_that_never_ends_its_restart_is_fenced(world):
    await world.add_guest("g", 1)
    world.hosts[1].stop_corrald(keeps_mount=True)
    await runs_within(world, "g", 100, not_on=1)


async def a_host_whose_libvirt_hangs_is_passed_over(world):
    await world.add_guest("g", 1)
    with faults.libvirt_hangs(world, world.hosts[2]):
        world.hosts[1].power_off()
        await runs_within(world, "g", 45)


async def a_shutdown_outlasts_a_reboot_before_it_is_recorded(world):
    await world.add_guest("g", 1)
    with faults.array_down(world, world.hosts[1]):
        await faults.virsh(world.hosts[1], "stop", "g")
        await asyncio.sleep(1)
        with faults.all_power_lost(world, None):
            pass
    await stays_off(world, "g")


async def the_stop_command_outlasts_its_host(world):
    await world.add_guest("g", 1)
    with faults.libvirt_hangs(world, world.hosts[1]):
        request = asyncio.create_task(world.hosts[1].request("stop", "g"))
        await asyncio.sleep(1)
        world.hosts[1].power_off()
    with suppress(ClusterError):
        await request
    await stays_off(world, "g")
    assert world.shown()["g"].state == "stopped"


async def a_late_start_does_not_undo_a_stop(world):
    await world.add_guest("g", 1)
    await world.add_guest("other", 3)
    world.hosts[1].power_off()
    while not world.records["g"].starter:  # noqa: ASYNC110
        await asyncio.sleep(0.001)
    with faults.libvirt_hangs(world, world.hosts[2]):
        await world.hosts[3].request("stop", "g")
    await stays_off(world, "g")


async def a_guest_on_a_host_without_its_service_is_not_restarted(world):
    await world.add_guest("g", 1)
    with faults.corrald_restarts(world, world.hosts[1]):
        await asyncio.sleep(3)
    await asyncio.sleep(5)
    world.hosts[1].stop_keeper(with_host=False)
    await asyncio.sleep(20)
    assert world.shown()["g"].state == "running"
    assert "is stopped on h1" in world.shown()["g"].risk
    await faults.virsh(world.hosts[1], "stop", "g")
    world.hosts[1].power_off()
    await stays_off(world, "g")
    await world.hosts[2].request("start", "g")
    await runs_within(world, "g", 5)


async def a_snapshot_that_is_not_recorded_keeps_the_guest_off(world):
    await world.add_guest("g", 1)
    await faults.snapshot_by_hand(world, world.hosts[1], "g")
    with faults.power_lost(world, world.hosts[1]):
        await asyncio.sleep(200)
        assert "may have newer data" in world.shown()["g"].why
    await asyncio.sleep(20)
    await world.hosts[2].request("start", "g")
    await runs_within(world, "g", 5)


async def a_recorded_snapshot_is_used(world):
    await world.add_guest("g", 1)
    await faults.snapshot_by_hand(world, world.hosts[1], "g")
    await asyncio.sleep(2)
    world.hosts[1].power_off()
    await runs_within(world, "g", 15)


async def a_second_start_by_hand_is_refused(world):
    await world.add_guest("g", 1)
    with faults.isolated(world, world.hosts[1]):
        await asyncio.sleep(20)
        await faults.virsh(world.hosts[2], "define", world.records["g"].definition.xml)
        with suppress(ClusterError):
            await faults.virsh(world.hosts[2], "start", "g")
        assert nodes_of(world, "g") == [1]


async def repeated_crashes_get_growing_pauses(world):
    await world.add_guest("g", 1)

    async def pause():
        began = world.now
        with faults.qemu_crashes(world, world.executing("g")[0]):
            await runs_within(world, "g", 320)
        seconds = world.now - began
        await asyncio.sleep(10)
        return round(seconds / 5) * 5

    assert [await pause() for _ in range(8)] == [0, 0, 5, 15, 60, 120, 300, 300], "GUEST-2"
    assert [node for _, _, node in world.starts[:4]] == [1, 1, 2, 3]
    await asyncio.sleep(650)
    assert await pause() == 0


async def guests_return_in_their_order(world):
    for number, node in enumerate((1, 2, 3, 3, 2, 1)):
        await world.add_guest(f"g{number}", node, priority=10 * number)
    with faults.all_power_lost(world, None):
        await asyncio.sleep(1000)
    await asyncio.sleep(130)
    assert [uuid for _, uuid, _ in world.starts[6:]] == ["g5", "g4", "g3", "g2", "g1", "g0"], "GUEST-5"


async def memory_goes_to_the_higher_priority(world):
    await world.add_guest("low", 1, priority=10, mebibytes=3072)
    await world.add_guest("high", 1, priority=90, mebibytes=4096)
    await world.add_guest("second", 2, mebibytes=3072)
    await world.add_guest("third", 3, mebibytes=6144)
    with faults.power_lost(world, world.hosts[1]):
        await asyncio.sleep(200)
        assert (nodes_of(world, "high"), nodes_of(world, "low")) == ([2], [])
        assert "3072 MiB of memory" in world.shown()["low"].why
    await runs_within(world, "low", 20)


async def a_host_that_shuts_down_hands_its_guest_over(world):
    await world.add_guest("g", 1)
    await world.add_guest("bound", 1, devices=SECRET)
    with faults.secret_lost(world, world.hosts[2]), faults.secret_lost(world, world.hosts[3]):
        world.hosts[1].stop_keeper(with_host=True)
        await asyncio.sleep(40)
    await runs_within(world, "bound", 70, not_on=1)
    assert (world.records["g"].restarts, world.records["g"].returns_to, world.hosts[1].is_on) == ((), 1, False)
    assert nodes_of(world, "g")
    assert (len(world.records["bound"].restarts) > 0, world.records["bound"].returns_to) == (True, 1)


async def guests_still_migrate_after_a_crash_of_the_service_in_a_shutdown(world):
    for uuid in "abc":
        await world.add_guest(uuid, 1)
    world.hosts[1].stop_keeper(with_host=True)
    await asyncio.sleep(1)
    world.hosts[1].kill_service()
    await asyncio.sleep(200)
    assert all(nodes_of(world, uuid) and not world.records[uuid].restarts for uuid in "abc"), "GUEST-7"


async def a_shutdown_of_a_host_takes_the_time_of_its_setting(world):
    world.hosts[1].evacuation = 40
    world.hosts[1].kill_service()
    await asyncio.sleep(10)
    await world.add_guest("g", 1)
    world.never_converge.add("g")
    world.hosts[1].stop_keeper(with_host=True)
    await asyncio.sleep(15)
    assert nodes_of(world, "g") == [1]
    await runs_within(world, "g", 25, not_on=1)


async def an_evacuation_counts_also_in_a_look_that_has_begun_before_it(world):
    await world.add_guest("g", 1)
    host = world.hosts[1]
    with faults.libvirt_hangs(world, host):
        look = asyncio.create_task(host.service_process.call(host.service.local.observe))
        await asyncio.sleep(1)
        host.service_process.spawn(host.service.local.shut_down(1e9, ()))
        await asyncio.sleep(1)
        host.libvirt.listener = None
        await host.libvirt.stop("g")
    assert (await look).guest_report.ends["g"] is End.EVACUATED, "GUEST-2"


async def a_host_shuts_down_without_its_libvirt(world):
    await world.add_guest("g", 1)
    world.hosts[1].libvirt.process.kill()
    world.hosts[1].stop_keeper(with_host=True)
    await runs_within(world, "g", 410, not_on=1)


async def a_guest_obeys_a_shutdown_of_its_host_after_the_service_has_crashed(world):
    await world.add_guest("g", 1)
    with faults.service_stopped(world, world.hosts[2]), faults.service_stopped(world, world.hosts[3]):
        await asyncio.sleep(10)
        with faults.libvirt_hangs(world, world.hosts[1]):
            world.hosts[1].stop_keeper(with_host=True)
            await asyncio.sleep(25)
            with faults.keeper_crashes(world, world.hosts[1]):
                await asyncio.sleep(30)
        await asyncio.sleep(5)
    await runs_within(world, "g", 60)


async def a_damaged_record_starts_nothing_and_keeps_the_self_fencing(world):
    await world.add_guest("g", 1)
    world.records["g"] = "it is damaged"
    await asyncio.sleep(40)
    assert (world.shown()["g"].state, nodes_of(world, "g")) == ("damaged", [1])
    with faults.isolated(world, world.hosts[1]):
        await stays_off(world, "g")


async def an_outage_of_all_hosts_ends_no_guest(world):
    for node in world.hosts:
        await world.add_guest(f"g{node}", node)
    for seconds in (65, 600):
        with faults.switch_reboots(world, None):
            await asyncio.sleep(seconds)
            assert not any(world.executing(f"g{node}") for node in world.hosts)
        for node in world.hosts:
            await runs_within(world, f"g{node}", 10)
        await asyncio.sleep(10)
    assert (len(world.starts), world.resets, {each.state for each in world.shown().values()}) == (3, [], {"running"})


async def ports_that_return_one_by_one_end_no_guest(world):
    for node in world.hosts:
        await world.add_guest(f"g{node}", node)
    world.port_delay = lambda host: (25, 0, 1)[host.node - 1]
    for fault in (faults.network_down, faults.switch_reboots):
        for seconds in (45, 120):
            with fault(world, None):
                await asyncio.sleep(seconds)
            await asyncio.sleep(40)
            assert [nodes_of(world, f"g{node}") for node in world.hosts] == [[1], [2], [3]]
    assert (len(world.starts), world.resets, world.history) == (3, [], [])


async def a_start_that_outlasts_an_outage_is_not_halted(world):
    """The confirmation of the other guest wakes the keeper before that has asked corrald again."""
    for uuid in ("other", "g"):
        await world.add_guest(uuid, 1)
    world.slow_images["g"] = 5
    for step in range(8):
        await faults.virsh(world.hosts[1], "stop", "g")
        await asyncio.sleep(5)
        start = asyncio.create_task(faults.virsh(world.hosts[1], "start", "g"))
        await asyncio.sleep(2 + step / 16)
        with faults.switch_reboots(world, None):
            await asyncio.sleep(70 + step / 4)
        await start
        await runs_within(world, "other", 10)
        assert nodes_of(world, "g") == [1]


async def a_guest_that_its_home_defines_anew_keeps_its_checkpoints(world):
    """The start comes before the recorder has had time for the missing definition."""
    host = world.hosts[1]
    await world.add_guest("g", 1, hosts=(1,))
    await faults.virsh(host, "change", "g", "checkpoint")
    await asyncio.sleep(30)
    host.service.activities.begin("g", Activity.EDIT)
    host.libvirt.domains["g"].stored = None
    host.libvirt.crash(host.libvirt.domains["g"])
    await asyncio.sleep(30)
    host.service.activities.end("g", Activity.EDIT)
    await asyncio.sleep(30)
    assert (len(world.starts), len(world.edit_tags)) == (2, 1)
    world.check_edits()


async def a_halted_guest_that_is_continued_is_killed(world):
    await world.add_guest("g", 1)
    with faults.isolated(world, world.hosts[1]):
        await asyncio.sleep(80)
        with faults.halted_qemu_continued(world, None):
            await asyncio.sleep(2.5)
        assert not world.with_qemu("g"), "GUEST-1: the guest runs, and another host is about to start it"


async def a_late_removal_of_a_runner_fails_after_the_return(world):
    """Host 2 has decided that the guest has ended, and its write comes when host 1 has continued it."""
    await world.add_guest("g", 1)
    with faults.switch_reboots(world, None):
        await asyncio.sleep(70)
        seen = world.records["g"]
    await runs_within(world, "g", 10)
    await world.hosts[2].service.store.replace("g", seen, replace(seen, runners=()))
    await asyncio.sleep(10)
    assert (len(world.starts), nodes_of(world, "g")) == (1, [1])


async def a_halted_guest_is_not_recorded_as_running(world):
    """An operator has declared its host dead, although that returns with its mount."""
    await world.add_guest("g", 1)
    with faults.switch_reboots(world, None):
        await asyncio.sleep(70)
        world.store(world.hosts[2], "g", replace(world.records["g"], runners=(), wanted=Wanted.OFF, version=99))
    await stays_off(world, "g")
    assert not world.with_qemu("g"), "GUEST-7: a halted guest without a runner is not killed"


async def a_halted_guest_outlasts_its_keeper_and_its_service(world):
    await world.add_guest("g", 1)
    with faults.switch_reboots(world, None):
        for fault in (faults.service_crashes, faults.keeper_crashes, faults.service_stopped):
            await asyncio.sleep(65)
            with fault(world, world.hosts[1]):
                await asyncio.sleep(30)
                assert not world.executing("g")
    await runs_within(world, "g", 10)
    assert (len(world.starts), world.resets) == (1, [])


async def a_stop_without_the_datastore_leaves_the_keeper(world):
    await world.add_guest("g", 1)
    with faults.switch_reboots(world, None):
        world.hosts[1].stop_keeper(with_host=False)
        await asyncio.sleep(2000)
        assert not world.executing("g")
    await runs_within(world, "g", 10)
    await asyncio.sleep(20)
    assert (len(world.starts), world.resets, world.hosts[1].keeper, world.hosts[1].resets_at) == (1, [], None, None)


async def the_watchdog_runs_only_beside_a_guest(world):
    def armed():
        return [node for node, host in world.hosts.items() if host.resets_at is not None]

    await world.add_guest("g", 1)
    assert armed() == [1], "GUEST-6"
    await world.hosts[1].request("migrate", "g", node=2)
    await asyncio.sleep(5)
    assert armed() == [2], "GUEST-6"


async def a_start_waits_for_the_watchdog(world):
    await world.add_guest("g", 1)
    await world.hosts[1].request("stop", "g")
    await asyncio.sleep(10)
    with faults.keeper_hangs(world, world.hosts[1]):
        await world.hosts[1].request("start", "g")
        await runs_within(world, "g", 60)
        assert all(each.ends_after for each in world.records["g"].runners), "GUEST-2: it would never be restarted"


async def a_second_fence_method_needs_a_watchdog(world):
    """The power switch fails with the cords of its host, and the keys then prove no end of the guests."""
    world.hosts[1].has_watchdog = False
    world.hosts[1].stop_keeper(with_host=False)
    await asyncio.sleep(5)
    world.hosts[1].start_keeper()
    await asyncio.sleep(15)
    assert "there is no watchdog" in world.hosts[1].service.me.problem
    await world.add_guest("g", 2)
    with faults.network_lost(world, world.hosts[2]), faults.power_lost(world, world.hosts[2]):
        await runs_within(world, "g", 110)


async def the_end_of_a_mount_kills_only_the_guests_that_use_it(world):
    for name in ("ejected", "reads"):
        await world.add_guest(name, 1, devices=CD)
    await faults.eject(world, world.hosts[1], "ejected")
    with faults.second_mount_fails(world, world.hosts[1]):
        await asyncio.sleep(10)
    await faults.eject(world, world.executing("reads")[0], "reads")
    with faults.unused_datastore_removed(world, None):
        await asyncio.sleep(30)
        assert [uuid for _, uuid, _ in world.starts] == ["ejected", "reads", "reads"], "GUEST-7"
        world.hosts[1].power_off()
        await runs_within(world, "ejected", 110)


async def a_guest_continues_after_an_io_error(world):
    await world.add_guest("g", 1)
    with faults.datastore_full(world, world.hosts[1]):
        await asyncio.sleep(20)
        assert (world.shown()["g"].state, "no space" in world.shown()["g"].why) == ("paused", True)
    await asyncio.sleep(30)
    assert (world.shown()["g"].state, world.hosts[1].libvirt.domains["g"].has_io_error) == ("running", False)


async def host_failures_use_no_attempts(world):
    await world.add_guest("g", 1)
    for _ in range(6):
        with faults.power_lost(world, world.executing("g")[0]):
            await runs_within(world, "g", 15)
        await asyncio.sleep(20)


async def an_overcommitted_host_restarts_its_guest(world):
    for node in world.hosts:
        for name in "ab":
            await world.add_guest(f"{name}{node}", node, mebibytes=4608)
    world.hosts[1].libvirt.crash(world.hosts[1].libvirt.domains["a1"])
    await runs_within(world, "a1", 5)


async def a_host_that_lacks_a_secret_is_named_and_tried_last(world):
    await world.add_guest("g", 1, devices=SECRET)
    await world.add_guest("large", 3, mebibytes=4096)
    with faults.secret_lost(world, world.hosts[2]):
        await asyncio.sleep(320)
        assert world.hosts[2].service.me.findings == (Finding(CANNOT_START, "its secret key is missing", ("g",)),)
        world.hosts[1].power_off()
        await runs_within(world, "g", 15)
        assert world.records["g"].attempts == (3,)
        with faults.secret_lost(world, world.hosts[3]):
            world.hosts[3].libvirt.crash(world.hosts[3].libvirt.domains["g"])
            await asyncio.sleep(60)
            assert {*world.records["g"].attempts} == {2, 3}
            assert "Secret not found" in world.shown()["g"].why
    await runs_within(world, "g", 130)


async def guests_of_a_group_avoid_each_other(world):
    await world.add_guest("large", 3, mebibytes=4096)
    for node in (1, 2):
        await world.add_guest(f"dc{node}", node, apart="dc")
    with faults.power_lost(world, world.hosts[1]):
        await runs_within(world, "dc1", 15)
        with faults.qemu_crashes(world, world.hosts[world.records["dc1"].home]):
            await asyncio.sleep(10)
        assert {node for _, uuid, node in world.starts[3:]} == {3}, "GUEST-8"
    await asyncio.sleep(30)
    await world.hosts[1].request("drain")
    await asyncio.sleep(1)  # The other hosts learn of the drain.
    await world.hosts[3].request("migrate", "dc1")
    assert nodes_of(world, "dc1") == [2]


async def a_guest_keeps_to_its_hosts(world):
    await world.add_guest("g", 1, hosts=(1, 3))
    with suppress(ClusterError):
        await faults.virsh(world.hosts[1], "migrate", "g", world.hosts[2])
    await world.hosts[3].request("drain")
    with faults.power_lost(world, world.hosts[1]):
        await asyncio.sleep(60)
        assert "may run only on h1, h3" in world.shown()["g"].why
        await runs_within(world, "g", 90)


async def a_host_dies_during_a_backup(world):
    for name in ("recorded", "late"):
        await world.add_guest(name, 1)
    await faults.virsh(world.hosts[1], "back_up", "recorded")
    await asyncio.sleep(2)
    await faults.virsh(world.hosts[1], "back_up", "late")
    world.hosts[1].power_off()
    await runs_within(world, "recorded", 15)
    await asyncio.sleep(30)
    assert "may have newer data" in world.shown()["late"].why
    await world.hosts[2].request("start", "late", force=True)
    await runs_within(world, "late", 5)


async def an_edit_that_was_not_recorded_is_kept(world):
    await world.add_guest("g", 1)
    await faults.virsh(world.hosts[1], "change", "g", "edit")
    with faults.power_lost(world, world.hosts[1]):
        await runs_within(world, "g", 15)
        await faults.virsh(world.executing("g")[0], "change", "g", "edit")
    await asyncio.sleep(30)
    world.check_edits()
    assert [each.kind for each in world.hosts[1].service.me.findings] == [KEPT_EDIT]


async def an_edit_during_a_migration_is_kept(world):
    await world.add_guest("g", 1)
    migration = asyncio.create_task(world.hosts[1].request("migrate", "g", node=2))
    while not (world.hosts[2].libvirt.domains.get("g") and world.hosts[2].libvirt.domains["g"].qemu):  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    await faults.virsh(world.hosts[1], "change", "g", "edit")
    await migration
    await asyncio.sleep(10)
    world.check_edits()


async def an_edit_during_a_start_elsewhere_is_kept(world):
    await world.add_guest("g", 1, devices=SECRET)
    with faults.secret_lost(world, world.hosts[1]), faults.qemu_crashes(world, world.hosts[1]):
        while world.records["g"].starter in (0, 1):  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        with faults.libvirt_hangs(world, world.hosts[world.records["g"].starter]):
            await faults.virsh(world.hosts[1], "change", "g", "edit")
            await asyncio.sleep(3)
        await runs_within(world, "g", 15)
    await asyncio.sleep(10)
    world.check_edits()


async def an_arriving_guest_gets_no_snapshot(world):
    """Its source has ended, so the destination is its only runner."""
    await world.add_guest("g", 1)
    migration = asyncio.create_task(world.hosts[1].request("migrate", "g", node=2))
    while not world.records["g"].runner_on(2):  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    with faults.qemu_crashes(world, world.hosts[1]):
        await asyncio.sleep(1)
    for request in (world.hosts[2].request("snapshot", "g"), migration):
        with suppress(ClusterError):
            await request
        if world.records["g"].definition.obstacle:
            world.hosts[2].power_off()
    await runs_within(world, "g", 60)


async def a_guest_continues_although_the_local_disk_is_full(world):
    await world.add_guest("g", 1)
    with faults.without(world.hosts[1], "has_space"):
        with faults.switch_reboots(world, None):
            await asyncio.sleep(90)
        await runs_within(world, "g", 10)


async def an_isolated_host_can_shut_down(world):
    await world.add_guest("g", 1)
    with faults.isolated(world, world.hosts[1]):
        await asyncio.sleep(70)
        world.hosts[1].stop_keeper(with_host=True)
        await asyncio.sleep(310)
        assert (world.hosts[1].keeper.promise.halted, world.hosts[1].service.local.active()) == ({}, [])


async def a_rule_can_be_lifted_while_its_host_is_down(world):
    await world.add_guest("g", 1, hosts=(1,))
    world.hosts[1].power_off()
    await stays_off(world, "g")
    await world.hosts[2].request("rules", "g", hosts=())
    await runs_within(world, "g", 5)


async def a_failed_return_can_be_repeated(world):
    await world.add_guest("g", 1, devices=SECRET)
    await world.hosts[1].request("drain")
    await asyncio.sleep(130)
    with faults.secret_lost(world, world.hosts[1]), suppress(ClusterError):
        await world.executing("g")[0].request("migrate", "g", node=1)
    assert (world.records["g"].returns_to, nodes_of(world, "g")) == (1, [2])


async def a_snapshot_that_libvirt_refuses_blocks_nothing(world):
    await world.add_guest("g", 1)
    await faults.virsh(world.hosts[1], "change", "g", "snapshot")
    with faults.without(world.hosts[2], "takes_snapshots"):
        await world.hosts[1].request("migrate", "g", node=2)
        await faults.virsh(world.hosts[2], "change", "g", "checkpoint")
        await asyncio.sleep(10)
        (finding,) = world.hosts[2].service.me.findings
        assert (finding.kind, finding.guests, "unsupported" in finding.text) == (CANNOT_SEND, ("g",), True)
        await world.hosts[2].request("migrate", "g", node=3)
        await asyncio.sleep(10)
        world.check_edits()
        await world.hosts[3].request("migrate", "g", node=2)
        await world.hosts[2].request("unprotect", "g")
    assert all(tag in "".join(world.hosts[2].edits.values()) for tag in world.edit_tags), "GUEST-9"


async def an_old_copy_never_becomes_the_valid_one(world):
    await world.add_guest("g", 1)
    old = world.records["g"].definition.xml
    await faults.virsh(world.hosts[1], "change", "g", "edit")
    await asyncio.sleep(5)
    await faults.virsh(world.hosts[2], "define", old)
    await faults.virsh(world.hosts[1], "migrate", "g", world.hosts[2], False)
    await asyncio.sleep(10)
    world.check_edits()


async def a_drain_takes_stopped_guests_and_snapshots_along(world):
    for name in ("runs", "off"):
        await world.add_guest(name, 1)
    await world.hosts[1].request("stop", "off")
    await asyncio.sleep(5)
    for name, kind in product(("runs", "off"), ("edit", "snapshot", "checkpoint")):
        await faults.virsh(world.hosts[1], "change", name, kind)
    while (await world.hosts[1].request("drain")).lines:
        pass
    await asyncio.sleep(10)
    assert not world.hosts[1].libvirt.domains, "GUEST-4: a drained host has a definition"
    assert not world.hosts[1].edits, "GUEST-9: a change was not taken along"
    world.check_edits()
    await asyncio.sleep(130)
    for name, record in list(world.records.items()):
        await world.hosts[record.home].request("migrate", name, node=record.returns_to)
    await asyncio.sleep(10)
    assert [(each.home, each.returns_to, each.restarts) for each in world.records.values()] == [(1, 0, ())] * 2
    world.check_edits()


async def a_stopped_guest_returns_to_a_host_with_a_warning(world):
    """Such a warning also outlasts the mount of a datastore by some seconds."""
    await world.add_guest("g", 1, devices=SECRET)
    await world.hosts[1].request("stop", "g")
    await asyncio.sleep(5)
    while (await world.hosts[1].request("drain")).lines:
        pass
    with faults.secret_lost(world, world.hosts[1]):
        await asyncio.sleep(320)
        assert [each.kind for each in world.hosts[1].service.me.findings] == [CANNOT_START]
        await world.hosts[world.records["g"].home].request("migrate", "g", node=1)
        await asyncio.sleep(10)
        assert world.records["g"].home == 1


BY_POWER = (
    a_host_that_is_switched_off_is_replaced_at_once, a_host_that_never_ends_its_restart_is_fenced,
    a_host_whose_libvirt_hangs_is_passed_over, the_stop_command_outlasts_its_host, a_late_start_does_not_undo_a_stop,
    a_guest_on_a_host_without_its_service_is_not_restarted, a_snapshot_that_is_not_recorded_keeps_the_guest_off,
    a_recorded_snapshot_is_used, memory_goes_to_the_higher_priority, host_failures_use_no_attempts,
    an_overcommitted_host_restarts_its_guest, a_host_that_lacks_a_secret_is_named_and_tried_last,
    guests_of_a_group_avoid_each_other, a_guest_keeps_to_its_hosts, a_host_dies_during_a_backup,
    an_edit_that_was_not_recorded_is_kept, a_drain_takes_stopped_guests_and_snapshots_along,
    an_edit_during_a_migration_is_kept, an_old_copy_never_becomes_the_valid_one, an_arriving_guest_gets_no_snapshot,
    a_rule_can_be_lifted_while_its_host_is_down, a_failed_return_can_be_repeated,
    a_snapshot_that_libvirt_refuses_blocks_nothing, an_edit_during_a_start_elsewhere_is_kept,
    a_stopped_guest_returns_to_a_host_with_a_warning,
)  # fmt: skip
BY_KEYS = (
    an_isolated_host_halts_its_guest_first,
    the_watchdog_resets_a_host_whose_keeper_hangs,
    a_return_begins_the_wait_anew,
    single_outages_and_restarts_end_no_guest,
    a_member_without_its_lun_reports_the_end,
    a_guest_is_killed_when_its_guardian_does_not_do_it,
    a_shutdown_outlasts_a_reboot_before_it_is_recorded,
    a_second_start_by_hand_is_refused,
    repeated_crashes_get_growing_pauses,
    guests_return_in_their_order,
    a_host_that_shuts_down_hands_its_guest_over,
    a_damaged_record_starts_nothing_and_keeps_the_self_fencing,
    a_late_guest_report_clears_no_newer_start,
    a_host_with_a_full_local_disk_reports_the_end,
    an_outdated_copy_does_not_start,
    a_host_shuts_down_without_its_libvirt,
    guests_still_migrate_after_a_crash_of_the_service_in_a_shutdown,
    a_shutdown_of_a_host_takes_the_time_of_its_setting,
    an_evacuation_counts_also_in_a_look_that_has_begun_before_it,
    a_guest_obeys_a_shutdown_of_its_host_after_the_service_has_crashed,
    an_outage_of_all_hosts_ends_no_guest,
    ports_that_return_one_by_one_end_no_guest,
    a_guest_that_its_home_defines_anew_keeps_its_checkpoints,
    a_start_that_outlasts_an_outage_is_not_halted,
    a_halted_guest_that_is_continued_is_killed,
    a_late_removal_of_a_runner_fails_after_the_return,
    a_halted_guest_outlasts_its_keeper_and_its_service,
    the_watchdog_runs_only_beside_a_guest,
    the_end_of_a_mount_kills_only_the_guests_that_use_it,
    a_guest_continues_after_an_io_error,
    a_stop_without_the_datastore_leaves_the_keeper,
    a_halted_guest_is_not_recorded_as_running,
    a_start_waits_for_the_watchdog,
    a_guest_continues_although_the_local_disk_is_full,
    an_isolated_host_can_shut_down,
)
BY_BOTH = (a_second_fence_method_needs_a_watchdog,)  # fmt: skip


def tell(story, seed=0):
    fencing = "power" if story in BY_POWER else "both" if story in BY_BOTH else "keys"
    faults.play(story, seed, getattr(story, "hosts", 3), fencing)
