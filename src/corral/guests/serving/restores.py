"""Restores protected guests from their snapshots, in the service of one host."""

from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, final, override

from msgspec.structs import replace

from corral import Busy, ClusterError
from corral.guests.adapters.guestfiles import CLONED
from corral.guests.adapters.placing import Placing
from corral.guests.adapters.store import UUID
from corral.guests.pure import rules
from corral.guests.pure.records import PRIORITY_MAX, Guest, Records, Restoring
from corral.guests.pure.verbs import Offer, Reply, RestoreOrder
from corral.guests.serving.service import Service
from corral.guests.serving.snapshots import GuestSnapshots, Work
from corral.snapshots import aside, identity, inventory, restore_notes, restore_plan, restoring, room
from corral.snapshots.definition import Definition, Obstacle
from corral.snapshots.draft import Source
from corral.snapshots.manifest import Consistency, Manifest
from corral.snapshots.restore_phases import Phase
from corral.snapshots.restore_plan import Plan
from corral.snapshots.restore_procedure import Procedure
from corral.snapshots.subject import GUEST, Subject


class Prepared(NamedTuple):
    """A restore gives a guest this `definition`, and clones of the items of `manifest`. It has the files `present`.
    The guests `sharers` use a disk that is replaced."""

    plan: Plan
    manifest: Manifest
    definition: Definition
    present: list[Source]
    sharers: tuple[Guest, ...] = ()


@final
class _Guest(Procedure):
    """`present` has the files of the guest before the restore."""

    def __init__(self, service: Service, work: Work, guest: Guest, present: Sequence[Source] = ()) -> None:
        super().__init__(work.subject, work.in_thread)
        self._service: Final = service
        self._work: Final = work
        self._guest: Final = guest
        self._present: Final = present

    @override
    def check(self, paths: Collection[str]) -> None:
        self._work.files.require_unlocked(paths)

    @override
    def describe(self, name: str, plan: Plan, restore_id: str, *, is_cramped: bool) -> Manifest | None:
        if not self._present:
            return None
        guest = self._guest
        consistency: Consistency = "crash" if guest.definition.is_saved or guest.end else "off"
        return aside.describe(self.subject, self._present, name, guest.name, consistency, guest.definition)

    @override
    async def replacing(self, restore_id: str) -> None:
        await self._service.change(self._guest.uuid, partial(rules.replacing, restore_id=restore_id))


