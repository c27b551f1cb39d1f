"""Guests with two disks that move between two datastores, under the faults of faults.py.

Each image has a number for its content, which rises while its guest runs. The real service takes all decisions, and
only the files and the block jobs are a model.
"""

import asyncio
import errno
import json
import sys
from contextlib import suppress
from contextvars import Context
from functools import partial
from posixpath import basename

import pytest

from corral import ClusterError
from corral.guests.adapters.mirrors import Progress
from corral.guests.adapters.movefiles import Plan
from corral.guests.pure import states
from corral.guests.pure.records import MovedFile, MoveOrder
from corral.guests.serving import chores
from corral.guests.serving.locations import LOCATIONS
from corral.guests.serving.migration import DRAIN_S
from corral.guests.serving.moves import GuestMoves, Tools
from corral.guests.serving.summary import COMPARE_S
from corral.snapshots import editing
from tests.support.guests import effects, faults
from tests.support.guests.cluster import datastore_of
from tests.support.guests.libvirt import USB, parse
from tests.support.guests.world import World

SECOND_DISK = "<disk type='file'><source file='/data/{}-b'/><target dev='vdb'/></disk>"
MIRROR = "<mirror><source file='{}'/></mirror>"
FAULTS = tuple(each for each in faults.FAULTS if each not in (faults.unused_datastore_removed, faults.secret_lost))
ACTIONS = faults.stop_by_command, faults.start_by_command, faults.start_by_hand, faults.migrate_by_hand, faults.drain


