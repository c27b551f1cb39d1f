"""The faults of hosts and the actions of operators, and the run that draws them from a seed."""

import asyncio
import logging
from contextlib import contextmanager, suppress
from functools import partial
from typing import NamedTuple

from corral import ClusterError
from corral.guests.pure.records import End, Wanted
from corral.snapshots.definition import Obstacle
from tests.support.guests.libvirt import CD, LAN, LOCAL_CD, LOCAL_DISK, SECRET, USB
from tests.support.guests.world import World

SETTLE_SECONDS = 400


@contextmanager
def without(owner, *parts):
    for part in parts:
        setattr(owner, part, False)
    yield
    for part in parts:
        setattr(owner, part, True)


# Each fault is a context manager, whose end heals it.


@contextmanager
def power_lost(world, host):
    host.power_off()
    yield
    host.boot()


@contextmanager
def all_power_lost(world, host):
    for each in world.hosts.values():
        each.power_off()
    yield
    for each in world.hosts.values():
        world.after(world.rng.uniform(0, 20), each.boot)


@contextmanager
def host_shuts_down(world, host):
    world.stopped = {uuid: by for uuid, by in world.stopped.items() if by is not host}
    host.stop_keeper(with_host=True)
    yield
    host.boot()


def isolated(world, host):
    return without(host, "has_network", "has_lun")


def network_lost(world, host):
    return without(host, "has_network")


def lun_lost(world, host):
    return without(host, "has_lun")


def array_down(world, host):
    return without(world, "has_array")


@contextmanager
def network_down(world, host):
    for each in world.hosts.values():
        each.has_network = False
    yield
    for each in world.hosts.values():
        world.after(world.port_delay(each), partial(setattr, each, "has_network", True))


@contextmanager
def switch_reboots(world, host):
    with network_down(world, host), array_down(world, host):
        yield


@contextmanager
def second_mount_fails(world, host):
    """Its guardian kills no guest."""
    if host.isos:
        host.isos, host.cd_failures = "failed", host.cd_failures + 1
    yield
    host.isos = host.isos and "working"


@contextmanager
def unused_datastore_removed(world, host):
    domains = (domain for each in world.hosts.values() if each.is_on for domain in each.libvirt.domains.values())
    if not any(CD in (domain.live or "") for domain in domains):
        for each in world.hosts.values():
            each.isos = None
    yield
    for each in world.hosts.values():
        each.isos = each.isos or "working"


@contextmanager
def halted_qemu_continued(world, host):
    for each in (each for each in world.hosts.values() if each.is_on):
        for domain in (domain for domain in each.libvirt.domains.values() if domain.is_halted):
            domain.is_halted, domain.continued_at = False, world.now
    yield


def secret_lost(world, host):
    return without(host, "has_secret")


@contextmanager
def corrald_restarts(world, host):
    world.excuse(host)
    host.stop_corrald(keeps_mount=True)
    yield
    host.start_corrald()


@contextmanager
def corrald_crashes(world, host):
    host.stop_corrald(keeps_mount=False)
    yield
    host.start_corrald()


@contextmanager
def mount_fails(world, host):
    if host.is_on:
        host.fail_mount()
    yield


@contextmanager
def service_crashes(world, host):
    host.kill_service()
    yield


@contextmanager
def keeper_crashes(world, host):
    host.kill_keeper()
    yield


@contextmanager
def service_stopped(world, host):
    host.stop_keeper(with_host=False)
    yield
    host.start_keeper()


@contextmanager
def _held(process):
    if process is not None:
        process.loop.hold()
    try:
        yield
    finally:
        if process is not None:
            process.loop.release()


def service_hangs(world, host):
    host.service_hangs += 1
    return _held(host.service_process)


def keeper_hangs(world, host):
    return _held(host.keeper_process)


def libvirt_hangs(world, host):
    return _held(host.libvirt and host.libvirt.process)


@contextmanager
def libvirt_restarts(world, host):
    if host.is_on:
        host.libvirt.restart()
    yield


@contextmanager
def datastore_full(world, host):
    world.is_full = True
    if host.is_on:
        host.libvirt.pause_for_io()
    yield
    world.is_full = False


@contextmanager
def qemu_crashes(world, host):
    running = [each for each in host.libvirt.domains.values() if each.qemu] if host.is_on else []
    if running:
        host.libvirt.crash(world.rng.choice(running))
    yield


