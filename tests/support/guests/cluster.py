"""The parts of `corral.Cluster` that the service uses, and its files, on top of the state of a model host."""

import asyncio
import errno
from math import inf
from posixpath import basename

from msgspec.structs import replace

import corral
from corral.base.ids import MemberId
from corral.base.time import SECOND
from corral.guests.adapters.diskcopies import POSSIBLE_COPY
from corral.guests.adapters.images import last_in_use
from corral.guests.adapters.ledger import Promise
from corral.guests.pure import rules
from corral.guests.pure.records import NAME, ImageList, Records
from corral.snapshots import inventory
from corral.snapshots.definition import Obstacle, first_tie, gravest
from corral.snapshots.inventory import Role
from tests.support.guests import effects

OPTIONS = ("rw", "lost=kill", "grace=50")
LOOK_S = 0.5


def datastore_of(path):
    return path.split("/")[1]


def is_overlay(top, below):
    return basename(top).startswith(basename(below) + ".")


class Port:
    def __init__(self, host, process):
        self.host, self.process = host, process
        self.me = corral.Peer(MemberId(host.node, host.incarnation, 0), host.world.scheduler.steps, 0)
        self.sessions = {}
        self.is_open = True
        self._items = asyncio.Queue()

    @property
    def peers(self):
        return tuple(self.sessions)

    def put(self, item):
        self.process.loop.call_later(0.002, self._items.put_nowait, item)

    async def send(self, data, *, to, wait):
        if to not in self.sessions:
            raise corral.NotMember("the peer has left")
        self.sessions[to].put(corral.PortMessage(data, self.me, True, 0))

    def __aiter__(self):
        return self

    async def __anext__(self):
        if (item := await self._items.get()) is None:
            raise corral.NotMember("corrald has ended")
        return item


class Cluster:
    def __init__(self, host, process):
        self._host, self._world, self._process = host, host.world, process

    async def _answer(self):
        while not self._host.has_corrald:  # noqa: ASYNC110
            await asyncio.sleep(1)
        await asyncio.sleep(0.001)

    async def host(self):
        await self._answer()
        host, now = self._host, self._world.now
        return corral.HostState(host.lease > now, max(0, now - host.contact), self._world.proofs, False)

    async def ask(self, what):
        """The mount of isos uses the same paths as that of data."""
        assert what == "disks"
        await self._answer()
        host, mounts = self._host, (each for each in self._host.mounts() if each.state != "failed")
        waited = 0 if host.silent_since is None else self._world.now - host.silent_since
        return [{"filesystem": each.filesystem, "waited_ns": int(waited * SECOND)} for each in mounts]

    async def mounts(self):
        await self._answer()
        return self._host.mounts()

    async def mount_changes(self):
        """corrald looks at the mounts each LOOK_S, and so can miss a brief state. The looks before a change are
        skipped."""
        last, clock = None, self._process.loop.time
        changed = self._host.mount_changed = asyncio.Event()
        while True:
            changed.clear()
            if last != self._host.mounts():
                yield (last := await self.mounts())
            looked_at = clock()
            await changed.wait()
            await asyncio.sleep(LOOK_S - (clock() - looked_at) % LOOK_S)

    async def members(self):
        await self._answer()
        return self._host.members

    async def changes(self):
        views = asyncio.Queue()
        views.put_nowait(self._host.members)
        self._host.viewer = lambda members: self._process.loop.call_later(0.003, views.put_nowait, members)
        while True:
            yield await views.get()

    async def fences(self):
        await self._answer()
        return tuple(self._world.history[-64:]) if self._host.members.quorate else ()

    async def fence(self, node, reason):
        await asyncio.sleep(1)
        if not self._host.members.active or not self._world.switch_off(self._world.hosts[node], 0):
            raise corral.TimedOut("the fence has failed")

    async def port(self, name):
        await self._answer()
        self._host.port = Port(self._host, self._process)
        return self._host.port

    async def set_status(self, name, data, valid=60):
        await self._answer()
        if valid is not None:
            self._host.status = data and corral.ProgramStatus(data, is_fresh=True)
            return
        await asyncio.sleep(0.2)  # The call of another host can overtake this one.
        if self._host.node in self._world.without_permanent:
            raise corral.ClusterError("the status cannot be set")
        self._world.permanent[name] = data

    async def statuses(self, name):
        await self._answer()
        if name == NAME:
            reached = self._world.quorum if self._host.node in self._world.quorum else {self._host.node}
            return {node: it.status for node, it in self._world.hosts.items() if it.status and node in reached}
        data = self._world.permanent.get(name)
        return {self._host.node: corral.ProgramStatus(data, is_fresh=True)} if data else {}


