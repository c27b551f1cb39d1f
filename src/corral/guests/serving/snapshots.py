"""Makes and schedules the snapshots of protected guests, in the service of one host.

SNAP-5  All disks in the snapshot of a guest have one moment. The guest goes on afterwards, also if its service fails.
REPL-4  An old replica counts as current only if its guest has neither run nor been changed since its snapshot. The
        change of a file by another program is noticed within one period.
"""

import asyncio
import zlib
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any, Final, final

from msgspec.structs import replace

from corral import Busy, ClusterError
from corral.guests.adapters import guestfiles, pause
from corral.guests.adapters.pause import Pause
from corral.guests.adapters.threads import Threads
from corral.guests.pure import intent as moves
from corral.guests.pure import rules
from corral.guests.pure.activities import OCCUPIED, PAUSES, STANDSTILLS, WORKING, Activity
from corral.guests.pure.records import NO_SNAPSHOT, PAUSED, UNRESTORED, Guest, Wanted
from corral.guests.serving.chores import LOOK_S, Chores, catching_bugs
from corral.guests.serving.service import Service
from corral.snapshots import inventory, retention
from corral.snapshots.definition import Definition
from corral.snapshots.draft import Draft, Source
from corral.snapshots.manifest import Consistency
from corral.snapshots.subject import GUEST, Subject

CATCH_UP_S: Final = 1  # The clones catch up for this time with the writes that a freeze causes.
PAUSE_S: Final = 20  # A guest is continued after this time, and its snapshot is discarded.
RETRY_S: Final = 300  # A scheduled snapshot that has failed is tried again after this time at the latest.
LATE_S: Final = 900  # A scheduled snapshot is overdue if it takes longer.
LATE: Final = f"its scheduled snapshot has waited for {LATE_S} s for a datastore or for other snapshots"
STANDS: Final = "it may still be frozen or paused for a snapshot, so check its qemu-guest-agent"
SCHEDULED_MAX: Final = 2  # A host makes this number of scheduled snapshots at a time.
COMPARE_S: Final = 3600  # The files of a stopped guest with a replica are compared this often if it has no schedule.
UNCOMPARED: Final = "it is not known whether its files have changed since its last snapshot"
LATE_COMPARISON: Final = f"{UNCOMPARED}, because their comparison has waited for {LATE_S} s for a datastore"
SHOWN: Final = 3  # The record lists this number of snapshots.
WORKS_MAX: Final = 16  # Further requests are refused, so that those for other commands still get their turns.
CLOSE_S: Final = 2 * pause.AGENT_S + PAUSE_S


def _occasion(guest: Guest) -> object:
    return guest.schedule, guest.captured_at


@final
class Work:
    """One operation on the snapshots of a guest. It has a thread of its own for the files, so that a datastore that
    hangs cannot keep the guest paused, and no late call follows the release of the lock."""

    def __init__(self, service: Service, uuid: str) -> None:
        self.subject: Final = Subject(GUEST + uuid, service.local.working())
        self.in_thread: Final = Threads(1)
        self.files: Final = guestfiles.GuestFiles(self.subject, service.local.places())

    async def sources(self, definition: Definition, *, skips_missing: bool = False) -> list[Source]:
        return await self.in_thread(self.files.sources)(definition, skips_missing=skips_missing)

    def is_unchanged(self, guest: Guest, others: Sequence[Guest], now: float) -> bool:
        """Returns whether the files of a stopped guest are still those of the snapshot of `captured_at`. This blocks.

        A program can set the modification time back, so the change time counts too, unless it lies in the future. That
        of a file which the guest only reads does not count, because libvirt changes it at the start of other guests.
        A disk that one of the `others` writes now counts only after that guest has stopped."""
        found = [each for each in self.subject.listing().snapshots if int(each.time) == guest.captured_at]
        if not found:
            return False
        last = found[-1]
        running = (each.definition.xml for each in others if each.runners)
        busy = {each.value for xml in running for each in inventory.files(xml) if each.is_written}
        shared = {self.files.item_path(it.value) for it in inventory.files(guest.definition.xml) if it.value in busy}
        items = [each for each in last.items if each.path not in shared]
        with suppress(FileNotFoundError):
            paths = {each.path for each in self.files.sources(guest.definition)} - shared
            files = {path: self.subject.original(path).lstat() for path in paths}
            present = {path: (status.st_size, status.st_mtime_ns) for path, status in files.items()}
            return present == {it.path: (it.size, it.mtime_ns) for it in items} and not any(
                last.time < files[it.path].st_ctime <= now for it in items if it.is_written
            )
        return False

    @asynccontextmanager
    async def draft(
        self, guest: Guest, sources: Sequence[Source], name: str, rule: retention.Rule | None, series: str
    ) -> AsyncIterator[Draft]:
        schedule = guest.schedule.keep if guest.schedule else None
        draft = await self.in_thread(Draft)(self.subject, sources, name, rule, series, schedule)
        try:
            await self.in_thread(draft.prepare)(sources)
            yield draft
        finally:
            await self.in_thread(draft.close)()


