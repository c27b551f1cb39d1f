"""The definition of a guest: its XML, its snapshots, and the obstacle to its restart. This is pure code."""

import hashlib
import re
import zlib
from collections.abc import Iterable, Iterator, Mapping
from enum import StrEnum
from functools import lru_cache
from typing import Final, NamedTuple
from xml.etree.ElementTree import Element, tostring

import msgspec

from corral import ClusterError
from corral.snapshots.inventory import NVRAM_LABEL, REMEMBERED, Kind, Reference, Role, attribute, references, root_of

PACKED_MAX: Final = 512 << 10  # The snapshots of a guest must leave room in its record.
UNPACKED_MAX: Final = 256 << 20


class Obstacle(StrEnum):
    """The kind of a reason why a guest must not be restarted, with the form of its text. A record has only that text,
    so the texts are a stored format, and must not change."""

    DISPUTED = "its record and its stored definition name different disks: the record has {}, and libvirt has {}"
    UNEXAMINED = "its new disks are not examined yet"
    UNRECORDED = "its host has reported a change of its disks, and could not record it"
    SUPERSEDED = "its new disks are not recorded yet"
    SUSPENDED = "a snapshot of it is being made or merged on {}"
    BLOCK_JOB = "a block job is about to replace its disk {} with {}"
    NEWER_OVERLAY = "the overlay {} may have newer data than its disk; remove it if it is not in use"
    CHANGED_BACKING = "its backing file {} has changed, as after a commit that was not recorded"
    UNSTORED = "its stored definition names another device for its disk {}; correct that with `virsh edit`"
    STRAYED = "its {} was on a datastore, and a link or a mount no longer leads there: {}"
    NO_FILE = "its disk {} has the type {}, and is not a file on a datastore"
    DEVICE = "it has a passed-through device of its host (<{}>)"
    TRANSIENT_TPM = "its TPM lacks persistent_state='yes', so libvirt could delete the state of that TPM"
    # The guest restarts on its home. Version 0.5.0 overlooks such a file, and reads this text as UNSHARED.
    LOCAL_FILE = "its {} is not on a datastore: {}; only its own host can restart it"
    UNSHARED = "its {} is not on a datastore: {}"
    UNREADABLE = "its {} cannot be read: {}: {}"
    OTHER = "{}"  # Another version has written this text.


# These only tie a guest to the host that has its definition. All others are doubts about its data.
TIES: Final = (Obstacle.NO_FILE, Obstacle.DEVICE, Obstacle.TRANSIENT_TPM, Obstacle.UNSHARED, Obstacle.LOCAL_FILE)


@lru_cache(REMEMBERED)
def _kind_of(text: str) -> Obstacle:
    return next(it for it in Obstacle if re.fullmatch(".*".join(map(re.escape, it.split("{}"))), text, re.DOTALL))


def gravest(obstacles: Iterable[str]) -> str:
    """Returns the first of the obstacles that forbid most, or "". A record has only one. A tie may be accepted, and
    LOCAL_FILE allows a restart on the home."""

    def mildness(text: str) -> tuple[bool, bool]:
        return _kind_of(text) in TIES, _kind_of(text) is Obstacle.LOCAL_FILE

    return min(filter(None, obstacles), key=mildness, default="")


class Definition(msgspec.Struct, frozen=True):
    """The XML of a guest, and the files that it uses. `disks` maps each target, such as vda, to its writable image.
    `backing` maps each backing file to its modification time. `obstacle` is the reason why the guest must not be
    restarted, if there is one. `on_datastores` has the files that were found on datastores, apart from read-only
    media. It is empty if that is not known, as in a record or a snapshot of version 0.4.0.

    `snapshots` has libvirt's snapshots and checkpoints of the guest, as `pack` returns them. While
    `lacks_snapshots` is set, the libvirt of the guest's host may not have them all. `backups` has the overlays that are
    known to have no data of the guest. `recorded` has the digests of its earlier XML texts and snapshots, the newest
    first.

    If libvirt's persistent definition lacks a disk of the running guest, `xml` has the running disks in place of its
    own, and `stored_disks` has the disks of the persistent definition. Otherwise `stored_disks` is None.
    `stored_digest` is the digest of such a persistent definition, if the present home has it. It is also set if that
    lacks only a disk that is no file, which `stored_disks` cannot express.

    `was_running` is set if the home has read this definition from the running guest, or has failed after it was allowed
    to start it, and no stop on purpose has followed. Its block jobs then wrote to the files in `mirrors`, and its
    backup to those in `running_backup`."""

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
    on_datastores: tuple[str, ...] = ()

    @property
    def obstacle_kind(self) -> Obstacle | None:
        return _kind_of(self.obstacle) if self.obstacle else None

    @property
    def doubt(self) -> str:
        """Returns the obstacle, unless that is only a tie to a host."""
        return "" if self.obstacle_kind in TIES else self.obstacle


