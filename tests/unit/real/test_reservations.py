"""The real units above stand-ins of kernel and array: finding them, failures, and threads. The ordinary commands are in
tests/conformance/unit_suite.py."""

import asyncio
import errno
import os
import threading
from unittest.mock import AsyncMock

import pytest

from corral.base.reservations import Conflict, KeyList, Reservation, Unsupported, split_keys
from corral.real.disk.reservations import device, inventory, trial
from corral.real.disk.reservations.units import WAITING_MAX
from corral.real.disk.reservations.users import used_devices
from tests.support.plants.beside import caught_by
from tests.support.real import arrays
from tests.support.real.arrays import Host, Lun, processes  # noqa: F401

ALL = Reservation.ALL_REGISTRANTS
kernels = pytest.mark.parametrize("modern", [False, True], ids=["6.1", "6.19"])
protocols = pytest.mark.parametrize("nvme", [False, True], ids=["scsi", "nvme"])


def on_unit(tmp_path, lun, body, *, modern=False):
    """Runs `body(unit, name of a path, its stand-in)` on a host with two paths."""
    host = Host(tmp_path, modern=modern)
    number = host.multipath(lun)

    async def run():
        (unit,) = await host.units().below(number)
        path = (await unit.paths())[0]
        return await body(unit, path, host.paths[path])

    return asyncio.run(run())


async def unknown_outcome(command):
    with pytest.raises(OSError, match="/dev/") as caught:
        await command
    assert not isinstance(caught.value, Conflict | Unsupported)
    return caught.value


async def abort_beside_held_writes(unit, path, disk):
    """This host holds the reservation. The unit has accepted writes of the victim and of a third host."""
    await unit.register(path, 1)
    await unit.reserve(path, 1)
    disk.lun.keys |= {"victim": 2, "third": 3}
    disk.lun.held = ["victim", "third"]
    await unit.preempt(path, 1, 2, ALL)
    return disk.lun.held


@kernels
@pytest.mark.parametrize(("is_lio", "left"), [(True, []), (False, ["third"])])
def test_an_abort_ends_the_writes_of_its_victim_and_only_lio_is_reset(tmp_path, modern, is_lio, left):
    assert on_unit(tmp_path, Lun(is_lio=is_lio), abort_beside_held_writes, modern=modern) == left


@kernels
def test_a_reset_ends_the_writes_of_all_hosts(tmp_path, modern):
    async def body(unit, path, disk):
        disk.lun.held = ["victim", "third"]
        await unit.reset(path)
        return disk.lun.held

    assert on_unit(tmp_path, Lun(is_lio=False), body, modern=modern) == []


def test_a_namespace_has_no_reset(tmp_path):
    with pytest.raises(Unsupported, match="no reset"):
        on_unit(tmp_path, Lun(nvme=True), lambda unit, path, disk: unit.reset(path))


@protocols
@pytest.mark.parametrize("lacks", [[], ["aptpl"]])
def test_a_unit_reports_whether_it_keeps_its_keys(tmp_path, nvme, lacks):
    lun = Lun(nvme=nvme, lacks=lacks)
    assert on_unit(tmp_path, lun, lambda unit, path, disk: unit.is_persistent(path)) == (not lacks)


def test_an_abort_is_not_confirmed_if_the_reset_fails(tmp_path):
    def fail_reset(request):
        if request == arrays.SG_SCSI_RESET:
            raise OSError(errno.EIO, "Input/output error")

    async def body(unit, path, disk):
        disk.before = fail_reset
        return await unknown_outcome(abort_beside_held_writes(unit, path, disk))

    assert "LOGICAL UNIT RESET" in str(on_unit(tmp_path, Lun(), body))


def test_units_are_found_below_volumes_and_by_name(tmp_path):
    host, first, second = Host(tmp_path), Lun(1), Lun(2, nvme=True)
    host.multipath(first)
    namespace = host.connect(second)
    host.add_device("nvme904c1n1", {"wwid": second.name})
    volume = host.add_device("dm-9100", {"dm/uuid": "LVM-x"}, ["dm-9002", namespace])

    async def run():
        units = host.units()
        found = await units.below(volume)
        assert [(unit.name, await unit.paths()) for unit in found] == [
            (second.name, (namespace,)),
            (first.name, ("/dev/sdzzza", "/dev/sdzzzb")),
        ]
        assert await units.named(first.name) is found[1]
        assert await units.named("naa.1") is await units.named("") is None
        later = host.connect(first)
        assert later in await found[1].paths()

    asyncio.run(run())


