"""The definition of a guest, with the disks, files and devices of its XML. This is pure code."""

import hashlib
import re
import zlib
from collections.abc import Callable, Iterator, Mapping
from enum import StrEnum
from functools import lru_cache
from posixpath import dirname
from typing import Final, NamedTuple
from xml.etree.ElementTree import Element, ParseError, fromstring, tostring

import msgspec
from msgspec.structs import replace

from corral import ClusterError

TPM_STATE: Final = "/var/lib/libvirt/swtpm"
TPM: Final = "TPM state"
RECORDED_MAX: Final = 32
REMEMBERED: Final = 2048  # The repeated checks need not parse so many texts of XML again.
PACKED_MAX: Final = 512 << 10  # The snapshots of a guest must leave room in its record.
UNPACKED_MAX: Final = 256 << 20
PASSED_THROUGH: Final = (
    "hostdev",
    "interface[@type='hostdev']",
    "interface[@type='vdpa']",
    "input[@type='passthrough']",
    "input[@type='evdev']",
    "serial[@type='dev']",
    "parallel[@type='dev']",
    "tpm/backend[@type='passthrough']/..",
    "memory[@model='nvdimm']",
)


class Obstacle(StrEnum):
    """The kind of a reason why a guest must not be restarted, with the form of its text. A record has only that text,
    because released services would drop a further field. So a text by which any release decides must not change."""

    DISPUTED = "its record and its stored definition name different disks: the record has {}, and libvirt has {}"
    UNEXAMINED = "its new disks are not examined yet"
    UNRECORDED = "its host has reported a change of its disks, and could not record it"
    SUPERSEDED = "its new disks are not recorded yet"
    SUSPENDED = "a snapshot of it is being made or merged on {}"
    BLOCK_JOB = "a block job is about to replace its disk {} with {}"
    NEWER_OVERLAY = "the overlay {} may have newer data than its disk; remove it if it is not in use"
    CHANGED_BACKING = "its backing file {} has changed, as after a commit that was not recorded"
    NO_FILE = "its disk {} has the type {}, and is not a file on a datastore"
    DEVICE = "it has a passed-through device of its host (<{}>)"
    TRANSIENT_TPM = "its TPM lacks persistent_state='yes', so libvirt could delete the state of that TPM"
    UNSHARED = "its {} is not on a datastore: {}"
    UNREADABLE = "its {} cannot be read: {}: {}"
    OTHER = "{}"  # Another version has written this text.


@lru_cache(REMEMBERED)
def _kind_of(text: str) -> Obstacle:
    return next(it for it in Obstacle if re.fullmatch(".*".join(map(re.escape, it.split("{}"))), text, re.DOTALL))


class Definition(msgspec.Struct, frozen=True):
    """The XML of a guest, and the files that it uses. `disks` maps each target, such as vda, to its writable image.
    `backing` maps each backing file to its modification time. `obstacle` is the reason why the guest must not be
    restarted, if there is one.

    `snapshots` has libvirt's snapshots and checkpoints of the guest, as `pack` returns them. While
    `lacks_snapshots` is set, the libvirt of the guest's host may not have them all. `backups` has the overlays that are
    known to have no data of the guest. `recorded` has the digests of its earlier XML texts and snapshots, the newest
    first.

    If libvirt's persistent definition lacks a disk of the running guest, `xml` is the running definition, and
    `stored_disks` has the disks of the persistent definition. Otherwise `stored_disks` is None. `stored_digest` is the
    digest of such a persistent definition, if the present home has it.

    `was_running` is set if the home has read this definition from the running guest, and no stop on purpose has
    followed. Its block jobs then wrote to the files in `mirrors`, and its backup to those in `running_backup`."""

    uuid: str
    name: str
    xml: str
    memory: int
    disks: dict[str, str]
    datastores: tuple[str, ...] = ()
    backing: dict[str, int] = {}
    obstacle: str = ""
    is_saved: bool = False  # `virsh managedsave` has saved its memory on its home.
    cpu: str = ""  # This is the element <cpu> of the running guest.
    snapshots: bytes = b""
    lacks_snapshots: bool = False
    backups: tuple[str, ...] = ()
    recorded: tuple[str, ...] = ()
    stored_disks: dict[str, str] | None = None
    stored_digest: str = ""
    was_running: bool = False
    mirrors: tuple[str, ...] = ()
    running_backup: tuple[str, ...] = ()

    @property
    def obstacle_kind(self) -> Obstacle | None:
        return _kind_of(self.obstacle) if self.obstacle else None


