"""Keeps the definition in each record and the copies in the libvirt of this host in agreement.

Only the home of a guest has a copy, and every change of that copy is recorded. A host removes its copy when another one
becomes the home, and cannot become the home again before that. So an old copy never replaces the record (GUEST-4).

GUEST-9  No edit of a definition, no snapshot and no checkpoint is deleted. It is recorded, or it is kept in a file and
         reported.
"""

import asyncio
import logging
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Final, final

from msgspec.structs import replace

import corral
from corral.guests.adapters.hypervisor import Hypervisor
from corral.guests.adapters.ledger import Ledger
from corral.guests.adapters.store import Store
from corral.guests.pure import recording, rules
from corral.guests.pure.activities import Activities, Activity
from corral.guests.pure.intent import without_jobs
from corral.guests.pure.records import (
    CANNOT_SEND,
    CANNOT_START,
    KEPT_EDIT,
    UNCHECKED,
    Domain,
    End,
    Finding,
    Guest,
    ImageList,
    Records,
    Wanted,
)
from corral.guests.serving.local import LocalHost, Observation
from corral.snapshots import definition as definitions
from corral.snapshots import editing
from corral.snapshots.definition import Copy, Definition, Obstacle

LIMIT_S: Final = 3  # The work that takes longer is continued in the next step.
OTHER_DISKS: Final = "its stored definition may be outdated, because it has run with other disks"

log = logging.getLogger("corral.guests")


