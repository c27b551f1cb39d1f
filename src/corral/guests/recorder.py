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
from corral.guests import definition as definitions
from corral.guests import rules
from corral.guests.hypervisor import Hypervisor
from corral.guests.ledger import Ledger
from corral.guests.local import LocalHost, Observation
from corral.guests.records import (
    CANNOT_SEND,
    CANNOT_START,
    KEPT_EDIT,
    Copy,
    Definition,
    Domain,
    End,
    Finding,
    Guest,
    Records,
)
from corral.guests.store import Store

LIMIT_S: Final = 3  # The work that takes longer is continued in the next step.
UNEXAMINED: Final = "its new disks are not examined yet"

log = logging.getLogger("corral.guests")


@final
class Recorder:
    """Reads the definitions of this host's guests from libvirt, and removes those of other hosts' guests.

    It skips the guests in `busy`, because a command is changing their definitions. It defines no snapshots in libvirt
    for the guests in `migrating`. It examines the files of the guests in `suspicious` once more. `findings` has its
    errors, and the edits that it has kept."""

    def __init__(self, hypervisor: Hypervisor, store: Store, local: LocalHost, ledger: Ledger) -> None:
        self._hypervisor: Final = hypervisor
        self._store: Final = store
        self._local: Final = local
        self._ledger: Final = ledger
        self.busy: Final[set[str]] = set()
        self.migrating: Final[set[str]] = set()
        self.suspicious: Final[set[str]] = set()
        self._examinations: Final[dict[str, tuple[Definition, asyncio.Future[Definition]]]] = {}
        self._errors: dict[str, Finding] = {}
        self.findings: tuple[Finding, ...] = ()

    async def definitions(self, me: int, records: Records, seen: Observation) -> dict[str, Definition]:
        """Returns the definitions that this host should record. New disks are returned even if there is no time to
        examine them, so that no guest restarts from its former disks (GUEST-4)."""
        guests = (guest for uuid, guest in records.guests.items() if uuid not in self.busy and seen.testimony)
        own = {guest.uuid: guest for guest in guests if _is_own(guest, me, seen)}
        self.suspicious.intersection_update(own)
        for uuid in self._examinations.keys() - own.keys():
            self._examinations.pop(uuid)[1].cancel()
        self._errors, found, unchanged = {}, {}, []
        with suppress(corral.ClusterError, OSError):
            async with asyncio.timeout(LIMIT_S):
                names = {uuid: seen.domains[uuid].name for uuid in own if uuid in seen.domains}
                copies = await self._hypervisor.copies(names) if names else {}
                copies = {uuid: it for uuid, it in copies.items() if seen.domains[uuid].is_up == (it.live is not None)}
                coming = {uuid: new for uuid, it in copies.items() if (new := _coming(own[uuid], me, it, seen))}
                found = {uuid: new for uuid, it in coming.items() if (new := _unexamined(own[uuid], me, it))}
                for uuid, copy in copies.items():
                    guest = own[uuid]
                    with self._reporting(guest, CANNOT_START, "its definition cannot be recorded"):
                        if stored := _outdated(guest, me, copy, seen):
                            await self._restore_disks(guest, stored)
                        elif uuid in coming and (new := await self._changed(me, guest, copy, coming[uuid], records)):
                            found[uuid] = new
                        elif copy.live and guest.definition.backing and self._has_datastores(guest):
                            unchanged.append(guest.definition)
                for guest in (each for uuid, each in own.items() if uuid not in names):
                    if self._hypervisor.is_defined(guest.name):
                        continue  # An operator has just defined it anew (GUEST-9).
                    found[guest.uuid] = replace(guest.definition, lacks_snapshots=bool(guest.definition.snapshots))
                    with self._reporting(guest, CANNOT_START, "it cannot be defined"):
                        await self._hypervisor.define(guest.definition.xml)
                if unchanged:
                    found = {each.uuid: each for each in await self._store.refreshed(unchanged)} | found
        return found

    def _has_datastores(self, guest: Guest) -> bool:
        return self._local.mounts.keys() >= {*guest.definition.datastores}

    async def _restore_disks(self, guest: Guest, stored: Definition) -> None:
        """Saves libvirt's persistent definition of a failed guest in a file, and defines the guest from its record. If
        the guest has failed during a block job, both may have the wrong disks, so an operator must decide (GUEST-4)."""
        known = guest.definition
        if not (known.obstacle and definitions.parse(known.xml).obstacle):
            self._keep(guest, stored.xml)
            await self._hypervisor.define(known.xml)

    async def _changed(self, me: int, guest: Guest, copy: Copy, new: Definition, records: Records) -> Definition | None:
        """Completes `new` with the snapshots and the files of the guest, and returns None if the record needs no
        change. It also gives libvirt a missing persistent definition and missing snapshots."""
        old = guest.definition
        is_admitted = guest.home == me or guest.runner_on(me)
        if copy.live and (copy.stored is None or (not is_admitted and new.xml == copy.live.xml)):
            await self._hypervisor.define(new.xml)  # The stored definition is missing, or may have former disks.
        if old.snapshots and (old.lacks_snapshots or guest.home != me):
            new = definitions.with_snapshots(new, definitions.united(old.snapshots, copy.snapshots))
            new = replace(new, lacks_snapshots=not await self._define_snapshots(guest))
        else:
            new = definitions.with_snapshots(new, copy.snapshots)
        is_same = (new.xml, new.is_saved, new.backups) == (old.xml, old.is_saved, old.backups)
        is_due = guest.uuid in self.suspicious or bool(copy.live and not self._has_datastores(guest))
        if is_same and not (new.obstacle or old.obstacle or is_due):
            new = replace(new, datastores=old.datastores, backing=old.backing)
            return None if new == old else new
        if is_same and not copy.live and not self._has_datastores(guest):
            return None
        new = await self._examined(new, records)
        if is_same and new.obstacle and not self._has_datastores(guest):
            return None  # The mount has just failed, which must not keep the guest from starting elsewhere.
        # The same chain of a stopped guest keeps its times, so that a commit that was not recorded is still noticed.
        has_same_files = (new.disks, new.backing.keys()) == (old.disks, old.backing.keys())
        has_same_files |= new.disks == old.disks and bool(new.obstacle)  # The chain may not have been readable.
        return replace(new, backing=old.backing) if has_same_files and not copy.live else new

    async def _examined(self, new: Definition, records: Records) -> Definition:
        """Returns a definition with its datastores and backing files. The examination goes on if the caller is
        cancelled. Until it ends, later calls for that guest raise ClusterError, so that other guests are not
        delayed."""
        given, work = self._examinations.get(new.uuid, (None, None))
        if work is None or (work.done() and given != new):
            work = asyncio.ensure_future(self._store.examine(new, self._local.places(), records.disks_beside(new.uuid)))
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
        if guest.uuid not in self.migrating:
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

    async def remove_copies(self, me: int, records: Records, seen: Observation, starting: Collection[str]) -> None:
        """Undefines the inactive guests that belong to another host, because their definitions here would become
        outdated. It also updates `findings`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(LIMIT_S):
                for uuid, domain in seen.domains.items():
                    guest = records.guests.get(uuid)
                    if guest is None or not domain.end or me in (guest.home, guest.starter) or guest.runner_on(me):
                        continue
                    if await self._store.get(uuid) == guest and uuid not in self.busy and uuid not in starting:
                        with self._reporting(guest, CANNOT_START, "its outdated definition cannot be removed"):
                            await self._remove(guest, domain.name)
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
        if not (definitions.is_recorded(copy.snapshots, known) or definitions.is_part(copy.snapshots, known.snapshots)):
            texts.append(definitions.text_of(copy.snapshots))
        if texts[1:] or not definitions.is_recorded(copy.stored.xml, known):
            self._keep(guest, "".join(texts))
        await self._hypervisor.undefine(guest.uuid, copy)
        log.info("the definition of %r is removed here, because it belongs to another host", name)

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


def _coming(guest: Guest, me: int, copy: Copy, seen: Observation) -> Definition | None:
    """Returns the definition in the local libvirt that belongs into a guest's record, or None if there is none now."""
    if _outdated(guest, me, copy, seen) or (new := definitions.to_record(guest.definition, copy)) is None:
        return None
    is_leaving = guest.starter not in (0, me) or any(each.is_incoming for each in guest.runners_beside(me))
    # The next home may have an earlier definition, which would replace this one (GUEST-9).
    return None if new.disks == guest.definition.disks and is_leaving else new