FAULTS = (
    power_lost, all_power_lost, host_shuts_down, isolated, network_lost, lun_lost, array_down, network_down,
    corrald_restarts, corrald_crashes, mount_fails, service_crashes, keeper_crashes, service_stopped, service_hangs,
    keeper_hangs, libvirt_hangs, libvirt_restarts, datastore_full, qemu_crashes, switch_reboots, second_mount_fails,
    unused_datastore_removed, halted_qemu_continued, secret_lost,
)  # fmt: skip
# After these, the service may not learn why a guest has ended.
HIDE_ENDS = {libvirt_restarts, service_stopped, service_crashes, keeper_crashes}


async def virsh(host, command, *arguments):
    if not host.is_on:
        raise ClusterError("the host is off")
    return await host.libvirt.process.call(getattr(host.libvirt, command), *arguments)


# Each action gets the host on which the guest runs, or any host. It raises ClusterError if it fails.


async def stop_by_hand(world, host, uuid):
    async def stop():
        await host.libvirt.stop(uuid)
        if host.node in world.members and not host.stops:
            world.stopped[uuid] = host

    if host.is_on:
        await host.libvirt.process.call(stop)


async def stop_by_command(world, host, uuid):
    await host.request("stop", uuid)
    if world.records[uuid].wanted is not Wanted.ON:
        world.stopped[uuid] = None


async def start_by_hand(world, host, uuid):
    world.stopped.pop(uuid, None)
    await virsh(world.rng.choice(list(world.hosts.values())), "start", uuid)


async def start_by_command(world, host, uuid):
    world.stopped.pop(uuid, None)
    await host.request("start", uuid)


async def migrate_by_hand(world, host, uuid):
    target = world.rng.choice([each for each in world.hosts.values() if each is not host])
    await virsh(host, "migrate", uuid, target, world.rng.random() < 0.5, world.rng.random() < 0.5)


async def migrate_by_command(world, host, uuid):
    await host.request("migrate", uuid)


async def snapshot_by_hand(world, host, uuid):
    await virsh(host, "switch_image", uuid, world.images[uuid] + ".s")


async def copy_by_hand(world, host, uuid):
    """The guest switches to a copy of its disk. Often its host then fails before the service has seen that."""
    copying = virsh(host, "switch_image", uuid, f"/data/copy{world.scheduler.steps}")
    if world.rng.random() < 0.5:
        await copying
        return
    with service_hangs(world, host):
        await copying
    with power_lost(world, host):
        await asyncio.sleep(world.rng.choice((5, 150)))


async def snapshot_by_command(world, host, uuid):
    await host.request("merge" if world.images[uuid].endswith(".overlay") else "snapshot", uuid)


async def drain(world, host, uuid):
    await host.request("drain")


async def edit(world, host, uuid):
    """It may change a copy on any host."""
    copies = [each for each in world.hosts.values() if each.is_on and uuid in each.libvirt.domains]
    await virsh(
        world.rng.choice(copies or [host]), "change", uuid, world.rng.choice(("edit", "snapshot", "checkpoint"))
    )


async def eject(world, host, uuid):
    await virsh(host, "eject", uuid)


async def plug(world, host, uuid):
    await virsh(host, "plug", uuid)


async def back_up(world, host, uuid):
    await virsh(host, "back_up", uuid)
    await asyncio.sleep(world.rng.choice((0.1, 20)))
    await virsh(host, "end_backup", uuid)


ACTIONS = (
    stop_by_hand, stop_by_command, start_by_hand, start_by_command, start_by_command, migrate_by_hand,
    migrate_by_command, snapshot_by_hand, snapshot_by_command, drain, edit, edit, eject, plug, back_up, copy_by_hand,
)  # fmt: skip


class Done(NamedTuple):
    now: int
    faults: int
    starts: int


async def operate(world, uuid, touched, until):
    """One operator works on each guest. A fault often follows an action at once."""
    while world.now < until:
        await asyncio.sleep(world.rng.uniform(1, 80))
        host = next(iter(world.executing(uuid)), None) or world.rng.choice(list(world.hosts.values()))
        action = world.rng.choice(ACTIONS)
        world.note(f"{action.__name__} of {uuid} on host {host.node}")
        if action in (stop_by_hand, stop_by_command):
            touched.add(uuid)
        if world.rng.random() < 0.3:
            world.faults.append(asyncio.create_task(disturb(world, host, world.rng.choice((0.01, 0.05, 0.3, 2)))))
        with suppress(ClusterError):
            await action(world, host, uuid)


async def disturb(world, host, delay):
    await asyncio.sleep(delay)
    fault, seconds = world.rng.choice(world.kinds), world.rng.choice((1, 5, 30, 55, 70, 100, 150))
    seconds += 60 if fault in (isolated, switch_reboots) else 0
    world.note(f"{fault.__name__} on host {host.node} for {seconds} s")
    world.seen.add(fault)
    with fault(world, host):
        await asyncio.sleep(seconds)
    world.note(f"{fault.__name__} on host {host.node} ends")


