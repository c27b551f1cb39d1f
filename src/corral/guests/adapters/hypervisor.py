"""The libvirt of this host, through libvirt-python. Each call raises ClusterError with the message of libvirt.

Only `migrations` and the methods below "the actions" change a guest (GUEST-10).
"""

import logging
import os
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any, Final, final
from xml.sax.saxutils import quoteattr

from msgspec.structs import replace

from corral import ClusterError
from corral.guests.adapters import images, pools, settings, tpm
from corral.guests.adapters.hookfile import LAST_XML, HookWatch
from corral.guests.adapters.migrations import Migrations, outgoing, wake
from corral.guests.adapters.qemu import QEMU_STATE, status_of
from corral.guests.adapters.threads import Threads
from corral.guests.hook import PREFIX, TEST_NAME
from corral.guests.pure import states
from corral.guests.pure.records import HOOK_FAILS, Domain, End, Finding
from corral.snapshots import definition, editing, inventory, qcow2
from corral.snapshots.definition import Copy, Definition, Machine, Snapshots
from corral.snapshots.inventory import Kind, Reference, Role
from corral.snapshots.paths import exists, is_missing

QEMU_CONFIG: Final = Path("/etc/libvirt/qemu")
QEMU_AUTOSTART: Final = QEMU_CONFIG / "autostart"
QEMU_DATA: Final = Path("/var/lib/libvirt/qemu")
TEST_XML: Final = f"<domain type='qemu'><name>{TEST_NAME}</name><memory>4096</memory><os><type>hvm</type></os></domain>"
# These tables have the numbers of virDomainShutoffReason and virDomainEventStoppedDetailType.
REASONS: Final = {1: End.STOPPED, 2: End.STOPPED, 3: End.CRASHED, 4: End.MIGRATED, 5: End.STOPPED, 6: End.FAILED}
REASONS.update({7: End.STOPPED, 8: End.CRASHED})
DETAILS: Final = {0: End.STOPPED, 1: End.STOPPED, 2: End.CRASHED, 3: End.MIGRATED, 4: End.STOPPED, 5: End.CRASHED}
DETAILS.update({6: End.STOPPED, 7: End.FAILED})  # With 7, libvirt starts a new QEMU for a reboot, and that may fail.
KEEP_TPM: Final = 1 << 6  # A libvirt before 8.9 refuses this flag, and so keeps the definition.
DISK_ERRORS: Final = {1: "a request of its disk {} has failed", 2: "there is no space for its disk {}"}
MIGRATES_VIRTIOFS: Final = 10_005_000  # From this version on, only libvirt knows whether a shared directory migrates.
NAMED: Final = (Kind.INTERFACE, Kind.NETWORK, Kind.FILTER, Kind.SECRET, Kind.SECURITY)  # A host can list these.
JOB_S: Final = 1800  # A migration or a merge is aborted after this time.

log = logging.getLogger("corral.guests")

_to_look: Final = Threads(1)
_to_act: Final = Threads(8)
# Each of these may wait for a QEMU or for another host, and must not delay a restart.
_to_check: Final = Threads(1)
_to_resume: Final = Threads(2)
_to_reach: Final = Threads(4)
_to_count: Final = Threads(1)


def load_libvirt() -> Any:
    """Imports libvirt-python. Raises ClusterError."""
    try:
        import libvirt
    except ModuleNotFoundError:
        raise ClusterError(
            "this corral has no binding for libvirt; install gcc, pkg-config and libvirt-dev or libvirt-devel. Then "
            "run `corral upgrade` for a host, or `pip install libvirt-python` in a virtual environment"
        ) from None
    except ImportError as error:
        raise ClusterError(
            f"the binding cannot load libvirt ({error}); install libvirt, or build corral for the version of this host "
            "(docs/install/packages.md)"
        ) from None
    return libvirt


def _stamp(path: Path | str) -> tuple[int, int] | None:
    try:  # Each step calls this five times for each guest, and `suppress` would double its time.
        status = os.stat(path)
    except FileNotFoundError:
        return None
    return status.st_ino, status.st_mtime_ns


