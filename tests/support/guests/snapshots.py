"""Snapshots and restores of a guest with two disks, beside moves and under the faults of faults.py.

The real `GuestSnapshots` and `GuestRestores` take all decisions. The classes here stand for the files and the pause.
Both disks have the same content at any moment, so a mix of two moments shows.
"""

import asyncio
import errno
from contextlib import suppress
from posixpath import basename
from unittest import mock

import pytest
from msgspec.structs import replace

from corral import Busy, ClusterError
from corral.guests.adapters import pause, placing
from corral.guests.pure.records import NO_SNAPSHOT, MoveOrder, Schedule
from corral.guests.pure.verbs import RestoreOrder
from corral.guests.serving import restores
from corral.guests.serving import snapshots as guests
from corral.snapshots import aside, definition, restore_notes, restoring, retention, room
from corral.snapshots.draft import Source
from corral.snapshots.manifest import Item, Manifest
from corral.snapshots.restore_phases import Phase, phase_of
from corral.snapshots.restore_plan import Action, Plan, Step
from corral.snapshots.subject import Listing
from tests.support.guests import effects, faults, moves
from tests.support.guests.libvirt import USB, parse
from tests.support.guests.stories import runs_within

# A datastore has room for two states, for the restored files once the others have left or are removed, or for none.
# An exceeded quota has room as with LEFT, but not for the return of the former files.
ROOMS = BOTH, LEFT, EXCEEDED, REMOVED, NONE = "both", "left", "exceeded", "removed", "none"
OF_RESTORING = (
    "make_clones", "commit", "progress", "complete", "forget", "withdraw", "turn_back", "begin", "conclude", "mix",
    "announce", "leave", "discard", "patiently", "about_safety", "require_whole", "require_fit",
)  # fmt: skip