async def settle(world):
    """Brings back what a fence or a late stop has left off."""
    for number in range(SETTLE_SECONDS // 20):
        for host in world.hosts.values():
            host.boot()
            host.start_corrald()
            host.start_keeper()
        await asyncio.sleep(20)
        records = world.records.items()
        if number >= 2 and all(world.executing(uuid) or record.wanted is not Wanted.ON for uuid, record in records):
            break
    await asyncio.sleep(20)


def check_end(world, touched):
    """GUEST-2: a guest runs unless an operator has stopped it, or the cause for which it stays off is shown."""
    shown = world.shown()
    world.check_edits()
    for host in world.hosts.values():
        has_guest = any(each.qemu for each in host.libvirt.domains.values())
        assert has_guest or host.resets_at is None, f"GUEST-6: the watchdog of host {host.node} runs without a guest"
        assert not any(each.is_halted or each.has_io_error for each in host.libvirt.domains.values()), (
            f"GUEST-2: a guest stands still on host {host.node}"
        )
    for uuid, record in world.records.items():
        assert not record.destination, f"GUEST-2: {uuid} still reserves memory on host {record.destination}"
        if world.executing(uuid):
            assert shown[uuid].state in ("running", "stopping"), f"GUEST-2: {uuid} runs, and is {shown[uuid]}"
            assert record.runner_on(world.executing(uuid)[0].node), f"GUEST-1: {uuid} runs without a runner"
        elif record.wanted is Wanted.FAILED:
            is_unknown = record.end is End.UNKNOWN and (world.seen & HIDE_ENDS or uuid in world.unseen_ends)
            assert is_unknown, f"GUEST-2: {uuid} is given up: {record.reason}"
            assert shown[uuid].why
        elif record.wanted is Wanted.ON and "overlay" in shown[uuid].why + record.definition.obstacle:
            assert "overlay" in shown[uuid].why
        elif record.definition.obstacle_kind is Obstacle.DISPUTED and record.wanted is Wanted.ON:
            assert world.images[uuid] != record.definition.disks["vda"], f"GUEST-2: the record of {uuid} is right"
            assert world.images[uuid] in shown[uuid].why
        elif record.obstacle and record.wanted is Wanted.ON:
            raise AssertionError(f"GUEST-2: {uuid} stays suspended: {shown[uuid]}")
        else:
            assert record.wanted is Wanted.OFF, f"GUEST-2: {uuid} does not run: {shown.get(uuid)}"
            assert uuid in touched, f"GUEST-2: {uuid} counts as stopped, and no operator has stopped it"


async def stormy(world):
    rng, touched = world.rng, set()
    world.kinds, world.faults, world.seen = rng.sample(FAULTS, rng.choice((2, 3, 6, len(FAULTS)))), [], set()
    world.kinds += [rng.choice((isolated, isolated, switch_reboots))] * rng.randrange(3)
    world.port_delay = lambda host: rng.uniform(0, rng.choice((0, 3, 25, 60)))
    for number in range(rng.randint(2, 5)):
        node, other = rng.sample(list(world.hosts), 2)
        rules = rng.choice(({}, {}, {"apart": "pair"}, {"hosts": (node, other)}))
        devices = rng.choice(("", CD, SECRET)) + LAN + LOCAL_CD * (number % 2)
        if number == 2 and not rules:
            rules, devices = {"hosts": (node,)}, devices + (LOCAL_DISK, USB)[node % 2]
        await world.add_guest(f"g{number}", node, rng.choice((10, 50, 90)), devices=devices, **rules)
    world.is_slow, until = rng.random() < 0.3, world.now + 300
    operators = [asyncio.create_task(operate(world, uuid, touched, until)) for uuid in list(world.records)[1:]]
    while world.now < until:
        await asyncio.sleep(rng.uniform(0, 90))
        world.faults.append(asyncio.create_task(disturb(world, rng.choice(list(world.hosts.values())), 0)))
    while not all(task.done() for task in (*operators, *world.faults)):
        await asyncio.gather(*world.faults)
        await settle(world)
    for task in operators:
        task.result()
    world.is_slow = False
    await settle(world)
    check_end(world, touched)
    return Done(world.scheduler.now, len(world.faults), len(world.starts))


@contextmanager
def silenced():
    logging.disable()
    try:
        yield
    finally:
        logging.disable(logging.NOTSET)


def play(body, seed=0, hosts=3, fencing="keys", story=None):
    with silenced():
        return World(seed, hosts, fencing, story).play(body)


def run(seed, story=None):
    return play(stormy, seed, (3, 3, 2, 4, 5)[seed % 5], ("keys", "both", "power")[seed // 5 % 3], story)
