"""Single faults under protected guests, each with the outcome and the time that the manual states."""

import asyncio
from contextlib import suppress

from corral import ClusterError
from corral.guests.records import Wanted
from tests.support.guests import faults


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


async def an_isolated_host_ends_its_guest_first(world):
    await world.add_guest("g", 1)
    with faults.isolated(world, world.hosts[1]):
        await asyncio.sleep(55)
        assert nodes_of(world, "g") == [1]
        assert "may still run on h1" in world.shown()["g"].why
        await runs_within(world, "g", 50, not_on=1)
    assert world.starts[-1][0] < world.active_at + 93
    assert not world.resets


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


async def a_late_testimony_clears_no_newer_start(world):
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
    await asyncio.sleep(5)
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


async def attempts_are_limited_and_come_back(world):
    await world.add_guest("g", 1)

    async def crash():
        with faults.qemu_crashes(world, world.executing("g")[0]):
            await asyncio.sleep(10)

    await crash()
    await asyncio.sleep(3700)
    for _ in range(4):
        await crash()
    assert world.records["g"].wanted is Wanted.FAILED, "GUEST-2: the attempts have no end"
    assert [node for _, _, node in world.starts] == [1, 1, 1, 2, 3]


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
    world.hosts[1].stop_keeper(with_host=True)
    await runs_within(world, "g", 5, not_on=1)


async def a_host_shuts_down_without_its_libvirt(world):
    await world.add_guest("g", 1)
    world.hosts[1].libvirt.process.kill()
    world.hosts[1].stop_keeper(with_host=True)
    await runs_within(world, "g", 250, not_on=1)


async def a_damaged_record_starts_nothing_and_keeps_the_self_fencing(world):
    await world.add_guest("g", 1)
    world.records["g"] = "it is damaged"
    await asyncio.sleep(40)
    assert (world.shown()["g"].state, nodes_of(world, "g")) == ("damaged", [1])
    with faults.isolated(world, world.hosts[1]):
        await stays_off(world, "g")


BY_POWER = (
    a_host_that_is_switched_off_is_replaced_at_once, a_host_that_never_ends_its_restart_is_fenced,
    a_host_whose_libvirt_hangs_is_passed_over, the_stop_command_outlasts_its_host, a_late_start_does_not_undo_a_stop,
    a_guest_on_a_host_without_its_service_is_not_restarted, a_snapshot_that_is_not_recorded_keeps_the_guest_off,
    a_recorded_snapshot_is_used, memory_goes_to_the_higher_priority,
)  # fmt: skip
BY_KEYS = (
    an_isolated_host_ends_its_guest_first, the_watchdog_resets_a_host_whose_keeper_hangs,
    a_return_begins_the_wait_anew, single_outages_and_restarts_end_no_guest, a_member_without_its_lun_reports_the_end,
    a_guest_is_killed_when_its_guardian_does_not_do_it, a_shutdown_outlasts_a_reboot_before_it_is_recorded,
    a_second_start_by_hand_is_refused, attempts_are_limited_and_come_back, guests_return_in_their_order,
    a_host_that_shuts_down_hands_its_guest_over, a_damaged_record_starts_nothing_and_keeps_the_self_fencing,
    a_late_testimony_clears_no_newer_start, a_host_with_a_full_local_disk_reports_the_end,
    an_outdated_copy_does_not_start, a_host_shuts_down_without_its_libvirt,
)  # fmt: skip


def tell(story, seed=0):
    faults.play(story, seed, fencing="power" if story in BY_POWER else "keys")
