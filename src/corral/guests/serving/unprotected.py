"""Finds the guests of this host that write to a datastore and are not protected. `guest list` names them, also after a
failure of this host, and the search for copies leaves their images alone."""

import asyncio
import logging
from collections.abc import Mapping
from contextlib import suppress
from typing import Final, final

from corral import Cluster, ClusterError
from corral.guests.adapters import pools
from corral.guests.adapters.hypervisor import Hypervisor
from corral.guests.adapters.store import Store
from corral.guests.pure.records import Domain
from corral.guests.pure.status import Unprotected, unprotected
from corral.guests.pure.summary import UNPROTECTED, pack_unprotected
from corral.guests.serving.local import LocalHost
from corral.snapshots.definition import Definition

LOOK_S: Final = 5
SLOW_S: Final = 30

log = logging.getLogger("corral.guests")


@final
class UnprotectedGuests:
    """Follows the observations of `local`, and asks libvirt only about the guests without a record. `images` has
    all files of the definitions that libvirt has last reported for them, or None before that."""

    def __init__(self, cluster: Cluster, hypervisor: Hypervisor, store: Store, local: LocalHost) -> None:
        self._cluster: Final = cluster
        self._hypervisor: Final = hypervisor
        self._store: Final = store
        self._local: Final = local
        self._files: dict[str, frozenset[str]] = {}  # This maps the XML of each guest to its files.
        self._datastores: dict[str, tuple[str, ...]] | None = None
        self.images: frozenset[str] | None = None

    def _others(self) -> dict[str, Domain] | None:
        """Returns the guests without a record by UUID, or None if libvirt or the records have not shown them."""
        seen, protected = self._local.seen, self._local.protected
        if seen.guest_report is None or protected is None:
            return None
        return {uuid: domain for uuid, domain in seen.domains.items() if uuid not in protected}

    @property
    def guests(self) -> tuple[Unprotected, ...] | None:
        """Returns None while they are not known."""
        if (others := self._others()) is None or (self._datastores is None and others):
            return None
        found = self._datastores or {}
        listed = ((domain, found[uuid]) for uuid, domain in others.items() if found.get(uuid))
        return tuple(unprotected(domain, datastores, self._local.hang_of(datastores)) for domain, datastores in listed)

    async def run(self) -> None:
        """Runs until it is cancelled. Each change in libvirt causes a new observation, so an old one needs no work."""
        last = None
        while True:
            if last is not self._local.seen and (others := self._others()) is not None:
                last, found = self._local.seen, None
                with suppress(ClusterError, OSError):
                    async with asyncio.timeout(SLOW_S):
                        names = {uuid: domain.name for uuid, domain in others.items()}
                        found = await self._hypervisor.datastores(names, self._local.places()) if names else {}
                        self.images = await self._images({uuid: names[uuid] for uuid in found if found[uuid]})
                self._datastores = found
            await asyncio.sleep(LOOK_S)

    async def _images(self, names: Mapping[str, str]) -> frozenset[str]:
        """Reads one guest at a time, because the restarts share this connection to libvirt. While the headers of a
        guest cannot be read, the result has just its disks."""
        found = dict[str, Definition]()
        for uuid, name in names.items():
            for live, stored, *_ in (await self._hypervisor.copies({uuid: name})).values():
                found |= {each.xml: each for each in map(pools.resolved, filter(None, (live, stored)))}
        self._files = {xml: files for xml, files in self._files.items() if xml in found}
        await asyncio.gather(*(self._read_files(each) for xml, each in found.items() if xml not in self._files))
        return frozenset(path for xml, each in found.items() for path in self._files.get(xml, each.disks.values()))

    async def _read_files(self, definition: Definition) -> None:
        """Runs once for each XML, because it may take the lock of an image from another host."""
        with suppress(OSError):
            async with asyncio.timeout(LOOK_S):
                self._files[definition.xml] = await self._store.all_files(definition, self._local.places())

    async def keep_status(self, node: int) -> None:
        """Keeps the names and the states in a permanent status, until it is cancelled."""
        name, last_error = UNPROTECTED.format(node), ""
        stored: set[bytes | None] | None = None  # The nodes have these copies.
        while True:
            await asyncio.sleep(LOOK_S)
            try:
                if stored is None:
                    stored = {each.data for each in (await self._cluster.statuses(name)).values()} or {None}
                if (guests := self.guests) is not None and stored != {data := pack_unprotected(guests)}:
                    stored = None
                    await self._cluster.set_status(name, data, valid=None)
                    stored = {data}
            except ClusterError as error:
                if last_error != (last_error := str(error)):
                    log.warning("the cluster will not know the unprotected guests after a failure here: %s", error)