@pytest.mark.parametrize(
    ("name", "attributes", "error", "words"),
    [
        ("vdzzz", {}, Unsupported, "neither a SCSI nor an NVMe"),
        ("sdzzz", {}, Unsupported, "no identifier"),
        ("dm-9000", {"dm/uuid": "mpath-3600"}, OSError, "has no path"),
    ],
)
def test_other_disks_have_no_units(tmp_path, name, attributes, error, words):
    host = Host(tmp_path)
    number = host.add_device(name, attributes)

    async def run():
        await host.units().below(number)

    with pytest.raises(OSError, match=words) as caught:
        asyncio.run(run())
    assert caught.type is error


@pytest.mark.parametrize("noticed", [True, False], ids=["name-used-again", "lun-mapped-again"])
def test_a_name_that_leads_to_another_unit_gets_no_command(tmp_path, noticed):
    host, lun, other = Host(tmp_path), Lun(1), Lun(2)
    path = host.connect(lun)

    async def run():
        unit = await host.units().named(lun.name)
        await unit.register(path, 1)
        if noticed:
            host.connect(other, os.path.basename(path))
        else:
            host.paths[path].lun = other
        for command in (unit.register(path, 2), unit.read(path), unit.write_is_refused(path)):
            assert (await unknown_outcome(command)).errno == errno.ENXIO

    asyncio.run(run())
    assert (other.keys, other.writes) == ({}, 0)


@kernels
@pytest.mark.parametrize(
    ("lun", "words"),
    [
        ({"lacks": ["aptpl"]}, "over a power loss"),
        ({"lacks": ["reservations"]}, "no persistent reservations"),
        ({"lacks": ["reservations"], "nvme": True}, "no type of reservation"),
    ],
)
def test_a_unit_that_takes_no_key_is_unsupported(tmp_path, modern, lun, words):
    with pytest.raises(Unsupported, match=words):
        on_unit(tmp_path, Lun(**lun), lambda unit, path, _: unit.register(path, 1), modern=modern)


@kernels
@protocols
def test_a_unit_without_reservations_cannot_be_read(tmp_path, modern, nvme):
    with pytest.raises(Unsupported):
        on_unit(tmp_path, Lun(nvme=nvme, lacks=["reservations"]), lambda unit, path, _: unit.read(path), modern=modern)


@kernels
@protocols
def test_a_broken_path_leaves_the_outcome_open(tmp_path, modern, nvme):
    async def body(unit, path, disk):
        disk.broken = True
        for command in (unit.read(path), unit.register(path, 1), unit.preempt(path, 1, 2, ALL)):
            await unknown_outcome(command)
        assert len(disk.changes) <= 2

    on_unit(tmp_path, Lun(nvme=nvme), body, modern=modern)


@kernels
def test_unit_attentions_are_passed_over(tmp_path, modern):
    lun = Lun()

    async def body(unit, path, disk):
        lun.attentions[disk.login] = 7
        assert (await unit.read(path)).keys == ()
        lun.attentions[disk.login] = 7
        late = [arrays.CHECK]
        disk.before = lambda request: late.pop() if late and request == arrays.REGISTER else None
        await unit.register(path, 1)

    on_unit(tmp_path, lun, body, modern=modern)
    assert list(lun.keys.values()) == [1]


def test_a_conflict_after_a_timeout_is_not_reported_as_one(tmp_path):
    lun = Lun()
    lun.keys["other"] = 2

    async def body(unit, path, disk):
        def succeed_without_an_answer(request):
            if request == arrays.PREEMPT_ABORT and lun.keys.pop("other", 0):
                return 2
            return None

        await unit.register(path, 1)
        disk.before = succeed_without_an_answer
        await unknown_outcome(unit.preempt(path, 1, 2, ALL))

    on_unit(tmp_path, lun, body, modern=True)


@protocols
def test_a_replacement_that_the_kernel_sends_twice_succeeds(tmp_path, nvme):
    async def body(unit, path, disk):
        disk.twice = True
        await unit.register(path, 1)
        await unit.replace(path, 1, 2)
        return await unit.read(path)

    assert on_unit(tmp_path, Lun(nvme=nvme), body).keys == (2,)


