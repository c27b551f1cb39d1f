"""Moves the files of protected guests, in the service of their host.

A move writes its intent into the record, copies the files, and lets the guest switch to them. Whatever has happened by
then, `Move.settle` ends it. After a failure the next service, or the next home of the guest, calls that method too.

MOVE-1  A guest does not run between the switch to its new images and the moment at which its record names them.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, final

from msgspec.structs import replace

from corral import Busy, ClusterError
from corral.guests.adapters.mirrors import Mirrors
from corral.guests.adapters.movefiles import MoveFiles, Plan
from corral.guests.adapters.threads import Threads
from corral.guests.pure import intent
from corral.guests.pure.activities import MOVES, OCCUPIED, Activity
from corral.guests.pure.records import UNFINISHED_MOVE, Guest, MovedFile, MoveOrder, Moving, Stage
from corral.guests.serving.chores import LOOK_S, Chores, catching_bugs
from corral.guests.serving.service import SETTLE_S, Service
from corral.guests.serving.snapshots import PAUSE_S, Work
from corral.snapshots import restoring
from corral.snapshots.definition import Copy, Definition

POLL_S: Final = 0.5
PAUSED_POLL_S: Final = 0.02
REPORT_S: Final = 3
STALL_S: Final = 600  # A block job without progress fails after this time.
ROUNDS: Final = 4  # It also fails when it has copied its disk this number of times, and LAG_MAX more.
LAG_MAX: Final = 64 << 20  # The pause begins when no job has more bytes left.
MOVES_MAX: Final = 4
CLOSE_S: Final = PAUSE_S + SETTLE_S

log = logging.getLogger("corral.guests")


class Tools(NamedTuple):
    """The blocking parts of one move. Each has a thread, so that a datastore that hangs cannot keep a guest paused."""

    id: str
    files: MoveFiles
    for_files: Threads
    mirrors: Mirrors
    for_mirrors: Threads


def real_tools(service: Service, uuid: str) -> Tools:
    work = Work(service, uuid)
    files, mirrors = MoveFiles(work.subject, work.files), Mirrors(service.hypervisor, uuid)
    return Tools(restoring.new_id(), files, work.in_thread, mirrors, Threads(1))


@final
class Move:
    """One move of one guest. `progress` is a sentence about it. Its methods raise ClusterError and OSError."""

    def __init__(self, service: Service, uuid: str, tools: Tools) -> None:
        self._service: Final = service
        self._uuid: Final = uuid
        self._id, self._files, self._for_files, self._mirrors, self._for_mirrors = tools
        self.progress = "its files are being examined"
        self.is_aborted = False

    async def run(self, order: MoveOrder) -> list[str]:
        """Carries out an order. Returns sentences about the files that have moved, and about those that stay."""
        guest = await self._service.record(self._uuid)
        stage = intent.first_stage(guest, self._service.me.node)
        plan = await self._plan(guest, order, runs=stage is Stage.MIRRORING)
        if not plan.files:
            await self._note_datastores(guest.definition)
            return plan.left or [f"the guest {guest.name} has no file to move"]
        moving = Moving(self._id, stage, plan.files)
        await self._service.change(self._uuid, partial(intent.announced, moving=moving, planned=guest))
        try:
            for file in (each for each in plan.files if not each.disk):
                await self._copy(moving, file, order.bandwidth)
            if stage is Stage.COPYING:
                await self._replace_definition(moving, guest.definition)
            else:
                await self._mirror_disks(moving, guest.definition, order.bandwidth)
        except ClusterError, OSError:
            with suppress(ClusterError, OSError):  # `GuestMoves.run` tries again, and reports that.
                await self.settle()
            raise
        verbs = {True: "has moved", False: "stays, and is copied"}
        lines = [f"{each.old_name} {verbs[each.is_written]} to {each.new_name}" for each in plan.files]
        lines += await self.settle() + plan.left
        with suppress(OSError):  # The move has succeeded in any case.
            lines += await self._for_files(self._files.snapshots_left)(plan.files)
        return lines

    async def _note_datastores(self, known: Definition) -> None:
        """Updates the list of datastores in the record. It is outdated if an operator has moved a file by hand, and has
        redirected its path with a link or a bind mount."""
        service = self._service
        found = await service.store.examine(known, service.local.places(), service.records.disks_beside(self._uuid))
        if not found.doubt and found.obstacle == known.obstacle:
            new = replace(known, datastores=found.datastores)
            await service.change(self._uuid, lambda it: replace(it, definition=new) if it.definition == known else it)

    async def destination(self, order: MoveOrder, is_concerned: Callable[[int], bool]) -> str:
        """Returns the destination datastore. Raises ClusterError if a host whose node id `is_concerned` lacks it."""
        service, datastore = self._service, (await self._for_files(self._files.destination)(order))[0].partition("/")[0]
        for host in (*service.peers.hosts.values(), service.me):
            if host.takes_guests and is_concerned(host.node) and datastore not in host.datastores:
                raise ClusterError(
                    f"{service.label(host.node)} has no mount of the datastore {datastore} with the options for "
                    "protected guests; see `corral datastore list`"
                )
        return datastore

    async def _plan(self, guest: Guest, order: MoveOrder, *, runs: bool) -> Plan:
        await self.destination(order, guest.may_use)
        absent, moves_filter = set[str](), False
        if runs:
            await self._for_mirrors(self._mirrors.is_running)()
            absent = await self._for_mirrors(self._mirrors.absent)(guest.definition)
            moves_filter = await self._for_mirrors(self._mirrors.moves_filter)()
        else:
            await self._require_newest(guest.definition)
        others = [each for each in await self._definitions() if each.uuid != guest.uuid]
        return await self._for_files(self._files.plan)(
            guest.definition, order, self._id, others, runs=runs, absent=absent, moves_filter=moves_filter,
            check=self._require_wanted,
        )  # fmt: skip

    async def _require_newest(self, known: Definition) -> None:
        """Raises ClusterError if the files show an unrecorded change, because their copies would hide it (GUEST-4)."""
        if reason := await self._service.store.doubt(known, self._service.records.disks_beside(self._uuid)):
            raise ClusterError(f"{reason} (docs/workloads/high-availability.md)")

    async def _definitions(self) -> list[Definition]:
        return [each.definition for each in (await self._service.store.read()).guests.values()]

    def _require_wanted(self) -> None:
        if self.is_aborted:
            raise ClusterError("the move is aborted, and the guest keeps its files")

    async def _go_on(self, moving: Moving) -> None:
        self._require_wanted()
        await self._for_files(self._files.require_room)(moving)
        intent.require_same(await self._service.record(self._uuid), moving)

    def _report(self, file: MovedFile, done: int, total: int) -> None:
        self.progress = f"{done >> 20:,} of {max(done, total) >> 20:,} MiB of {file.old_name} are copied"

    # --- files that do not change

    async def _copy(self, moving: Moving, file: MovedFile, bandwidth: int) -> None:
        clock, parts, done = self._service.machine.clock, self._files.copy(moving, file), 0
        due = checked = clock()
        try:
            while size := await self._for_files(lambda: next(parts, 0))():
                self._report(file, done := done + size, file.size)
                if bandwidth:
                    due = max(due, clock() - POLL_S) + size / bandwidth
                    await asyncio.sleep(due - clock())
                if clock() >= checked + POLL_S:
                    checked = clock()
                    await self._go_on(moving)
        except ClusterError, OSError:
            await self._for_files(parts.close)()
            raise
        await self._go_on(moving)

    async def _replace_definition(self, moving: Moving, old: Definition) -> None:
        service, new = self._service, await self._for_files(self._files.renamed)(old, moving.files)
        new = await service.store.examine(new, service.local.places(), service.records.disks_beside(self._uuid))
        if new.doubt or (new.obstacle and not old.obstacle):
            raise ClusterError(f"it could not start after the move, because {new.obstacle}")
        await self._for_files(self._files.verify)(moving.files)
        await self._require_newest(old)
        await service.change(self._uuid, partial(intent.copied, moving=moving, old=old, new=new))

    # --- the disks of a running guest

    async def _mirror_disks(self, moving: Moving, known: Definition, bandwidth: int) -> None:
        """Copies the disks one after the other, so that the limit holds for all together, and switches to them."""
        service, disks = self._service, [each for each in moving.files if each.disk]
        for file in disks:
            thin = await self._for_files(self._files.create_empty)(moving, file, known)
            try:
                await self._go_on(moving)
                await self._for_mirrors(self._mirrors.begin)(file, bandwidth)
                await self._wait_for_job(moving, file)
            finally:
                if thin:
                    await self._for_files(thin.close)()
            await self._for_mirrors(self._mirrors.lift_limit)(file)
        await service.settled(self._uuid, intent.has_recorded_jobs)
        await self._for_files(self._files.complete)(disks, (await service.record(self._uuid)).definition)
        await self._for_files(self._files.verify)(moving.files)
        for file in disks:
            await self._wait_for_job(moving, file)
        self.progress = "it switches to its new images"
        resumes = await self._for_mirrors(self._mirrors.is_running)()
        await service.change(self._uuid, partial(intent.switching, moving=moving, me=service.me.node, resumes=resumes))
        await self._switch(disks, pauses=resumes)

    async def _wait_for_job(self, moving: Moving, file: MovedFile) -> None:
        clock, copied, since, limit = self._service.machine.clock, -1, 0.0, math.inf
        while True:
            await self._go_on(moving)
            done, left, is_ready = await self._for_mirrors(self._mirrors.progress)(file)
            if is_ready and left <= LAG_MAX:
                return
            self._report(file, done, done + left)
            if done != copied:
                copied, since = done, clock()
            if left > 1 and limit == math.inf:  # libvirt reports 1 until QEMU knows the size, which may include holes.
                limit = done + ROUNDS * max(left, file.size) + LAG_MAX
            if clock() > since + STALL_S:
                raise ClusterError(f"the copy of its disk {file.disk} has stood still for {STALL_S} s")
            if done > limit:
                raise ClusterError("it writes faster than its disks are copied; raise --bandwidth, or try later")
            await asyncio.sleep(POLL_S)

    async def _switch(self, disks: list[MovedFile], *, pauses: bool) -> None:
        """Pauses the guest and pivots its jobs. After the first pivot, only `settle` may continue it (MOVE-1)."""
        call, mirrors = self._for_mirrors, self._mirrors
        if pauses:
            await call(mirrors.pause)()
        try:
            async with asyncio.timeout(PAUSE_S):
                for file in disks:
                    while (await call(mirrors.progress)(file)).left:  # noqa: ASYNC110
                        await asyncio.sleep(PAUSED_POLL_S)
                await self._for_files(self._files.sync)(disks)
        except TimeoutError:
            if pauses:
                await call(mirrors.resume)()
            raise ClusterError(f"its new images were not complete after a pause of {PAUSE_S} s; try again") from None
        with self._service.activities.claim(self._uuid, Activity.EDIT):
            for file in disks:
                await call(mirrors.pivot)(file)
            await self._for_files(self._files.sync)(disks)

    # --- the end

    async def settle(self) -> list[str]:
        """Ends the move in the record: the guest goes on with the files that it has now, and the others are removed."""
        service, guest = self._service, await self._service.record(self._uuid)
        if intent.jobs_of(guest):
            guest = await self._release()

        def decided(present: Guest) -> Guest:
            if _files_of(present) != _files_of(guest):
                raise ClusterError(intent.CHANGED)
            return intent.decided(present)

        if intent.is_under_way(guest):
            guest = await service.change(self._uuid, decided)
        return await self.clean(guest)

    async def clean(self, guest: Guest) -> list[str]:
        """Removes the files that the record `guest` marks as unused, and then its move. Any host may do that."""
        service, moving = self._service, guest.moving
        if moving is None:
            return []
        await service.store.probe_write()  # A service may have died before it has synced that record (MOVE-2).
        lines = await self._for_files(self._files.clean)(moving, await self._definitions())
        for line in lines:
            log.warning("the guest %r: %r", guest.name, line)
        await service.change(self._uuid, partial(intent.forgotten, moving=moving))
        return lines

    async def _release(self) -> Guest:
        """Ends the block jobs, and continues the guest when its record has the images in use. Returns that record."""
        service, uuid, deadline = self._service, self._uuid, self._service.machine.clock() + SETTLE_S
        while jobs := intent.jobs_of(guest := await service.record(uuid)):
            if guest.home != service.me.node:
                there = service.label(guest.home)
                raise ClusterError(f"it is on {there} now, which ends the move; repeat the command afterwards")
            if await self._for_mirrors(self._mirrors.cancel)(jobs):
                copy = (await service.hypervisor.copies({uuid: guest.name})).get(uuid, Copy(None, None))
                if intent.is_recorded(guest, copy):
                    break
            if service.machine.clock() > deadline:
                raise ClusterError("its record does not name its present disks yet, so it may stay paused")
            service.wake()
            await asyncio.sleep(PAUSED_POLL_S)
        if guest.moving and guest.moving.resumes:
            await service.store.probe_write()
            await self._for_mirrors(self._mirrors.resume)()
        return guest


def _files_of(guest: Guest) -> object:
    return guest.moving, guest.home, guest.definition.disks


class Running(NamedTuple):
    order: MoveOrder
    move: Move
    task: asyncio.Task[list[str] | Exception]


@final
class GuestMoves:
    """The moves of this host. One goes on if its command ends. The methods raise ClusterError and OSError."""

    def __init__(self, service: Service, tools: Callable[[Service, str], Tools] = real_tools) -> None:
        self._service: Final = service
        self._tools: Final = tools
        self._moves: Final[dict[str, Running]] = {}  # Each guest keeps its last move here, for the result.
        self._chores: Final = Chores(service)
        self._is_closed = False

    def _move_of(self, uuid: str) -> Move:
        return Move(self._service, uuid, self._tools(self._service, uuid))

    def _running(self, uuid: str) -> Running | None:
        return found if (found := self._moves.get(uuid)) and not found.task.done() else None

    def begin(self, uuid: str, order: MoveOrder) -> None:
        """Begins a move, unless the same one is under way."""
        activities = self._service.activities
        if (running := self._running(uuid)) and running.order == order:
            return
        activities.require(uuid, Activity.MOVE)
        if self._is_closed:
            raise Busy(OCCUPIED)
        if len(activities.guests(*MOVES)) >= MOVES_MAX:
            raise Busy(f"its host moves {MOVES_MAX} guests already; try again when one has arrived")

        async def run() -> list[str] | Exception:
            try:
                with catching_bugs(uuid):
                    return await move.run(order)
            except (ClusterError, OSError) as error:
                log.warning("the move of the guest %s has failed: %r", uuid, str(error))
                return error
            finally:
                activities.end(uuid, Activity.MOVE)

        move = self._move_of(uuid)
        activities.begin(uuid, Activity.MOVE)
        self._moves[uuid] = Running(order, move, asyncio.create_task(run()))

    async def follow(self, uuid: str) -> str | list[str]:
        """Returns the result of the last move, or after some seconds a sentence about its progress."""
        if (running := self._moves.get(uuid)) is None:
            raise ClusterError("its service has restarted, which ends a move; repeat the command")
        if not (await asyncio.wait([running.task], timeout=REPORT_S))[0]:
            return running.move.progress
        if isinstance(result := running.task.result(), Exception):
            raise result
        return result

    async def abort(self, uuid: str) -> list[str]:
        """Ends a move, and removes its unused files. If that fails for a move that had ended before this request, it
        leaves the files to the operator, because their datastore may be gone for good."""
        if running := self._running(uuid):
            running.move.is_aborted = True
            if not (await asyncio.wait([running.task], timeout=SETTLE_S))[0]:
                raise Busy("the move ends when libvirt and its datastores answer; see `corral health`")
            if not isinstance(result := running.task.result(), Exception):
                return result
        guest = await self._service.change(uuid, intent.started)
        if (moving := guest.moving) is None:
            return ["the move is aborted" if running else "no move is under way"]
        if intent.is_under_way(guest):
            raise Busy("the move was interrupted, and the host of the guest must end it; see `corral health`")
        if running:
            return ["the move has ended, and its host removes the unused files when it can; see `corral health`"]
        with suppress(ClusterError, OSError), catching_bugs(uuid):
            async with asyncio.timeout(SETTLE_S):
                return ["the move has ended", *await self._move_of(uuid).clean(guest)]
        await self._service.change(uuid, partial(intent.forgotten, moving=moving))
        return intent.leftovers(guest)

    async def vacate(self, order: MoveOrder) -> list[str]:
        """Moves the records away from the source of an order. Returns sentences about that, and about the files that
        are left there."""
        service, tools, lines = self._service, self._tools(self._service, ""), []
        if service.datastore == order.source:
            datastore, mountpoint = await self._place_of_records(order, tools)
            try:
                await service.store.move_to(datastore, mountpoint)
            finally:
                await service.peers.notify()
            lines.append(f"the records of the protected guests have moved to the datastore {datastore}")
        return lines + await tools.for_files(tools.files.remains)(order.source)

    async def abandon(self, order: MoveOrder) -> None:
        """Gives up the records of the guests on the lost datastore `order.source`, and switches this service to an
        empty directory of records on `order.to`. The other services follow when they see its announcement."""
        service = self._service
        place = await self._place_of_records(order, self._tools(service, ""))
        await service.abandon_records(order.source, *place)

    async def _place_of_records(self, order: MoveOrder, tools: Tools) -> tuple[str, str]:
        """Returns the name and the mount point of the datastore to which the records should move. Raises ClusterError
        if this host, or any host that takes guests, cannot use that datastore."""
        local, datastore = self._service.local, await Move(self._service, "", tools).destination(order, lambda _: True)
        if reason := local.lack_of(datastore):
            raise ClusterError(f"{self._service.label(self._service.me.node)} cannot keep the records: {reason}")
        return datastore, local.mounts[datastore].path

    async def _settle(self, uuid: str) -> None:
        service = self._service
        if not service.activities.conflict(uuid, Activity.CLEANUP):
            with service.activities.claim(uuid, Activity.CLEANUP), catching_bugs(uuid):
                if (await service.record(uuid)).home == service.me.node:
                    await self._move_of(uuid).settle()

    async def run(self) -> None:
        """Ends the interrupted moves of this host's guests, until it is cancelled."""
        service = self._service
        while True:
            guests = service.records.guests
            wanted = {(UNFINISHED_MOVE, it.uuid) for it in guests.values() if it.moving and it.home == service.me.node}
            for kind, uuid in sorted(wanted):
                self._chores.start(kind, uuid, self._settle, "the move of its disks cannot be ended")
            service.move_findings = self._chores.keep(wanted)
            for uuid in self._moves.keys() - guests.keys() - service.activities.guests(*MOVES):
                del self._moves[uuid]
            await asyncio.sleep(LOOK_S)

    async def close(self) -> None:
        """Aborts all moves, and returns when they have ended, or after CLOSE_S."""
        self._is_closed = True
        for each in self._moves.values():
            each.move.is_aborted = True
        for _ in range(10 * CLOSE_S):
            if self._service.activities.guests(*MOVES):
                await asyncio.sleep(0.1)
