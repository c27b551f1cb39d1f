"""The shutdown of all hosts and the boot after it, with guests that need their disks until they are off.

    make sim BODY=guests.shutdowns SEED=n

A host stops as under systemd: the service of protected guests, then libvirt-guests, the mount and corrald. The model of
corrald follows the real rule, and tests/support/nodes/shutdowns.py has the real nodes.
"""

import asyncio
from collections import Counter

from corral import ClusterError
from corral.base.time import SECOND
from corral.cman import shutdown
from corral.cman.quorum import first_record
from corral.guests.main import LAST_WRITES_S
from corral.guests.pure.engine import TURN_S
from corral.guests.pure.records import PRIORITY_MAX, End
from corral.node.membership.shutdown import OUTAGE_NS
from tests.support.guests import faults
from tests.support.guests.libvirt import LAN, LOCAL_DISK, PLUGGED, USB, Libvirt, xml_of
from tests.support.guests.stories import runs_within
from tests.support.guests.world import TICK, Host, World

DEAF_S = 8  # A guest ignores its power button for this time after its start.
UNPROTECTED_S = 300  # libvirt-guests waits this long for each guest.
UNMOUNT_S = 10
ARRIVAL_S = 25  # A start or a migration that a host has admitted takes at most this long.


class SlowLibvirt(Libvirt):
    """A guest writes for some seconds before it is off. A killed QEMU stays while its mount is paused, and libvirt goes
    on calling it running."""

    def __init__(self, host, stored):
        super().__init__(host, stored)
        self._stopping = set()

    async def stop(self, uuid, force=False):
        if force:
            await super().stop(uuid)
            return
        domain = self._find(uuid)
        if domain.qemu not in ("running", "killed"):
            raise ClusterError("the domain does not run")
        is_deaf = self.world.now < self.world.booted_at[uuid] + DEAF_S
        is_deaf |= bool(domain.state or domain.has_io_error or domain.sent is not None)
        if not is_deaf and (uuid, domain.run) not in self._stopping:
            self._stopping.add((uuid, domain.run))
            self.process.spawn(self._switch_off(domain, domain.run))

    async def start(self, uuid):
        await super().start(uuid)
        self.world.booted_at[uuid] = self.world.now

    async def _switch_off(self, domain, run):
        for _ in range(self.world.writes[domain.name]):
            await asyncio.sleep(1)
            await self.host.wait_usable()
        if domain.run == run and domain.qemu == "running":
            self._end(domain, End.STOPPED)

    def crash(self, domain):
        self.world.unclean.add(domain.name)
        if self.host.mount != "working" or self.host.is_usable:
            super().crash(domain)
        elif domain.qemu != "killed":
            domain.qemu = "killed"
            self.process.spawn(self._reap(domain, domain.run))

    async def _reap(self, domain, run):
        await self.host.wait_usable()
        if domain.run == run:
            super().crash(domain)

    async def states(self):
        found = await super().states()
        return {uuid: it._replace(is_up=it.is_up or self.domains[uuid].qemu == "killed") for uuid, it in found.items()}