class Copy(NamedTuple):
    """A guest as the libvirt of one host reports it. `live` is the running definition, or None for an inactive guest.
    `stored` is the persistent definition, or None for a transient guest. `backups` has the files to which a running
    backup writes."""

    live: Definition | None
    stored: Definition | None
    snapshots: bytes = b""
    backups: tuple[str, ...] = ()


class File(NamedTuple):
    """A file or directory that a guest needs. The guest can start without a medium, which is a CD or a floppy."""

    role: str
    path: str
    is_qcow2: bool = False
    is_medium: bool = False

    @property
    def must_exist(self) -> bool:
        """Returns whether a start fails without this file. libvirt creates an NVRAM and the state of a TPM."""
        return not self.is_medium and self.role not in ("NVRAM", TPM)


class Needs(NamedTuple):
    """The things that a host must have for a guest, beside its files. `machine` has the emulator, the architecture, the
    machine type and the kind of virtualization. `secrets` has UUIDs or usages. `cpu` is an element <cpu>, or ""."""

    machine: tuple[str | None, ...]
    cpu: str
    firmware: str
    networks: frozenset[str]
    interfaces: frozenset[str]
    filters: frozenset[str]
    secrets: frozenset[str]


class Snapshots(msgspec.Struct, frozen=True):
    """The XML of each snapshot and checkpoint of a guest by its name, with parents before their children."""

    snapshots: dict[str, str] = {}
    checkpoints: dict[str, str] = {}
    current: str = ""


def _root(xml: str) -> Element:
    try:
        return fromstring(xml)
    except ParseError as error:
        raise ClusterError(f"the XML of the guest cannot be read: {error}") from None


def _attribute(element: Element, path: str, name: str) -> str:
    found = element.find(path)
    return "" if found is None else found.get(name, "")


def parse(xml: str) -> Definition:
    """Parses XML as libvirt prints it, with sizes in KiB. `images.examine` later adds the datastores and the backing
    files."""
    root = _root(xml)
    disks = {
        _attribute(disk, "target", "dev"): path
        for disk in root.iterfind("devices/disk")
        if (path := _attribute(disk, "source", "file")) and disk.find("readonly") is None
    }
    uuid, name, memory = root.findtext("uuid", ""), root.findtext("name", ""), int(root.findtext("memory", "0")) << 10
    obstacle, mirrors = next(_obstacles(root), ""), tuple(filter(None, map(_mirror, root.iterfind("devices/disk"))))
    return Definition(uuid, name, xml, memory, disks, obstacle=obstacle, cpu=_cpu(root), mirrors=mirrors)


def _mirror(disk: Element) -> str:
    """Returns the file that a block job is about to put in place of a disk, or ""."""
    return _attribute(disk, "mirror/source", "file")


def _cpu(root: Element) -> str:
    """Returns the element <cpu> if it names a model that libvirt checks at a start."""
    cpu = root.find("cpu[@mode='custom']")
    return "" if cpu is None or cpu.get("check") == "none" else tostring(cpu, "unicode").strip()


def _obstacles(root: Element) -> Iterator[str]:
    for disk in root.iterfind("devices/disk"):
        target = _attribute(disk, "target", "dev")
        if disk.find("mirror") is not None:
            yield Obstacle.BLOCK_JOB.format(target, _mirror(disk) or "another image")
        if disk.get("type") != "file" and disk.find("source") is not None:
            yield Obstacle.NO_FILE.format(target, disk.get("type"))
    for path in PASSED_THROUGH:
        for device in root.iterfind(f"devices/{path}"):
            yield Obstacle.DEVICE.format(device.tag)
    for backend in root.iterfind("devices/tpm/backend[@type='emulator']"):
        if backend.get("persistent_state") != "yes":
            yield Obstacle.TRANSIENT_TPM.value