@final
class GuestRestores:
    """The methods for requests return a reply with the plan, and raise ClusterError and OSError. They get the UUID of
    the guest that has the snapshot, or its record, which is None for a deleted guest."""

    def __init__(self, service: Service, snapshots: GuestSnapshots) -> None:
        self._service: Final = service
        self._snapshots: Final = snapshots
        self._failures: Final[dict[str, tuple[str, str]]] = {}  # `finish` has last failed with this id and this text.

    # --- planning

    async def preview(self, uuid: str, guest: Guest | None, order: RestoreOrder, *, is_dry: bool) -> Reply:
        """Plans a restore. This takes no lock, and changes nothing (GUEST-10)."""
        async with self._snapshots.work(order.new_uuid or uuid) as work:
            if guest and not order.new and not is_dry:
                await self._require_ready(work, guest, order)
            prepared = await self._prepare(work, uuid, guest, order)
        return _previewed(prepared, None if order.new else guest)

    async def preview_point(self, guest: Guest, offer: Offer) -> Reply:
        """Plans the restore of the snapshot that the command will make from a point. This changes nothing either."""
        order, would_restore = offer.order, partial(rules.restoring, guest, Restoring("", ()))
        async with self._snapshots.work(guest.uuid) as work:
            adopt = work.in_thread(Placing(work.files).adopted)
            adoption = await adopt(offer.point, guest.definition, order.id, is_trusted=offer.is_trusted)
            if not offer.is_dry and not guest.restoring:
                would_restore(None if order.disks else adoption.manifest.definition)
            prepared = await self._prepare(work, guest.uuid, guest, order, adoption.manifest)
        return replace(_previewed(prepared, guest), adoption=adoption)

    async def _require_ready(self, work: Work, guest: Guest, order: RestoreOrder) -> None:
        """The lock creates and removes files, so these refusals come before it (GUEST-10)."""
        if not guest.restoring:
            would_restore = partial(rules.restoring, guest, Restoring("", ()))
            would_restore()
            manifest = await work.in_thread(work.subject.find)(order.snapshot)
            would_restore(None if order.disks else manifest.definition)

    async def _prepare(
        self, work: Work, uuid: str, guest: Guest | None, order: RestoreOrder, unstored: Manifest | None = None
    ) -> Prepared:
        """`unstored` is a snapshot that has no files yet, and takes the place of that in the order."""
        in_thread, placing, records = work.in_thread, Placing(work.files), await self._service.store.read()
        if (guest is None or order.new) and (order.disks or order.discards):
            raise ClusterError("this restore replaces no file, so it takes neither --disk nor --discard")
        if guest is None and not UUID.fullmatch(uuid):
            raise ClusterError("that is no UUID; `corral snapshot list` shows all subjects")
        origin = Subject(GUEST + uuid, work.subject.mounts) if order.new else work.subject
        manifest = unstored or await in_thread(origin.find)(order.snapshot)
        if manifest.definition is None or manifest.definition.uuid != uuid:
            raise ClusterError("that snapshot belongs to another guest")
        if order.new:
            identity.check_name(order.new)
            second, places = await in_thread(placing.second_guest)(manifest, order.new, order.new_uuid)
            assert second.definition is not None
            _require_unprotected(records, second.definition)
            return Prepared(restore_plan.of_second_guest(manifest, places), second, second.definition, [])
        known, present = guest.definition if guest else None, list[Source]()
        if known is None:
            _require_unprotected(records, manifest.definition)
        else:
            _require_undoubted(known, order.disks)
            present = await work.sources(known, skips_missing=True)
            # The guest may have lost its TPM since, but the state can have no other place.
            present += {*await in_thread(work.files.tpm_sources)(manifest.definition)} - {*present}
        others = [each for each in records.guests.values() if each.uuid != uuid]
        plan = await in_thread(placing.plan)(
            manifest, known, present=present, others=[it.definition for it in others], restore_id=order.id,
            asked=order.disks,
        )  # fmt: skip
        # Only with --disk can a restore replace a shared disk.
        sharers = await in_thread(_users_of)(work, plan.replaced, others) if order.disks else ()
        for each in sharers:
            rules.sharing(each, Restoring(order.id, (), of=uuid))
        if unstored is None:
            await in_thread(restoring.require_whole)(origin, manifest, plan.places)
        definition = await in_thread(placing.restored)(manifest, plan, known, order.id)
        plan = restore_plan.compared(replace(plan, discards=order.discards), known or manifest.definition, definition)
        if known is None and (obstacle := manifest.definition.obstacle):
            warning = f"in that snapshot, {obstacle}; name the host that has this with `corral guest protect --hosts`"
            plan = replace(plan, warnings=(*plan.warnings, warning))
        return Prepared(plan, manifest, definition, present, sharers)

    # --- restoring

    async def restore(self, guest: Guest, order: RestoreOrder, confirmed: Collection[str]) -> Reply:
        """Restores a stopped guest. Its record announces that first, which prevents a start, and lets any other host
        end the restore (SNAP-2). `confirmed` has the paths that may be discarded."""
        async with self._snapshots.work(guest.uuid) as work:
            await self._require_ready(work, guest, order)
            await work.in_thread(work.subject.lock)(work.subject.mounts.keys() & guest.definition.datastores)
            with suppress(restore_notes.Unfinishable):
                await self._settle(work, guest.uuid)
            manifest = await work.in_thread(work.subject.find)(order.snapshot)
            intent = Restoring(order.id, manifest.datastores)
            for datastore in intent.datastores:
                await work.in_thread(work.subject.mountpoint)(datastore)
            earlier = None if order.disks else manifest.definition
            guest = await self._service.change(guest.uuid, partial(rules.restoring, intent=intent, earlier=earlier))
            try:
                await work.in_thread(restoring.forget)(work.subject)
                prepared = await self._prepare(work, guest.uuid, guest, order)
                prepared.plan.require_confirmed(confirmed)
                was_mixed = bool(guest.restoring and guest.restoring.is_replacing)
                if order.disks and was_mixed:
                    await work.in_thread(_require_all_present)(work.subject, prepared)
                for each in prepared.sharers:
                    await self._service.change(
                        each.uuid, partial(rules.sharing, intent=Restoring(order.id, (), of=guest.uuid))
                    )
                await work.in_thread(work.files.require_unlocked)(prepared.plan.places.values())
                await _Guest(self._service, work, guest, prepared.present).stage(
                    prepared.manifest, prepared.plan, order.id, restoring.safety_name(order.id), was_mixed=was_mixed,
                    definition=prepared.definition,
                )  # fmt: skip
            except Exception as error:
                is_done = False
                with suppress(restore_notes.Unfinishable):
                    is_done = await self._settle(work, guest.uuid, displaces=True)
                if not is_done:  # It goes on after a failure if the former files cannot return.
                    await work.in_thread(restoring.raise_with_safety)(work.subject, order.id, error)
                    raise
            else:
                if not await self._settle(work, guest.uuid, displaces=True):
                    raise ClusterError(
                        "its record was replaced during the restore, which has changed nothing; try again"
                    )
            lines = await work.in_thread(restoring.about_safety)(work.subject, order.id)
            return Reply([*lines, f"the snapshot {manifest.name} is restored"], plan=prepared.plan)

    async def give_up(self, guest: Guest, restore_id: str, paths: Collection[str]) -> None:
        """Announces a restore whose command empties these files. Only a complete restore ends that intent (SNAP-2)."""
        records = await self._service.store.read()
        async with self._snapshots.work(guest.uuid) as work:
            others = [each.definition for each in records.guests.values() if each.uuid != guest.uuid]
            for path in sorted({*paths} & await work.in_thread(work.files.used_by)(others)):
                raise ClusterError(f"another guest uses {path}, so its space is not taken; free other space")
            await work.in_thread(work.files.require_unlocked)(paths)
        intent = Restoring(restore_id, guest.definition.datastores, is_replacing=True)
        await self._service.change(guest.uuid, partial(rules.restoring, intent=intent))

    async def create(self, uuid: str, original: Guest | None, order: RestoreOrder) -> Reply:
        """Makes a stopped, protected guest from a snapshot: a second one, or the deleted guest itself. It replaces no
        file. Its record comes first, so any host can finish or undo the rest. An original guest may run."""
        service, new_uuid = self._service, order.new_uuid or uuid

        def announced(records: Records) -> Guest:
            _require_unprotected(records, definition)
            priority, hosts = (original.priority, original.hosts) if original else (PRIORITY_MAX // 2, ())
            return Guest(definition, 0, priority, hosts=hosts, restoring=intent)

        if bool(order.new) != bool(order.new_uuid):
            raise ClusterError("the request lacks the name or the UUID of the second guest")
        async with self._snapshots.work(new_uuid) as work:
            origin, in_thread = Subject(GUEST + uuid, work.subject.mounts), work.in_thread
            plan, manifest, definition, *_ = await self._prepare(work, uuid, original, order)
            intent = Restoring(order.id, manifest.datastores, is_new=True)
            await in_thread(work.subject.lock)(intent.datastores)
            await service.store.decide(announced)
            try:
                if not order.new:
                    await in_thread(restoring.forget)(work.subject)  # Its protection may have ended during a restore.
                    await in_thread(restore_notes.begin)(work.subject, manifest, order.id)
                inodes = await in_thread(restoring.make_clones)(
                    work.subject, manifest, plan.places, order.id, definition=definition, backing=plan.moved,
                    origin=origin,
                )  # fmt: skip
                await in_thread(restoring.commit)(work.subject, inodes, plan.places.values())
            except (ClusterError, OSError) as error:
                if not room.lacks_space(error):
                    raise
                raise ClusterError(
                    f"there is no room for the new guest: {error}. Free space, or raise the quota of that directory, "
                    "in which clones count in full; see `corral gfs quota show`"
                ) from None
            finally:
                is_made = await self._settle(work, new_uuid)
            if not is_made:
                raise ClusterError("another program has used its paths meanwhile, and no file is replaced; try again")
        state = "it is off, and its network is disconnected" if order.new else "it is protected, and is off"
        return Reply([f"the guest {definition.name} is made from the snapshot {manifest.name}; {state}"], plan=plan)

    # --- ending

    async def _settle(self, work: Work, uuid: str, *, displaces: bool = False) -> bool:
        """Completes or undoes the restore that the record announces, and returns whether it has completed it. The
        caller has the lock. Raises Unfinishable, and the guest then cannot start before another restore."""
        service, subject, definition = self._service, work.subject, None
        if (intent := (guest := await service.record(uuid)).restoring) is not None and not intent.of:
            try:
                definition = await self._end_files(work, guest, intent, displaces=displaces)
            except restore_notes.Unfinishable:
                if not intent.is_new:  # With that record, a repetition would take any file at its paths for its own.
                    await work.in_thread(restore_notes.mix)(subject)
                    raise
            await work.in_thread(restore_notes.conclude)(subject, is_done=definition is not None)
            if definition is None and intent.is_new:
                await work.in_thread(restoring.forget)(subject)
                await service.store.replace(uuid, await service.record(uuid), None)
                await service.peers.notify()
                return False
            await service.change(
                uuid, partial(rules.restored, definition=definition, now=service.machine.time_of_day())
            )
        await work.in_thread(restoring.forget)(subject)
        with suppress(ClusterError, OSError):  # `finish` repeats this.
            for each in (await service.store.read()).guests.values():
                if each.restoring and each.restoring.of == uuid:
                    await self._release(each.uuid, each.restoring)
        return definition is not None

    async def _release(self, uuid: str, intent: Restoring) -> None:
        """Lets a guest start again once the restore of its shared disk has ended, also by a repetition."""
        owner = await self._service.store.get(intent.of)
        if owner is None or (isinstance(owner, Guest) and not owner.restoring):
            await self._service.change(uuid, lambda it: replace(it, restoring=None) if it.restoring == intent else it)

    async def _end_files(self, work: Work, guest: Guest, intent: Restoring, *, displaces: bool) -> Definition | None:
        """Replaces all files and returns the new definition, or leaves all files in their former state."""
        service, subject, uuid = self._service, work.subject, guest.uuid
        for datastore in intent.datastores:
            await work.in_thread(subject.mountpoint)(datastore)  # The note is on one of them.
        phase, note = await _Guest(service, work, guest).end(intent.id, displaces=displaces)
        if phase is Phase.REPLACED and note and note.definition:
            if not intent.is_new:
                others = [it.definition for it in (await service.store.read()).guests.values() if it.uuid != uuid]
                await work.in_thread(work.files.rewind_kept)(note.definition, note.paths, others)
            in_use = service.records.disks_beside(uuid)
            new = await service.store.examine(note.definition, service.local.places(), in_use)
            return replace(new, backing={it: note.definition.backing.get(it, at) for it, at in new.backing.items()})
        if isinstance(note, restore_notes.Exchange) and not note.was_mixed:
            return None
        if intent.is_replacing:
            raise restore_notes.Unfinishable("--discard has removed files, or the note of the restore is lost")
        return None

    async def finish(self, uuid: str) -> None:
        """Ends a restore whose host has failed. A host that is still at work has the lock."""
        if (intent := (await self._service.record(uuid)).restoring) is None:
            return
        if intent.of:
            await self._release(uuid, intent)
            return
        try:
            async with self._snapshots.work(uuid) as work:
                if not (missing := {*intent.datastores} - work.subject.mounts.keys()):
                    await work.in_thread(work.subject.lock)(intent.datastores, 0)
                    await self._settle(work, uuid)
                elif not self._service.hosts_with(intent.datastores):  # Its disks may differ in age (SNAP-2).
                    raise ClusterError(
                        f"its restore has not ended, and goes on when the datastore {min(missing)} works again; see "
                        "`corral datastore list`"
                    )
        except Busy:  # Another host may only be failing in its turn, so the report stays.
            if (failure := self._failures.get(uuid)) and failure[0] == intent.id:
                raise ClusterError(failure[1]) from None
        except (ClusterError, OSError) as error:
            self._failures[uuid] = intent.id, str(error)
            raise


def _previewed(prepared: Prepared, replaced: Guest | None) -> Reply:
    warnings = ["an earlier restore has not ended, so this plan may change"] if replaced and replaced.restoring else []
    return Reply([prepared.definition.name], plan=replace(prepared.plan, warnings=(*prepared.plan.warnings, *warnings)))


def _users_of(work: Work, paths: Collection[str], guests: Collection[Guest]) -> tuple[Guest, ...]:
    """Returns the guests that use one of these items. This blocks."""
    if work.files.used_by([each.definition for each in guests]).isdisjoint(paths):
        return ()
    return tuple(each for each in guests if not work.files.used_by([each.definition]).isdisjoint(paths))


def _require_unprotected(records: Records, new: Definition) -> None:
    if new.uuid in records.guests or new.uuid in records.damaged:
        name = records.guests[new.uuid].name if new.uuid in records.guests else new.uuid
        raise ClusterError(f"that guest has a record as {name}; use that name, and see `corral guest list`")
    if any(each.name == new.name for each in records.guests.values()):
        raise ClusterError(f"a protected guest has the name {new.name} already; choose another one with --as")


def _require_undoubted(known: Definition, asked: Collection[str]) -> None:
    """Raises ClusterError if a restore of single disks would keep others while the record doubts the disks. The restore
    clears that doubt (GUEST-4), and only an unreadable file would be noticed again afterwards."""
    if asked and known.disks.keys() - asked and known.doubt and known.obstacle_kind is not Obstacle.UNREADABLE:
        raise ClusterError(f"{known.doubt}; remove that cause first, or restore the guest without --disk")


def _has(names: Collection[str], path: str) -> bool:
    """Returns whether one of these names is the path, or lies below it, as the files with the state of a TPM do."""
    return any(Path(each).is_relative_to(path) for each in names)


def _require_all_present(subject: Subject, prepared: Prepared) -> None:
    """Raises ClusterError if a file that the guest writes would still be missing or empty after this restore of single
    disks. That restore would end an interrupted one, and the guest could then start without the file."""
    filled = (each for each in prepared.present if subject.original(each.path).stat().st_size)  # See `give_up`.
    there = {name for each in filled for name in (each.named, each.link)}
    there |= {name for each in prepared.plan.files if each.place for name in (each.name, each.new_name)}
    there |= {each.link for each in prepared.manifest.items if each.path in prepared.plan.places}
    known, files = prepared.manifest.definition, inventory.files(prepared.definition.xml)
    expected = {name for each in prepared.manifest.items for name in (each.named, each.link)}
    expected.update(known.on_datastores if known else ())  # A snapshot of 0.4.0 lacks this list.
    for path in sorted({each.value for each in files if each.is_written and each.kind in CLONED}):
        if _has(expected, path) and not _has(there, path):
            step = "restore that disk too" if path in prepared.definition.disks.values() else "restore without --disk"
            raise ClusterError(f"an earlier restore has not ended, and {path} is missing or empty; {step}")