@final
class Recorder:
    """Reads the definitions of this host's guests from libvirt, and removes those of other hosts' guests.

    It examines the files of the guests in `suspicious` once more. `findings` has its errors, and the edits that it has
    kept. `image_list` has the images that it has last seen in use."""

    def __init__(
        self, hypervisor: Hypervisor, store: Store, local: LocalHost, ledger: Ledger, activities: Activities
    ) -> None:
        self._hypervisor: Final = hypervisor
        self._store: Final = store
        self._local: Final = local
        self._ledger: Final = ledger
        self._conflict: Final = activities.conflict
        self._claim: Final = activities.claim
        self.suspicious: Final[set[str]] = set()
        self._examinations: Final[dict[str, tuple[Definition, asyncio.Future[Definition | None]]]] = {}
        self._errors: dict[str, Finding] = {}
        self.findings: tuple[Finding, ...] = ()
        self.image_list = ImageList()

    async def definitions(self, me: int, records: Records, seen: Observation, at: float) -> dict[str, Definition]:
        """Returns the definitions that this host should record. New disks are returned even if there is no time to
        examine them, so that no guest restarts from its former disks (GUEST-4). `at` is the present time of day."""
        guests = (guest for guest in records.guests.values() if seen.guest_report and _is_own(guest, me, seen))
        own = {guest.uuid: guest for guest in guests if not self._conflict(guest.uuid, Activity.RECORDING)}
        self.suspicious.intersection_update(own)
        for uuid in self._examinations.keys() - own.keys():
            self._examinations.pop(uuid)[1].cancel()
        self._errors, own = {}, {uuid: _with_stop(guest, me, seen) for uuid, guest in own.items()}
        for guest in [each for each in own.values() if each.is_pinned]:
            own[guest.uuid] = replace(guest, definition=recording.with_known_places(guest.definition))
        found = {uuid: new for uuid, guest in own.items() if (new := self._moved_before_end(guest, me, seen))}
        own = {uuid: guest for uuid, guest in own.items() if uuid not in found}
        with suppress(corral.ClusterError, OSError):
            async with asyncio.timeout(LIMIT_S):
                await self._collect(found, me, own, records, seen, at)
        return found

    def _moved_before_end(self, guest: Guest, me: int, seen: Observation) -> Definition | None:
        """Returns the definition to record if a guest's QEMU has just ended with other images than the recorded ones
        (GUEST-4). This does not wait for libvirt, because the same step records the end and so allows a restart. After
        a stop on purpose, libvirt's persistent definition is valid instead, if there is one."""
        old, own, domain = guest.definition, guest.runner_on(me), seen.domains.get(guest.uuid)
        has_just_run = (own and own.is_up) or old.obstacle_kind is Obstacle.UNRECORDED
        if not has_just_run or (domain and not (domain.end and old.was_running)):
            return None
        last = self._hypervisor.last_run(guest.name)
        if last is None or (moved := editing.with_disks_of(last, old)) is old:
            return None
        new = recording.to_record(old, without_jobs(Copy(moved, None), guest))
        if new is None or new.disks == old.disks:  # Only a disk that is no file has changed.
            stored = old.stored_digest or definitions.digest(old.xml)
            return new and _unexamined(guest, me, replace(new, stored_disks=old.stored_disks, stored_digest=stored))
        # If the persistent definition still has its former disks, the next step replaces it.
        former = old.disks if old.stored_disks in (None, moved.disks) else old.stored_disks
        return _unexamined(guest, me, replace(new, stored_disks=former))

    async def _collect(
        self,
        found: dict[str, Definition],
        me: int,
        own: Mapping[str, Guest],
        records: Records,
        seen: Observation,
        at: float,
    ) -> None:
        """Reads the guests in `own` from libvirt, and adds their changed definitions to `found`. The caller may cancel
        this at any time and still record `found`, because new disks block a restart until they are examined."""
        names = {uuid: seen.domains[uuid].name for uuid in own if uuid in seen.domains}
        copies = await self._hypervisor.copies(names) if names else {}
        copies = {uuid: it for uuid, it in copies.items() if seen.domains[uuid].is_up == (it.live is not None)}
        copies |= {uuid: without_jobs(it, own[uuid]) for uuid, it in copies.items() if own[uuid].moving}
        running = (each.live for each in copies.values() if each.live)
        if in_use := frozenset(path for each in running for path in each.disks.values()):
            self.image_list = ImageList(at, in_use)
        coming = {uuid: new for uuid, it in copies.items() if (new := _coming(own[uuid], me, it))}
        found |= {uuid: new for uuid, it in coming.items() if (new := _unexamined(own[uuid], me, it))}
        unchanged = []
        for uuid, copy in copies.items():
            guest = own[uuid]
            with self._reporting(guest, CANNOT_START, "its definition cannot be recorded"):
                if _is_outdated(guest.definition, copy):
                    await self._restore_disks(guest)
                elif uuid in coming and (new := await self._changed(me, guest, copy, coming[uuid], records)):
                    found[uuid] = new
                elif copy.live and guest.definition.backing and self._has_datastores(guest) and uuid not in found:
                    unchanged.append(guest.definition)
        for uuid, guest in own.items():
            # An operator may have just defined a missing guest anew (GUEST-9).
            if uuid not in names and not self._hypervisor.is_defined(guest.name):
                with self._reporting(guest, CANNOT_START, "it cannot be defined"):
                    await self._define_missing(found, guest, records)
        if unchanged:
            found |= {each.uuid: each for each in await self._store.refreshed(unchanged)}

    async def _define_missing(self, found: dict[str, Definition], guest: Guest, records: Records) -> None:
        """Defines a guest that its home lacks, and adds the change of its record to `found`."""
        if self._may_lack_disks(guest):
            # A start searches by itself, and its pauses keep the search from running in each step.
            if (guest.wanted is Wanted.ON and not guest.obstacle) or not self._has_datastores(guest):
                return
            await self.require_last_disks(guest, records)
            if self._hypervisor.is_defined(guest.name):
                return
        known = found[guest.uuid] = rules.lacking_snapshots(records.guests[guest.uuid]).definition
        await self._hypervisor.define(known.xml)

    def _may_lack_disks(self, guest: Guest) -> bool:
        """Returns whether the record of a guest without a definition may lack its last disks. That is so if the guest
        has failed together with this host, because a boot removes the XML of its last run."""
        return guest.definition.was_running and self._hypervisor.last_run(guest.name) is None

    async def require_last_disks(self, guest: Guest, records: Records) -> None:
        """Raises ClusterError if this host must not define its own guest from the record, because the guest may have
        switched to other images while it was transient (GUEST-4). No later check could notice that, because libvirt's
        definition counts as the newest one."""
        if not self._may_lack_disks(guest):
            return
        reason = guest.obstacle if guest.definition.obstacle_kind in (Obstacle.BLOCK_JOB, Obstacle.UNRECORDED) else ""
        if reason := reason or await self.newer_image(guest, records.disks_beside(guest.uuid)):
            raise corral.ClusterError(f"{reason} (docs/workloads/high-availability.md)")

    async def newer_image(self, guest: Guest, in_use: Collection[str]) -> str:
        """Searches all datastores for an overlay or a copy to which a guest may have switched since its home has last
        recorded it. Returns a sentence about that file, or ""."""
        if not guest.recorded_at:
            return ""
        places = {each.path: datastore for datastore, each in self._local.mounts.items()}
        return await self._store.late_overlay(guest, await self._store.image_list(guest.home), places, in_use)

    def _has_datastores(self, guest: Guest) -> bool:
        return self._local.mounts.keys() >= {*guest.definition.datastores}

    async def _restore_disks(self, guest: Guest) -> bool:
        """Replaces libvirt's outdated definition of a failed guest with the recorded one. It returns False instead if
        the guest has failed during a block job, because the record may then be wrong too (GUEST-4), or while a
        datastore of the guest is not mounted here."""
        known = guest.definition
        if is_possible := self._has_datastores(guest) and not (known.obstacle and definitions.parse(known.xml).doubt):
            await self._redefine(guest, known.xml)
        return is_possible

    async def _redefine(self, guest: Guest, xml: str) -> None:
        """Replaces libvirt's persistent definition of a guest with `xml`, and saves the replaced text in a file. That
        text is read anew, because an operator may have edited it while other guests were examined (GUEST-9)."""
        if (copy := (await self._hypervisor.copies({guest.uuid: guest.name})).get(guest.uuid)) is None:
            raise corral.ClusterError("libvirt does not report it")
        if copy.stored and copy.stored.xml != xml and not recording.is_contained(copy.stored.xml, guest.definition):
            self._keep(guest, copy.stored.xml)
        await self._hypervisor.define(xml)

    async def _changed(self, me: int, guest: Guest, copy: Copy, new: Definition, records: Records) -> Definition | None:
        """Completes `new` with the snapshots and the files of the guest, and returns None if the record needs no
        change. It also gives libvirt a missing persistent definition and missing snapshots."""
        old = guest.definition
        is_admitted = guest.home == me or guest.runner_on(me)
        if copy.live and (copy.stored is None or (not is_admitted and new.stored_disks is not None)):
            await self._redefine(guest, new.xml)  # The stored definition is missing, or may have former disks.
        if old.snapshots and (old.lacks_snapshots or guest.home != me):
            new = recording.with_snapshots(new, definitions.united(old.snapshots, copy.snapshots))
            new = replace(new, lacks_snapshots=not await self._define_snapshots(guest))
        else:
            new = recording.with_snapshots(new, copy.snapshots)
        is_same = (new.xml, new.is_saved, new.backups) == (old.xml, old.is_saved, old.backups)
        is_due = guest.uuid in self.suspicious or bool(copy.live and not self._has_datastores(guest))
        if is_same and not (guest.obstacle or is_due) and new.obstacle in ("", old.obstacle):
            new = replace(new, datastores=old.datastores, backing=old.backing, obstacle=old.obstacle)
            return None if new == old and _is_recorded_as_seen(guest, me, copy) else new
        can_wait = (is_same and old.obstacle_kind is not Obstacle.UNEXAMINED) or _needs_proof(old, new)
        if can_wait and not copy.live and not self._has_datastores(guest):
            return None
        if (examined := await self._examined(guest, replace(new, datastores=old.datastores), records)) is None:
            return None
        new = examined
        if is_same and new.obstacle and not self._has_datastores(guest):
            return None  # The mount has just failed, which must not keep the guest from starting elsewhere.
        # The same chain of a stopped guest keeps its times, so that a commit that was not recorded is still noticed.
        has_same_files = (new.disks, new.backing.keys()) == (old.disks, old.backing.keys())
        may_be_unread = new.doubt or (new.obstacle and not old.on_datastores)  # The chain may not have been readable.
        has_same_files |= new.disks == old.disks and bool(may_be_unread)
        return replace(new, backing=old.backing) if has_same_files and not copy.live else new

    async def _examined(self, guest: Guest, new: Definition, records: Records) -> Definition | None:
        """Returns a definition with its datastores and backing files, or None if its disks may be older than the
        recorded ones. The examination goes on if the caller is cancelled. Until it ends, later calls for that guest
        raise ClusterError, so that other guests are not delayed."""

        async def examine(places: Mapping[str, str]) -> Definition | None:
            if _needs_proof(guest.definition, new) and not await self._store.is_successor(new, guest, places):
                return None
            return await self._store.examine(new, places, records.disks_beside(new.uuid))

        given, work = self._examinations.get(new.uuid, (None, None))
        if work is None or (work.done() and given != new):
            work = asyncio.ensure_future(examine(self._local.places()))
            self._examinations[new.uuid] = new, work
            self.suspicious.add(new.uuid)
            await asyncio.wait([work])
        if not work.done():
            raise corral.ClusterError("a datastore is slow, or does not answer")
        del self._examinations[new.uuid]
        self.suspicious.discard(new.uuid)
        return work.result()

    def _keep(self, guest: Guest, text: str) -> None:
        self._ledger.keep_edit(guest.uuid, definitions.digest(text), text)

    async def _define_snapshots(self, guest: Guest) -> bool:
        if not self._conflict(guest.uuid, Activity.LISTING):
            with self._reporting(guest, CANNOT_SEND, "its snapshots and checkpoints cannot be defined"):
                await self._hypervisor.define_snapshots(guest.uuid, guest.definition.snapshots)
                return True
        return False

    @contextmanager
    def _reporting(self, guest: Guest, kind: str, what: str) -> Iterator[None]:
        try:
            yield
        except TimeoutError:
            raise
        except (corral.ClusterError, OSError) as error:
            self._errors[guest.uuid] = Finding(kind, f"{what}: {error}", (guest.name,))

    async def remove_copies(self, me: int, records: Records, seen: Observation) -> None:
        """Undefines the inactive guests that belong to another host, because their definitions here would become
        outdated. It switches a recorded autostart off, because libvirt would otherwise start a guest that should stay
        off. It also updates `findings`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(LIMIT_S):
                for uuid, domain in seen.domains.items():
                    if (guest := records.guests.get(uuid)) is None:
                        continue
                    is_foreign = domain.end and _belongs_elsewhere(guest, me)
                    is_due = is_foreign or (domain.autostart and guest.autostart)
                    if not is_due or self._conflict(uuid, Activity.REMOVAL):
                        continue
                    with self._claim(uuid, Activity.REMOVAL):
                        if await self._store.get(uuid) != guest:
                            continue
                        if is_foreign:
                            with self._reporting(guest, CANNOT_START, "its outdated definition cannot be removed"):
                                await self._remove(guest, domain.name)
                        else:
                            with self._reporting(guest, UNCHECKED, f"the autostart of {guest.name} stays on"):
                                await self._hypervisor.set_autostart(uuid, is_on=False)
        names = {each.name for each in records.guests.values()}
        self._hypervisor.prune_last_runs(names.union(each.name for each in seen.domains.values()))
        kept = (
            (records.guests[uuid].name if uuid in records.guests else uuid, path) for uuid, path in self._ledger.edits()
        )
        self.findings = (*self._errors.values(), *(Finding(KEPT_EDIT, path, (name,)) for name, path in kept))

    async def _remove(self, guest: Guest, name: str) -> None:
        """Undefines an inactive guest on this host. If the guest has edits or snapshots that were never recorded, their
        XML is first saved in a file (GUEST-9)."""
        copy = (await self._hypervisor.copies({guest.uuid: name})).get(guest.uuid)
        if copy is None or copy.stored is None or copy.live is not None:
            return
        texts, known = [copy.stored.xml], guest.definition
        if not (recording.is_recorded(copy.snapshots, known) or definitions.is_part(copy.snapshots, known.snapshots)):
            texts.append(definitions.text_of(copy.snapshots))
        if texts[1:] or not recording.is_recorded(copy.stored.xml, known):
            self._keep(guest, "".join(texts))
        await self._hypervisor.undefine(guest.uuid, copy)
        log.info("the definition of %r is removed here, because it belongs to another host", name)

    async def leave_definition(self, guest: Guest) -> list[str]:
        """Stores the recorded definition of a guest whose record is about to be removed, if libvirt has none for the
        running guest, or one with former disks for the failed guest (GUEST-4). Returns a warning if the stored
        definition may still name a former image."""
        if (copy := (await self._hypervisor.copies({guest.uuid: guest.name})).get(guest.uuid)) is None:
            raise corral.ClusterError("libvirt does not report it; try again")
        known, is_outdated = guest.definition, _is_outdated(guest.definition, copy)
        if copy.stored is None:
            if new := recording.to_record(known, copy):
                await self._hypervisor.define(new.xml)
        elif copy.live:
            if definitions.replaces_disk(copy.stored, copy.live):
                return [f"{OTHER_DISKS}; compare `virsh dumpxml` with `virsh dumpxml --inactive` before it stops"]
        elif is_outdated and await self._restore_disks(guest):
            return []
        elif is_outdated or _needs_proof(known, copy.stored):
            self._keep(guest, known.xml)
            return [f"{OTHER_DISKS}; its last disks are in a file that `corral health` names"]
        return []

    async def leave_elsewhere(self, guest: Guest, domains: Mapping[str, Domain]) -> list[str]:
        """Removes the local definition of a guest whose record is about to be removed, and that stays on another host.
        If that host may lack a part of the record, this saves the XML in a file, and returns a sentence about it."""
        known = guest.definition
        if guest.uuid in domains:
            await self._remove(guest, domains[guest.uuid].name)
        if guest.runners and not known.lacks_snapshots:
            return []
        self._keep(guest, known.xml + definitions.text_of(known.snapshots))
        return ["its recorded definition and snapshots are kept in a file that `corral health` names"]

    async def leave_snapshots(self, guest: Guest) -> list[str]:
        """Defines the snapshots of a guest whose record is about to be removed. If libvirt refuses a snapshot, the XML
        of all snapshots is saved in a file, and a sentence for the operator is returned."""
        try:
            await self._hypervisor.define_snapshots(guest.uuid, guest.definition.snapshots)
        except corral.ClusterError as error:
            self._keep(guest, guest.definition.xml + definitions.text_of(guest.definition.snapshots))
            return [f"its snapshots are kept in a file that `corral health` names, because {error}"]
        return []

    async def install(self, guest: Guest, domains: Mapping[str, Domain]) -> None:
        """Defines a guest from its record, in place of any definition that this host may have. Raises ClusterError and
        OSError."""
        if guest.uuid in domains:
            await self._remove(guest, domains[guest.uuid].name)
        await self._hypervisor.define(guest.definition.xml)


def _with_stop(guest: Guest, me: int, seen: Observation) -> Guest:
    """Returns the record with `rules.after_stop` applied, if libvirt reports a deliberate stop of the guest that is not
    recorded yet."""
    is_stopped = guest.runner_on(me) and seen.guest_report and seen.guest_report.ends.get(guest.uuid) is End.STOPPED
    return replace(guest, definition=rules.after_stop(guest.definition)) if is_stopped else guest


def _is_recorded_as_seen(guest: Guest, me: int, copy: Copy) -> bool:
    """Returns whether the record can keep its `recorded_at` if the definition is unchanged. It cannot if the guest has
    just started here, or has run while the service was stopped."""
    own = guest.runner_on(me)
    return not copy.live or bool(own and own.is_up and own.is_watched)


def _coming(guest: Guest, me: int, copy: Copy) -> Definition | None:
    """Returns the definition from the local libvirt that should be recorded next. Returns None if that definition is
    missing or outdated, or if the guest is moving to another host with unchanged disks."""
    if _is_outdated(guest.definition, copy) or (new := recording.to_record(guest.definition, copy)) is None:
        return None
    is_leaving = guest.starter not in (0, me) or any(each.is_incoming for each in guest.runners_beside(me))
    # The next home may have an earlier definition, which would replace this one (GUEST-9).
    return None if new.disks == guest.definition.disks and is_leaving else new


def _unexamined(guest: Guest, me: int, new: Definition) -> Definition | None:
    """Returns a provisional definition that blocks restarts until the files of `new` are examined. That is `new` with
    an obstacle, or the recorded definition with an obstacle if `new` may name outdated images. Returns None if the
    disks are unchanged and `new` has no new obstacle, such as a block job."""
    old = rules.with_home(guest, me).definition
    if _needs_proof(old, new):
        recorded, stored = (", ".join(each.disks.values()) for each in (old, new))
        return replace(old, obstacle=Obstacle.DISPUTED.format(recorded, stored), stored_disks=new.disks)
    is_known = new.obstacle in ("", old.obstacle) or (old.obstacle and not new.doubt)
    is_known = is_known and (new.xml == old.xml or definitions.other_disks(new) == definitions.other_disks(old))
    if (new.disks, new.stored_disks) == (old.disks, old.stored_disks) and is_known:
        return None
    backing = old.backing if new.disks == old.disks else {}
    new = replace(new, datastores=old.datastores, backing=backing, lacks_snapshots=old.lacks_snapshots)
    return replace(new, obstacle=new.doubt or Obstacle.UNEXAMINED.value)


def _needs_proof(old: Definition, new: Definition) -> bool:
    """Returns whether the image files must prove that `new` is newer than `old` (GUEST-4). That is necessary if a
    failed guest is defined with other disks than it was last seen to use. A snapshot or a block job causes that, but so
    does an operator who defines an old XML again."""
    was_in_use = old.was_running or old.obstacle_kind is Obstacle.DISPUTED  # A record of 0.3.0 has only that.
    return was_in_use and not new.was_running and definitions.replaces_disk(new, old)


def _is_outdated(known: Definition, copy: Copy) -> bool:
    """Returns whether libvirt's persistent definition of a failed guest is known to lack a disk that was in use."""
    is_known = copy.stored is not None and recording.is_behind(copy.stored, known)
    return is_known and not copy.live and known.obstacle_kind is not Obstacle.DISPUTED


def _belongs_elsewhere(guest: Guest, me: int) -> bool:
    """Returns whether this host should remove its copy of a guest. That waits for a start on another host. libvirt
    prints a hot-plugged disk in its own way, so the copy would count as an edit until that host has recorded it."""
    is_starting = guest.starter or (guest.runners and not any(each.is_up for each in guest.runners))
    return me != guest.home and not guest.runner_on(me) and not is_starting


def _is_own(guest: Guest, me: int, seen: Observation) -> bool:
    """Returns whether a guest runs on this host, or is off while this host owns its definition."""
    if (domain := seen.domains.get(guest.uuid)) and not domain.end:
        return domain.is_up
    return guest.home == me and not guest.runners_beside(me)