class Copy(NamedTuple):
    """A guest as the libvirt of one host reports it. `live` is the running definition, or None for an inactive guest.
    `stored` is the persistent definition, or None for a transient guest. `backups` has the files to which a running
    backup writes."""

    live: Definition | None
    stored: Definition | None
    snapshots: bytes = b""
    backups: tuple[str, ...] = ()


class Machine(NamedTuple):
    """The computer that a host must emulate for a guest. `platform` has the emulator, the architecture, the machine
    type and the kind of virtualization. `cpu` is an element <cpu>, or ""."""

    platform: tuple[str | None, ...]
    cpu: str


class Snapshots(msgspec.Struct, frozen=True):
    """The XML of each snapshot and checkpoint of a guest by its name, with parents before their children."""

    snapshots: dict[str, str] = {}
    checkpoints: dict[str, str] = {}
    current: str = ""


def parse(xml: str) -> Definition:
    """Parses XML as libvirt prints it, with sizes in KiB. `images.examine` later adds the datastores and the backing
    files."""
    root = root_of(xml)
    disks = {
        attribute(disk, "target", "dev"): path
        for disk in root.iterfind("devices/disk")
        if (path := attribute(disk, "source", "file")) and disk.find("readonly") is None
    }
    uuid, name, memory = root.findtext("uuid", ""), root.findtext("name", ""), int(root.findtext("memory", "0")) << 10
    obstacle = next(_block_jobs(root), first_tie(xml))
    mirrors = tuple(filter(None, map(_mirror, root.iterfind("devices/disk"))))
    return Definition(uuid, name, xml, memory, disks, obstacle=obstacle, cpu=_cpu(root), mirrors=mirrors)


def _mirror(disk: Element) -> str:
    """Returns the file that a block job is about to put in place of a disk, or ""."""
    return attribute(disk, "mirror/source", "file")


def _cpu(root: Element) -> str:
    """Returns the element <cpu> if it names a model that libvirt checks at a start."""
    cpu = root.find("cpu[@mode='custom']")
    return "" if cpu is None or cpu.get("check") == "none" else tostring(cpu, "unicode").strip()


def _block_jobs(root: Element) -> Iterator[str]:
    for disk in root.iterfind("devices/disk[mirror]"):
        yield Obstacle.BLOCK_JOB.format(attribute(disk, "target", "dev"), _mirror(disk) or "another image")


def ties(xml: str) -> list[Reference]:
    """Returns the passed-through devices of a guest, and each disk or NVRAM that it writes and that is no file."""
    return [each for each in references(xml) if each.role is Role.TIE]


def other_disks(definition: Definition) -> dict[str, str]:
    """Maps the target of each disk that a guest writes, and that is no file, to the name of its storage."""
    return {each.target: each.value for each in references(definition.xml) if each.target and each.role is Role.TIE}


@lru_cache(REMEMBERED)
def first_tie(xml: str) -> str:
    """Returns an obstacle if the XML alone shows that only one host can run the guest, and otherwise ""."""
    tpms = root_of(xml).iterfind("devices/tpm/backend[@type='emulator']") if "<tpm" in xml else ()
    transient = (Obstacle.TRANSIENT_TPM.value for each in tpms if each.get("persistent_state") != "yes")
    return gravest((*map(_obstacle_of, ties(xml)), *transient))


def _obstacle_of(tie: Reference) -> str:
    if tie.kind is Kind.DEVICE:
        return Obstacle.DEVICE.format(tie.value)
    if tie.label == NVRAM_LABEL:
        return Obstacle.LOCAL_FILE.format(tie.label, tie.value)
    return Obstacle.NO_FILE.format(tie.target, tie.format)