@kernels
@pytest.mark.parametrize("moment", range(1, 6))
def test_keys_and_reservation_are_of_one_instant(tmp_path, modern, moment):
    lun = Lun()
    lun.keys["first"], lun.kind = 1, arrays.ALL_REGISTRANTS

    async def body(unit, path, disk):
        calls = []

        def change_between_commands(request):
            calls.append(request)
            if len(calls) == moment:
                lun.set_key("first", 0)
                lun.set_key("second", 2)

        lun.attentions.clear()
        disk.before = change_between_commands
        return await unit.read(path)

    assert on_unit(tmp_path, lun, body, modern=modern) in (KeyList((1,), ALL), KeyList((2,), Reservation.NONE))


@kernels
@protocols
def test_many_keys_and_a_foreign_type_are_read(tmp_path, modern, nvme):
    lun = Lun(nvme=nvme)
    lun.keys, lun.kind = {key: key for key in range(500, 0, -1)}, 4
    found = on_unit(tmp_path, lun, lambda unit, path, _: unit.read(path), modern=modern)
    assert found == KeyList(tuple(range(1, 501)), Reservation.OTHER)


def test_the_victim_0_is_never_sent(tmp_path):
    with pytest.raises(ValueError, match="is not 0"):
        on_unit(tmp_path, Lun(), lambda unit, path, _: unit.preempt(path, 1, 0, ALL))


def test_a_silent_path_delays_no_other_and_drops_cancelled_commands(tmp_path):
    lun, reached, go_on = Lun(), threading.Event(), threading.Event()

    def hang(_request):
        reached.set()
        go_on.wait(60)

    async def body(unit, path, disk):
        disk.before = hang
        tasks = [asyncio.create_task(unit.register(path, 1)) for _ in range(1 + WAITING_MAX)]
        await asyncio.to_thread(reached.wait, 60)
        assert (await unknown_outcome(unit.read(path))).errno == errno.EAGAIN
        await unit.register((await unit.paths())[1], 2)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        later = asyncio.create_task(unit.read(path))
        await asyncio.sleep(0)
        go_on.set()
        return await later

    assert on_unit(tmp_path, lun, body).keys == (2,)


def test_all_units_share_one_search_until_the_kernel_announces_an_event(tmp_path, monkeypatch):
    host, luns, read = Host(tmp_path), [Lun(serial) for serial in range(1, 9)], []
    for lun in luns:
        host.connect(lun)
    host.set({"kernel/uevent_seqnum": 1})
    identifier = inventory.identifier
    monkeypatch.setattr(inventory, "identifier", lambda disk: read.append(disk) or identifier(disk))
    monkeypatch.setattr(inventory, "FRESH_S", 1000)

    async def body():
        units = host.units()
        found = await asyncio.gather(*(units.named(lun.name) for lun in luns))
        assert [len(await unit.paths()) for unit in found] == [1] * len(luns)
        assert len(read) == len(luns)
        later = host.connect(luns[0])
        host.set({"kernel/uevent_seqnum": 2})
        assert later in await found[0].paths()

    asyncio.run(body())


def test_a_device_is_opened_only_for_reading(tmp_path):
    """udev examines a disk again after each writer."""
    (tmp_path / "disk").touch()
    opened = device.RealDevice(str(tmp_path / "disk"))
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.write(opened._fd, b"x")
    opened.close()


async def two_hosts(tmp_path, lun):
    hosts = [Host(tmp_path / name, modern=name == "b") for name in "ab"]
    return [(await host.units().below(host.multipath(lun)))[0] for host in hosts]


async def whole_trial(tmp_path, lun):
    a, b = await two_hosts(tmp_path, lun)
    try:
        await trial.join(b, trial.key(2))
        await trial.reserve(b, trial.key(2))
        await trial.expect_refusal(a)
        await trial.join(a, trial.key(1))
        await trial.expect_writes(a)
        await trial.remove(b, trial.key(2), trial.key(1))
        await trial.expect_refusal(a)
    finally:
        await trial.clean_up(a)


@protocols
def test_the_trial_passes_and_leaves_nothing(tmp_path, nvme):
    lun = Lun(nvme=nvme)
    asyncio.run(whole_trial(tmp_path, lun))
    assert (lun.keys, lun.kind, lun.writes) == ({}, 0, 2)


@pytest.mark.parametrize(
    ("lack", "words"), [("aptpl", "tgt"), ("abort", "PREEMPT AND ABORT"), ("enforcement", "accepts a write without")]
)
def test_the_trial_fails_on_a_unit_that_cannot_fence(tmp_path, lack, words):
    lun = Lun(lacks=[lack])
    with pytest.raises(Unsupported, match=words):
        asyncio.run(whole_trial(tmp_path, lun))
    assert (lun.keys, lun.kind) == ({}, 0)