@final
class GuestSnapshots:
    """The methods for requests return sentences for the operator, and raise ClusterError and OSError."""

    def __init__(self, service: Service) -> None:
        self._service: Final = service
        # Each guest has the time of its next snapshot or comparison, which is valid while its `_occasion` stays.
        self._due: Final[dict[str, tuple[object, float]]] = {}
        self._chores: Final = Chores(service)
        self._scheduled: Final = asyncio.Semaphore(SCHEDULED_MAX)
        self._comparing: Final = asyncio.Semaphore(SCHEDULED_MAX)  # A stopped guest must not delay a running one.
        self._activities: Final = service.activities
        self._is_closed = False

    @asynccontextmanager
    async def work(self, uuid: str) -> AsyncIterator[Work]:
        if len(self._activities.guests(Activity.SNAPSHOT)) >= WORKS_MAX:
            raise Busy(WORKING)
        with self._activities.claim(uuid, Activity.SNAPSHOT):
            work = Work(self._service, uuid)
            try:
                with catching_bugs(uuid):
                    yield work
            finally:
                await work.in_thread(work.subject.unlock)()

    @contextmanager
    def _paused(self, uuid: str, activity: Activity) -> Iterator[None]:
        """Claims a guest during the block, and afterwards while it may still be frozen or paused."""
        with self._activities.claim(uuid, activity):
            try:
                yield
            finally:
                self._activities.note_frozen(pause.unfinished())

    def _runs_here(self, guest: Guest) -> bool:
        return guest.runs_only_on(self._service.me.node)

    # --- creating

    async def create(self, guest: Guest, name: str, rule: retention.Rule | None, series: str = "") -> list[str]:
        if guest.restoring:
            raise ClusterError(guest.restoring.text)
        moves.require_none(guest)
        guestfiles.require_known_disks(guest.definition, is_running=bool(guest.runners))
        if guest.runners and not self._runs_here(guest):
            raise ClusterError("it is starting or migrating; try again when it runs")
        async with self.work(guest.uuid) as work:
            sources = await work.sources(guest.definition)
            await work.in_thread(work.subject.lock)({each.datastore for each in sources})
            if not guest.runners:
                return await self._of_stopped(work, guest, sources, name, rule, series)
            async with work.draft(guest, sources, name, rule, series) as draft:
                consistency, remark = await self._finish_running(work, draft, guest.definition, sources)
                return await self._commit(work, draft, guest, consistency) + remark

    async def _of_stopped(
        self, work: Work, guest: Guest, sources: list[Source], name: str, rule: retention.Rule | None, series: str = ""
    ) -> list[str]:
        async with work.draft(guest, sources, name, rule, series) as draft:
            await work.in_thread(draft.finish)(sources)
            if await self._service.record(guest.uuid) != guest:  # Each start changes the record.
                raise Busy("it was started or changed during the snapshot; try again")
            consistency: Consistency = "crash" if guest.definition.is_saved or guest.end else "off"
            return await self._commit(work, draft, guest, consistency)

    async def _commit(self, work: Work, draft: Draft, guest: Guest, consistency: Consistency) -> list[str]:
        lines = await work.in_thread(draft.commit)(guest.name, consistency, guest.definition)

        def noted(now: Guest) -> Guest:
            made, is_unchanged = (int(draft.time), draft.name), now == guest and not guest.runners
            return replace(now, snapshots=(*now.snapshots, made)[-SHOWN:], captured_at=made[0] if is_unchanged else 0)

        with suppress(ClusterError, OSError):  # The snapshot exists in any case.
            await self._service.change(guest.uuid, noted)
        return lines

    async def _finish_running(
        self, work: Work, draft: Draft, definition: Definition, sources: list[Source]
    ) -> tuple[Consistency, list[str]]:
        """Takes the files in one pause. Returns the consistency, and a sentence if the guest could not be frozen."""
        service, uuid = self._service, definition.uuid
        await service.wait_turn(uuid, Activity.PAUSE, 2 * pause.AGENT_S)  # A thaw waits for a silent agent.
        if self._is_closed:
            raise Busy(OCCUPIED)
        guest, in_thread, was_frozen = Pause(service.hypervisor, uuid), Threads(1), False
        with self._paused(uuid, Activity.PAUSE):
            try:
                reason = await in_thread(guest.freeze)()
                async with asyncio.timeout(PAUSE_S):
                    await work.in_thread(draft.prepare)(sources, CATCH_UP_S)
                    live = await in_thread(guest.begin)()
                    present = await work.sources(definition)
                    is_same = all(each.is_written for each in {*present} ^ {*sources})
                    if not is_same or live.mirrors or not live.disks.items() <= definition.disks.items():
                        raise ClusterError("its disks have just changed; try again")
                    await work.in_thread(draft.finish)(present)
                    await in_thread(guest.check)()
            except TimeoutError:
                raise ClusterError(f"libvirt or a datastore has not answered in {PAUSE_S} s") from None
            finally:
                try:
                    was_frozen = await in_thread(guest.end)()
                except ClusterError as error:
                    reason = f"{error}; the guest may stay frozen or paused meanwhile, which `corral health` reports"
                    self._chores.report(PAUSED, uuid, f"{STANDS}: {error}")
        remarks = [f"the snapshot does not count as frozen: {reason}"] if reason else []
        return "frozen" if was_frozen else "crash", remarks

    async def _release(self, uuid: str) -> None:
        """Resumes and thaws a guest for which that has failed, or whose snapshot has ended with the service."""
        if not self._activities.conflict(uuid, Activity.THAW):
            with self._paused(uuid, Activity.THAW):
                hypervisor = self._service.hypervisor
                guest, domain = Pause(hypervisor, uuid), (await hypervisor.domains()).get(uuid)
                await Threads(1)(guest.forget if domain is None or domain.end else guest.end)()

    # --- the schedule, and the work that a failure has left

    async def run(self, finish_restore: Callable[[str], Coroutine[Any, Any, None]]) -> None:
        """Runs until it is cancelled. It calls `finish_restore` with the UUID of each guest that is being restored."""
        service, start = self._service, self._chores.start
        while True:
            guests, now = service.records.guests, service.machine.clock()
            self._activities.note_frozen(pause.unfinished())
            wanted = {(PAUSED, uuid) for uuid in self._activities.guests(*STANDSTILLS)}
            for kind, uuid in wanted:
                start(kind, uuid, self._release, STANDS)
            for guest in [each for each in guests.values() if each.schedule or each.restoring or each.replicas]:
                wanted.add((NO_SNAPSHOT, guest.uuid))
                if guest.restoring:
                    start(NO_SNAPSHOT, guest.uuid, finish_restore, UNRESTORED)
                elif not (self._is_scheduled_here(guest) or self._is_compared_here(guest)):
                    wanted.discard((NO_SNAPSHOT, guest.uuid))
                elif (due := self._due.get(guest.uuid)) is None or due[0] != _occasion(guest) or now >= due[1]:
                    if guest.captured_at:
                        start(NO_SNAPSHOT, guest.uuid, self._compare, UNCOMPARED)
                    else:
                        start(NO_SNAPSHOT, guest.uuid, self._follow_schedule, "its scheduled snapshot has failed")
                    if due is None or due[0] != _occasion(guest):
                        self._due[guest.uuid] = _occasion(guest), now
                    elif now > due[1] + LATE_S:
                        self._chores.report(NO_SNAPSHOT, guest.uuid, LATE_COMPARISON if guest.captured_at else LATE)
            for uuid in [each for each in self._due if (NO_SNAPSHOT, each) not in wanted]:
                del self._due[uuid]
            service.snapshot_findings = self._chores.keep(wanted)
            await asyncio.sleep(LOOK_S)

    def _is_scheduled_here(self, guest: Guest) -> bool:
        """A stopped guest gets one more snapshot if its schedule sends it, so that the replicas get its last state."""
        if guest.wanted is Wanted.OFF and not guest.runners:
            is_settled = guest.home and not guest.moving  # Otherwise its record would change during the snapshot.
            return bool(is_settled and not guest.captured_at and self._service.targets_of(guest))
        return bool(guest.schedule) and self._runs_here(guest)

    def _is_compared_here(self, guest: Guest) -> bool:
        service = self._service
        if not (guest.captured_at and (guest.targets or guest.replicas)) or guest.moving:
            return False
        return rules.sending_host(guest, (service.me, *service.peers.hosts.values())) == service.me.node

    async def _compare(self, uuid: str) -> None:
        """Notes that another program has changed a stopped guest, which then gets another snapshot (REPL-4). This only
        looks, so it claims neither the guest nor its snapshots, and no command is refused meanwhile."""
        service = self._service
        async with self._comparing:
            if not self._is_compared_here(guest := await service.record(uuid)):
                return
            every = guest.schedule.every if guest.schedule else COMPARE_S
            wait = min(every, RETRY_S)
            try:
                with catching_bugs(uuid):
                    work, others = Work(service, uuid), [*service.records.guests.values()]
                    is_unchanged = await work.in_thread(work.is_unchanged)(guest, others, service.machine.time_of_day())
                if not is_unchanged:
                    await service.change(
                        uuid, lambda now: replace(now, captured_at=0) if now.captured_at == guest.captured_at else now
                    )
                wait = every
            finally:
                self._due[uuid] = _occasion(guest), service.machine.clock() + wait

    async def _follow_schedule(self, uuid: str) -> None:
        """Makes a snapshot unless this period has one. The periods of each guest begin at another time."""
        machine = self._service.machine
        async with self._scheduled:
            guest = await self._service.record(uuid)
            if (schedule := guest.schedule) is None or not self._is_scheduled_here(guest):
                return
            now, wait, keep = machine.time_of_day(), float(min(schedule.every, RETRY_S)), schedule.keep
            began = now - (now + zlib.crc32(uuid.encode())) % schedule.every
            try:
                async with self.work(uuid) as work:
                    snapshots = (await work.in_thread(work.subject.listing)()).snapshots
                    automatic = retention.counted(snapshots, retention.SCHEDULE, now)
                    made = [each for each in automatic if began <= each.time]
                    owed = len(retention.expired(snapshots, keep, automatic[-1], keep)) if automatic else 0
                    prunes = rules.may_prune(guest, owed, now)
                    # The next snapshot may not delete these: it can lack the space, or find the guest off again.
                    if prunes and owed and (not made or made[-1].consistency == "off" or owed >= rules.SPARED_MAX):
                        await work.in_thread(work.subject.lock)()
                        latest = await self._service.record(uuid)  # An operator may have acted meanwhile.
                        if prunes := latest.schedule == schedule and rules.may_prune(latest, owed, now):
                            await work.in_thread(work.subject.prune)(keep, automatic[-1], keep)
                if not made:
                    await self.create(guest, "", keep if prunes else retention.ALL, retention.SCHEDULE)
                wait = min(schedule.every, began + schedule.every - machine.time_of_day())
            finally:
                self._due[uuid] = _occasion(guest), machine.clock() + wait

    async def close(self) -> None:
        """Returns when no guest is paused for a snapshot any more, or after CLOSE_S. No further pause begins."""
        self._is_closed = True
        for _ in range(10 * CLOSE_S):
            if self._activities.guests(*PAUSES):
                await asyncio.sleep(0.1)