def _missing_media(xml: str, *, with_failing: bool) -> Iterator[Reference]:
    """Yields the CDs and floppies that do not exist, and `with_failing` also those whose lookup fails otherwise.
    Without that, it raises ClusterError for these, because libvirt would take any error of an optional medium for its
    absence. Only QEMU may be allowed to see a file on NFS."""
    for medium in (each for each in inventory.references(xml) if each.role is Role.MEDIUM):
        try:
            if medium.value.startswith("/") and is_missing(medium.value):
                yield medium
        except PermissionError:
            continue
        except OSError as error:
            if not with_failing:
                raise ClusterError(
                    f"its medium {medium.value} cannot be read: {error.strerror}; repair that, or eject the medium "
                    "with `virsh change-media --eject --config`"
                ) from None
            yield medium


@final
class Hypervisor:
    """A connection to libvirt. `changed(uuid, end)` is called in another thread when a guest has ended, and with an
    `end` of None when it has started or resumed. `bandwidth` and `is_direct` are the settings of `migrations`."""

    def __init__(
        self, uri: str, changed: Callable[[str, End | None], object], bandwidth: int = 0, *, is_direct: bool = False
    ) -> None:
        self._signalled: Final[set[str]] = set()  # The QEMUs of these guests have got a signal such as SIGTERM.
        self.libvirt: Final = load_libvirt()
        self._uri: Final = uri
        self._changed: Final = changed
        self._connection: Any = None
        self.hook: Final = HookWatch()
        self.migrations: Final = Migrations(self.libvirt, self.domain, bandwidth, is_direct=is_direct)
        self._of_settings: tuple[Finding, ...] = ()
        self._memory: dict[tuple[str, int], int] = {}
        self._since: dict[tuple[str, states.State], float] = {}  # A guest was first seen in its state at this time.
        self._definitions: dict[str, tuple[object, Copy]] = {}
        self._datastores: dict[str, tuple[object, tuple[str, ...]]] = {}
        self.libvirt.registerErrorHandler(lambda *_: None, None)
        self.libvirt.virEventRegisterDefaultImpl()
        threading.Thread(target=self._take_events, daemon=True).start()

    @property
    def findings(self) -> tuple[Finding, ...]:
        """Returns the faults in the settings of libvirt, and that of a hook which it cannot run."""
        return (*self._of_settings, Finding(HOOK_FAILS, danger)) if (danger := self.hook.danger) else self._of_settings

    def _take_events(self) -> None:
        while True:
            self.libvirt.virEventRunDefaultImpl()

    def _event(self, _connection: Any, domain: Any, event: int, detail: int, _nothing: None) -> None:
        libvirt, uuid = self.libvirt, domain.UUIDString()
        if (event, detail) == (libvirt.VIR_DOMAIN_EVENT_SHUTDOWN, libvirt.VIR_DOMAIN_EVENT_SHUTDOWN_HOST):
            self._signalled.add(uuid)
        elif event == libvirt.VIR_DOMAIN_EVENT_STOPPED:
            is_killed = detail == libvirt.VIR_DOMAIN_EVENT_STOPPED_SHUTDOWN and uuid in self._signalled
            self._changed(uuid, End.CRASHED if is_killed else DETAILS.get(detail, End.UNKNOWN))
        elif event in (libvirt.VIR_DOMAIN_EVENT_STARTED, libvirt.VIR_DOMAIN_EVENT_RESUMED):
            self._signalled.discard(uuid)
            self._changed(uuid, None)

    def stamp(self) -> object:
        """Returns a value that changes when libvirt stores the state of any guest. Callers poll this value, because
        libvirt sends no event for a snapshot."""
        return _stamp(QEMU_STATE), _stamp(QEMU_CONFIG), _stamp(QEMU_AUTOSTART)

    def is_defined(self, name: str) -> bool:
        """Returns whether a guest has a stored definition. This also works while libvirt waits for its hook."""
        return exists(QEMU_CONFIG / f"{name}.xml")

    @staticmethod
    def last_run(name: str) -> Definition | None:
        """Returns the running definition with which a guest's QEMU has ended, if the hook has kept it. This needs no
        answer from libvirt, and also works for a transient guest that libvirt has forgotten."""
        with suppress(OSError, ClusterError):  # The file is empty until QEMU has ended.
            return pools.resolved(definition.parse((LAST_XML / f"{name}.xml").read_text("utf-8", "replace")))
        return None

    @staticmethod
    def forget_last_run(name: str) -> None:
        """Removes the kept XML before a new start, because a security module may forbid the hook to replace it."""
        (LAST_XML / f"{name}.xml").unlink(missing_ok=True)

    @staticmethod
    def prune_last_runs(kept: Collection[str]) -> None:
        """Removes the kept XML of each ended guest whose name is not in `kept`."""
        with suppress(OSError):
            for file in os.listdir(LAST_XML):
                if file.removesuffix(".xml") not in kept and (LAST_XML / file).stat().st_size:
                    (LAST_XML / file).unlink()

    @contextmanager
    def _connected(self) -> Iterator[Any]:
        if self._connection is None:
            raise ClusterError("libvirt is not connected")
        try:
            yield self._connection
        except self.libvirt.libvirtError as error:
            _, is_refusal, reason = str(error).partition(
                f" status 1: {PREFIX}"
            )  # libvirt adds the command of the hook.
            raise ClusterError((reason if is_refusal else f"libvirt reports: {error}").strip()) from None

    @contextmanager
    def domain(self, uuid: str) -> Iterator[Any]:
        """Gives blocking code a guest of libvirt-python. It has a connection of its own, because libvirt serves only
        five calls of one at a time, and a guest agent may be slow."""
        with self._connected(), closing(self.libvirt.open(self._uri)) as connection:
            yield connection.lookupByUUIDString(uuid)

    def _connect(self) -> None:
        if self._connection is not None and not self._connection.isAlive():
            with suppress(self.libvirt.libvirtError):
                self._connection.domainEventDeregister(self._event)
            self._connection = None
        if self._connection is None:
            try:
                connection = self.libvirt.open(self._uri)
                connection.domainEventRegister(self._event, None)
            except self.libvirt.libvirtError as error:
                raise ClusterError(f"libvirt cannot be reached: {error}") from None
            self._connection, self._of_settings = connection, settings.findings()
            self.hook.forget()

    @_to_look
    def domains(self) -> dict[str, Domain]:
        """Returns all guests of this host. It connects to libvirt if necessary."""
        self._connect()
        found, memory, since, now = {}, {}, {}, time.monotonic()
        with self._connected() as connection:
            for domain, values in connection.getAllDomainStats(self.libvirt.VIR_DOMAIN_STATS_STATE):
                uuid, state, reason = domain.UUIDString(), values["state.state"], values["state.reason"]
                if state == self.libvirt.VIR_DOMAIN_SHUTOFF:
                    is_killed = reason == self.libvirt.VIR_DOMAIN_SHUTOFF_SHUTDOWN and uuid in self._signalled
                    found[uuid] = Domain(domain.name(), End.CRASHED if is_killed else REASONS.get(reason, End.UNKNOWN))
                    continue
                with suppress(self.libvirt.libvirtError):  # A transient guest may be gone already.
                    memory[uuid, domain.ID()] = self._memory.get((uuid, domain.ID())) or domain.maxMemory() << 10
                began = since[uuid, (state, reason)] = self._since.get((uuid, (state, reason)), now)
                size = memory.get((uuid, domain.ID()), 0)
                found[uuid] = states.active_domain(domain.name(), size, (state, reason), now - began)
            for domain in connection.listAllDomains(self.libvirt.VIR_CONNECT_LIST_DOMAINS_AUTOSTART):
                if (uuid := domain.UUIDString()) in found:
                    found[uuid] = found[uuid]._replace(autostart=True)
        self._memory, self._since = memory, since
        self._definitions = {uuid: each for uuid, each in self._definitions.items() if uuid in found}
        self._signalled.intersection_update(found)
        return found

    @_to_look
    def check_hook(self) -> None:
        """Raises ClusterError unless libvirt runs the hook, and the hook can connect to the service."""
        self.hook.check(self._start_test)

    def _start_test(self) -> str:
        with self._connected() as connection:
            try:
                connection.createXML(TEST_XML, self.libvirt.VIR_DOMAIN_START_PAUSED).destroy()
            except self.libvirt.libvirtError as error:
                return str(error)
        return ""

    @_to_look
    def copies(self, names: Mapping[str, str]) -> dict[str, Copy]:
        """Returns the definitions and snapshots of guests by UUID. `names` maps each UUID to the guest's name. A guest
        that libvirt cannot report is left out."""
        files = [(f"{each}/", ".xml") for each in (QEMU_STATE, QEMU_CONFIG)]
        files += [(f"{QEMU_DATA}/save/", ".save"), (f"{QEMU_DATA}/snapshot/", ""), (f"{QEMU_DATA}/checkpoint/", "")]
        for uuid, name in names.items():
            stamp = [_stamp(directory + name + ending) for directory, ending in files]
            if uuid not in self._definitions or self._definitions[uuid][0] != stamp:
                self._definitions.pop(uuid, None)
                with suppress(ClusterError), self._connected() as connection:
                    copy = self._copy_of(connection.lookupByUUIDString(uuid))
                    # A guest that starts or ends is active without a status file, and has the stamp of a stopped one.
                    is_passing = copy.live and stamp[0] is None
                    self._definitions[uuid] = None if is_passing else stamp, copy
        return {uuid: self._definitions[uuid][1] for uuid in names if uuid in self._definitions}

    def _copy_of(self, domain: Any) -> Copy:
        """Reads the definitions, snapshots and backup files of a guest."""
        libvirt, secure = self.libvirt, self.libvirt.VIR_DOMAIN_XML_SECURE
        live = pools.resolved(definition.parse(domain.XMLDesc(secure))) if domain.isActive() else None
        if live and definition.has_cpu_of_host(live.xml):
            with suppress(libvirt.libvirtError):
                capabilities = domain.connect().getDomainCapabilities(*definition.machine_of(live.xml).platform)
                live = replace(live, cpu=definition.cpu_of_host(capabilities))
        stored = None
        if domain.isPersistent():
            stored = definition.parse(domain.XMLDesc(secure | libvirt.VIR_DOMAIN_XML_INACTIVE))
            stored = replace(stored, is_saved=not live and bool(domain.hasManagedSaveImage()))
        backups: tuple[str, ...] = ()
        if live and b"<domainbackup" in status_of(live.name):  # libvirt would log an error for each other guest.
            with suppress(libvirt.libvirtError):  # The backup may have just ended.
                backups = definition.backup_files(domain.backupGetXMLDesc())
        snapshots = domain.listAllSnapshots(libvirt.VIR_DOMAIN_SNAPSHOT_LIST_TOPOLOGICAL)
        checkpoints = domain.listAllCheckpoints(libvirt.VIR_DOMAIN_CHECKPOINT_LIST_TOPOLOGICAL)
        found = Snapshots(
            {each.getName(): each.getXMLDesc(libvirt.VIR_DOMAIN_SNAPSHOT_XML_SECURE) for each in snapshots},
            {each.getName(): each.getXMLDesc(libvirt.VIR_DOMAIN_CHECKPOINT_XML_SECURE) for each in checkpoints},
            next((each.getName() for each in snapshots if each.isCurrent()), ""),
        )
        return Copy(live, stored, definition.pack(found), backups)

    @_to_count
    def datastores(self, names: Mapping[str, str], places: Mapping[str, str]) -> dict[str, tuple[str, ...]]:
        """Returns the datastores to which each guest writes, by UUID. `names` maps each UUID to the guest's name, and
        `places` each mount point to its datastore. A guest is read again only when libvirt has changed it."""
        found = {}
        for uuid, name in names.items():
            stamp = _stamp(f"{QEMU_STATE}/{name}.xml"), _stamp(f"{QEMU_CONFIG}/{name}.xml"), places
            if (known := self._datastores.get(uuid)) and known[0] == stamp:
                found[uuid] = known
                continue
            with self._connected() as connection:
                try:
                    xml = connection.lookupByUUIDString(uuid).XMLDesc()
                except self.libvirt.libvirtError as error:
                    if error.get_error_code() == self.libvirt.VIR_ERR_NO_DOMAIN:
                        continue
                    raise
            disks = pools.resolved(definition.parse(xml)).disks
            found[uuid] = stamp, images.datastores_of(disks.values(), places)
        self._datastores = found
        return {uuid: datastores for uuid, (_, datastores) in found.items()}

    # -- the checks

    @_to_check
    def lacks(self, definitions: Sequence[Definition]) -> dict[str, tuple[list[str], str]]:
        """Returns two results for each guest, by UUID: the reasons why this host could not start the guest, and the
        reason why the guest could not migrate here. libvirt is asked only once for guests with the same needs."""
        libvirt = self.libvirt

        @cache
        def refusal(function: str, *arguments: object) -> str:
            try:
                getattr(connection, function)(*arguments)
            except libvirt.libvirtError as error:
                return f"libvirt reports: {error}"
            return ""

        @cache
        def present(kind: Kind) -> set[str]:
            if kind is Kind.INTERFACE:
                return set(os.listdir("/sys/class/net"))
            # virtqemud passes these calls to other daemons. After their restart, only a new connection reaches them.
            with closing(libvirt.open(self._uri)) as fresh:
                if kind is Kind.SECRET:
                    return {name for each in fresh.listAllSecrets() for name in (each.UUIDString(), each.usageID())}
                if kind is Kind.SECURITY:
                    models = inventory.root_of(fresh.getCapabilities()).iterfind("host/secmodel/model")
                    return {each.text or "" for each in models}
                return set(fresh.listNetworks() if kind is Kind.NETWORK else fresh.listNWFilters())

        def of_cpu(machine: Machine, cpu: str) -> str:
            return cpu and refusal(
                "compareHypervisorCPU", *machine.platform, cpu, libvirt.VIR_CONNECT_COMPARE_CPU_FAIL_INCOMPATIBLE
            )

        def reasons(guest: Definition) -> tuple[list[str], str]:
            found, machine = [], definition.machine_of(guest.xml)
            for _, kind, label, value, *_ in inventory.references(guest.xml):
                try:
                    is_absent = kind in NAMED and value not in present(kind)
                except libvirt.libvirtError as error:  # The driver for that kind may not run.
                    found.append(f"libvirt reports: {error}")
                    continue
                if is_absent or (kind is Kind.FIRMWARE and not os.path.exists(value)):
                    found.append(f"its {label} {value} is missing")
            found += filter(None, [refusal("getDomainCapabilities", *machine.platform) or of_cpu(machine, machine.cpu)])
            return [*dict.fromkeys(found)], "" if found else of_cpu(machine, guest.cpu)

        with self._connected() as connection:
            return {each.uuid: reasons(each) for each in definitions}

    @_to_check
    def command_error(self, xml: str) -> str:
        """Returns the reason why libvirt cannot build QEMU's command line for a guest here, or "". That starts nothing,
        and opens no image."""
        with self._connected() as connection:
            try:
                connection.domainXMLToNative("qemu-argv", editing.for_trial(xml))
            except self.libvirt.libvirtError as error:
                if not connection.isAlive():
                    raise
                return f"libvirt cannot build its command line: {error}"
        return ""

    @_to_check
    def portable(self, uuid: str) -> Definition:
        """Returns the definition of a transient guest, with its networks in place of the bridges of this host."""
        flags = self.libvirt.VIR_DOMAIN_XML_SECURE | self.libvirt.VIR_DOMAIN_XML_MIGRATABLE
        with self._connected() as connection:
            return definition.parse(connection.lookupByUUIDString(uuid).XMLDesc(flags))

    @_to_check
    def migration_obstacles(self, running: Sequence[Definition]) -> dict[str, str]:
        """Returns for each running guest, by UUID, the reason why its CPU or one of its devices cannot migrate, or
        ""."""
        with self._connected() as connection:
            versions = connection.getLibVersion(), connection.getVersion()
        is_new = versions[0] >= MIGRATES_VIRTIOFS
        return {
            each.uuid: tpm.obstacle(each, *versions)
            or definition.migration_obstacle(each.xml, can_migrate_virtiofs=is_new)
            for each in running
        }

    @_to_reach
    def reach(self, uri: str) -> None:
        """Raises ClusterError unless this host can connect to another libvirt."""
        with self._connected():
            self.libvirt.open(uri).close()

    # -- the actions

    @_to_act
    def define(self, xml: str) -> None:
        with self._connected() as connection:
            connection.defineXML(xml)

    @_to_act
    def set_autostart(self, uuid: str, *, is_on: bool) -> None:
        with self._connected() as connection:
            connection.lookupByUUIDString(uuid).setAutostart(int(is_on))

    @_to_act
    def undefine(self, uuid: str, seen: Copy) -> None:
        """Removes a guest that belongs to another host from this libvirt, unless it has changed since `seen`. It keeps
        all files: the NVRAM, the state of the TPM, and the data of snapshots and checkpoints."""
        libvirt = self.libvirt
        flags = libvirt.VIR_DOMAIN_UNDEFINE_MANAGED_SAVE | libvirt.VIR_DOMAIN_UNDEFINE_KEEP_NVRAM
        with self._connected() as connection:
            domain = connection.lookupByUUIDString(uuid)
            if self._copy_of(domain) != seen:
                raise ClusterError("it has just been changed")
            xml = domain.XMLDesc()
            flags |= KEEP_TPM if "<tpm" in xml and "persistent_state='yes'" not in xml else 0
            flags |= libvirt.VIR_DOMAIN_UNDEFINE_SNAPSHOTS_METADATA | libvirt.VIR_DOMAIN_UNDEFINE_CHECKPOINTS_METADATA
            domain.undefineFlags(flags)

    @_to_act
    def define_snapshots(self, uuid: str, packed: bytes) -> None:
        """Defines those snapshots and checkpoints in `packed` that this libvirt does not list for the guest. Only their
        metadata is created, because their data is in the images already."""
        libvirt, wanted = self.libvirt, definition.unpack(packed)
        with self._connected() as connection:
            domain = connection.lookupByUUIDString(uuid)
            known = {each.getName() for each in domain.listAllSnapshots()}
            for name in (each for each in wanted.snapshots if each not in known):
                flags = libvirt.VIR_DOMAIN_SNAPSHOT_CREATE_CURRENT if name == wanted.current else 0
                domain.snapshotCreateXML(wanted.snapshots[name], flags | libvirt.VIR_DOMAIN_SNAPSHOT_CREATE_REDEFINE)
            known = {each.getName() for each in domain.listAllCheckpoints()}
            for name in (each for each in wanted.checkpoints if each not in known):
                domain.checkpointCreateXML(wanted.checkpoints[name], libvirt.VIR_DOMAIN_CHECKPOINT_CREATE_REDEFINE)

    @_to_act
    def forget_snapshots(self, uuid: str, packed: bytes) -> None:
        """Removes the metadata of these snapshots, because libvirt migrates no guest with snapshots. Their data stays
        in the images."""
        libvirt, names = self.libvirt, definition.unpack(packed).snapshots
        with self._connected() as connection:
            found = connection.lookupByUUIDString(uuid).listAllSnapshots(libvirt.VIR_DOMAIN_SNAPSHOT_LIST_TOPOLOGICAL)
            for each in (each for each in reversed(found) if each.getName() in names):
                each.delete(libvirt.VIR_DOMAIN_SNAPSHOT_DELETE_METADATA_ONLY)

    @_to_act
    def start(self, uuid: str, *, from_disk: bool, skips_failing_media: bool = False) -> None:
        """Starts a defined guest, and leaves a drive empty whose medium is missing. With `from_disk`, libvirt discards
        the saved memory of the guest."""
        libvirt = self.libvirt
        with self._connected() as connection:
            domain = connection.lookupByUUIDString(uuid)
            xml = domain.XMLDesc(libvirt.VIR_DOMAIN_XML_INACTIVE)
            missing = [*_missing_media(xml, with_failing=skips_failing_media)]
            for medium, drive in editing.optional_media(xml).items():
                if medium.format == "volume" or medium in missing:
                    domain.updateDeviceFlags(drive, libvirt.VIR_DOMAIN_AFFECT_CONFIG)
            domain.createWithFlags(libvirt.VIR_DOMAIN_START_FORCE_BOOT if from_disk else 0)
            for medium in missing:
                log.warning(
                    "the guest %r runs without its medium %r, which cannot be read", domain.name(), medium.value
                )

    @_to_resume
    def retry_io(self, uuid: str) -> str:
        """Continues a guest that is paused for an I/O error, so that QEMU repeats the request. It returns the error, or
        "" if the guest is not paused for one."""
        with self._connected() as connection:
            domain = connection.lookupByUUIDString(uuid)
            if tuple(domain.state()) != states.IO_ERROR:
                return ""
            errors = [
                DISK_ERRORS[code].format(disk) for disk, code in domain.diskErrors().items() if code in DISK_ERRORS
            ]
            domain.resume()
        return min(errors, default="a request of a disk has failed")

    @_to_resume
    def resume(self, uuid: str) -> None:
        """Continues a guest whose pause allows that. Only the caller knows whether a move or a snapshot has paused
        it."""
        with self._connected() as connection:
            domain = connection.lookupByUUIDString(uuid)
            if tuple(domain.state()) in states.RESUMABLE:
                domain.resume()

    @_to_act
    def stop(self, uuid: str, *, force: bool) -> None:
        """Switches a guest off with `force`, and otherwise wakes it and presses its power button. A guest that is
        paused or migrates is left alone, and one that boots may ignore the button, so the caller repeats this. The call
        also succeeds if the guest has ended meanwhile, as one does whose start is refused during this call."""
        with self._connected() as connection:
            try:
                domain = connection.lookupByUUIDString(uuid)
                if force:
                    domain.destroy()
                elif domain.state()[0] in (states.RUNNING, states.ASLEEP) and not outgoing(self.libvirt, domain):
                    wake(domain)
                    domain.shutdown()
            except self.libvirt.libvirtError:
                active = connection.listAllDomains(self.libvirt.VIR_CONNECT_LIST_DOMAINS_ACTIVE)
                if any(each.UUIDString() == uuid for each in active):
                    raise

    @_to_act
    def snapshot(self, uuid: str, overlays: Mapping[str, str]) -> None:
        """Creates an overlay for each disk, and lets the guest write there. `overlays` maps each target to the path.
        The overlays get the owner and the mode of their images, because libvirt changes no owners on a datastore."""
        libvirt = self.libvirt
        flags = libvirt.VIR_DOMAIN_SNAPSHOT_CREATE_DISK_ONLY | libvirt.VIR_DOMAIN_SNAPSHOT_CREATE_NO_METADATA
        flags |= libvirt.VIR_DOMAIN_SNAPSHOT_CREATE_ATOMIC | libvirt.VIR_DOMAIN_SNAPSHOT_CREATE_REUSE_EXT
        with self._connected() as connection:
            domain = connection.lookupByUUIDString(uuid)
            xml, created = domain.XMLDesc(), set()
            if overlays.keys() - definition.parse(xml).disks.keys():
                raise ClusterError("it still uses a disk by the name of its pool; stop it and start it once")
            try:
                for target, path in definition.parse(xml).disks.items():
                    kind, size = definition.format_of(xml, target), domain.blockInfo(target)[0]
                    qcow2.create_overlay(overlays[target], path, kind, size)
                    created.add(overlays[target])
                disks = (
                    f"<disk name='{name}'><source file={quoteattr(path)}/></disk>" for name, path in overlays.items()
                )
                domain.snapshotCreateXML(f"<domainsnapshot><disks>{''.join(disks)}</disks></domainsnapshot>", flags)
            except ClusterError, OSError, libvirt.libvirtError:
                for path in created - set(definition.parse(domain.XMLDesc()).disks.values()):
                    Path(path).unlink(missing_ok=True)
                raise

    @_to_act
    def merge(self, uuid: str, target: str, overlay: str) -> None:
        """Copies an overlay into the image below it, lets the guest use that image again, and removes the overlay."""
        libvirt, deadline = self.libvirt, time.monotonic() + JOB_S
        with self._connected() as connection:
            domain = connection.lookupByUUIDString(uuid)
            flags = libvirt.VIR_DOMAIN_BLOCK_COMMIT_ACTIVE | libvirt.VIR_DOMAIN_BLOCK_COMMIT_SHALLOW
            if domain.blockJobInfo(target).get("type") != libvirt.VIR_DOMAIN_BLOCK_JOB_TYPE_ACTIVE_COMMIT:
                domain.blockCommit(target, None, None, 0, flags)  # Otherwise an earlier merge has lost its caller.
            while not definition.is_ready(domain.XMLDesc(), target):
                if not domain.blockJobInfo(target) or time.monotonic() > deadline:
                    with suppress(libvirt.libvirtError):
                        domain.blockJobAbort(target)
                    raise ClusterError(f"the merge of {overlay} has failed or takes too long; the guest still uses it")
                time.sleep(0.2)
            domain.blockJobAbort(target, libvirt.VIR_DOMAIN_BLOCK_JOB_ABORT_PIVOT)
            if overlay not in definition.parse(domain.XMLDesc()).disks.values():
                os.unlink(overlay)
