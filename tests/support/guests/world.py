"""Hosts with their power, network, LUN, corrald and mount, the cluster that they form, and the checkers.

The timers are the defaults. `fencing` is "keys", "power", or "both": power first, which fails without the network.
"""

import asyncio
import random
from functools import partial

import msgspec

import corral
from corral.base.time import SECOND
from corral.guests.keeper import Keeper, Tools
from corral.guests.pure import verbs
from corral.guests.pure.records import EVACUATION_S, ISOLATION_S, Guest, Wanted
from corral.guests.pure.status import overview
from corral.guests.serving.admission import Admission
from corral.guests.serving.local import Machine
from corral.guests.serving.requests import Requests
from corral.guests.serving.service import Service
from corral.snapshots import definition
from tests.simulator.clock import Clock
from tests.simulator.loop import Escaped, Scheduler
from tests.support.engines.notation import line
from tests.support.guests import cluster, effects
from tests.support.guests.libvirt import CD, Hypervisor, Libvirt, parse, xml_of
from tests.support.guests.processes import Process

TICK = 0.5
LEASE = 2
REJOIN = 30
GRACE = 50
DISK_TIMEOUT = 60
NOTICE_S = 32  # The keeper kills a halted guest that was continued within this time, or its watchdog resets the host.
MEMORY = 8 << 30
PROOFS = {"keys": ("keyed",), "power": ("powered",), "both": ("powered", "keyed")}


class MountState:
    """An attribute of a host whose assignment sets the event `mount_changed`."""

    def __set_name__(self, owner, name):
        self._name = name

    def __set__(self, host, state):
        vars(host)[self._name] = state
        host.mount_changed.set()


