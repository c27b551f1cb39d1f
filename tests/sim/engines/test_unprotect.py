"""After `unprotect`, one libvirt has the guest with all that the service had taken over."""

import asyncio
from contextlib import suppress
from itertools import product

import pytest
from msgspec.structs import replace

from corral import ClusterError
from corral.guests.pure import activities
from corral.guests.pure.activities import Activity
from corral.guests.pure.records import Wanted
from tests.support.guests import faults
from tests.support.guests.chores import copy_and_define_again, records_lost
from tests.support.guests.faults import virsh
from tests.support.guests.libvirt import LOCAL_DISK
from tests.support.guests.stories import runs_within
from tests.support.plants.beside import caught_by


async def add_guest(world, kind="snapshot", **options):
    await world.add_guest("g", 1, **options)
    await virsh(world.hosts[1], "set_autostart", "g", True)
    await virsh(world.hosts[1], "change", "g", kind)
    await asyncio.sleep(3)
    assert not world.hosts[1].libvirt.domains["g"].autostart


def copies(world):
    return {node: it.libvirt.domains["g"] for node, it in world.hosts.items() if it.is_on and "g" in it.libvirt.domains}


def require_whole(world, node):
    assert [*copies(world)] == [node], "GUEST-9"
    domain = copies(world)[node]
    assert domain.stored
    assert domain.autostart
    assert {*world.edit_tags} == {*domain.snapshots, *domain.checkpoints}, "GUEST-9"


@pytest.mark.parametrize(("migrates", "stops"), [*product((False, True), repeat=2)])
def test_a_guest_gets_its_autostart_back_on_its_last_host(migrates, stops):
    async def story(world):
        await add_guest(world)
        host = world.hosts[1 + migrates]
        if migrates:
            await world.hosts[1].request("migrate", "g", node=2)
        if stops:
            await host.request("stop", "g")
        await asyncio.sleep(3)
        await host.request("unprotect", "g")
        await asyncio.sleep(40)
        require_whole(world, host.node)

    faults.play(story)


def test_a_transient_guest_stays_defined():
    async def story(world):
        await add_guest(world)
        host = world.hosts[1]
        host.libvirt.domains["g"].stored = None
        await host.request("unprotect", "g")
        require_whole(world, 1)

    faults.play(story)


def test_a_failed_guest_is_not_left_with_its_former_disks():
    async def story(world):
        await add_guest(world)
        host = world.hosts[1]
        await copy_and_define_again(host, "g")
        host.service.recorder._conflict = lambda *_: "The service has not taken its next step yet."
        for each in world.hosts.values():
            each.service.drains_until = 1e9
        await asyncio.sleep(6)
        host.libvirt.crash(host.libvirt.domains["g"])
        await asyncio.sleep(2)
        await host.request("unprotect", "g")
        assert world.images["g"] in host.libvirt.domains["g"].stored, "GUEST-4"

    faults.play(story)


@pytest.mark.parametrize("kind", ["checkpoint", "snapshot"])
@pytest.mark.parametrize("asked", [1, 2])
def test_a_migration_without_a_claim_loses_nothing(kind, asked):
    """`virsh` migrates a guest with a checkpoint. For one with a snapshot, the service has crashed after its start."""

    async def story(world, delay):
        await add_guest(world, kind)
        source, destination = world.hosts[1], world.hosts[2]
        if kind == "snapshot":
            migration = asyncio.create_task(source.request("migrate", "g", node=2))
        else:
            migration = asyncio.create_task(virsh(source, "migrate", "g", destination))
        with faults.service_hangs(world, destination):
            while not source.libvirt.domains["g"].has_job:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            if kind == "snapshot":
                source.kill_service()
            await asyncio.sleep(3)
            with pytest.raises(ClusterError, match="is migrating"):
                await source.request("unprotect", "g")
        await asyncio.sleep(delay)
        for host in (world.hosts[asked], destination):
            with suppress(ClusterError):
                await host.request("unprotect", "g")
            await asyncio.sleep(25)
        await asyncio.gather(migration, return_exceptions=True)
        assert not world.records
        require_whole(world, 2)

    for seed, delay in enumerate((0, 0.3, 2)):
        faults.play(lambda world, delay=delay: story(world, delay), seed)


def test_the_source_does_not_unprotect_a_guest_whose_arrival_is_not_recorded():
    async def story(world):
        await add_guest(world, "checkpoint")
        source, destination = world.hosts[1], world.hosts[2]
        migration = asyncio.create_task(virsh(source, "migrate", "g", destination))
        while not getattr(destination.libvirt.domains.get("g"), "qemu", None):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        with faults.service_hangs(world, destination):
            await migration
            await asyncio.sleep(3)
            with pytest.raises(ClusterError, match="is migrating"):
                await source.request("unprotect", "g")
        await asyncio.sleep(3)
        await destination.request("unprotect", "g")
        require_whole(world, 2)

    faults.play(story)