def obstacle_beside(xml: str, jobs: Mapping[str, str]) -> str:
    """Returns the first obstacle to a restart, apart from the block jobs that copy these disks to these images."""
    harmless = {Obstacle.BLOCK_JOB.format(*job) for job in jobs.items()}
    return next((each for each in _obstacles(_root(xml)) if each not in harmless), "")


@lru_cache(REMEMBERED)
def files(xml: str) -> tuple[File, ...]:
    """Returns each file that the guest needs on another host."""
    return tuple(_files(xml))


def _files(xml: str) -> Iterator[File]:
    root = _root(xml)
    for disk in root.iterfind("devices/disk"):
        if path := _attribute(disk, "source", "file"):
            role, is_qcow2 = f"disk {_attribute(disk, 'target', 'dev')}", _attribute(disk, "driver", "type") == "qcow2"
            yield File(role, path, is_qcow2, disk.get("device") in ("cdrom", "floppy"))
    for role, tag in (("NVRAM", "nvram"), ("kernel", "kernel"), ("initrd", "initrd")):
        if path := root.findtext(f"os/{tag}", "").strip() or _attribute(root, f"os/{tag}/source", "file"):
            yield File(role, path)
    if _attribute(root, "os", "firmware") == "efi" and root.find("os/nvram") is None:
        yield File("NVRAM", "/var/lib/libvirt/qemu/nvram")
    for backend in root.iterfind("devices/tpm/backend[@type='emulator']"):
        yield File(TPM, _attribute(backend, "source", "path") or TPM_STATE)
    for source in root.iterfind("devices/filesystem/source[@dir]"):
        yield File("shared directory", source.attrib["dir"])


@lru_cache(REMEMBERED)
def needs(xml: str) -> Needs:
    root = _root(xml)
    sources = [each.attrib for each in root.iterfind("devices/interface/source")]
    secrets = {each.get("uuid") or each.get("usage", "") for each in root.iterfind("devices//secret")}
    secrets |= {each.attrib["secret"] for each in root.iterfind("devices/tpm/backend/encryption[@secret]")}
    machine = (_attribute(root, "os/type", "arch"), _attribute(root, "os/type", "machine"), root.get("type"))
    return Needs(
        tuple(each or None for each in (root.findtext("devices/emulator"), *machine)),
        _cpu(root),
        root.findtext("os/loader", "").strip(),
        frozenset(each["network"] for each in sources if "network" in each),
        frozenset(each.get("bridge") or each.get("dev", "") for each in sources if "network" not in each) - {""},
        frozenset(each.attrib["filter"] for each in root.iterfind("devices/interface/filterref[@filter]")),
        frozenset(secrets - {""}),
    )


def optional_media(xml: str) -> dict[str, str]:
    """Maps the path of each CD or floppy without a startupPolicy to new XML for its drive. With that XML, libvirt
    starts the guest even if the medium is missing."""
    found = {}
    for disk in _root(xml).iterfind("devices/disk"):
        source = disk.find("source[@file]")
        if disk.get("device") in ("cdrom", "floppy") and source is not None and "startupPolicy" not in source.attrib:
            source.set("startupPolicy", "optional")
            found[source.attrib["file"]] = tostring(disk, "unicode")
    return found


@lru_cache(REMEMBERED)
def migration_obstacle(xml: str, *, can_migrate_virtiofs: bool) -> str:
    """Returns a sentence about a part of a guest for which libvirt refuses a migration, or ""."""
    root = _root(xml)
    has_invtsc = root.find("cpu/feature[@name='invtsc'][@policy='require']") is not None
    if has_invtsc and root.find("clock/timer[@name='tsc'][@frequency]") is None:
        return "its CPU has the feature invtsc; give its timer tsc a frequency"
    if any(each.get("role") != "master" for each in root.iterfind("devices/shmem")):
        return "it has a <shmem> device whose role is not master"
    has_virtiofs = root.find("devices/filesystem/driver[@type='virtiofs']") is not None
    return "this libvirt migrates no guest with a shared directory" * (has_virtiofs and not can_migrate_virtiofs)


def has_agent(xml: str) -> bool:
    """Returns whether the guest agent is connected, by the XML of a running guest."""
    return _attribute(_root(xml), "devices/channel/target[@name='org.qemu.guest_agent.0']", "state") == "connected"


