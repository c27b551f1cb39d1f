"""A libvirt daemon with its QEMUs, and the client of the service. The daemon can hang and restart. It keeps
snapshots and checkpoints for each host, and a guest can have a CD on a second datastore, a secret and a backup. Its
network has another bridge on each host, and it may be tied to a host by a disk or a device."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache

from corral import ClusterError
from corral.guests.hook import is_below
from corral.guests.pure import states
from corral.guests.pure.records import Domain, End
from corral.snapshots import definition
from corral.snapshots.definition import Copy, Snapshots
from tests.support.guests import effects
from tests.support.guests.processes import Process

HOOK_SECONDS = 60
LOOKS = ("states", "copies")  # Each other call counts as a change.
ASLEEP, STARTING = (states.ASLEEP, 0), (states.PAUSED, 11)
parse = cache(definition.parse)


CD = "<disk type='file' device='cdrom'><source file='/isos/setup'/><target dev='sda'/><readonly/></disk>"
PLUGGED = "<disk type='file'><source file='/data/plugged'/><target dev='vdb'/></disk>"
ALIAS = "<alias/>"  # libvirt drops such parts of a running definition when it stores that.
SECRET = "<disk type='file'><encryption><secret uuid='key'/></encryption></disk>"
LAN = "<interface type='network'><source network='lan'/></interface>"
BRIDGE = "<interface type='bridge'><source bridge='br{}'/></interface>"  # A running guest has this in place of LAN.
LOCAL_CD = "<disk type='file' device='cdrom'><source file='/local/tools'/><target dev='sdb'/><readonly/></disk>"
LOCAL_DISK = "<disk type='file'><source file='/local/disk'/><target dev='vdd'/></disk>"  # Each host has such a file.
BLOCK = "<disk type='block'><source dev='/dev/former'/><target dev='vde'/></disk>"
USB = "<hostdev type='usb'/>"
HUGE = "<hugepages/>"


def xml_of(uuid, image, mebibytes, devices=""):
    disk = f"<disk type='file'><source file='{image}'/><target dev='vda'/></disk>{devices}"
    head = f"<name>{uuid}</name><uuid>{uuid}</uuid><memory>{mebibytes << 10}</memory>"
    return f"<domain>{head}<devices>{disk}</devices></domain>"


def _is_tied(xml):
    return any(each in xml for each in (LOCAL_DISK, BLOCK, USB))


@dataclass(eq=False)
class Machine:
    """A guest in one libvirt. `qemu` is None, "paused" for a migration, or "running". `lock` is the count of the
    failures of the mount when it opened its image. `cd_lock` is that of the second datastore. `run` changes with each
    end. `state` is set while libvirt reports a QEMU that is up in another state than "running". `sent` counts the
    progress of a migration that takes it away."""

    name: str
    stored: str | None = None
    live: str | None = None
    qemu: str | None = None
    end: End = End.UNKNOWN
    lock: int = -1
    run: int = 0
    has_job: bool = False
    cd_lock: int = -1
    is_halted: bool = False
    continued_at: float | None = None
    has_io_error: bool = False
    state: tuple | None = None
    sent: int | None = None
    is_aborted: bool = False
    autostart: bool = False
    backups: tuple = ()
    snapshots: dict = field(default_factory=dict)
    checkpoints: dict = field(default_factory=dict)

    def copy(self):
        packed = definition.pack(Snapshots(self.snapshots, self.checkpoints))
        return Copy(self.live and parse(self.live), self.stored and parse(self.stored), packed, self.backups)

    def described(self):
        if not self.live:
            return Domain(self.name, self.end, autostart=self.autostart)
        state = states.IO_ERROR if self.has_io_error else self.state or (states.RUNNING, 1)
        state = state if self.qemu == "running" else STARTING
        return states.active_domain(self.name, parse(self.live).memory, state, 0)._replace(autostart=self.autostart)


class Libvirt:
    def __init__(self, host, stored):
        self.host, self.world = host, host.world
        self.domains = stored
        self.process = Process(self.world, host, "libvirt")
        self.changes = 0
        self.last = {}  # The hook keeps the XML of each ended QEMU in these files.
        self.listener, self.hook_may_write, self.needs_hook = None, True, None

    def stored(self):
        kept = ((uuid, each) for uuid, each in self.domains.items() if each.stored)
        return {
            uuid: Machine(uuid, it.stored, autostart=it.autostart, snapshots=it.snapshots, checkpoints=it.checkpoints)
            for uuid, it in kept
        }

    def restart(self):
        """The new daemon knows neither the reasons of earlier ends nor the jobs of the old one."""
        self.process.kill()
        self.process, self.listener = Process(self.world, self.host, "libvirt"), None
        for domain in list(self.domains.values()):
            domain.has_job, domain.sent = False, None
            if domain.live and domain.qemu != "running":
                self._end(domain, End.UNKNOWN)
            domain.end = End.UNKNOWN

    def _event(self, uuid, end):
        self.changes += 1
        if self.listener is not None:
            self.listener(uuid, end)

    def _end(self, domain, end):
        if self.last.get(domain.name) == "":
            self.last[domain.name] = domain.live
        domain.live, domain.qemu, domain.end, domain.run, domain.has_job = None, None, end, domain.run + 1, False
        domain.is_halted, domain.continued_at, domain.has_io_error, domain.backups = False, None, False, ()
        domain.state = domain.sent = None
        if domain.stored is None:
            self.domains.pop(domain.name, None)
        self.world.note(f"{domain.name} has ended on host {self.host.node}: {end}")
        if end is not End.FAILED:
            self._event(domain.name, end)

    def crash(self, domain):
        """QEMU ends at once, and the daemon notices that when it runs."""
        domain.qemu, run = None, domain.run
        self.process.loop.call_later(0.05, lambda: domain.run == run and self._end(domain, End.CRASHED))

    def _find(self, uuid):
        if uuid not in self.domains:
            raise ClusterError("there is no such domain")
        return self.domains[uuid]

    async def _hook(self, operation, xml):
        host = self.host
        if host.service is not None and host.service.joined.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout(HOOK_SECONDS):
                    return await host.service_process.call(host.admission.admit, operation, xml)
        if parse(xml).uuid in self.world.records:
            raise ClusterError("the service does not answer")
        return None

    async def _launch(self, domain, xml, state):
        if domain.live:
            raise ClusterError("the domain is active already")
        bridge = BRIDGE.format(self.host.node)
        domain.live, run = xml.replace(LAN, bridge), domain.run
        try:
            await self._hook("prepare", xml)
            if self.hook_may_write:
                self.last[domain.name] = ""
            await asyncio.sleep(self.world.rng.choice((0.05, 0.3)) + self.world.slow_images.get(domain.name, 0))
            await self.host.wait_usable()
            if domain.run != run or not self.world.can_open(self.host, domain, is_incoming=state == "paused"):
                raise ClusterError("QEMU cannot open or lock its image")
            if SECRET in xml and not self.host.has_secret:
                raise ClusterError("libvirt reports: Secret not found")
            if "<source bridge=" in xml and bridge not in xml:
                raise ClusterError("libvirt reports: Cannot get interface MTU")
            if error := await self.command_error(xml):
                raise ClusterError(error)
        except ClusterError:
            if domain.run == run:
                self._end(domain, End.FAILED)
            raise
        domain.qemu, domain.lock, domain.cd_lock = state, self.host.failures, self.host.cd_failures
        if self.host.isos != "working":
            domain.live = domain.live.replace(CD, "")

    async def command_error(self, xml):
        return "libvirt reports: no usable hugetlbfs" if HUGE in xml and not self.host.has_huge_pages else ""

    def _execute(self, domain):
        domain.qemu, node = "running", self.host.node
        if _is_tied(domain.live):
            owner = self.world.owners.setdefault(domain.name, node)
            assert owner == node, f"GUEST-4: {domain.name} has its disk or device on host {owner}, and runs on {node}"
        self.world.executes(self.host, domain)
        self._event(domain.name, None)

    async def states(self):
        return {uuid: each.described() for uuid, each in self.domains.items()}

    async def enter(self, uuid, state):
        """The guest sleeps or crashes, or a user pauses it."""
        self._idle(uuid).state = state
        self.changes += 1

    async def wake(self, uuid):
        if self._find(uuid).state == ASLEEP:
            await self.enter(uuid, None)

    async def resume(self, uuid):
        if (domain := self._find(uuid)).state in states.RESUMABLE:
            await self.enter(uuid, None)
            self.world.resumed(self.host, domain)

    async def copies(self, names):
        return {uuid: self.domains[uuid].copy() for uuid in names if uuid in self.domains}

    async def define(self, xml):
        uuid = parse(xml).uuid
        self.domains.setdefault(uuid, Machine(uuid)).stored = (
            xml.replace('"', "'").replace(" />", "/>").replace(ALIAS, "")
        )
        self.changes += 1

    async def set_autostart(self, uuid, is_on):
        if self._find(uuid).stored is None:
            raise ClusterError("libvirt reports: cannot set autostart for transient domain")
        self.domains[uuid].autostart, self.changes = is_on, self.changes + 1

    async def undefine(self, uuid, seen):
        if self._find(uuid).copy() != seen:
            raise ClusterError("it has just been changed")
        self.domains[uuid].stored, self.domains[uuid].autostart = None, False
        self.changes += 1
        if not self.domains[uuid].live:
            del self.domains[uuid]

    async def define_snapshots(self, uuid, packed):
        domain, wanted = self._find(uuid), definition.unpack(packed)
        if not self.host.takes_snapshots:
            raise ClusterError("libvirt reports: unsupported configuration")
        domain.snapshots, domain.checkpoints = (
            wanted.snapshots | domain.snapshots,
            wanted.checkpoints | domain.checkpoints,
        )
        self.changes += 1

    async def forget_snapshots(self, uuid, packed):
        for name in definition.unpack(packed).snapshots:
            self._find(uuid).snapshots.pop(name, None)

    async def change(self, uuid, kind):
        """Edits the stored definition, or makes a snapshot or a checkpoint. Each leaves a tag, which must not get
        lost."""
        domain, tag = self._find(uuid), f"<{kind}{self.world.scheduler.steps}/>"
        if domain.stored is None or (kind != "edit" and domain.live and (domain.has_job or domain.qemu != "running")):
            raise ClusterError("the domain is transient, or has a job")
        if kind == "edit":
            domain.stored = domain.stored.replace("<devices>", f"{tag}<devices>")
        else:
            getattr(domain, f"{kind}s")[tag] = tag
        self.world.edit_tags[tag], self.changes = uuid, self.changes + 1
        self.world.note(f"{uuid} gets {tag} on host {self.host.node}")

    async def eject(self, uuid):
        domain = self._idle(uuid)
        domain.live, domain.stored = (xml and xml.replace(CD, "") for xml in (domain.live, domain.stored))
        self.changes += 1

    async def plug(self, uuid, device=PLUGGED, persists=False):
        """Attaches a device to the running guest."""
        domain = self._idle(uuid)
        domain.live = domain.live.replace(device, "").replace("</devices>", f"{device}{ALIAS}</devices>")
        if persists:
            domain.stored = domain.stored.replace("</devices>", f"{device}</devices>")
        if _is_tied(device):
            self.world.owners[uuid] = self.host.node
        self.changes += 1

    async def back_up(self, uuid):
        """Begins a backup, whose scratch file has the disk as its backing file."""
        domain = self._idle(uuid)
        domain.backups, domain.has_job = (f"{self.world.images[uuid]}-{self.world.scheduler.steps}",), True
        self.world.scratch.setdefault(uuid, set()).update(domain.backups)
        self.changes += 1

    async def end_backup(self, uuid):
        if (domain := self._find(uuid)).backups:
            self.world.scratch[uuid] -= {*domain.backups}
            domain.backups, domain.has_job, self.changes = (), False, self.changes + 1

    def pause_for_io(self):
        for domain in (each for each in self.domains.values() if each.qemu == "running"):
            domain.has_io_error, self.changes = True, self.changes + 1

    async def retry_io(self, uuid):
        domain = self._find(uuid)
        had_error, domain.has_io_error = domain.has_io_error, domain.has_io_error and self.world.is_full
        self.changes += 1
        return "there is no space for its disk vda" if had_error else ""

    async def start(self, uuid):
        domain = self._find(uuid)
        await self._launch(domain, domain.stored, "running")
        self._execute(domain)

    async def stop(self, uuid, force=True):
        if self._find(uuid).qemu != "running":
            raise ClusterError("the domain does not run")
        domain = self.domains[uuid]
        # Only a guest that runs notices its power button, and a migration blocks that call.
        if force or not (domain.state or domain.has_io_error or domain.sent is not None):
            self._end(domain, End.STOPPED)

    def _idle(self, uuid):
        domain = self._find(uuid)
        if domain.qemu != "running" or domain.has_job or domain.is_halted:
            raise ClusterError("the domain does not run, or has a job")
        return domain

    async def migrate(self, uuid, target, persists=True, undefines=False):
        """The destination resumes the guest. If the source dies after it has paused, the guest is lost or moves. The
        migration of a sleeping guest never ends by itself."""
        domain, other = self._idle(uuid), target.libvirt
        if domain.snapshots:
            raise ClusterError("libvirt reports: cannot migrate domain with snapshots")
        if _is_tied(domain.live):
            raise ClusterError("libvirt reports: migration without shared storage, or with a device of the host")
        domain.has_job, domain.sent, domain.is_aborted, run = True, 0, False, domain.run
        xml = domain.live.replace(BRIDGE.format(self.host.node), LAN)
        try:
            if other is None or not (target.has_network and self.host.has_network):
                raise ClusterError("the destination cannot be reached")
            await other.process.call(other.receive, domain, xml, run, self, self.process, persists)
        finally:
            if domain.run == run and self.process.is_alive:
                domain.has_job, domain.sent = False, None
                if domain.qemu == "paused":
                    if undefines:
                        self.world.excuse_edits(domain)
                        domain.stored = None
                    self._end(domain, End.MIGRATED)

    async def migrated_bytes(self, uuid):
        return self._find(uuid).sent

    async def abort_migration(self, uuid):
        """The last step of a migration wakes a guest that sleeps."""
        if (domain := self.domains.get(uuid)) and domain.sent is not None:
            domain.is_aborted, domain.state = True, None if domain.state == ASLEEP else domain.state

    async def receive(self, source, xml, run, sender, daemon, persists):
        await self._hook("migrate", xml)
        domain = self.domains.setdefault(source.name, Machine(source.name))
        await self._launch(domain, xml, "paused")
        own, stored = domain.run, source.stored
        source.sent = 1 if source.run == run else source.sent
        await asyncio.sleep(self.world.rng.choice((0.2, 3, 20)))
        while source.run == run and daemon.is_alive and not source.is_aborted:
            if source.name in self.world.never_converge:
                source.sent += 1
            elif source.state != ASLEEP and self.host.node not in self.world.deaf_hosts:
                break
            await asyncio.sleep(1)
        await self.host.wait_usable()
        is_whole = daemon.is_alive and source.run == run and source.qemu == "running" and domain.qemu == "paused"
        is_whole = is_whole and not (source.is_halted or domain.is_halted or source.is_aborted)
        if not (is_whole and sender.host.has_network and self.host.has_network and domain.lock == self.host.failures):
            if domain.run == own:
                self._end(domain, End.FAILED)
            raise ClusterError("the migration has failed")
        source.qemu, source.lock = "paused", -1
        domain.stored = stored if persists else domain.stored
        self._execute(domain)

    async def begin_copy(self, uuid, image):
        domain = self._idle(uuid)
        domain.live = domain.live.replace("</disk>", f"<mirror><source file='{image}'/></mirror></disk>", 1)
        self.changes += 1

    async def switch_image(self, uuid, image):
        """This is a snapshot, a merge or the end of a copy. The name of an overlay begins with that of its disk."""
        await self.host.wait_usable()
        domain = self._idle(uuid)
        if domain.lock != self.host.failures:
            raise ClusterError("QEMU gets errors")
        old, self.world.images[uuid] = self.world.images[uuid], image
        domain.live, domain.stored = (
            xml and xml.replace(f"'{old}'", f"'{image}'") for xml in (domain.live, domain.stored)
        )
        domain.live = domain.live.replace(f"<mirror><source file='{image}'/></mirror>", "")
        self.changes += 1
        if old.endswith(".overlay") and image == old.removesuffix(".overlay"):  # A merge removes the overlay.
            self.world.written.pop(old, None)
        self.world.note_write(self.host, uuid)
        self.world.note(f"{uuid} writes to {image}")


class Hypervisor:
    """Implements the client of the service."""

    def __init__(self, host, changed):
        self._host, self._changed = host, changed
        self.findings, self.hook, self.migrations = (), self, self

    def settle(self, *, is_needed):
        self._host.libvirt.needs_hook = is_needed

    def stamp(self):
        return self._host.libvirt.changes

    async def _call(self, name, *arguments):
        libvirt = self._host.libvirt
        await asyncio.sleep(self._host.world.latency())
        with effects.watched(f"libvirt gets {name}" if name not in LOOKS else ""):
            found = await libvirt.process.call(getattr(libvirt, name), *arguments)
        await asyncio.sleep(self._host.world.latency())
        return found

    async def domains(self):
        self._host.libvirt.listener = self._changed
        return await self._call("states")

    async def check_hook(self):
        pass

    def last_run(self, name):
        return parse(xml) if (xml := self._host.libvirt.last.get(name)) else None

    def forget_last_run(self, name):
        self._host.libvirt.last.pop(name, None)

    def prune_last_runs(self, kept):
        libvirt = self._host.libvirt
        libvirt.last = {name: xml for name, xml in libvirt.last.items() if name in kept or not xml}

    def is_defined(self, name):
        return name in self._host.libvirt.domains and self._host.libvirt.domains[name].stored is not None

    async def copies(self, names):
        return await self._call("copies", names)

    async def datastores(self, names, places):
        domains = self._host.libvirt.domains
        await self._host.libvirt.process.call(self._host.libvirt.states)
        disks = {uuid: parse(it.live or it.stored).disks.values() for uuid, it in domains.items() if uuid in names}
        return {
            uuid: tuple(places[at] for at in places if any(is_below(it, at) for it in disks[uuid])) for uuid in disks
        }

    async def lacks(self, definitions):
        await self._call("states")
        lacks_secret = not self._host.has_secret
        return {
            it.uuid: (["its secret key is missing"] if SECRET in it.xml and lacks_secret else [], "")
            for it in definitions
        }

    async def command_error(self, xml):
        libvirt = self._host.libvirt
        return await libvirt.process.call(libvirt.command_error, xml)

    async def migration_obstacles(self, running):
        return {each.uuid: "" for each in running}

    async def reach(self, uri):
        pass

    async def define_snapshots(self, uuid, packed):
        await self._call("define_snapshots", uuid, packed)

    async def forget_snapshots(self, uuid, packed):
        await self._call("forget_snapshots", uuid, packed)

    async def retry_io(self, uuid):
        return await self._call("retry_io", uuid)

    async def define(self, xml):
        await self._call("define", xml)

    async def set_autostart(self, uuid, *, is_on):
        await self._call("set_autostart", uuid, is_on)

    async def undefine(self, uuid, seen):
        await self._call("undefine", uuid, seen)

    async def start(self, uuid, *, from_disk, skips_failing_media):
        await self._call("start", uuid)

    async def resume(self, uuid):
        await self._call("resume", uuid)

    async def _wake(self, uuid):
        if (domain := self._host.libvirt.domains.get(uuid)) and domain.state == ASLEEP:
            await self._call("wake", uuid)

    async def stop(self, uuid, *, force):
        if not force:
            await self._wake(uuid)
        await self._call("stop", uuid, force)

    async def migrate(self, uuid, target, seconds):
        await self._wake(uuid)
        libvirt = self._host.libvirt
        limit = asyncio.get_running_loop().call_later(
            seconds, lambda: libvirt.process.spawn(libvirt.abort_migration(uuid))
        )
        try:
            await self._call("migrate", uuid, self._host.world.hosts[target.node])
        except ClusterError:
            limit.cancel()
            raise
        limit.cancel()

    async def migrated_bytes(self, uuid):
        return await self._host.libvirt.process.call(self._host.libvirt.migrated_bytes, uuid)

    async def abort_migration(self, uuid):
        effects.note_failure()
        with suppress(ClusterError):
            await self._call("abort_migration", uuid)

    async def snapshot(self, uuid, overlays):
        await self._call("switch_image", uuid, overlays["vda"])

    async def merge(self, uuid, target, overlay):
        await self._call("switch_image", uuid, overlay.removesuffix(".overlay"))