def obstacle_beside(xml: str, jobs: Mapping[str, str]) -> str:
    """Returns the first obstacle to a restart, apart from the block jobs that copy these disks to these images."""
    harmless = {Obstacle.BLOCK_JOB.format(*job) for job in jobs.items()}
    return next((each for each in _block_jobs(root_of(xml)) if each not in harmless), first_tie(xml))


@lru_cache(REMEMBERED)
def machine_of(xml: str) -> Machine:
    root = root_of(xml)
    platform = (attribute(root, "os/type", "arch"), attribute(root, "os/type", "machine"), root.get("type"))
    return Machine(tuple(each or None for each in (root.findtext("devices/emulator"), *platform)), _cpu(root))


@lru_cache(REMEMBERED)
def migration_obstacle(xml: str, *, can_migrate_virtiofs: bool) -> str:
    """Returns a sentence about a part of a guest for which libvirt refuses a migration, or ""."""
    for tie in ties(xml):
        note = ". After a restart, the guest has such a device only if it was attached with --config"
        return f"its {tie.label} belongs to this host; detach it{note if tie.kind is Kind.DEVICE else ''}"
    root = root_of(xml)
    has_invtsc = root.find("cpu/feature[@name='invtsc'][@policy='require']") is not None
    if has_invtsc and root.find("clock/timer[@name='tsc'][@frequency]") is None:
        return "its CPU has the feature invtsc; give its timer tsc a frequency"
    if any(each.get("role") != "master" for each in root.iterfind("devices/shmem")):
        return "it has a <shmem> device whose role is not master"
    has_virtiofs = root.find("devices/filesystem/driver[@type='virtiofs']") is not None
    return "this libvirt migrates no guest with a shared directory" if has_virtiofs and not can_migrate_virtiofs else ""


def has_agent(xml: str) -> bool:
    """Returns whether the guest agent is connected, by the XML of a running guest."""
    return attribute(root_of(xml), "devices/channel/target[@name='org.qemu.guest_agent.0']", "state") == "connected"


def has_cpu_of_host(xml: str) -> bool:
    return attribute(root_of(xml), "cpu", "mode") in ("host-passthrough", "maximum")


def cpu_of_host(capabilities: str) -> str:
    """Returns an element <cpu> for the processor in the XML of the capabilities of a host, or ""."""
    mode = root_of(capabilities).find("cpu/mode[@name='host-model'][@supported='yes']")
    if mode is None:
        return ""
    parts = (tostring(each, "unicode").strip() for each in mode if each.tag in ("model", "vendor", "feature"))
    return f"<cpu mode='custom' match='exact'>{''.join(parts)}</cpu>"


def backup_files(xml: str) -> tuple[str, ...]:
    """Returns the scratch files and the targets in the XML of a backup."""
    return tuple(each.attrib["file"] for each in root_of(xml).iterfind("disks/disk/*[@file]"))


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
    sign of a disk that is no file. A device gets none, because a record lacks one that only the running guest has."""
    obstacle = definition.obstacle if definition.obstacle_kind is not Obstacle.DEVICE else ""
    return frozenset(map(digest, filter(None, (*definition.disks.values(), *definition.mirrors, obstacle))))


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


def replaces_disk(new: Definition, old: Definition) -> bool:
    """Returns whether `new` has dropped an image of `old` and added another, as after a snapshot or a block copy."""
    images, former = {*new.disks.values()}, {*old.disks.values()}
    return bool(images - former and former - images)


def disk_has(xml: str, target: str, *tags: str) -> bool:
    """Returns whether a disk has one of these elements."""
    return any(each.tag in tags for each in root_of(xml).iterfind(f"devices/disk/target[@dev='{target}']/..//*"))


def format_of(xml: str, target: str) -> str:
    return attribute(root_of(xml), f"devices/disk/target[@dev='{target}']/../driver", "type")


def is_ready(xml: str, target: str) -> bool:
    """Returns whether the block job of a disk has copied all data."""
    return attribute(root_of(xml), f"devices/disk/target[@dev='{target}']/../mirror", "ready") == "yes"