def has_cpu_of_host(xml: str) -> bool:
    return _attribute(_root(xml), "cpu", "mode") in ("host-passthrough", "maximum")


def cpu_of_host(capabilities: str) -> str:
    """Returns an element <cpu> for the processor in the XML of the capabilities of a host, or ""."""
    mode = _root(capabilities).find("cpu/mode[@name='host-model'][@supported='yes']")
    if mode is None:
        return ""
    parts = (tostring(each, "unicode").strip() for each in mode if each.tag in ("model", "vendor", "feature"))
    return f"<cpu mode='custom' match='exact'>{''.join(parts)}</cpu>"


def backup_files(xml: str) -> tuple[str, ...]:
    """Returns the scratch files and the targets in the XML of a backup."""
    return tuple(each.attrib["file"] for each in _root(xml).iterfind("disks/disk/*[@file]"))


def pack(snapshots: Snapshots) -> bytes:
    """Compresses snapshots and checkpoints, because each has a copy of the XML of the guest."""
    return zlib.compress(msgspec.json.encode(snapshots)) if snapshots.snapshots or snapshots.checkpoints else b""


def unpack(packed: bytes) -> Snapshots:
    try:
        return msgspec.json.decode(zlib.decompressobj().decompress(packed, UNPACKED_MAX) or b"{}", type=Snapshots)
    except (zlib.error, msgspec.DecodeError) as error:
        raise ClusterError(f"the snapshots in its record cannot be read: {error}") from None


def digest(content: str | bytes) -> str:
    return hashlib.sha256(content.encode() if isinstance(content, str) else content).hexdigest()[:16]


def image_digests(definition: Definition) -> frozenset[str]:
    """Returns a digest of each path to which a guest writes. An obstacle gets a digest too, because it may be the only
    sign of a disk that is no file."""
    return frozenset(map(digest, filter(None, (*definition.disks.values(), *definition.mirrors, definition.obstacle))))


def is_recorded(content: str | bytes, definition: Definition) -> bool:
    """Returns whether an XML text or a packed set of snapshots is known to the record, and so has no unsaved edit. It
    is known if the record has it now or had it earlier, or if its digest is `stored_digest`."""
    digests = (*definition.recorded, definition.stored_digest)
    return content in (definition.xml, definition.snapshots) or digest(content) in digests


def is_part(packed: bytes, whole: bytes) -> bool:
    """Returns whether `whole` has all snapshots and checkpoints of `packed`."""
    some, every = unpack(packed), unpack(whole)
    return some.snapshots.keys() <= every.snapshots.keys() and some.checkpoints.keys() <= every.checkpoints.keys()


def united(packed: bytes, more: bytes) -> bytes:
    """Merges two packed sets of snapshots and checkpoints."""
    if is_part(more, packed):
        return packed
    first, second = unpack(packed), unpack(more)
    return pack(Snapshots(first.snapshots | second.snapshots, first.checkpoints | second.checkpoints, second.current))


def text_of(packed: bytes) -> str:
    found = unpack(packed)
    return "".join((*found.snapshots.values(), *found.checkpoints.values()))


def with_snapshots(definition: Definition, packed: bytes) -> Definition:
    """Returns the definition with these snapshots and checkpoints, unless they are too large for a record."""
    if packed == definition.snapshots or len(packed) > PACKED_MAX:
        return definition
    return replace(definition, snapshots=packed, recorded=_after(definition.snapshots, definition.recorded))


def in_place_of(new: Definition, old: Definition) -> Definition:
    """Returns a definition that replaces a recorded one. A copy of the old one then counts as no edit (GUEST-9)."""
    return replace(new, recorded=_after(old.xml, _after(old.snapshots, old.recorded)))