class MovingWorld(World):
    """`files` has the content of each path, and `newest` that of each name. `paused` has pairs of a domain and its
    run. `stepped` is called with the host before and after each step of a move."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.files, self.newest, self.makers, self.paused = {}, {}, {}, set()
        self.kinds, self.seen, self.outcomes, self.troubles = FAULTS, set(), [], 0
        self.stepped = lambda host: None

    def play(self, body):
        with faults.silenced(), pytest.MonkeyPatch.context() as patch:
            self.patch(patch)
            return super().play(body)

    def patch(self, patch):
        """The service only logs an unexpected exception, also that of a checker. Here it fails the run."""

        def fail(error):
            raise error

        patch.setattr(chores.log, "exception", lambda *_: self.after(0, partial(fail, sys.exception())))

    def equip(self, host):
        async def run():
            await service.joined.wait()
            await moves.run()

        def tools(_service, uuid):
            files, mirrors = Files(host), Mirrors(host, uuid)
            return Tools(str(self.scheduler.steps), files, files.in_thread, mirrors, mirrors.in_thread)

        service = host.service
        moves = host.requests.moves = GuestMoves(service, tools)
        host.service_process.spawn(run())

    async def add_guest(self, uuid, node, devices="", **rules):
        for name in (uuid, f"{uuid}-b"):
            self.files[f"/data/{name}"] = self.newest[name] = 0
        await super().add_guest(uuid, node, devices=SECOND_DISK.format(uuid) + devices, **rules)

    def executes(self, host, domain):
        self.images[domain.name] = parse(domain.live).disks["vda"]
        super().executes(host, domain)
        self.write(domain)

    def resumed(self, host, domain):
        if (key := (domain, domain.run)) in self.paused:
            self.paused.remove(key)
            domain.state = None
            self.note(f"{domain.name} is resumed")
            if domain.qemu and host.is_usable and domain.lock == host.failures:
                self.write(domain)

    def _tick(self):
        super()._tick()
        for uuid in self.records:
            for host in self.executing(uuid):
                domain = host.libvirt.domains[uuid]
                if (domain, domain.run) not in self.paused and host.is_usable and domain.lock == host.failures:
                    self.write(domain)

    def write(self, domain):
        disks, record = parse(domain.live).disks, self.records.get(domain.name)
        is_recorded = record is None or record.definition.obstacle or record.definition.disks == disks
        assert is_recorded, f"MOVE-1: {domain.name} writes to {disks}, which its record lacks"
        for path in disks.values():
            assert path in self.files, f"MOVE-2: {path} is removed, and its guest needs it"
            assert self.files[path] == self.newest[basename(path)], f"MOVE-1: a guest uses the outdated {path}"
            self.files[path] = self.newest[basename(path)] = self.files[path] + 1

    def store(self, host, uuid, record):
        super().store(host, uuid, record)
        obstacle = record.definition.obstacle if record else ""
        assert "block job" not in obstacle, f"MOVE-3: the protection of {uuid} is suspended"

    def check_settled(self):
        for uuid, record in self.records.items():
            assert record.moving is None, f"MOVE-3: the move of {uuid} has not ended: {record.moving}"
            for domain in self.with_qemu(uuid).values():
                assert (domain, domain.run) not in self.paused, f"MOVE-3: {uuid} stays paused"
                assert "<mirror" not in domain.live, f"MOVE-3: {uuid} keeps a block job"
        used = (path for record in self.records.values() for path in record.definition.disks.values())
        assert self.files == {path: self.newest[basename(path)] for path in used}, f"MOVE-2: {self.files} remain"


class Files:
    """Implements `MoveFiles`."""

    def __init__(self, host):
        self._host, self._world = host, host.world

    def in_thread(self, function):
        async def call(*arguments, **named):
            failures = self._host.failures
            self._world.stepped(self._host)
            await asyncio.sleep(self._world.latency())
            await self._host.wait_usable()
            with effects.watched("", OSError):
                if failures != self._host.failures or self._host.isos != "working":
                    raise OSError(errno.EIO, "the mount has failed")
                result = function(*arguments, **named)
            self._world.stepped(self._host)
            return result

        return call

    def snapshots_left(self, files):
        return []

    def destination(self, order):
        return order.to, f"/{order.to}"

    def plan(self, known, order, unique_id, others, *, runs, **_):
        disks = ((disk, it, f"/{order.to}/{basename(it)}") for disk, it in known.disks.items())
        return Plan(
            tuple(MovedFile(a, b, a, b, 0, 1, True, disk if runs else "") for disk, a, b in disks if a != b), []
        )

    def create_empty(self, moving, file, known=None):
        if file.new in self._world.files or self._world.is_full:
            raise OSError(errno.EEXIST, "the file exists, or the datastore is full")
        self._world.files[file.new], self._world.makers[file.new] = None, moving.id

    def copy(self, moving, file):
        content = self._world.files.get(file.old)
        yield from (1, 1)
        self.create_empty(moving, file)
        self._world.files[file.new] = content

    def verify(self, *_):
        pass

    sync = complete = require_room = verify

    def renamed(self, known, files):
        names = {each.old: each.new for each in files}
        return editing.with_paths(known, lambda path: names.get(path, path))

    def clean(self, moving, guests):
        world = self._world
        for file in moving.files:
            if file.unused == file.old or (file.unused and world.makers.get(file.new) == moving.id):
                world.files.pop(file.unused, None)
                world.note(f"host {self._host.node} removes {file.unused}")
        return []


class Mirrors:
    """Implements `Mirrors`. Its calls run in libvirt, where they go on if the service dies."""

    def __init__(self, host, uuid):
        self._host, self._world, self._uuid = host, host.world, uuid

    def in_thread(self, function):
        async def in_libvirt(*arguments):
            while getattr(self._host.libvirt.domains.get(self._uuid), "is_halted", False):  # noqa: ASYNC110
                await asyncio.sleep(1)
            self._host.libvirt.changes += 1
            return function(*arguments)

        async def call(*arguments):
            self._world.stepped(self._host)
            await asyncio.sleep(self._world.latency())
            with effects.watched(""):
                result = await self._host.libvirt.process.call(in_libvirt, *arguments)
            self._world.stepped(self._host)
            await asyncio.sleep(self._world.latency())
            return result

        return call

    def domain(self, *, runs=True):
        domain = self._host.libvirt.domains.get(self._uuid)
        if domain is None or (runs and domain.qemu != "running"):
            raise ClusterError("the domain does not run")
        return domain

    def absent(self, known):
        return set()

    def moves_filter(self):
        return False

    def begin(self, file, bandwidth):
        domain, target = self.domain(), f"<target dev='{file.disk}'/>"
        if file.new not in self._world.files:
            raise ClusterError("the target is missing")
        domain.live = domain.live.replace(target, MIRROR.format(file.new) + target)

    def progress(self, file):
        if MIRROR.format(file.new) not in self.domain().live or self._world.is_full:
            raise ClusterError("the copy has failed")
        is_ready = self._host.is_usable and self._world.rng.random() < 0.7
        return Progress(int(self._world.now), int(not is_ready), is_ready)

    def lift_limit(self, file):
        self.progress(file)

    def is_running(self):
        if (domain := self.domain()).has_io_error:
            raise ClusterError("it is paused for an error")
        return (domain, domain.run) not in self._world.paused

    def pause(self):
        self._world.paused.add((domain := self.domain(), domain.run))
        domain.state = states.BY_USER
        self._world.note(f"{self._uuid} is paused")

    def resume(self):
        self._world.resumed(self._host, self.domain(runs=False))

    def pivot(self, file):
        self.progress(file)
        if (domain := self.domain()).lock != self._host.failures or not self._host.is_usable:
            raise ClusterError("QEMU cannot flush the new image")
        self._world.files[file.new] = self._world.files[file.old]
        domain.live, domain.stored = (
            xml and xml.replace(MIRROR.format(file.new), "").replace(f"'{file.old}'", f"'{file.new}'")
            for xml in (domain.live, domain.stored)
        )
        self._world.note(f"{self._uuid} has pivoted to {file.new}")

    def cancel(self, jobs):
        before = (domain := self.domain(runs=False)).live
        for path in jobs.values():
            domain.live = domain.live and domain.live.replace(MIRROR.format(path), "")
        return domain.live == before


async def move(world, host, uuid):
    """Moves a guest to the other datastore, as the command does."""
    order = MoveOrder({"data": "isos", "isos": "data"}[datastore_of(world.records[uuid].definition.disks["vdb"])])
    while (await host.request("move", uuid, order=order)).progress:
        order = None


async def abort(world, host, uuid):
    await host.request("abort", uuid)


async def succeeds(world, action, host):
    world.note(f"{action.__name__} on host {host.node}")
    with suppress(ClusterError):
        await action(world, host, "g")
        return True
    return False


async def struck(world, action, steps, others, *, is_off):
    """After this number of steps of an action, a fault or a command strikes, and perhaps another fault."""

    def stepped(host):
        nonlocal steps
        for number in range(rng.choice((1, 1, 2)) if (steps := steps - 1) == 0 else 0):
            if number == 0 and rng.random() < 0.35:
                trouble = succeeds(world, rng.choice((*ACTIONS, *others)), host)
            else:
                trouble = faults.disturb(world, host, rng.choice((0, 0, 0.02, 0.1)))
            troubles.append(Context().run(world.scheduler.kernel.create_task, trouble))  # It is no effect of a request.

    rng, troubles, prelude = world.rng, [], faults.stop_by_command if is_off else faults.start_by_command
    await succeeds(world, prelude, world.hosts[world.records["g"].home or 1])
    await asyncio.sleep(5)
    world.stepped = stepped
    acting = asyncio.create_task(succeeds(world, action, world.hosts[world.records["g"].home or 1]))
    await asyncio.wait([acting], timeout=20)
    steps = 0
    while not all(task.done() for task in (acting, *troubles)):
        await faults.settle(world)
    world.outcomes.append((await asyncio.gather(acting, *troubles))[0])
    world.troubles += len(troubles)
    await faults.settle(world)
    if not world.records["g"].home:
        await asyncio.sleep(DRAIN_S)
    faults.check_end(world, {"g"})
    world.check_settled()


def totals(world):
    """A command that a fault has broken counts as an operation too."""
    return world.scheduler.now, world.troubles, len(world.outcomes), {"successes": sum(world.outcomes)}


async def stormy(world):
    """The pause of a running guest begins after about fifty steps."""
    await world.add_guest("g", 1)
    for is_off in (False, (rng := world.rng).random() < 0.5):
        steps = rng.randint(1, 26) if is_off else rng.randint(rng.choice((1, 48)), 80)
        await struck(world, move, steps, [abort], is_off=is_off)
    return totals(world)


async def no_other_host_unprotects_a_guest_that_switches(world):
    async def stop_and_unprotect():
        world.hosts[1].kill_keeper()
        with pytest.raises(ClusterError, match="being moved"):
            await world.hosts[2].request("unprotect", "g")

    def stepped(host):
        if world.paused and not tried:
            tried.append(world.scheduler.kernel.create_task(stop_and_unprotect()))

    tried, world.stepped = [], stepped
    await world.add_guest("g", 1)
    with pytest.raises(ClusterError, match="has ended"):
        await move(world, world.hosts[1], "g")
    await tried[0]
    await faults.settle(world)
    world.check_settled()


async def a_stop_does_not_continue_a_guest_that_switches(world):
    """The service ends in the pause, and its successor gets the stop before it has ended the move."""

    async def stop():
        host.kill_service()
        with faults.without(world, "has_array"):
            await asyncio.sleep(5)
            await host.service_process.call(host.requests.mover.resume, world.records["g"])
            assert world.paused, "MOVE-1: a guest goes on before its record names its new images"

    def stepped(_):
        if world.paused and not tried:
            tried.append(world.scheduler.kernel.create_task(stop()))

    host, tried, world.stepped = world.hosts[1], [], stepped
    await world.add_guest("g", 1)
    with pytest.raises(ClusterError, match="has ended"):
        await move(world, host, "g")
    await tried[0]
    await faults.settle(world)
    world.check_settled()


async def a_stopped_guest_with_an_unknown_overlay_does_not_move(world):
    await world.add_guest("g", 1)
    await world.hosts[1].request("stop", "g")
    await asyncio.sleep(5)
    world.images["g"] += ".newer"
    with pytest.raises(ClusterError, match="may have newer data"):
        await move(world, world.hosts[1], "g")


async def a_thin_disk_moves_whose_job_reports_its_size_late(world):
    reports = iter([Progress(0, 1, False), Progress(1 << 30, 1 << 40, False)])
    await world.add_guest("g", 1)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Mirrors, "progress", lambda *_: next(reports, Progress(1 << 40, 0, True)))
        await move(world, world.hosts[1], "g")


async def an_abort_leaves_files_to_the_operator_only_if_it_cannot_remove_them(world):
    async def abort_after_failure(state):
        await asyncio.sleep(5)
        world.stepped = lambda _: "/isos/g" in world.files and setattr(host, "isos", "failed")
        assert not await succeeds(world, move, host)
        world.stepped, host.isos = lambda _: None, state
        return (await host.request("abort", "g")).lines

    await world.add_guest("g", (host := world.hosts[1]).node)
    await abort_after_failure("working")
    world.check_settled()
    assert "/isos/g, remove the one" in (await abort_after_failure("failed"))[0]
    assert world.records["g"].moving is None


async def an_abort_of_a_running_move_waits_for_a_failed_datastore(world):
    def stepped(_):
        if "/isos/g" in world.files and not aborts:
            host.isos, world.is_slow = "failed", True
            aborts.append(world.scheduler.kernel.create_task(abort(world, host, "g")))

    await world.add_guest("g", (host := world.hosts[1]).node)
    await asyncio.sleep(5)
    aborts, world.stepped = [], stepped
    await succeeds(world, move, host)
    await aborts[0]
    host.isos, world.is_slow = "working", False
    await faults.settle(world)
    world.check_settled()


async def a_tied_guest_keeps_its_rule_while_it_moves(world):
    """It would count as pinned to the other host when the move takes its home."""

    def stepped(host):
        if world.records["g"].moving and not tried:
            tried.append(world.scheduler.kernel.create_task(world.hosts[2].request("rules", "g", hosts=(2,))))

    tried = []
    await world.add_guest("g", 1, USB, hosts=(1,))
    await world.hosts[1].request("stop", "g")
    await asyncio.sleep(5)
    world.stepped, world.slow_images["g"] = stepped, 1
    await move(world, world.hosts[1], "g")
    await asyncio.gather(*tried, return_exceptions=True)
    await asyncio.sleep(10)
    await world.hosts[1].request("start", "g")
    await asyncio.sleep(10)
    assert world.executing("g") == [world.hosts[1]]


async def a_guest_that_crashes_between_two_pivots_stays_protected(world):
    def stepped(host):
        domain = host.libvirt.domains["g"]
        if domain.qemu and parse(domain.live).disks["vda"] == "/isos/g":
            world.stepped = lambda _: None
            host.libvirt.crash(domain)
            host.kill_service()

    await world.add_guest("g", 1)
    world.stepped = stepped
    assert not await succeeds(world, move, world.hosts[1])
    await faults.settle(world)
    assert world.executing("g"), "MOVE-3"
    world.check_settled()


async def a_host_that_was_off_ignores_the_records_on_a_lun_that_has_returned(world):
    """No other service runs that could announce the new location history."""
    first, second, absent = world.hosts.values()
    await asyncio.sleep(10)
    absent.power_off()
    await first.service_process.call(first.requests.moves.abandon, MoveOrder("isos", "data"))
    await asyncio.sleep(30)
    world.abandoned_for = second.locations
    for host in (first, second):
        host.kill_keeper(restarts=False)
    absent.boot()
    await asyncio.sleep(60)
    assert absent.locations == ("data", "data", "isos")


async def the_cluster_keeps_the_newest_locations_as_soon_as_it_can(world):
    first = world.hosts[1]
    world.without_permanent = {*world.hosts}
    await asyncio.sleep(10)
    await first.service_process.call(first.requests.moves.abandon, MoveOrder("isos", "data"))
    assert first.locations == ("data", "data", "isos")
    world.without_permanent = set()
    for locations in (first.locations, (*first.locations, "isos", "data")):
        first.service.find_records(locations)
        await asyncio.sleep(COMPARE_S + 60)
        assert json.loads(world.permanent[LOCATIONS]) == [*locations]


STORIES = (
    the_cluster_keeps_the_newest_locations_as_soon_as_it_can,
    a_host_that_was_off_ignores_the_records_on_a_lun_that_has_returned,
    a_guest_that_crashes_between_two_pivots_stays_protected,
    a_tied_guest_keeps_its_rule_while_it_moves,
    an_abort_of_a_running_move_waits_for_a_failed_datastore,
    an_abort_leaves_files_to_the_operator_only_if_it_cannot_remove_them,
    no_other_host_unprotects_a_guest_that_switches,
    a_stop_does_not_continue_a_guest_that_switches,
    a_stopped_guest_with_an_unknown_overlay_does_not_move,
    a_thin_disk_moves_whose_job_reports_its_size_late,
)


def run(seed, story=None):
    return MovingWorld(seed, (3, 2)[seed % 2], ("keys", "both", "power")[seed % 3], story).play(stormy)