class OrderlyHost(Host):
    """`began_at` is the time at which its shutdown has begun."""

    def boot(self):
        if not self.is_on:
            super().boot()
            self.libvirt = SlowLibvirt(self, self._stored)
            self.began_at, self.stopping, self.has_mount, self._has_left = None, None, True, False

    def power_off(self):
        if self.is_on:
            self.world.unclean.update(uuid for uuid, each in self.libvirt.domains.items() if each.qemu)
            if self.stopping not in (None, asyncio.current_task(self.world.scheduler.kernel)):
                self.stopping.cancel()
        super().power_off()

    def shut_down(self):
        if self.is_on and self.stopping is None:
            self.world.note(f"host {self.node} shuts down")
            self.began_at, self.stopping = self.world.now, asyncio.create_task(self._shut_down())
            self.world.shutdowns.append(self.stopping)

    async def _shut_down(self):
        await self._stop_service()
        for uuid, domain in sorted(self.libvirt.domains.items()):
            deadline = self.world.now + UNPROTECTED_S
            while domain.qemu == "running" and self.world.now < deadline:
                await faults.virsh(self, "stop", uuid)
                await asyncio.sleep(1)
        await asyncio.sleep(TICK if self.is_usable else UNMOUNT_S)
        self.has_mount = False
        await self._keep_vote()
        if self.node in self.world.quorum:
            self.world.members.pop(self.node, None)
            self.world.epoch += 1
        self.power_off()

    async def _leave(self):
        await self.service.joined.wait()
        await self.requests.mover.evacuate()
        await self.service.leave(is_empty=True)
        self._has_left = True

    async def _stop_service(self):
        """Follows `_keep` of main.py, which gives a service up after LAST_WRITES_S without guests."""
        self.stop_keeper(with_host=True)
        waiting = self.keeper_process.spawn(self.keeper.wait_without_guests(LAST_WRITES_S))
        while not waiting.done() and (not self._has_left or self.keeper.promise.halted):
            await asyncio.sleep(1)
            seconds = self.world.now - self.began_at
            assert seconds <= self.evacuation + 2 * LAST_WRITES_S, f"GUEST-11: host {self.node} does not go down"
        self.keeper.disarm()
        self.kill_keeper(restarts=False)

    async def _keep_vote(self):
        world = self.world
        record = first_record(dict.fromkeys(world.hosts, 1), SECOND)
        outage_ends = world.now + (OUTAGE_NS / SECOND if self.node in world.quorum else 0)
        while len(world.hosts) > 2 and world.now < outage_ends:
            voters = frozenset(node for node in world.quorum if world.hosts[node].is_on) - {self.node}
            others = shutdown.Others(frozenset(node for node in voters if world.hosts[node].has_mount), voters)
            if self.node in world.quorum:
                if shutdown.next_step(self.node, record, others, has_claimed=True) is shutdown.Step.LEAVE:
                    return
                outage_ends = world.now + OUTAGE_NS / SECOND
            await asyncio.sleep(TICK)