class Store:
    """A call waits while the mount is paused. One that a failure interrupts may have taken effect."""

    def __init__(self, host):
        self._host, self._world = host, host.world
        self.mountpoint = None

    def use(self, mountpoint, locations):
        self.mountpoint = mountpoint
        is_outdated = mountpoint and len(locations) < len(self._world.abandoned_for)
        assert not is_outdated, f"MOVE-4: host {self._host.node} uses the records that were given up"

    async def begin_on(self, datastore, mountpoint, locations):
        await asyncio.sleep(self._world.latency())
        self._world.records.clear()
        return *locations, locations[-1], datastore

    async def _use(self):
        with effects.watched("", OSError):
            if self.mountpoint is None:
                raise OSError(errno.ENODEV, "it is not mounted")
            await asyncio.sleep(self._world.latency())
            await self._host.wait_usable()

    async def read(self):
        await self._use()
        found = dict(self._world.records)
        await asyncio.sleep(self._world.latency())
        damaged = {uuid: record for uuid, record in found.items() if isinstance(record, str)}
        return Records({uuid: record for uuid, record in found.items() if uuid not in damaged}, damaged)

    async def get(self, uuid):
        await self._use()
        return self._world.records.get(uuid)

    async def replace(self, uuid, old, new):
        await self.probe_write()
        present = self._world.records.get(uuid)
        if not self.is_same(None if isinstance(present, str) else present, old):
            effects.note_failure()
            return False
        self._world.store(self._host, uuid, new and replace(new, version=new.version + 1))
        failures = self._host.failures
        await asyncio.sleep(self._world.latency())
        if failures != self._host.failures:
            effects.note_failure()
            raise OSError(errno.EIO, "the mount has failed")
        return True

    async def decide(self, changed):
        await self.probe_write()
        new = changed(Records({uuid: it for uuid, it in self._world.records.items() if not isinstance(it, str)}, {}))
        self._world.store(self._host, new.uuid, replace(new, version=new.version + 1))
        await asyncio.sleep(self._world.latency())
        return new

    @staticmethod
    def is_same(present, old):
        return present == old

    async def probe_write(self):
        await self._use()
        if self._world.is_full:
            effects.note_failure()
            raise OSError(errno.ENOSPC, "the datastore is full")

    async def examine(self, definition, places, in_use):
        await asyncio.sleep(self._world.slow_images.get(definition.uuid, 0))
        doubt, files = definition.doubt or await self.doubt(definition, in_use), inventory.files(definition.xml)
        datastores = {datastore_of(each.value) for each in files} & {*places.values()}
        shared = {it.value for it in files if datastore_of(it.value) in datastores and it.role is not Role.MEDIUM}
        lost = {each.value for each in files}.intersection(definition.on_datastores) - shared
        strayed = (Obstacle.STRAYED.format("disk", each) for each in sorted(lost))
        local = (
            Obstacle.UNSHARED.format(it.label, it.value) for it in files if it.is_written and it.value not in shared
        )
        return replace(
            definition, datastores=tuple(sorted(datastores)), on_datastores=tuple(sorted(shared | lost)),
            obstacle=gravest((doubt, definition.obstacle, first_tie(definition.xml), *strayed, *local)),
        )  # fmt: skip

    async def all_files(self, definition, places):
        return frozenset(each.value for each in inventory.files(definition.xml))

    async def is_successor(self, new, guest, places):
        used, known = new.disks["vda"], guest.definition.disks["vda"]
        is_merged = known.endswith(".overlay") and not self._world.images[guest.uuid].startswith(known)
        added = {*new.disks.values()} - {*guest.definition.disks.values()}
        return is_overlay(used, known) or is_merged or added.issubset(guest.definition.mirrors)

    async def write_image_list(self, node, image_list):
        await self.probe_write()
        self._world.image_lists[node] = image_list

    async def image_list(self, node):
        return self._world.image_lists.get(node, ImageList())

    async def late_overlay(self, guest, seen, mountpoints, in_use):
        world, disk = self._world, guest.definition.disks["vda"]
        since, top = last_in_use(disk, guest, seen), world.images[guest.uuid]
        if world.foreign_overlays.get(guest.uuid, -inf) >= since:
            return "a foreign overlay may have newer data"
        if is_overlay(top, disk):
            return f"the overlay {top} may have newer data"
        if rules.may_have_unknown_copy(guest, seen):
            named = {path for each in world.records.values() if not isinstance(each, str) for path in each.images}
            named.update(path for each in world.image_lists.values() for path in each.unprotected or ())
            for path, (size, at) in sorted(world.written.items()):
                if size == world.size_of(guest.uuid) and at >= since and path not in named | world.locked_images():
                    return POSSIBLE_COPY.format(path, disk)
        return ""

    async def confirmed(self, definition, in_use):
        scratch = self._world.scratch.get(definition.uuid, ())
        backups = tuple(sorted({*definition.backups, *scratch}))
        return replace(definition, obstacle="", backups=backups, on_datastores=())

    async def misplaced(self, definition, places):
        return ""

    async def all_misplaced(self, definitions, places):
        return {}

    async def unmet_needs(self, definitions, active):
        return {}

    async def unshared_media(self, definitions, places):
        return {}

    async def look_suspicious(self, definitions, in_use):
        await asyncio.sleep(sum(self._world.slow_images.get(each.uuid, 0) for each in definitions))
        return set()

    async def refreshed(self, definitions):
        return list(definitions)

    async def doubt(self, definition, in_use):
        await self._use()
        top = self._world.images[definition.uuid]
        used = definition.disks.get("vda", top)
        found = {top} if top != used and top.startswith(used) else set()
        found |= {each for each in self._world.scratch.get(definition.uuid, ()) if each.rpartition("-")[0] == used}
        return "".join(f"the overlay {each} may have newer data" for each in sorted(found - {*definition.backups})[:1])