class SnapshotWorld(moves.MovingWorld):
    """`snapshots` has each manifest by its name, with the content of an item as its size. `restore` is the note of a
    restore, with the contents as its inodes. `holder` has the lock. `notes` has the hosts that have paused the guest,
    each with its boot.

    `aside` has the files that have left their places, and `outcome` the result of the last restore as `list` shows it.
    `states` has the content before and after the last restore that has begun. `may_lose` is set from an order to
    discard until the guest has one state again."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.snapshots, self.restore, self.holder, self.notes = {}, None, None, set()
        self.room, self.aside, self.outcome, self.states, self.may_lose = BOTH, {}, "", None, False

    def equip(self, host):
        async def run(service, requests):
            await service.joined.wait()
            await requests.snapshots.run(requests.restores.finish)

        super().equip(host)
        host.service_process.spawn(run(host.service, host.requests))

    @property
    def caller(self):
        return next(it for it in self.hosts.values() if it.service_process.loop is asyncio.get_running_loop())

    def write(self, domain):
        contents = {self.files.get(path) for path in parse(domain.live).disks.values()}
        assert len(contents) == 1, f"SNAP-2: {domain.name} runs on disks of the moments {contents}"
        assert not getattr(self.records.get("g"), "captured_at", 0), "REPL-4: a running guest counts as unchanged"
        self.check_outcome()
        super().write(domain)

    def check_outcome(self):
        """The guest has the state that `list` names, and a snapshot has the former one unless that was given up."""
        if self.states is not None:
            (before, after, name), self.states = self.states, None
            contents = {self.files.get(path) for path in self.records["g"].definition.disks.values()}
            assert contents == {after if self.outcome == "done" else before}, f"SNAP-2: {self.outcome}, but {contents}"
            if self.outcome == "done" and not self.may_lose:
                kept = {each.size for each in self.snapshots[name].items} if name in self.snapshots else None
                assert kept == {before}, "SNAP-2: no snapshot has the former state"
        assert not self.aside, "SNAP-2: files have left, and have not returned"
        self.may_lose = False

    def check_settled(self):
        assert not self.records["g"].restoring, "SNAP-2: a restore has not ended"
        self.check_outcome()
        for domain in self.with_qemu("g").values():
            assert (domain, domain.run) not in self.paused, "SNAP-5: the guest stays paused"
        used = self.records["g"].definition.disks.values()
        self.files = {path: self.files[path] for path in used}  # A restore leaves the images of a later move alone.
        super().check_settled()

    def patch(self, patch):
        def unfinished():
            return {"g"} if (self.caller, self.caller.boots) in self.notes else set()

        super().patch(patch)
        patch.setattr(guests, "Subject", lambda _key, mounts: Subject(self.caller, mounts))
        patch.setattr(guests.guestfiles, "GuestFiles", lambda subject, _: GuestFiles(subject))
        patch.setattr(restores, "Subject", guests.Subject)
        patch.setattr(restores, "Placing", lambda files: files)
        patch.setattr(guests, "Draft", Draft)
        patch.setattr(guests, "Pause", lambda _hypervisor, uuid: Pause(self.caller, uuid))
        patch.setattr(guests, "Threads", lambda _: _thread_of(self.caller))
        patch.setattr(pause, "unfinished", unfinished)
        patch.setattr(restoring, "new_id", lambda: f"20270101-000000-{self.scheduler.steps}")
        patch.setattr(aside, "describe", Subject.describe)
        for name in OF_RESTORING:
            for module in (each for each in (restoring, restore_notes, room) if hasattr(each, name)):
                patch.setattr(module, name, getattr(Subject, name))


def _thread_of(host):
    """A function of the files may be a generator, and the host may then fail at each of its yields."""

    def in_thread(function):
        async def call(*arguments, **named):
            if function == getattr(owner, "unlock", None):
                return function()
            if not hasattr(result := await files.in_thread(function)(*arguments, **named), "send"):
                return result
            while await files.in_thread(next)(result, False):  # noqa: ASYNC110
                await asyncio.sleep(0.6)
            return None

        owner, files = getattr(function, "__self__", None), moves.Files(host)
        return owner.mirrors.in_thread(function) if isinstance(owner, Pause) else call

    return in_thread


class Subject:
    """Implements `Subject`, and the functions of a restore. A lock ends with its process, mount or membership."""

    def __init__(self, host, mounts):
        self.world, self.mounts, self._host, self._life = host.world, mounts, host, None

    def _is_holder(self):
        host = self._host
        is_alive = self._life == (host.service, host.failures) and host.service is not None
        return is_alive and (host.node in self.world.members or host.restarts_until)

    def lock(self, datastores=(), seconds=0):
        if self.world.holder not in (None, self) and self.world.holder._is_holder():
            raise Busy("another host has the lock")
        self.world.holder, self._life = self, (self._host.service, self._host.failures)

    def unlock(self):
        self._life = None

    def mountpoint(self, datastore):
        if datastore not in self.mounts:
            raise ClusterError("the datastore is not mounted")

    def _require_lock(self):
        if not self._is_holder():
            raise OSError("a mount bars a program that has lost its lock")

    def original(self, path):
        if path not in self.world.files:
            raise FileNotFoundError(path)
        return mock.Mock(lstat=lambda: mock.Mock(st_size=self.world.files[path], st_mtime_ns=0, st_ctime=0))

    def listing(self):
        return Listing([*self.world.snapshots.values()], {})

    def prune(self, rule, newest, schedule):
        self._require_lock()
        for each in retention.expired(self.listing().snapshots, rule, newest, schedule):
            del self.world.snapshots[each.name]
            effects.note("a snapshot is deleted")

    def find(self, name):
        if name not in self.world.snapshots:
            raise ClusterError("it has no such snapshot")
        return self.world.snapshots[name]

    def begin(self, manifest, restore_id):
        self._require_lock()
        world = self.world
        if not world.records["g"].restoring.is_replacing:
            before = world.files[world.records["g"].definition.disks["vda"]]
        else:
            before = None
        world.outcome, world.states = "begun", (before, manifest.items[0].size, restoring.safety_name(restore_id))

    def conclude(self, *, is_done):
        self._require_lock()
        if self.world.outcome == "begun":
            self.world.outcome = "done" if is_done else "undone"

    def make_clones(self, manifest, places, restore_id, *, definition, backing):
        self._require_lock()
        world, plain = self.world, restore_notes.Restore(restore_id, manifest.name, (), tuple(places))
        world.restore = replace(world.restore or plain, definition=definition)
        yield True
        self._require_lock()
        have_gone = world.files.keys().isdisjoint(places)
        if world.room != BOTH and not (have_gone and world.room in (LEFT, EXCEEDED, "" if world.aside else REMOVED)):
            raise OSError(errno.ENOSPC, "No space left on device")

    def commit(self, _inodes, vacant=()):
        world, note = self.world, self.pending()
        if isinstance(note, restore_notes.Exchange):
            assert world.files.keys().isdisjoint(note.paths), "SNAP-9: a file is replaced, and has not left"
        else:
            assert {*note.paths} <= {*world.files, *vacant}, "SNAP-3: a new file there would be lost"
        world.restore = replace(note, inodes=tuple(each.size for each in self.find(note.snapshot).items))

    def describe(self, sources, name, title, consistency, known):
        items = tuple(Item(each.path, each.datastore, None, self.world.files[each.path], 0) for each in sources)
        now = self._host.service.machine.time_of_day()
        return Manifest(name, "", name, title, "", now, consistency, False, items, {}, known)

    def announce(self, manifest, places, restore_id, former, **fields):
        self._require_lock()
        fields |= {"former": former, "source": manifest.id, "places": places}
        self.world.restore = restore_notes.Exchange(restore_id, manifest.name, (), tuple(places), **fields)

    def _take(self, paths):
        for path in (each for each in paths if each in self.world.files):
            self._require_lock()
            intent = self.world.records["g"].restoring
            assert getattr(intent, "is_replacing", False), "SNAP-2: a file leaves, and the record denies it"
            self.world.note(f"host {self._host.node} takes {path} away")
            yield path, self.world.files.pop(path)

    def leave(self, _check):
        note = self.pending()
        for path, content in self._take(note.paths):
            self.world.aside[path] = content
            yield True
        self._require_lock()
        self.world.snapshots[note.former.name] = note.former

    def discard(self, paths, _places):
        assert self.world.may_lose, "SNAP-2: a file is discarded without an order"
        yield from self._take(paths)

    def withdraw(self, *, displaces=False):
        if isinstance(note := self.pending(), restore_notes.Exchange) and note.inodes is None:
            self.world.snapshots.pop(note.former.name, None)
            for path in [*self.world.aside]:
                self._require_lock()
                if self.world.room == EXCEEDED:
                    raise ClusterError("the former files cannot return")
                self.world.files[path] = self.world.aside.pop(path)
                yield True

    def turn_back(self, check, *, displaces):
        note = self.pending()
        if self.world.room == EXCEEDED and self.world.aside:
            manifest = self.find(note.source)
            yield from self.leave(check)
            yield from self.make_clones(manifest, note.places, note.id, definition=note.definition, backing={})
            self.commit(None)
        else:
            yield from self.withdraw()

    def patiently(self, _paths, action):
        return action()

    def about_safety(self, restore_id):
        return []

    def mix(self):
        self._require_lock()

    def require_whole(self, *_):
        pass

    require_fit = require_whole

    def pending(self):
        self._require_lock()
        return self.world.restore

    def progress(self):
        if (note := self.pending()) is None:
            return restore_notes.Progress(Phase.NONE)
        files, has_left = self.world.files, bool(self.world.aside)
        clones = note.inodes and {files.get(path) == it for path, it in zip(note.paths, note.inodes, strict=True)}
        return restore_notes.Progress(phase_of(clones, has_left=has_left, results=set()), note)

    def complete(self, *, displaces):
        world, note = self.world, self.pending()
        world.aside = {}
        for path, content in zip(note.paths, note.inodes, strict=True):
            self._require_lock()
            assert not world.executing("g"), "SNAP-2: a disk of a running guest is replaced"
            world.files[path] = world.newest[basename(path)] = content
            world.note(f"host {self._host.node} restores {path}")
            yield True

    def forget(self):
        yield from self.withdraw()
        self._require_lock()
        self.world.restore = None


class GuestFiles:
    """Implements `GuestFiles` and `Placing`."""

    def __init__(self, subject):
        self._world = subject.world

    def sources(self, known, *, skips_missing=False):
        paths = (each for each in known.disks.values() if each in self._world.files or not skips_missing)
        return [Source(path, path.split("/")[1]) for path in paths]

    def tpm_sources(self, known):
        return []

    def plan(self, manifest, *_, **__):
        actions = {it.path: Action.REPLACE if it.path in self._world.files else Action.CREATE for it in manifest.items}
        return Plan(manifest.name, tuple(Step(path, action, None, path, path) for path, action in actions.items()))

    def require_unlocked(self, paths):
        pass

    def rewind_kept(self, new, restored, others):
        pass

    def used_by(self, others):
        """Each further guest counts as a user of the second disk."""
        return {"/data/g-b" for _ in others}

    def second_guest(self, manifest, name, uuid):
        """The model has one guest, so this only leads to a refusal."""
        return replace(manifest, definition=replace(manifest.definition, name=name, uuid=uuid)), {}

    def restored(self, manifest, *_):
        return definition.parse(manifest.definition.xml)


class Draft:
    def __init__(self, subject, sources, name, rule, series, schedule):
        self._world, self.time, self._items = subject.world, subject.world.caller.service.machine.time_of_day(), []
        self.name, self._is_automatic = name or str(self.time), bool(rule)
        self._series = (series or retention.series_of(rule)) if rule else ""

    def prepare(self, *_):
        pass

    close = prepare

    def finish(self, sources):
        for each in sources:
            if each.path not in self._world.files:
                raise FileNotFoundError(each.path)
            self._items.append(Item(each.path, each.datastore, None, self._world.files[each.path], 0))
            yield True

    def commit(self, subject, consistency, known):
        assert len({each.size for each in self._items}) == 1, f"SNAP-5: a snapshot has two moments: {self._items}"
        fields = self.time, consistency, self._is_automatic, tuple(self._items), {}, known
        manifest = Manifest(self.name, "", self.name, subject, "", *fields, series=self._series)
        self._world.snapshots[self.name] = manifest
        effects.note("a snapshot is made")
        return []


class Pause:
    def __init__(self, host, uuid):
        self.mirrors, self._world, self._note = moves.Mirrors(host, uuid), host.world, (host, host.boots)

    def freeze(self):
        if self.mirrors.domain().has_job:
            raise ClusterError("it is migrating")
        return ""

    def begin(self):
        if self.mirrors.is_running():
            self._world.notes.add(self._note)
            self.mirrors.pause()
        self._run = self.mirrors.domain().run
        return parse(self.mirrors.domain().live)

    def check(self):
        if self.mirrors.is_running() or self.mirrors.domain().run != self._run:
            raise ClusterError("it has run meanwhile")

    def end(self):
        if self._note in self._world.notes:
            self.mirrors.resume()
        self.forget()

    def forget(self):
        self._world.notes.discard(self._note)


async def take(world, host, uuid):
    await host.request("take", uuid, snapshot=str(world.scheduler.steps))


async def restore(world, host, uuid):
    await roll_back(host, uuid, _any_snapshot(world))


async def roll_back(host, uuid, snapshot):
    await host.request("rollback", uuid, order=placing.new_order(snapshot))


def _any_snapshot(world):
    """The snapshot before the repetition of a discard may lack a disk."""
    return world.rng.choice(sorted(name for name, each in world.snapshots.items() if each.items[1:]))


async def discard(world, host, uuid):
    order = RestoreOrder(_any_snapshot(world), f"20270101-000000-{world.scheduler.steps}", discards=True)
    plan = (await host.request("preview", uuid, order=order)).plan
    world.may_lose = True
    await host.request("rollback", uuid, order=order, confirmed=plan.replaced)


def _is_reported(world):
    findings = (it for host in world.hosts.values() if host.service for it in host.service.me.findings)
    return any(each.kind == NO_SNAPSHOT and "restore a snapshot again" in each.text for each in findings)


async def discard_and_repeat(world, host, uuid):
    """Only this restore may stay unfinished, and health must then ask for its repetition."""
    try:
        await discard(world, host, uuid)
    finally:
        while world.records[uuid].restoring:
            await asyncio.sleep(5)
            if _is_reported(world):
                world.room = REMOVED if world.room == NONE else world.room
                await moves.succeeds(world, discard, world.hosts[world.rng.choice(sorted(world.hosts))])


async def a_stopped_or_restored_guest_gets_one_more_snapshot_for_its_replica(world):
    async def check_captured():
        await asyncio.sleep(150)
        made, guest = [*world.snapshots.values()], world.records["g"]
        assert guest.captured_at == int(made[-1].time), "REPL-4"
        assert all(world.files[each.path] == each.size for each in made[-1].items), "REPL-4"
        assert sum(bool(each.service and each.service.targets_of(guest)) for each in world.hosts.values()) == 1
        await asyncio.sleep(150)
        assert len(world.snapshots) == len(made)

    await world.add_guest("g", 1)
    await world.hosts[1].request("schedule", "g", force=True, schedule=Schedule(60, {"last": 1}, ("b",)))
    await asyncio.sleep(20)
    await world.hosts[1].request("stop", "g")
    await check_captured()
    await roll_back(world.hosts[1], "g", next(iter(world.snapshots)))
    assert not world.records["g"].captured_at, "REPL-4"
    world.hosts[1].power_off()
    await check_captured()
    await world.hosts[2].request("start", "g")
    await asyncio.sleep(20)


async def _stop_after_a_snapshot(world, **options):
    await world.add_guest("g", 1, **options)
    await world.hosts[1].request("take", "g", snapshot="s")
    await asyncio.sleep(3)
    await world.hosts[1].request("stop", "g")
    await asyncio.sleep(3)


async def another_host_completes_a_restore_that_has_replaced_one_disk(world):
    def stepped(host):
        if len(world.files) == 1 and world.restore.inodes:
            world.stepped = lambda _: None
            world.after(0, host.power_off)

    await _stop_after_a_snapshot(world)
    world.stepped = stepped
    with pytest.raises(ClusterError):
        await restore(world, world.hosts[1], "g")
    await world.hosts[2].request("start", "g")
    await runs_within(world, "g", 120)


async def _restore_and_fail(world, room, is_due, action=restore):
    def stepped(host):
        if is_due():
            world.stepped = lambda _: None
            world.after(0, host.power_off)

    await _stop_after_a_snapshot(world)
    world.room, world.stepped = room, stepped
    with pytest.raises(ClusterError):
        await action(world, world.hosts[1], "g")
    await world.hosts[2].request("start", "g")


async def another_host_returns_the_files_that_have_left(world):
    await _restore_and_fail(world, LEFT, lambda: world.aside)
    await asyncio.sleep(120)
    assert (world.outcome, [*world.snapshots], bool(world.executing("g"))) == ("undone", ["s"], True), "SNAP-2"


async def another_host_goes_on_if_the_files_cannot_return(world):
    await _restore_and_fail(world, EXCEEDED, lambda: world.aside)
    await asyncio.sleep(120)
    assert (world.outcome, len(world.snapshots), bool(world.executing("g"))) == ("done", 2, True), "SNAP-2"


async def an_interrupted_discard_is_reported_and_repeated(world):
    await _restore_and_fail(world, REMOVED, lambda: len(world.files) == 1, discard)
    await asyncio.sleep(120)
    assert (_is_reported(world), bool(world.executing("g"))) == (True, False), "SNAP-2"
    while not await moves.succeeds(world, discard, world.hosts[3]):  # noqa: ASYNC110
        await asyncio.sleep(1)
    await runs_within(world, "g", 60)
    assert world.outcome == "done"


async def a_restore_takes_the_first_way_that_has_room(world):
    host = world.hosts[1]
    await _stop_after_a_snapshot(world)
    world.room = REMOVED
    with pytest.raises(ClusterError, match="give up the present content with --discard"):
        await restore(world, host, "g")
    assert (world.outcome, [*world.snapshots]) == ("undone", ["s"])
    world.check_settled()
    world.room = LEFT
    order = RestoreOrder("s", "20270101-000000-1", discards=True)
    with pytest.raises(ClusterError, match="has appeared since the report"):
        await host.request("rollback", "g", order=order)
    await restore(world, host, "g")
    assert (world.outcome, len(world.snapshots)) == ("done", 2)
    world.check_settled()
    world.room = EXCEEDED
    with mock.patch.object(room, "patiently", side_effect=ClusterError("a program uses its image")):
        await roll_back(host, "g", "s")  # The second attempt succeeds, so the error is not reported.
    assert (world.outcome, len(world.snapshots)) == ("done", 3)


async def the_restore_of_one_disk_ends_no_doubt_about_another(world):
    def doubted(guest):
        return replace(guest, definition=replace(guest.definition, obstacle=definition.Obstacle.UNRECORDED.value))

    await _stop_after_a_snapshot(world)
    world.hosts[1].power_off()
    await asyncio.sleep(60)
    await (host := world.hosts[2]).service_process.call(host.service.change, "g", doubted)
    with pytest.raises(ClusterError, match="without --disk"):
        await host.request("rollback", "g", order=RestoreOrder("s", "20270101-000000-1", disks=("vdb",)))
    assert world.records["g"].obstacle, "GUEST-4"


async def _with_a_sharer(world):
    await _stop_after_a_snapshot(world)
    await world.add_guest("h", 2)
    return RestoreOrder("s", "20270101-000000-1", disks=("vdb",))


async def no_guest_of_a_shared_disk_starts_during_its_restore(world):
    order, (one, two, _) = await _with_a_sharer(world), world.hosts.values()
    with pytest.raises(ClusterError, match="stop all guests of that disk"):
        await one.request("rollback", "g", order=order)
    await two.request("stop", "h")
    await asyncio.sleep(3)
    running = asyncio.create_task(one.request("rollback", "g", order=order))
    while not world.restore:  # noqa: ASYNC110
        await asyncio.sleep(0.1)
    with pytest.raises(ClusterError, match="shares is being restored"):
        await faults.virsh(two, "start", "h")
    await running
    assert not world.records["h"].restoring


async def the_guests_of_a_shared_disk_wait_for_the_repetition_of_its_restore(world):
    def stepped(host):
        if "/data/g-b" not in world.files:
            world.stepped = lambda _: None
            world.after(0, host.power_off)

    order, (one, two, three) = replace(await _with_a_sharer(world), discards=True), world.hosts.values()
    await two.request("stop", "h")
    await asyncio.sleep(3)
    world.room, world.stepped, world.may_lose = REMOVED, stepped, True
    with pytest.raises(ClusterError):
        await one.request("rollback", "g", order=order, confirmed=tuple(world.files))
    await two.request("start", "h")
    await asyncio.sleep(120)
    assert not world.executing("h"), "SNAP-2"
    while not await moves.succeeds(world, discard, three):  # noqa: ASYNC110
        await asyncio.sleep(1)
    await runs_within(world, "h", 60)


async def the_protection_ends_only_during_a_restore_that_is_stuck(world):
    with mock.patch.object(restoring, "turn_back", side_effect=ClusterError("restore a snapshot again")):
        await _restore_and_fail(world, LEFT, lambda: world.aside)
        with pytest.raises(ClusterError, match="being restored"):
            await world.hosts[2].request("unprotect", "g")
        await asyncio.sleep(120)
        with mock.patch.object(Subject, "lock", side_effect=Busy("another host makes its attempt")):
            await asyncio.sleep(20)
            assert _is_reported(world), "SNAP-2"
            assert "has not ended" in " ".join((await world.hosts[2].request("unprotect", "g")).lines)


async def a_restore_that_waits_for_a_second_datastore_is_reported(world):
    def stepped(host):
        if world.aside:
            world.stepped = lambda _: None
            world.after(0, host.power_off)
            for each in world.hosts.values():
                each.isos = "failed"

    world.files["/isos/g-c"] = world.newest["g-c"] = 0
    disk = "<disk type='file'><source file='/isos/g-c'/><target dev='vdc'/></disk>"
    await _stop_after_a_snapshot(world, devices=disk)
    world.stepped = stepped
    with pytest.raises(ClusterError):
        await restore(world, world.hosts[1], "g")
    await asyncio.sleep(60)
    texts = [it.text for it in world.overview().hosts[2].host.findings if it.kind == NO_SNAPSHOT]
    assert [each for each in texts if "datastore isos" in each and "`corral datastore list`" in each], "SNAP-2"
    assert world.shown()["g"].why in texts
    world.hosts[3].isos = "working"
    await asyncio.sleep(30)
    assert not world.shown()["g"].why
    await world.hosts[2].request("start", "g")
    await runs_within(world, "g", 30)


async def a_restore_takes_no_tie_to_another_host(world):
    """The rule changes before the restore, and during it. A guest without a home counts as pinned to any one host."""
    host, other = world.hosts[1], world.hosts[2]
    await _stop_after_a_snapshot(world, devices=USB, hosts=(1,))
    await other.request("rules", "g", hosts=(2,))
    with pytest.raises(ClusterError, match="--hosts"):
        await restore(world, host, "g")
    await other.request("rules", "g", hosts=(1,))
    running = asyncio.create_task(restore(world, host, "g"))
    await asyncio.sleep(1)
    with suppress(ClusterError):
        await other.request("rules", "g", hosts=(2,))
    await running
    await other.request("start", "g")
    await runs_within(world, "g", 60)


async def refused_commands_change_nothing(world):
    async def refused(reason, verb, **fields):
        with pytest.raises(ClusterError, match=reason):
            await world.hosts[1].request(verb, "g", **fields)

    await world.add_guest("g", 1)
    await world.hosts[1].request("take", "g", snapshot="s")
    await refused("stop it first", "rollback", order=placing.new_order("s"))
    await refused("stop it first", "preview", order=(order := RestoreOrder("s", "20270101-000000-1")))
    assert (await world.hosts[1].request("preview", "g", order=order, is_dry=True)).plan.replaced
    assert world.holder is None or not world.holder._is_holder()
    await refused("no such snapshot", "rollback", order=placing.new_order("typo", new="second"))
    await refused("has the name g already", "rollback", order=placing.new_order("s", new="g"))
    await refused("repeat the command", "move")
    await world.hosts[1].request("stop", "g")
    await asyncio.sleep(3)
    await refused("no such snapshot", "rollback", order=placing.new_order("typo"))
    with mock.patch.object(GuestFiles, "require_unlocked", side_effect=ClusterError("a program uses its image")):
        await refused("a program uses", "rollback", order=placing.new_order("s"))
        with mock.patch.object(restoring, "about_safety", return_value=["the snapshot of a newcomer is made"]):
            await refused("its image\nthe snapshot of a newcomer", "rollback", order=placing.new_order("s"))
    running = asyncio.create_task(restore(world, world.hosts[2], "g"))
    await asyncio.sleep(1)
    await refused("being restored", "take")
    await refused("being restored", "move", order=MoveOrder("isos"))
    await running


async def a_snapshot_right_after_a_restore_needs_only_its_turn(world):
    """A host takes the definition, and the schedule makes a snapshot for the replica."""
    await _stop_after_a_snapshot(world)
    await world.hosts[1].request("schedule", "g", force=True, schedule=Schedule(60, {"last": 1}, ("b",)))
    await asyncio.sleep(20)
    await roll_back(world.hosts[1], "g", "s")
    for name in "abcdef":
        while name not in world.snapshots:
            with suppress(Busy):
                await world.hosts[1].request("take", "g", snapshot=name)
            await asyncio.sleep(1)


async def a_guest_whose_files_are_emptied_for_a_point_waits_for_a_restore(world):
    async def forfeit(used=()):
        with mock.patch.object(GuestFiles, "used_by", mock.Mock(return_value={*used}), create=True):
            order = RestoreOrder("", "20270101-000000-1")
            await world.hosts[1].request("forfeit", "g", order=order, paths=(*world.files,))

    await world.add_guest("g", 1)
    await world.hosts[1].request("take", "g", snapshot="s")
    with pytest.raises(ClusterError, match="stop it first"):
        await forfeit()
    await world.hosts[1].request("stop", "g")
    await asyncio.sleep(3)
    with pytest.raises(ClusterError, match="another guest uses"):
        await forfeit(world.files)
    await forfeit()
    with suppress(ClusterError):
        await world.hosts[1].request("start", "g")
    await asyncio.sleep(120)
    assert (_is_reported(world), bool(world.executing("g"))) == (True, False), "SNAP-2"
    while not await moves.succeeds(world, discard, world.hosts[2]):  # noqa: ASYNC110
        await asyncio.sleep(1)
    await runs_within(world, "g", 60)


async def a_tie_prevents_no_snapshot(world):
    await world.add_guest("g", 1)
    await faults.virsh(world.hosts[1], "plug", "g", USB, True)
    await asyncio.sleep(5)
    assert world.records["g"].obstacle
    await take(world, world.hosts[1], "g")
    assert len(world.snapshots) == 1


STORIES = (
    a_guest_whose_files_are_emptied_for_a_point_waits_for_a_restore,
    a_tie_prevents_no_snapshot,
    a_snapshot_right_after_a_restore_needs_only_its_turn,
    a_stopped_or_restored_guest_gets_one_more_snapshot_for_its_replica,
    another_host_completes_a_restore_that_has_replaced_one_disk,
    another_host_returns_the_files_that_have_left,
    another_host_goes_on_if_the_files_cannot_return,
    an_interrupted_discard_is_reported_and_repeated,
    a_restore_takes_the_first_way_that_has_room,
    the_restore_of_one_disk_ends_no_doubt_about_another,
    no_guest_of_a_shared_disk_starts_during_its_restore,
    the_guests_of_a_shared_disk_wait_for_the_repetition_of_its_restore,
    the_protection_ends_only_during_a_restore_that_is_stuck,
    a_restore_that_waits_for_a_second_datastore_is_reported,
    a_restore_takes_no_tie_to_another_host,
    refused_commands_change_nothing,
)


async def stormy(world):
    await world.add_guest("g", 1)
    await moves.succeeds(world, take, world.hosts[1])
    rng, others = world.rng, (take, restore, moves.move, faults.migrate_by_command)
    await moves.struck(world, take, rng.randint(1, 30), others, is_off=rng.random() < 0.3)
    world.room, action = rng.choice((BOTH, LEFT, *ROOMS)), rng.choice((restore, restore, discard_and_repeat))
    await moves.struck(world, action, rng.randint(1, 70 if world.room == BOTH else 110), others, is_off=True)
    world.room = BOTH
    await moves.struck(world, take, 0, (), is_off=False)
    return moves.totals(world)


def run(seed, story=None):
    return SnapshotWorld(seed, (3, 2)[seed % 2], ("keys", "both", "power")[seed % 3], story).play(stormy)


def tell(story, seed):
    return SnapshotWorld(seed, 3, "power", None).play(story)