class OrderlyWorld(World):
    """`writes` has the seconds that each guest needs for its shutdown. The guests in `unclean` were killed, or have
    lost their power."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.hosts = {node: OrderlyHost(self, node) for node in self.hosts}
        self.writes, self.booted_at, self.unclean, self.shutdowns, self.seen = {}, {}, set(), [], set()
        self.plugged = set()

    async def add(self, uuid, node, writes, *, is_protected=True, **rules):
        self.writes[uuid] = writes
        if is_protected:
            await self.add_guest(uuid, node, **rules)
        else:
            self.images[uuid] = f"/data/{uuid}"
            await faults.virsh(self.hosts[node], "define", xml_of(uuid, self.images[uuid], 512))
            await faults.virsh(self.hosts[node], "start", uuid)

    async def plug(self, uuid):
        """Attaches a disk to the running guest only, and waits until its record has that."""
        await faults.virsh(self.executing(uuid)[0], "plug", uuid)
        self.plugged.add(uuid)
        await asyncio.sleep(2)

    def executes(self, host, domain):
        super().executes(host, domain)
        assert domain.name not in self.plugged or PLUGGED in domain.live, f"GUEST-4: {domain.name} lacks a disk"
        is_late = host.began_at is not None and self.now > host.began_at + ARRIVAL_S
        assert not is_late, f"GUEST-11: {domain.name} comes to host {host.node}, which shuts down"

    async def all_off(self):
        while any(host.is_on for host in self.hosts.values()):
            await asyncio.sleep(1)
            for task in (each for each in self.shutdowns if each.done() and not each.cancelled()):
                task.result()

    async def boot_all(self):
        """Checks that the protected guests come back."""
        for host in self.hosts.values():
            self.after(self.rng.uniform(0, 20), host.boot)
        await asyncio.sleep(21)
        await faults.settle(self)
        faults.check_end(self, set())
        assert all(map(self.executing, self.records)), f"GUEST-2: a guest stays off: {self.shown()}"


async def all_hosts(world):
    """The hosts shut down in any order, at once or up to minutes apart. In some runs one of them fails meanwhile."""
    rng, hosts = world.rng, list(world.hosts.values())
    for number in range(rng.randint(2, 6)):
        node, is_protected = rng.choice(hosts).node, number == 0 or rng.random() < 0.6
        rules = {"hosts": (node,)} if is_protected and rng.random() < 0.2 else {}
        devices = LAN + rng.choice(("", LOCAL_DISK, USB)) * bool(rules)
        await world.add(
            f"g{number}", node, rng.choice((3, 40, 90)), is_protected=is_protected, devices=devices, **rules
        )
        if is_protected and rng.random() < 0.4:
            await world.plug(f"g{number}")
        if rng.random() < 0.15:
            world.never_converge.add(f"g{number}")
    spread, began, earlier = rng.choice((0, 15, 60 * len(hosts))), world.now, len(world.starts)
    events = [(rng.uniform(0, spread), host.shut_down) for host in hosts]
    victim = rng.choice(hosts) if rng.random() < 0.4 else None
    events += [(rng.uniform(0, spread + 30), None)] * bool(victim)
    excused = set()
    for seconds, event in sorted(events, key=lambda each: each[0]):
        await asyncio.sleep(began + seconds - world.now)
        if event is not None:
            event()
        elif victim.is_on:
            excused = {uuid for uuid, each in victim.libvirt.domains.items() if each.live}
            victim.power_off()
            if len(hosts) > 2 and 2 * sum(host.is_on for host in hosts) <= len(hosts):
                excused = set(world.writes)  # The failure has taken the quorum.
    await world.all_off()
    assert world.unclean <= excused, f"CMAN-30: {sorted(world.unclean - excused)} have not shut down cleanly"
    moves = Counter(uuid for _, uuid, _ in world.starts[earlier:])
    assert max(moves.values(), default=0) < len(hosts), f"GUEST-11: guests move again and again: {moves}"
    await world.boot_all()
    return faults.Done(world.scheduler.now, int(bool(victim)), len(world.starts))


async def _slow_guest_on_the_last_host(world):
    await world.add("g", 1, 40, hosts=(1,))
    await asyncio.sleep(DEAF_S)


async def idle_hosts_wait_for_the_slowest_guest(world):
    await _slow_guest_on_the_last_host(world)
    began = world.now
    for host in world.hosts.values():
        host.shut_down()
    await world.all_off()
    assert not world.unclean, "CMAN-30"
    assert world.now < began + 50
    await world.boot_all()


async def a_host_goes_down_although_its_killed_guest_cannot_end(world):
    await _slow_guest_on_the_last_host(world)
    world.hosts[1].shut_down()
    await asyncio.sleep(5)
    world.hosts[2].power_off()
    world.hosts[3].power_off()
    await world.all_off()
    assert world.unclean == {"g"}
    await world.boot_all()


async def a_host_without_its_lun_goes_down_although_its_killed_guest_cannot_end(world):
    """This host still looks at libvirt after the kill, because it sends its guest report."""
    world.hosts[1].kill_service()
    await asyncio.sleep(10)
    await _slow_guest_on_the_last_host(world)
    with faults.array_down(world, None):
        await asyncio.sleep(40)
        for host in world.hosts.values():
            host.shut_down()
        await world.all_off()
    await world.boot_all()


async def an_isolated_host_goes_down_although_its_halted_guest_cannot_end(world):
    await _slow_guest_on_the_last_host(world)
    with faults.switch_reboots(world, None):
        await asyncio.sleep(70)
        for host in world.hosts.values():
            host.shut_down()
        await world.all_off()
    await world.boot_all()


async def a_guest_moves_only_to_hosts_that_do_not_shut_down_yet(world):
    await world.add("g", 1, 40)
    for node in (1, 2, 3):
        await asyncio.sleep(60)
        assert world.executing("g") == [world.hosts[node]]
        world.hosts[node].shut_down()
    await world.all_off()
    assert (world.unclean, len(world.starts)) == (set(), 3)
    await world.boot_all()


async def a_migration_that_fails_once_is_repeated(world):
    """libvirt gives the emulator of a TPM only a second for its start, which a busy destination can miss."""

    async def fail_once(*_):
        del destination.receive
        raise ClusterError("libvirt reports: the emulator of the TPM has not started")

    await world.add("g", 1, 90, hosts=(1, 2))
    destination = world.hosts[2].libvirt
    destination.receive = fail_once
    world.hosts[1].shut_down()
    await asyncio.sleep(2 * ARRIVAL_S)
    assert world.executing("g") == [world.hosts[2]]


async def a_guest_that_cannot_migrate_does_not_wait_for_the_others(world):
    async def refuse(source, *arguments):
        if source.name == "slow":
            raise ClusterError("libvirt reports: the migration has failed")
        await receive(source, *arguments)

    await world.add("slow", 1, 150, hosts=(1, 2), priority=PRIORITY_MAX)
    await world.add("busy", 1, 3, hosts=(1, 2))
    world.never_converge.add("busy")
    destination = world.hosts[2].libvirt
    receive, destination.receive = destination.receive, refuse
    world.hosts[1].shut_down()
    await world.shutdowns[0]
    assert not world.unclean


async def the_end_of_a_guest_is_recorded_although_the_datastore_is_slow(world):
    """Otherwise the guest could start only after a fence. It ends just before LAST_WRITES_S have passed."""
    await world.add("g", 1, LAST_WRITES_S - 1, hosts=(1,))
    await asyncio.sleep(2 * DEAF_S)
    world.latency = lambda: 0.7
    world.hosts[1].shut_down()
    await world.shutdowns[0]
    assert not world.records["g"].runners, "GUEST-11"


async def a_host_that_waits_for_its_own_guest_takes_no_other(world):
    await world.add("slow", 1, 90, hosts=(1,))
    await world.add("g", 2, 3)
    world.hosts[1].shut_down()
    world.hosts[3].shut_down()
    await asyncio.sleep(30)
    world.hosts[2].shut_down()
    await world.all_off()
    assert not world.unclean, "CMAN-30"


async def tied_guests_and_hot_plugged_disks_come_back(world):
    """One host fails during the shutdown."""
    for uuid, node, tie in (("disk", 1, LOCAL_DISK), ("device", 3, USB), ("free", 1, ""), ("lost", 3, "")):
        await world.add(uuid, node, 10, devices=LAN + tie, hosts=(node,) if tie else ())
        await world.plug(uuid)
    world.hosts[1].shut_down()
    await asyncio.sleep(5)
    world.hosts[3].power_off()
    await asyncio.sleep(30)
    world.hosts[2].shut_down()
    await world.all_off()
    assert world.unclean == {"device", "lost"}, "CMAN-30"
    await world.boot_all()
    assert not any(host.edits for host in world.hosts.values())


async def the_first_service_after_a_boot_leaves_each_guest_to_its_host(world):
    """The service of host 2 comes some seconds late, and that of host 3 never."""
    for node in world.hosts:
        await world.add(f"g{node}", node, 3)
    await asyncio.sleep(DEAF_S)
    for host in world.hosts.values():
        host.shut_down()
    await world.all_off()
    for host in world.hosts.values():
        host.boot()
    for node in (2, 3):
        world.hosts[node].kill_keeper(restarts=False)
    await runs_within(world, "g1", 60)
    await asyncio.sleep(5)
    world.hosts[2].start_keeper()
    await runs_within(world, "g2", 5)
    assert [world.executing(f"g{node}") for node in (1, 2)] == [[world.hosts[1]], [world.hosts[2]]]
    await runs_within(world, "g3", TURN_S)


STORIES = (
    the_first_service_after_a_boot_leaves_each_guest_to_its_host,
    tied_guests_and_hot_plugged_disks_come_back,
    a_host_that_waits_for_its_own_guest_takes_no_other,
    idle_hosts_wait_for_the_slowest_guest,
    a_host_goes_down_although_its_killed_guest_cannot_end,
    a_host_without_its_lun_goes_down_although_its_killed_guest_cannot_end,
    an_isolated_host_goes_down_although_its_halted_guest_cannot_end,
    a_guest_moves_only_to_hosts_that_do_not_shut_down_yet,
    a_migration_that_fails_once_is_repeated,
    a_guest_that_cannot_migrate_does_not_wait_for_the_others,
    the_end_of_a_guest_is_recorded_although_the_datastore_is_slow,
)


def play(body, seed=0, hosts=3, fencing="keys", story=None):
    with faults.silenced():
        return OrderlyWorld(seed, hosts, fencing, story).play(body)


def run(seed, story=None):
    return play(all_hosts, seed, (3, 2, 8, 3)[seed % 4], ("keys", "both", "power")[seed // 4 % 3], story)