@pytest.mark.parametrize("is_noted", [True, False])
def test_a_guest_whose_host_lacks_the_records_is_not_defined_twice(is_noted):
    """Version 0.4.0 may have switched the autostart off without a note."""

    async def story(world):
        await (add_guest(world) if is_noted else world.add_guest("g", 1))
        with records_lost(world, world.hosts[1]):
            await asyncio.sleep(40)
            lines = (await world.hosts[2].request("unprotect", "g")).lines
        assert [*copies(world)] == [1]
        assert lines[:2] == ["it stays on h1", "its autostart is off; switch it on there with `virsh autostart`"]

    faults.play(story)


def test_a_failed_host_is_named_with_its_definition():
    async def story(world):
        await add_guest(world)
        world.hosts[1].power_off()
        await runs_within(world, "g", 30, not_on=1)
        await asyncio.sleep(3)
        (host,) = world.executing("g")
        assert "h1 may still have a definition" in (await host.request("unprotect", "g")).lines[-1]
        require_whole(world, host.node)

    faults.play(story, fencing="power")


async def off_with_its_host(world, **options):
    await add_guest(world, **options)
    await world.hosts[1].request("stop", "g")
    await asyncio.sleep(3)
    assert world.records["g"].wanted is Wanted.OFF
    world.hosts[1].power_off()
    await asyncio.sleep(30)


def test_a_definition_that_may_be_outdated_gets_no_autostart():
    async def story(world):
        await off_with_its_host(world)
        lines = (await world.hosts[2].request("unprotect", "g")).lines
        assert "its autostart stays off" in lines[1]
        assert (copies(world)[2].autostart, [*copies(world)[2].snapshots]) == (False, [*world.edit_tags])

    faults.play(story, fencing="power")


@pytest.mark.parametrize(("home", "devices"), [(0, LOCAL_DISK), (1, LOCAL_DISK), (0, "")])
def test_a_pinned_guest_gets_no_autostart_on_another_host(home, devices):
    """A restore or a move leaves a guest without a home."""

    async def story(world):
        await off_with_its_host(world, devices=devices, hosts=(1,))
        world.records["g"] = replace(world.records["g"], home=home)
        lines = (await world.hosts[2].request("unprotect", "g")).lines
        assert not copies(world)[2].autostart, "GUEST-4"
        assert ("/local/disk" in str(lines)) == bool(devices)

    faults.play(story, fencing="power")


@pytest.mark.parametrize("runs", [False, True])
def test_former_disks_in_the_stored_definition_are_named_and_get_no_autostart(runs):
    async def story(world):
        await add_guest(world)
        host = world.hosts[1]
        await copy_and_define_again(host, "g")
        if not runs:
            host.service.recorder._has_datastores = lambda _: False
            for each in world.hosts.values():
                each.service.drains_until = 1e9
            await asyncio.sleep(6)
            host.libvirt.crash(host.libvirt.domains["g"])
            await asyncio.sleep(2)
        lines = (await host.request("unprotect", "g")).lines
        assert not copies(world)[1].autostart, "GUEST-4"
        assert "may be outdated" in lines[0]
        assert runs or world.images["g"] in str(host.edits), "GUEST-9"

    faults.play(story)


def delay_next(hypervisor, name):
    async def call(*arguments):
        delattr(hypervisor, name)
        await asyncio.sleep(2)
        await plain(*arguments)

    plain = getattr(hypervisor, name)
    setattr(hypervisor, name, call)


@pytest.mark.parametrize("is_removing", [False, True])
def test_the_only_definition_is_not_removed_as_a_copy(is_removing):
    """The record names another home until its end. The removal begins during the request, or just before it."""

    async def story(world):
        await off_with_its_host(world)
        host = world.hosts[2]
        if is_removing:
            await virsh(host, "define", world.records["g"].definition.xml)
            world.records["g"] = replace(
                world.records["g"], definition=replace(world.records["g"].definition, snapshots=b"")
            )
        delay_next(host.service.hypervisor, "undefine" if is_removing else "define_snapshots")
        await asyncio.sleep(1)
        await host.request("unprotect", "g")
        await asyncio.sleep(10)
        assert (world.records, [*copies(world)]) == ({}, [2]), "GUEST-9"

    faults.play(story, fencing="power")


@caught_by("GUEST-9", lambda: test_the_only_definition_is_not_removed_as_a_copy(is_removing=False))
def test_plant_a_removal_begins_during_unprotect(patch):
    patch.setitem(activities.CONFLICTS, Activity.REMOVAL, ())


@caught_by("GUEST-9", lambda: test_the_only_definition_is_not_removed_as_a_copy(is_removing=True))
def test_plant_unprotect_begins_during_a_removal(patch):
    patch.setitem(activities.CONFLICTS, Activity.UNPROTECT, ())