def _unexamined(guest: Guest, me: int, new: Definition) -> Definition | None:
    """Returns `new` with an obstacle to a restart, for the time until its files are examined. Returns None if the
    record can wait for that, because the disks are the same and no block job has begun."""
    old = rules.with_home(guest, me).definition
    if (new.disks, new.stored_disks) == (old.disks, old.stored_disks) and new.obstacle in ("", old.obstacle):
        return None
    backing = old.backing if new.disks == old.disks else {}
    return replace(new, obstacle=new.obstacle or UNEXAMINED, backing=backing, lacks_snapshots=old.lacks_snapshots)


def _outdated(guest: Guest, me: int, copy: Copy, seen: Observation) -> Definition | None:
    """Returns libvirt's persistent definition of a failed guest, if that lacks a disk which the guest was using. After
    a deliberate stop, the persistent definition is valid, as for any guest of libvirt."""
    if copy.live or copy.stored is None or copy.stored.disks != guest.definition.stored_disks:
        return None
    is_stopped = guest.runner_on(me) and seen.testimony and seen.testimony.ends.get(guest.uuid) is End.STOPPED
    return None if is_stopped else copy.stored


def _is_own(guest: Guest, me: int, seen: Observation) -> bool:
    """Returns whether a guest runs on this host, or is off while this host owns its definition."""
    if (domain := seen.domains.get(guest.uuid)) and not domain.end:
        return domain.is_up
    return guest.home == me and not guest.runners_beside(me)