class Host:
    """`restarts_until` is set during a planned restart of corrald, in which the other nodes keep its locks."""

    mount, isos = MountState(), MountState()

    def __init__(self, world, node):
        self.world, self.node, self.mount_changed = world, node, asyncio.Event()
        self.is_on = self.has_corrald = self.has_key = False
        self.has_network = self.has_lun = self.has_space = self.kills = self.has_secret = self.has_watchdog = True
        self.takes_snapshots, self.watchdog, self.armed, self.evacuation = True, "", "", EVACUATION_S
        self.has_huge_pages, self.locations = True, ()
        self.boots = self.incarnation = self.failures = self.cd_failures = self.service_hangs = 0
        self.entries, self._stored, self.edits, self.protected, self.isos = {}, {}, {}, None, "working"
        self.libvirt = self.service = self.service_process = self.keeper = self.keeper_process = self.port = None
        self.viewer = self.status = self.promise = self.resets_at = self.restarts_until = self.lun_lost_at = None
        self.silent_since = None
        self.lease = self.contact = self.isolated_at = -1e6
        self.mount, self.members, self._view = "waiting", None, None

    def boot(self):
        if self.is_on:
            return
        world = self.world
        self.clock = Clock(virtual=world.scheduler.now, ppm=world.rng.randint(-2000, 2000))
        self.is_on, self.boots, self.mount, self.promise, self.status = True, self.boots + 1, "waiting", None, None
        self.confirmations, self.unhalted_in = {}, 0
        self.offset = world.rng.choice((0, 0, -1e5, 1e5))  # Its time of day is wrong by so much.
        self.libvirt = Libvirt(self, self._stored)
        self.start_corrald()
        self.start_keeper()

    def power_off(self):
        if not self.is_on:
            return
        self.world.note(f"host {self.node} is off")
        self.world.excuse(self)
        self._stored = self.libvirt.stored()
        self.libvirt.process.kill()
        self.kill_keeper(restarts=False)
        self.is_on, self.libvirt, self.resets_at, self.has_corrald = False, None, None, False
        self.failures += 1

    def start_corrald(self):
        if self.is_on and not self.has_corrald:
            self.has_corrald, self.incarnation, self.has_key = True, self.incarnation + 1, False
            self.lease = self.contact = -1e6
            self.show_view()

    def stop_corrald(self, *, keeps_mount):
        if not self.has_corrald:
            return
        self.has_corrald = False
        if self.port is not None:
            self.port.put(None)
            self.port = None
        if keeps_mount and self.mount == "working" and self.members.active:
            self.mount, self.restarts_until = "waiting", self.world.now + GRACE
            self.world.members.pop(self.node, None)
        else:
            self.fail_mount()

    def fail_mount(self):
        """Without `kills`, the guardian has died too, and QEMU only loses its locks."""
        self.world.note(f"the mount of host {self.node} fails")
        self.mount, self.restarts_until, self.failures = "failed", None, self.failures + 1
        for domain in list(self.libvirt.domains.values()):
            if domain.qemu and self.kills:
                self.libvirt.crash(domain)
        if self.world.rng.random() < 0.3:
            # libvirt forgets a transient guest at its end, and the killed service misses the event.
            self.world.unseen_ends.update(uuid for uuid, each in self.libvirt.domains.items() if not each.stored)
            self.kill_service()

    def mounts(self):
        """The datastore isos has only a CD. Its state is None while it is removed."""
        found = [corral.Mount("data", "/data", self.mount, cluster.OPTIONS)]
        state = self.isos and ("failed" if self.isos == "failed" else self.mount)
        return (*found, *([corral.Mount("isos", "/isos", state, cluster.OPTIONS)] if state else []))

    def devices(self):
        return {"/data": str(self.failures)} | ({"/isos": f"cd {self.cd_failures}"} if self.isos else {})

    def has_failed_file(self, domain):
        return domain.lock not in (-1, self.failures) or (CD in domain.live and domain.cd_lock != self.cd_failures)

    @property
    def is_usable(self):
        world = self.world
        is_served = self.mount == "working" and self.has_corrald and self.members.active and self.lease > world.now
        return is_served and self.has_lun and world.has_array

    async def wait_usable(self):
        while not self.is_usable:  # noqa: ASYNC110
            await asyncio.sleep(TICK)

    def show_view(self):
        world = self.world
        is_member = self.has_corrald and world.members.get(self.node) == self.incarnation and self.node in world.quorum
        seen = world.members if is_member else {self.node: self.incarnation}
        is_active = is_member and not world.victims
        if self._view == (view := (dict(seen), world.epoch, is_member, is_active)):
            return
        self._view = view
        nodes = tuple(corral.NodeInfo(node, f"h{node}", "h:1", "up", seen.get(node), 1) for node in world.hosts)
        members = corral.Members(
            self.node, world.epoch if is_member else 0, nodes, is_member, is_active, None, None, None
        )
        if members != self.members:
            self.members = members
            if self.viewer is not None:
                self.viewer(members)

    # -- the processes of `corral guest serve`, as main.py runs them

    def _time(self):
        return self.clock.local(self.world.scheduler.now) / SECOND

    def start_keeper(self):
        if self.keeper is not None and self.stops is False:  # The next start replaces a keeper that still stops.
            self.kill_keeper(restarts=False)
        if not self.is_on or self.keeper is not None:
            return
        process = self.keeper_process = Process(self.world, self, "keeper")
        tools = Tools(f"boot {self.boots}", self._time, cluster.Qemus(self), partial(cluster.Watchdog, self))
        self.keeper = Keeper(cluster.Ledger(self), tools, self.watchdog, ISOLATION_S)
        self.keeper.cluster = cluster.Cluster(self, process)
        self.stops = None
        process.spawn(self.keeper.run())
        self._start_service()

    def kill_keeper(self, *, restarts=True):
        if self.keeper is not None:
            self.keeper_process.kill()
            self.kill_service()
            self.keeper, boots = None, self.boots
            self.world.after(2, lambda: restarts and boots == self.boots and self.start_keeper())

    def _start_service(self):
        process = self.service_process = Process(self.world, self, "service")
        machine = Machine(
            "data", f"boot {self.boots}", MEMORY, ISOLATION_S, "", self._time, lambda: self.world.now + self.offset,
            self.devices, cluster.Qemus(self), evacuation=self.evacuation,
        )  # fmt: skip
        hypervisor = Hypervisor(self, lambda *event: process.loop.call_later(0.004, service.guest_changed, *event))
        connection = cluster.Cluster(self, process)
        service = self.service = Service(connection, hypervisor, cluster.Store(self), cluster.Ledger(self), machine)
        self.requests, self.admission = Requests(service), Admission(service, connection)
        process.spawn(service.run(self.requests.answer))
        self.world.equip(self)
        if self.stops is not None:
            process.spawn(self._leave())

    def kill_service(self):
        if self.service is not None:
            self.service_process.kill()
            self.service = self.port = self.viewer = None
            self.keeper_process.loop.call_later(1.5, self._start_service)

    def stop_keeper(self, *, with_host):
        if self.service is not None and self.stops is None:
            self.stops = with_host
            self.service_process.spawn(self._leave())

    async def _leave(self):
        await self.service.joined.wait()
        if self.stops:
            await self.requests.mover.evacuate()
        await self.service.leave(is_empty=self.stops)
        if self.keeper.promise.halted:
            self.kill_service()
            return
        self.keeper.disarm()
        self.kill_keeper(restarts=False)
        if self.stops:
            self.power_off()

    async def request(self, verb, name="", **fields):
        """Raises ClusterError as the command does."""
        if self.service is None or not self.service.joined.is_set():
            raise corral.ClusterError("the service does not run")
        data = msgspec.json.encode(getattr(verbs, verb.title())(name, **fields))
        answer = await self.service_process.call(effects.checked, self.requests.answer, data, self)
        reply = msgspec.json.decode(answer, type=verbs.Reply)
        if reply.error:
            raise (corral.Busy if reply.is_busy else corral.ClusterError)(reply.error)
        return reply