def _after(replaced: str | bytes, recorded: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(dict.fromkeys((digest(replaced), *recorded)))[:RECORDED_MAX]


def to_record(old: Definition, copy: Copy) -> Definition | None:
    """Returns the definition that should replace `old` in a guest's record. `copy` is the guest as libvirt reports it.
    The result keeps the snapshots of `old`, and the caller must add the datastores and the backing files."""
    live, stored = copy.live, copy.stored
    new = for_restart(live, stored or replace(old, obstacle="", is_saved=False)) if live else stored
    if new is None:
        return None
    disks = {*new.disks.values()}
    beside = {each for each in copy.backups if dirname(each) in map(dirname, disks)}
    recorded = old.recorded if new.xml == old.xml else _after(old.xml, old.recorded)
    stored_disks, stored_digest = None, ""
    if stored and stored.disks != new.disks:  # Its edits are not in the record any more (GUEST-9).
        stored_disks, stored_digest = stored.disks, digest(stored.xml)
        recorded = tuple(filter(stored_digest.__ne__, recorded))
    return replace(
        new, cpu=live.cpu if live else "", snapshots=old.snapshots, lacks_snapshots=False,
        backups=tuple(sorted({*old.backups, *beside} - disks)), recorded=recorded, stored_disks=stored_disks,
        stored_digest=stored_digest, was_running=bool(live), running_backup=copy.backups,
    )  # fmt: skip


def for_restart(live: Definition, stored: Definition) -> Definition:
    """Chooses the definition for a restart of a running guest. It prefers `stored`, which has the edits of the
    operator, and returns `live` if `stored` lacks a disk that is in use (GUEST-4)."""
    if live.disks.items() <= stored.disks.items():
        return replace(stored, obstacle=live.obstacle or stored.obstacle, mirrors=live.mirrors)
    return live


def replaces_disk(new: Definition, old: Definition) -> bool:
    """Returns whether `new` has dropped an image of `old` and added another, as after a snapshot or a block copy."""
    images, former = {*new.disks.values()}, {*old.disks.values()}
    return bool(images - former and former - images)


def with_disks_of(last: Definition, known: Definition) -> Definition:
    """Returns the definition `known`, with each disk replaced that has another image in `last`. `last` is the XML that
    the hook has kept. It cannot be recorded as a whole, because libvirt removes the passwords from it."""
    root = _root(known.xml)
    disks = {_attribute(each, "target", "dev"): each for each in _root(last.xml).iterfind("devices/disk")}
    for disk in root.findall("devices/disk"):
        target = _attribute(disk, "target", "dev")
        if target in disks and last.disks.get(target) != known.disks.get(target):
            disk.attrib, disk[:] = disks[target].attrib, [*disks[target]]
    return parse(tostring(root, "unicode"))


def renamed(xml: str, new_path: Callable[[str], str]) -> Element:
    """Returns the XML of a guest, a snapshot or a checkpoint with other paths for its images and boot files."""
    return rename(_root(xml), new_path)


def rename(root: Element, new_path: Callable[[str], str]) -> Element:
    for source in root.iterfind(".//source[@file]"):
        source.set("file", new_path(source.attrib["file"]))
    for element in root.iterfind(".//os/*"):
        if (text := (element.text or "").strip()).startswith("/"):
            element.text = new_path(text)
    return root


def with_paths(known: Definition, new_path: Callable[[str], str]) -> Definition:
    """Returns a definition whose files have other paths, also in its snapshots and checkpoints."""

    def changed(xml: str) -> str:
        return tostring(renamed(xml, new_path), "unicode")

    old = unpack(known.snapshots)
    snapshots, checkpoints = ({name: changed(it[name]) for name in it} for it in (old.snapshots, old.checkpoints))
    packed = pack(Snapshots(snapshots, checkpoints, old.current))
    return replace(parse(changed(known.xml)), snapshots=packed, lacks_snapshots=bool(packed), backups=known.backups)


def disk_has(xml: str, target: str, *tags: str) -> bool:
    """Returns whether a disk has one of these elements."""
    return any(each.tag in tags for each in _root(xml).iterfind(f"devices/disk/target[@dev='{target}']/..//*"))


def format_of(xml: str, target: str) -> str:
    return _attribute(_root(xml), f"devices/disk/target[@dev='{target}']/../driver", "type")


def is_ready(xml: str, target: str) -> bool:
    """Returns whether the block job of a disk has copied all data."""
    return _attribute(_root(xml), f"devices/disk/target[@dev='{target}']/../mirror", "ready") == "yes"