def test_the_trial_writes_through_no_path_to_a_passive_controller(tmp_path):
    lun, hosts = Lun(), [Host(tmp_path / name) for name in "ab"]

    async def body():
        a, b = [(await host.units().below(host.multipath(lun)))[0] for host in hosts]
        passive, active = (f"block/{disk.name}/device/access_state" for disk in await a.disks())
        hosts[0].set({passive: "standby", active: "active/optimized"})
        await trial.join(a, trial.key(1))
        await trial.reserve(a, trial.key(1))
        await trial.expect_refusal(b)
        await trial.expect_writes(a)
        assert (len(lun.keys), lun.writes) == (2, 1)
        hosts[0].set({active: "standby"})
        with pytest.raises(OSError, match="no path to an active controller"):
            await trial.expect_writes(a)

    asyncio.run(body())


def test_the_trial_fails_on_controllers_with_separate_keys_and_cleans_both(tmp_path):
    """FENCE-30. The second controller is passive, so no write of the trial reaches it."""
    controllers, host = (Lun(), Lun()), Host(tmp_path)
    paths = [host.connect(each) for each in controllers]
    host.set({f"block/{os.path.basename(paths[1])}/device/access_state": "standby"})

    async def body():
        (unit,) = await host.units().below(host.paths[paths[0]].number)
        await trial.join(unit, trial.key(1))
        with pytest.raises(Unsupported, match="controllers do not share them"):
            await trial.reserve(unit, trial.key(1))
        await trial.clean_up(unit)

    asyncio.run(body())
    assert [(each.keys, each.kind) for each in controllers] == [({}, 0)] * 2


@caught_by("FENCE-30", test_the_trial_fails_on_controllers_with_separate_keys_and_cleans_both)
def test_plant_only_the_first_path_is_read(patch):
    patch.setattr(trial, "split_keys", AsyncMock(return_value=""))


def test_a_key_that_appears_between_the_reads_of_two_paths_is_no_difference(tmp_path):
    lun = Lun()

    async def body(unit, _path, _disk):
        read = unit.read

        async def read_and_register(path):
            found = await read(path)
            lun.keys["other"] = 77
            return found

        unit.read = read_and_register
        return await split_keys(unit, await unit.paths())

    assert on_unit(tmp_path, lun, body) == ""


@pytest.mark.parametrize("count", [61, 62, 64, 124, 300])
def test_all_keys_are_read_from_a_target_that_counts_only_those_that_fit(tmp_path, count):
    lun = Lun(lacks=["whole length"])
    lun.keys = {login: login + 1 for login in range(count)}
    assert len(on_unit(tmp_path, lun, lambda unit, path, _disk: unit.read(path)).keys) == count


@pytest.mark.parametrize("lack", ["aptpl", "abort"])
def test_a_refusal_without_the_advice_not_to_retry_is_no_broken_path(tmp_path, lack):
    with pytest.raises(Unsupported):
        asyncio.run(whole_trial(tmp_path, Lun(nvme=True, lacks=[lack, "do not retry"])))


def test_the_trial_leaves_a_unit_with_keys_alone(tmp_path):
    lun = Lun()
    lun.keys["node"] = 77
    with pytest.raises(trial.InUse, match="has reservation keys"):
        asyncio.run(whole_trial(tmp_path, lun))
    assert (lun.keys, lun.generation, lun.writes) == ({"node": 77}, 0, 0)


def test_cleaning_up_spares_a_cluster_that_has_begun_meanwhile(tmp_path):
    lun = Lun()

    async def body(unit, _path, _disk):
        await trial.join(unit, trial.key(1))
        await trial.reserve(unit, trial.key(1))
        lun.set_key("node", 77)
        await trial.clean_up(unit)

    on_unit(tmp_path, lun, body)
    assert (lun.keys, lun.kind) == ({"node": 77}, arrays.ALL_REGISTRANTS)


@pytest.mark.parametrize(("mode", "used"), [("rb", []), ("wb", ["/dev/full"])])
def test_a_volume_that_is_open_for_writing_is_in_use(tmp_path, mode, used):
    (tmp_path / "proc/1").symlink_to("/proc/self")
    host = Host(tmp_path)
    host.add_device("full", below=[host.connect(Lun())])
    with open("/dev/full", mode):
        assert asyncio.run(used_devices([tmp_path / "block/sdzzza"])) == used
