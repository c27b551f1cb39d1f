"""Reads the mount tables and /etc/fstab for corrald (`node/supervision/hostmounts.py`).

Several corralds may share one machine. A line of /etc/fstab belongs to the one whose socket it names, or to the one
with the default socket. The process of a mount is recognized by its name, so no mount is ever accessed.
"""

import asyncio
import os
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, final

from corral.api.lockproto import gives_of
from corral.base.errors import ProviderError
from corral.base.limits import FILE_MAX
from corral.base.text import encodable
from corral.config.datastores import DatastoreConfig
from corral.corrald import fstab
from corral.fuse.mounttable import absolute, mounts
from corral.fuse.restart.waiting import waiting_of, waits_at
from corral.fuse.servername import servers_among
from corral.node.supervision.hostmounts import Expected, KernelMount, MountTables, Place
from corral.real.atomic import write_file
from corral.real.installation import DEFAULT_SOCKET, local_node_of
from corral.real.proc import procfs
from corral.real.workers import Workers

ON_DEMAND: Final = frozenset({"noauto", "x-systemd.automount"})


@final
class RealHostMounts:
    """Implements `HostMounts`. Tables and notes have a thread each, because each may meet a disk that hangs."""

    def __init__(
        self,
        socket: str,
        notes: Path,
        fstab: Path = fstab.FSTAB,
        datastores: Callable[[], Sequence[DatastoreConfig]] = tuple,
    ) -> None:
        loop = asyncio.get_running_loop()
        self._datastores = datastores
        self._socket = socket
        self._notes = notes
        self._fstab = fstab
        self._reading = Workers(loop, "mount tables", 1)
        self._writing = Workers(loop, "notes", 1)
        self._job: asyncio.Future[None] | None = None  # at most one write is under way
        self._newest = b""

    async def look(self, pids: Collection[int], places: Collection[Place]) -> MountTables:
        tables: MountTables = await self._reading.submit(self._look, pids, places)
        return tables

    async def recall(self) -> bytes:
        data: bytes = self._newest or await self._writing.submit(self._read)
        return data

    def remember(self, data: bytes) -> None:
        self._newest = data
        if self._job is None:
            with suppress(OSError):  # there is no thread at the moment
                self._job = self._writing.submit(self._write, data)
                self._job.add_done_callback(lambda _: self._written(data))

    def _written(self, data: bytes) -> None:
        self._job = None
        if self._newest != data:
            self.remember(self._newest)

    def _read(self) -> bytes:
        with suppress(OSError), self._notes.open("rb") as file:
            return file.read(FILE_MAX)
        return b""

    def _write(self, data: bytes) -> None:
        with suppress(OSError):
            write_file(self._notes, data, 0o644, durable=False)

    def _look(self, pids: Collection[int], places: Collection[Place]) -> MountTables:
        own = _namespace_of("self")
        namespaces = {pid: 0 if found == own else found for pid in pids if (found := _namespace_of(pid))}
        visitors = {namespace: pid for pid, namespace in namespaces.items() if namespace}
        if lacking := {place.namespace for place in places} - {0, *visitors}:
            # The lowest pid comes last, because the oldest process of a namespace usually lives longest.
            visitors |= {found: pid for pid in reversed(procfs.pids()) if (found := _namespace_of(pid)) in lacking}
        own_servers = servers_among(pids)
        tables = {0: mounts()} | {namespace: mounts(f"/proc/{pid}/mountinfo") for namespace, pid in visitors.items()}
        expected = tuple(self._expected({entry.path for entry in tables[0]}))
        wanted = {*places, *(Place(0, each.path) for each in expected)}
        entries = {
            Place(namespace, encodable(entry.path)): entry  # of several at one place, the last is on top
            for namespace, table in tables.items()
            for entry in table
            if entry.is_corral
        }
        servers = own_servers
        if any(entry.device not in servers for entry in entries.values()):
            servers = servers_among(procfs.pids())
        shown = []
        for place, entry in entries.items():
            server = servers.get(entry.device, 0)
            waiting = waiting_of(server) if server and server not in pids else None
            awaits_us = waiting and waits_at(waiting, self._socket) and place == Place(0, waiting.mountpoint)
            if place in wanted or entry.device in own_servers or awaits_us:
                visitor = visitors.get(place.namespace, 0)
                shown.append(KernelMount(place, encodable(entry.source), entry.read_only, server, visitor, waiting))
        # A line of /etc/fstab may name its device by a label, or name an image on a filesystem that hangs.
        devices = (each.device for each in expected if each.device.startswith("/dev/" if each.in_fstab else "/"))
        missing = frozenset(device for device in devices if not os.path.exists(device))
        return MountTables(tuple(shown), expected, namespaces, frozenset(own_servers.values()), missing)

    def _expected(self, mounted: Collection[str]) -> Iterator[Expected]:
        lines = list(fstab.entries(fstab.read(self._fstab)))
        datastores = self._datastores()
        stopped = [fstab.mark_of(each) for each in datastores if each.stopped]  # Their lines may still be active.
        for entry in lines:
            options = [option.replace('"', "") for option in entry.options]
            if self._uses_this_corrald(options):
                path = canonical(entry.mountpoint, mounted)
                required = entry.mark not in stopped and not ON_DEMAND.intersection(options)
                yield Expected(encodable(path), encodable(entry.device), True, required)
        if local := local_node_of(self._socket):
            yield Expected(encodable(absolute(str(local.mountpoint))))
        for each in datastores:
            if local:
                path = absolute(f"{local.mountpoint}-{each.name}")
                yield Expected(encodable(path), each.device, required=not each.stopped)
            elif self._socket == DEFAULT_SOCKET and fstab.mark_of(each) not in [line.mark for line in lines]:
                yield Expected(each.mountpoint, each.device, required=not each.stopped)  # It has no active line.

    def _uses_this_corrald(self, options: list[str]) -> bool:
        values = dict(option.partition("=")[::2] for option in options)  # the last one applies
        if "norecovery" in values or ("lockproto" in values and _needs_no_cluster(values["lockproto"])):
            return False
        return os.path.realpath(values.get("socket") or DEFAULT_SOCKET) == os.path.realpath(self._socket)


def _needs_no_cluster(lockproto: str) -> bool:
    try:
        return not gives_of(lockproto).shared
    except ProviderError:
        return False  # Its mount fails, and health reports it as missing.


def canonical(path: str, mounted: Collection[str]) -> str:
    """Resolves symbolic links as mount(8) does, without access to a mountpoint, which may hang."""
    for _ in range(40):  # the kernel's limit for links
        if path in mounted or (path := absolute(path)) in mounted:
            break
        try:
            path = os.path.join(os.path.dirname(path), os.readlink(path))
        except OSError:
            break
    return path


def _namespace_of(process: int | str) -> int:
    """The number of its mount namespace; 0 if it has ended, or belongs to another user."""
    try:
        return os.stat(f"/proc/{process}/ns/mnt").st_ino
    except OSError:
        return 0