class Ledger:
    def __init__(self, host):
        self._host = host

    def wake_keeper(self):
        if (keeper := self._host.keeper) is not None:
            self._host.keeper_process.loop.call_later(0.002, keeper.guard)

    def entries(self):
        return dict(self._host.entries)

    def _write(self):
        if not self._host.has_space:
            raise OSError(errno.ENOSPC, "the local disk is full")

    def put(self, uuid, entry):
        self._write()
        self._host.entries.pop(uuid, None)
        if entry is not None:
            self._host.entries[uuid] = entry

    def locations(self, datastore):
        return self._host.locations or (datastore,)

    def set_locations(self, datastore, locations):
        self._write()
        self._host.locations = locations

    def protected(self):
        return self._host.protected

    def set_protected(self, uuids):
        self._write()
        self._host.protected = set(uuids)

    def keep_edit(self, uuid, digest, xml):
        self._write()
        effects.note(f"an edit of {uuid} is kept")
        self._host.edits[uuid, digest] = xml

    def edits(self):
        return sorted(self._host.edits)

    def confirmations(self):
        return self._host.confirmations

    def set_confirmations(self, times):
        self._host.confirmations = dict(times)

    def unhalted_in(self):
        return self._host.unhalted_in

    def set_unhalted_in(self, incarnation):
        self._host.unhalted_in = incarnation

    def promise(self):
        return self._host.promise or Promise(problem="its watchdog is not tested yet")

    def set_promise(self, promise):
        self._host.promise = promise


class Qemus:
    """The world judges each signal."""

    def __init__(self, host):
        self._host, self._world = host, host.world

    def _of(self, name):
        return [each for each in self._host.libvirt.domains.values() if each.name == name and each.qemu]

    def exists(self, name):
        return bool(self._of(name))

    def halt(self, name):
        for domain in self._of(name):
            self._world.check_isolated(self._host)
            domain.is_halted, domain.continued_at = True, None

    def is_halted(self, name):
        return all(each.is_halted for each in self._of(name))

    def resume(self, name):
        for domain in self._of(name):
            domain.is_halted, domain.continued_at = False, None
            if domain.qemu == "running":
                self._world.check_alone(self._host, domain)

    def kill(self, name):
        for domain in (found := self._of(name)):
            self._world.check_killed(self._host, domain)
            self._host.libvirt.crash(domain)
        return bool(found)

    async def with_failed_files(self, names, working, failed):
        await asyncio.sleep(self._world.latency())
        return [each.name for name in names for each in self._of(name) if self._host.has_failed_file(each)]


class Watchdog:
    def __init__(self, host, device, seconds):
        if not host.has_watchdog:
            raise corral.ClusterError("there is no watchdog")
        assert host.resets_at is None or device == host.armed, f"GUEST-6: {host.armed} is armed, and is not fed"
        self._host, self._seconds, host.armed = host, seconds, device
        self.feed()

    def feed(self):
        self._host.resets_at = self._host.world.now + self._seconds

    def disarm(self):
        self._host.resets_at = None