class World:
    """`stopped` has the guests that must not be started, each with its host if it was stopped by hand. `edit_tags` has
    the guest of each edit, snapshot and checkpoint. `scratch` has the scratch files of the backups of each guest.
    `slow_images` has the seconds in which the images of a guest open. `foreign_overlays` has the time of an overlay in
    another directory that a guest does not use. A migration to one of the `deaf_hosts` stands still. `written` has the
    virtual size and the time of each image that a guest has switched to. Only guests in `sizes` can share a size."""

    def __init__(self, seed, hosts=3, fencing="keys", story=None):
        self.rng, self.story, self.scheduler, self.loops = random.Random(seed), story, Scheduler(), []
        self.fencing, self.proofs = fencing, PROOFS[fencing]
        self.hosts = {node: Host(self, node) for node in range(1, hosts + 1)}
        self.members, self.quorum, self.victims, self.history, self.epoch = {}, set(), {}, [], 0
        self.quorum_at = self.waited = 0
        self.port_delay = lambda host: 0  # after an outage of the network
        self.has_array, self.is_full, self.is_slow = True, False, False
        self.records, self.images, self.stopped, self.edit_tags, self.scratch = {}, {}, {}, {}, {}
        self.starts, self.resets, self.active_at = [], [], 0
        self.slow_images, self.never_converge, self.deaf_hosts = {}, set(), set()
        self.foreign_overlays, self.image_lists, self.unseen_ends = {}, {}, set()
        self.written, self.sizes = {}, {}
        self.permanent, self.without_permanent = {}, set()  # The corrald of these nodes refuses permanent statuses.
        self.abandoned_for = ()  # Each shorter location history leads to a LUN that has returned after it was given up.
        self.owners = {}  # Each guest with a local disk or a device has the node of these.
        self._ports = None

    @property
    def now(self):
        return self.scheduler.now / SECOND

    def equip(self, host):
        """A subclass can add work to a service that has just started."""

    def resumed(self, host, domain):
        """A subclass can follow the end of a pause."""

    def after(self, seconds, callback):
        self.scheduler.after(int(seconds * SECOND), callback)

    def latency(self):
        return self.rng.choice((0.001, 0.01, 0.03, 1.5 if self.is_slow else 0.02))

    def note(self, text):
        if self.story is not None:
            self.story.append(line(self.scheduler.now, text))

    def play(self, body):
        """Runs a coroutine function beside the hosts, and returns its result."""

        async def main():
            for host in self.hosts.values():
                host.boot()
            self._tick()
            await asyncio.sleep(10)
            return await body(self)

        try:
            return self.scheduler.kernel.run_until_complete(main())
        except Escaped as error:
            cause = error.__cause__ or error
            while isinstance(cause, ExceptionGroup):
                cause = cause.exceptions[0]
            raise cause from None
        finally:
            for loop in (*self.loops, self.scheduler.kernel):
                loop.unwind()

    async def add_guest(self, uuid, node, priority=50, mebibytes=1024, devices="", **rules):
        host, self.images[uuid] = self.hosts[node], f"/data/{uuid}"
        xml = xml_of(uuid, self.images[uuid], mebibytes, devices)
        await host.libvirt.process.call(host.libvirt.define, xml)
        await host.libvirt.process.call(host.libvirt.start, uuid)
        await host.request("protect", uuid, xml=xml, priority=priority, **rules)
        await asyncio.sleep(1)

    def with_qemu(self, uuid):
        found = ((host, host.libvirt.domains.get(uuid)) for host in self.hosts.values() if host.is_on)
        return {host: domain for host, domain in found if domain is not None and domain.qemu == "running"}

    def executing(self, uuid):
        def is_halted(domain):
            return domain.is_halted or (domain.continued_at and self.now < domain.continued_at + NOTICE_S)

        return [host for host, domain in self.with_qemu(uuid).items() if not is_halted(domain)]

    def size_of(self, uuid):
        return self.sizes.get(uuid, uuid)

    def note_write(self, host, uuid):
        self.written[self.images[uuid]] = self.size_of(uuid), self.now + host.offset

    def locked_images(self):
        return {
            parse(domain.live).disks.get("vda")
            for host in self.hosts.values()
            if host.is_on and (host.node in self.members or host.restarts_until)
            for domain in host.libvirt.domains.values()
            if domain.qemu and domain.lock == host.failures
        }

    def overview(self):
        return overview({node: host.status for node, host in self.hosts.items() if host.status and node in self.quorum})

    def shown(self):
        return {guest.name: guest for guest in self.overview().guests}

    # -- the cluster

    def _tick(self):
        self.after(TICK, self._tick)
        self._agree()
        for host in self.hosts.values():
            if host.is_on:
                self._follow(host)
        for host in self.hosts.values():
            if host.is_on:
                host.show_view()
        self._connect_ports()

    def _agree(self):
        hosts, now = self.hosts, self.now
        alive = {node for node, host in hosts.items() if host.has_corrald}
        had_quorum, self.quorum = bool(self.quorum), {node for node in alive if hosts[node].has_network}
        if len(hosts) == 2 and len(self.quorum) < 2:  # The disk decides, and its winner keeps its right.
            racing = [node for node in sorted(alive) if node in self.members and hosts[node].has_lun and self.has_array]
            self.quorum = set(self.members) & alive if len(self.members) == 1 else set(racing[:1])
        elif 2 * len(self.quorum) <= len(hosts) or (not had_quorum and self._waits_for_late_members()):
            self.quorum = set()
        if self.quorum:
            self.quorum_at, self.waited = now, 0
        before = dict(self.members), bool(self.victims)
        for node, incarnation in before[0].items() if self.quorum else ():
            is_replaced = hosts[node].incarnation != incarnation
            if (node not in self.quorum and hosts[node].lease < now) or is_replaced:
                del self.members[node]
                self.excuse(hosts[node])
                if not (is_replaced and node in self.quorum):
                    self.victims[node] = incarnation, now + self.rng.choice((0.5, 3, 10))
        for node, (incarnation, due) in list(self.victims.items()) if self.quorum else ():
            if now >= due and (self.switch_off(hosts[node], incarnation) or self._remove_key(hosts[node], incarnation)):
                del self.victims[node]
        for node in sorted(self.quorum - self.members.keys() - self.victims.keys()):
            if hosts[node].has_corrald:
                self._join(hosts[node])
        if before != (self.members, bool(self.victims)):
            self.epoch += before[0] != self.members
            self.active_at = now
            self.note(f"members {self.members}, victims {list(self.victims)}")

    def _waits_for_late_members(self):
        """CMAN-25."""
        has_survivor = any(self.hosts[node].incarnation == self.members.get(node) for node in self.quorum)
        outage = self.now - self.quorum_at - self.waited
        if not has_survivor or self.quorum.issuperset(self.members) or self.waited >= min(outage, REJOIN):
            return False
        self.waited += TICK
        return True

    def switch_off(self, host, incarnation):
        if self.fencing == "keys" or (self.fencing == "both" and not host.has_network):
            return False
        host.power_off()
        self.history.append(corral.Fenced(host.node, incarnation, "powered", int(self.now)))
        return True

    def _remove_key(self, host, incarnation):
        if self.has_array:
            host.has_key = False
            self.history.append(corral.Fenced(host.node, incarnation, "keyed", int(self.now)))
        return self.has_array

    def _join(self, host):
        if host.mount == "working":  # It has been left out, and learns that now.
            host.fail_mount()
        if host.contact > 0:
            host.incarnation += 1
        self.members[host.node], host.has_key = host.incarnation, self.fencing != "power"

    def _follow(self, host):
        now, reaches_disk = self.now, host.has_lun and self.has_array
        is_member = host.node in self.quorum and self.members.get(host.node) == host.incarnation
        if now - host.contact > ISOLATION_S:
            host.isolated_at = now
        if is_member:
            host.lease = host.contact = now + LEASE
        if host.has_corrald and host.has_key and reaches_disk:
            host.contact = max(host.contact, now)
        host.lun_lost_at = (host.lun_lost_at or now) if is_member and self.has_array and not host.has_lun else None
        host.silent_since = None if reaches_disk else host.silent_since or now
        is_refused = host.has_corrald and reaches_disk and not host.has_key and self.fencing != "power"
        has_lost = host.mount == "working" and (is_refused or now > (host.lun_lost_at or now) + DISK_TIMEOUT)
        if has_lost or now > (host.restarts_until or now):
            host.fail_mount()
        elif host.mount != "working" and is_member and not self.victims and reaches_disk:
            host.mount, host.restarts_until = "working", None
        if host.resets_at is not None and now > host.resets_at:
            assert host.keeper_process.loop.state, f"GUEST-6: host {host.node} is reset, although its keeper works"
            self.resets.append(host.node)
            host.power_off()

    def _connect_ports(self):
        ports = [host.port for host in self.hosts.values() if host.port is not None]
        linked = [port for port in ports if port.host.has_network]
        if self._ports == (ports, linked):
            return
        self._ports = ports, linked
        for port in ports:
            wanted = {other.me: other for other in linked if other is not port and port in linked}
            for peer in sorted(port.sessions.keys() - wanted.keys()):
                port.put(corral.PeerLeft(peer, "node down"))
            for peer in sorted(wanted.keys() - port.sessions.keys()):
                port.put(corral.PeerJoined(peer))
            port.sessions = wanted

    def can_open(self, host, domain, *, is_incoming):
        """The lock of an image lasts until its host is fenced, or its mount has failed."""
        uuid, used = domain.name, parse(domain.live).disks["vda"]
        if used.endswith(".overlay") and not self.images[uuid].startswith(used):
            return False  # A merge has removed that overlay.
        holders = [
            other
            for other in self.with_qemu(uuid)
            if other.libvirt.domains[uuid].lock == other.failures
            and (other.node in self.members or other.restarts_until)
        ]
        return is_incoming or not holders

    # -- the checkers

    def executes(self, host, domain):
        uuid = domain.name
        self.note(f"{uuid} runs on host {host.node}")
        self.starts.append((self.now, uuid, host.node))
        self.check_alone(host, domain)
        record = self.records.get(uuid)
        assert not isinstance(record, Guest) or record.may_use(host.node), f"GUEST-8: {uuid} runs on host {host.node}"
        used = parse(domain.live).disks["vda"]
        assert used == self.images[uuid], f"GUEST-4: {uuid} starts from {used}, and its data is in {self.images[uuid]}"

    def check_alone(self, host, domain):
        uuid = domain.name
        others = [other for other in self.executing(uuid) if other is not host]
        assert not others, f"GUEST-1: {uuid} runs on host {host.node} and on host {others[0].node}"
        record = self.records.get(uuid)
        assert not isinstance(record, Guest) or record.runner_on(host.node), f"GUEST-1: {uuid} runs without a runner"

    def check_killed(self, host, domain):
        self.note(f"host {host.node} kills {domain.name}")
        record = self.records.get(domain.name)
        own = record.runner_on(host.node) if isinstance(record, Guest) else None
        is_fenced = any(
            it.node == host.node and it.incarnation >= (own.incarnation if own else 0) for it in self.history
        )
        is_replaceable = domain.is_halted and (is_fenced or (isinstance(record, Guest) and own is None))
        assert host.stops or host.has_failed_file(domain) or domain.continued_at or is_replaceable, (
            f"GUEST-7: host {host.node} kills the healthy guest {domain.name}"
        )

    def excuse_edits(self, domain):
        """The operator deletes a definition, and with it all that is not recorded yet."""
        recorded = self.text_of(self.records[domain.name].definition)
        own = (domain.stored or "") + "".join(domain.checkpoints)
        self.edit_tags = {tag: uuid for tag, uuid in self.edit_tags.items() if tag in recorded or tag not in own}

    @staticmethod
    def text_of(known):
        found = definition.unpack(known.snapshots)
        return known.xml + "".join((*found.snapshots, *found.checkpoints))

    def check_edits(self):
        kept = "".join(text for host in self.hosts.values() for text in host.edits.values())
        for tag, uuid in self.edit_tags.items():
            record = self.records[uuid]
            # The record lacks an edit that removes a disk in use.
            waiting = self.hosts[record.home].libvirt.domains[uuid].stored if record.definition.stored_disks else ""
            if record.definition.obstacle_kind is definition.Obstacle.DISPUTED:  # The home keeps all until a decision.
                domain = self.hosts[record.home].libvirt.domains[uuid]
                waiting += "".join((*domain.snapshots, *domain.checkpoints))
            assert tag in kept + waiting + self.text_of(record.definition), f"GUEST-9: {tag} of {uuid} is lost"
            if tag not in kept and (home := self.hosts.get(record.home)):
                domain = home.libvirt.domains[uuid]
                has_it = tag in domain.stored or tag in domain.snapshots or tag in domain.checkpoints
                assert has_it, f"GUEST-9: host {record.home} lacks {tag} of {uuid}"

    def store(self, host, uuid, record):
        old = self.records.pop(uuid, None)
        effects.note_record(uuid, old, record)
        if record is None:
            return
        self.records[uuid] = record
        runners = [(each.node, "up" if each.is_up else "") for each in record.runners]
        self.note(
            f"host {host.node} records {uuid}: {record.wanted}, home {record.home}, runners {runners}, starter "
            f"{record.starter}, {record.definition.disks.get('vda')} {record.definition.obstacle} {record.reason}"
        )
        if old is not None and not isinstance(old, str):
            for runner in old.runners:
                is_cleared = record.runner_on(runner.node) is None
                assert not is_cleared or self.hosts[runner.node] not in self.executing(uuid), (
                    f"GUEST-1: host {host.node} clears {uuid}, which still runs on host {runner.node}"
                )
            assert not record.starter or record.starter == old.starter or uuid not in self.stopped, (
                f"GUEST-3: host {host.node} starts {uuid}, which was stopped on purpose"
            )

    def excuse(self, host):
        """A stop by hand can be lost if its host fails before it is recorded."""
        for uuid, by in list(self.stopped.items()):
            record = self.records.get(uuid)
            if by is host and not isinstance(record, str) and record.wanted is Wanted.ON:
                self.stopped.pop(uuid)

    def check_isolated(self, host):
        self.note(f"the keeper of host {host.node} halts a guest")
        is_repeated = any(each.is_halted or each.continued_at for each in host.libvirt.domains.values())
        has_just_returned = self.now < host.isolated_at + ISOLATION_S / 30  # The keeper has not asked again yet.
        assert is_repeated or has_just_returned or self.now - host.contact > ISOLATION_S - 6, (
            f"GUEST-6: host {host.node} halts a guest, and is not isolated"
        )
