"""Finds all that the XML of a guest refers to on its host, and gives each reference a role. This is pure code.

One walk visits each element. A rule for that element names the references that corral understands. Any other absolute
path counts too, with the role UNKNOWN, so an element of a later libvirt is not overlooked. The headers of the images
name further files, which `chains.layers` finds.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from enum import Enum, auto
from functools import lru_cache
from typing import Final, NamedTuple
from xml.etree.ElementTree import Element, ParseError, fromstring
from xml.parsers import expat

from corral import ClusterError

TPM_STATE: Final = "/var/lib/libvirt/swtpm"
NVRAM: Final = "/var/lib/libvirt/qemu/nvram/{}_VARS.fd"
VARSTORE: Final = "/var/lib/libvirt/qemu/varstore/{}.json"
NVRAM_LABEL: Final = "NVRAM"
VARSTORE_LABEL: Final = "UEFI variable store"
REMEMBERED: Final = 5000  # This number of parsed XML texts is cached. The checks go through up to 4,000 guests.
SIZE_MAX: Final = 4 << 20  # An XML text has at most this number of characters. That of a snapshot has two domains.
PARTS_MAX: Final = 100_000  # This limits its elements and attributes together.
NESTING_MAX: Final = 300  # libvirt reads no XML that is deeper than 256, and accepts 200 backing files.
NAME_MAX: Final = 256  # This limits the name of each element, attribute and namespace.
DEPTH_MAX: Final = 12  # No element that libvirt interprets is deeper, apart from backing files.
INERT: Final = ("title", "description", "metadata")
MEDIA: Final = ("cdrom", "floppy")
CHARACTER_DEVICES: Final = ("serial", "parallel", "console", "channel")
# Each of these is the tag of a device, with its type or model.
PASSED_THROUGH: Final = re.compile(
    r"hostdev .*|interface (hostdev|vdpa)|input (passthrough|evdev)|(serial|parallel) dev"
    r"|tpm (passthrough|external)|memory (nvdimm|virtio-pmem)"
)
# The patterns below match places (`Node.values`). A slash at one of these is plain text.
TEXTS: Final = re.compile(
    r"devices/graphics@passwd|os/cmdline|sysinfo/(bios|system|baseBoard|chassis|oemStrings)/entry"
)
# These have a path within the guest, on a server or of a cgroup, or one that belongs to a single run.
NOT_OF_HOST: Final = re.compile(
    r"resource/partition|sysinfo/entry|.*@(tty|name|query)|devices/filesystem/target@dir"
    r"|devices/disk/(serial|vendor|product|mirror\b.*|source/cookies/.*)"
)
CREATED: Final = re.compile(r".*/log@file|.*@logFile|devices/audio@path|devices/graphics(/listen)?@socket")
LIBVIRT_MAKES: Final = re.compile(r"/dev/pts/|/(var/lib|run|var/run)/libvirt/qemu/(channel/|domain-|dbus/)")
IN_ARGUMENT: Final = re.compile(r"(?:^|([\w.-]*)[=:])(/(?!/)[^,]*)")  # An option of QEMU has the form a=b,file=/path.


class Role(Enum):
    """The meaning of a reference for the data of a guest."""

    OWN = auto()  # Only this guest writes the file.
    READ = auto()  # The guest only reads it.
    SHARED = auto()  # Other guests may write the disk or the directory too.
    EXCLUDED = auto()  # The guest writes the disk, which has snapshot='no'.
    MEDIUM = auto()  # The guest can start without this CD or floppy.
    TIE = auto()  # The same name means another device, or other data, on another host.
    NEED = auto()  # Any host can provide it, as it does a network.
    UNKNOWN = auto()  # No rule explains this path.


class Kind(Enum):
    """The thing that the value of a reference names."""

    DISK = auto()  # These six are the files of a guest.
    BOOT = auto()  # This is a kernel, an initrd, or a firmware that the guest can write.
    NVRAM = auto()  # This has the UEFI variables, also as a <varstore>.
    TPM = auto()
    PSTORE = auto()  # The kernel of the guest keeps its last messages here.
    DIRECTORY = auto()
    STORAGE = auto()  # This is a disk or an NVRAM that is no file. Its `format` has its type, such as block.
    DEVICE = auto()
    FIRMWARE = auto()
    PATH = auto()
    OUTPUT = auto()  # QEMU creates this file or socket.
    NETWORK = auto()
    INTERFACE = auto()
    FILTER = auto()
    SECRET = auto()
    ADDRESS = auto()
    PORT = auto()
    SECURITY = auto()
    CPUS = auto()  # This is a cpuset, such as 0-3,^2.


FILES: Final = (Kind.DISK, Kind.BOOT, Kind.NVRAM, Kind.TPM, Kind.PSTORE, Kind.DIRECTORY)


class Reference(NamedTuple):
    """One thing that a guest uses on its host. `label` names it in a sentence, as in "its disk vda". `value` is its
    path or its name. A disk has a `target`, such as vda."""

    role: Role
    kind: Kind
    label: str
    value: str
    format: str = ""
    target: str = ""

    @property
    def is_written(self) -> bool:
        return self.role in (Role.OWN, Role.SHARED, Role.EXCLUDED)

    @property
    def must_exist(self) -> bool:
        """Returns whether a start fails without this file. A start creates an NVRAM, a pstore and a TPM's state."""
        return self.role is not Role.MEDIUM and self.kind not in (Kind.NVRAM, Kind.TPM, Kind.PSTORE)


class Storage(NamedTuple):
    """The source of a <disk>, a <backingStore> or a <dataStore>, with the `type` of that element. A <backingStore/>
    ends a chain, and has no `name`. `data` is the <dataStore> of this source."""

    name: str
    type: str
    format: str
    data: Storage | None


class Node(NamedTuple):
    """An element with its `path` below <domain>, such as devices/disk/source."""

    element: Element
    path: str
    parent: Element

    def values(self) -> Iterator[tuple[str, str]]:
        """Yields the text and each attribute with its place. That is the path, or PATH@NAME for an attribute."""
        element = self.element
        yield self.path, "".join((element.text or "", *(child.tail or "" for child in element))).strip()
        yield from ((f"{self.path}@{name}", value) for name, value in element.attrib.items())


@lru_cache(REMEMBERED)
def _check_limits(xml: str) -> None:
    """Raises ValueError or ExpatError. This pass builds no tree and expands no namespace, so its memory stays small."""
    depth = parts = 0

    def enter(tag: str, attributes: dict[str, str]) -> None:
        nonlocal depth, parts
        depth, parts = depth + 1, parts + 1 + len(attributes)
        if depth > NESTING_MAX:
            raise ValueError(f"its elements are nested more than {NESTING_MAX} deep")
        if parts > PARTS_MAX:
            raise ValueError(f"it has more than {PARTS_MAX:,} elements and attributes")
        namespaces = (value for name, value in attributes.items() if name.startswith("xmlns"))
        if max(map(len, (tag, *attributes, *namespaces))) > NAME_MAX:
            raise ValueError(f"a name in it has more than {NAME_MAX} characters")

    def leave(_tag: str) -> None:
        nonlocal depth
        depth -= 1

    def refuse_type(*_: object) -> None:
        raise ValueError("it has a DOCTYPE, whose entities could have any size")

    if len(xml) > SIZE_MAX:
        raise ValueError(f"it has more than {SIZE_MAX:,} characters")
    parser = expat.ParserCreate()
    parser.StartElementHandler, parser.EndElementHandler, parser.StartDoctypeDeclHandler = enter, leave, refuse_type
    parser.Parse(xml, True)


def root_of(xml: str) -> Element:
    """Parses XML of libvirt or of a point, and raises ClusterError if it is invalid or exceeds a limit. No other
    function for guests and snapshots parses XML."""
    try:
        _check_limits(xml)
        return fromstring(xml)
    except (ParseError, expat.ExpatError, ValueError) as error:
        raise ClusterError(f"the XML of the guest cannot be read: {error}") from None


def attribute(element: Element, path: str, name: str) -> str:
    """Returns an attribute of the first element at `path`, or ""."""
    found = element.find(path)
    return "" if found is None else found.get(name, "")


def walk(root: Element) -> Iterator[Node]:
    """Yields each element of a <domain> that libvirt interprets, in the order of the text. It yields one that is deeper
    than DEPTH_MAX without its children."""

    def below(node: Node) -> Iterator[Node]:
        yield node
        if node.path.count("/") <= DEPTH_MAX:
            for each in node.element:
                if node.path or each.tag not in INERT:
                    yield from below(Node(each, f"{node.path}/{each.tag}".lstrip("/"), node.element))

    return below(Node(root, "", root))


@lru_cache(REMEMBERED)
def references(xml: str) -> tuple[Reference, ...]:
    """Returns each reference of a guest to its host. The disks come first."""
    return references_in(root_of(xml))


def references_in(root: Element) -> tuple[Reference, ...]:
    known, others = list[Reference](), list[Reference]()
    for node in walk(root):
        if node.path == f"devices/{node.element.tag}":
            known += _passed_through(node.element)
        if rule := RULES.get(node.path) or RULES.get(f"*/{node.element.tag}"):
            known += (each for each in rule(node.element) if each.value)
        if cpus := node.element.get("cpuset"):
            known.append(_need(Kind.CPUS, cpus, "cpuset"))
        others += _paths(node)
    explained = {each.value for each in known}
    known.sort(key=lambda each: not each.target)
    return tuple(dict.fromkeys((*known, *(each for each in others if each.value not in explained))))


@lru_cache(REMEMBERED)
def files(xml: str) -> tuple[Reference, ...]:
    """Returns the disks, the media, the boot files, the NVRAM, the TPM's state, the pstore and shared directories."""
    return tuple(each for each in references(xml) if each.kind in FILES)


def values_of(xml: str, kind: Kind) -> set[str]:
    return {each.value for each in references(xml) if each.kind is kind}


@lru_cache(REMEMBERED)
def stated_chains(xml: str) -> dict[str, tuple[Storage, ...]]:
    """Maps each image to the layers of its chain that the XML names, beginning with that image."""

    def storage(element: Element) -> Storage:
        name = "".join(each.get("file") or _storage_name(each) for each in element.iterfind("source"))
        data = next(map(storage, element.iterfind("source/dataStore")), None)
        return Storage(name, element.get("type", "file"), attribute(element, "format", "type"), data)

    def chain(layer: Element | None) -> Iterator[Storage]:
        while layer is not None:
            yield storage(layer)
            layer = layer.find("backingStore")

    disks = root_of(xml).iterfind("devices/disk") if "<backingStore" in xml or "<dataStore" in xml else ()
    return {attribute(disk, "source", "file"): tuple(chain(disk)) for disk in disks}


def variable_stores(root: Element) -> list[Element]:
    """Returns the elements that can name the UEFI variables. libvirt accepts only one, and knows <varstore> from
    version 12.1 on."""
    return [*root.iterfind("os/nvram"), *root.iterfind("os/varstore")]


def path_of_variables(store: Element) -> str:
    """Returns the file that an <nvram> or a <varstore> names, or ""."""
    return store.get("path", "") if store.tag == "varstore" else _text_or_source(store)


def is_writable(loader: Element) -> bool:
    """Returns whether a guest can write the firmware of a <loader>, and so keeps its UEFI variables there."""
    return loader.get("type") == "pflash" and loader.get("readonly") != "yes"


def default_variables(root: Element) -> str:
    """Returns the path of the UEFI variables if libvirt chooses that only at a start, and otherwise ""."""
    name = root.findtext("name")
    for store in variable_stores(root):
        is_named = path_of_variables(store) or store.get("type", "file") != "file"
        return "" if is_named else (VARSTORE if store.tag == "varstore" else NVRAM).format(name)
    loaders = root.iterfind("os/loader")
    has_none = any(it.get("stateless") == "yes" or it.get("type") == "rom" or is_writable(it) for it in loaders)
    return NVRAM.format(name) if attribute(root, "os", "firmware") == "efi" and not has_none else ""


def _paths(node: Node) -> Iterator[Reference]:
    """Applies the general rule, by which each absolute path is one of the host."""
    element, label = node.element, f"<{node.element.tag.rpartition('}')[2]}>"
    if device := re.match(r"devices/(\w+)/", node.path):
        label += f" in <{device[1]}>"
    for place, value in node.values():
        if "/" not in value or TEXTS.fullmatch(place) or NOT_OF_HOST.fullmatch(place) or LIBVIRT_MAKES.match(value):
            continue
        if place.endswith("}arg@value"):
            for option, path in IN_ARGUMENT.findall(value):
                kind = Kind.OUTPUT if option in ("path", "unix", "logfile") else Kind.PATH
                yield Reference(Role.UNKNOWN, kind, "argument for QEMU", path)
        elif value.startswith("/") and not place.endswith("}env@value"):
            is_output = node.parent.get("type") in ("file", "pipe") or element.get("mode") in ("bind", "server")
            if CREATED.fullmatch(place) or (is_output and place.endswith("/source@path")):
                yield Reference(Role.NEED, Kind.OUTPUT, label, value)
            else:
                yield Reference(Role.UNKNOWN, Kind.PATH, label, value)


def _passed_through(device: Element) -> Iterator[Reference]:
    variant = attribute(device, "backend", "type") if device.tag == "tpm" else device.get("type") or device.get("model")
    if PASSED_THROUGH.fullmatch(f"{device.tag} {variant}"):
        yield Reference(Role.TIE, Kind.DEVICE, f"<{device.tag}>", device.tag)
        for address in device.iterfind("source/address"):
            if path := _in_sysfs(address.get("type") or variant, address):
                yield _need(Kind.PATH, path, f"<{device.tag}>")


def _in_sysfs(bus: str | None, address: Element) -> str:
    """Returns the path of a PCI device or of a mediated device of the host, and otherwise ""."""
    if bus == "pci":
        with suppress(ValueError):
            numbers = (int(address.get(name, "0"), 0) for name in ("domain", "bus", "slot", "function"))
            return "/sys/bus/pci/devices/{:04x}:{:02x}:{:02x}.{:x}".format(*numbers)
    return f"/sys/bus/mdev/devices/{address.get('uuid')}" if bus == "mdev" else ""


def _disk(disk: Element) -> Iterator[Reference]:
    if (source := disk.find("source")) is None:
        return
    signs = {
        Role.MEDIUM: disk.get("device") in MEDIA,
        Role.READ: disk.find("readonly") is not None,
        Role.TIE: disk.get("type") != "file",
        Role.SHARED: disk.find("shareable") is not None,
        Role.EXCLUDED: disk.get("snapshot") == "no",
    }
    role, target = next((each for each in signs if signs[each]), Role.OWN), attribute(disk, "target", "dev")
    label = f"disk {target}"
    if disk.get("type") == "file":
        yield Reference(role, Kind.DISK, label, source.get("file", ""), attribute(disk, "driver", "type"), target)
        yield Reference(role, Kind.DISK, f"data file of {target}", attribute(source, "dataStore/source", "file"))
    else:
        yield Reference(role, Kind.STORAGE, label, _storage_name(source) or target, disk.get("type", ""), target)


def _storage_name(source: Element) -> str:
    return "/".join(filter(None, map(source.get, ("dev", "dir", "pool", "volume", "protocol", "name"))))


def _variables(root: Element) -> Iterator[Reference]:
    for store in variable_stores(root) or [Element("nvram")]:
        label = VARSTORE_LABEL if store.tag == "varstore" else NVRAM_LABEL
        if (kind := store.get("type", "file")) == "file":
            path = path_of_variables(store) or default_variables(root)
            yield Reference(Role.OWN, Kind.NVRAM, label, path, store.get("format", ""))
        else:
            name = "".join(map(_storage_name, store.iterfind("source")))
            yield Reference(Role.TIE, Kind.STORAGE, label, name or kind, kind)


def _firmware(loader: Element) -> Iterator[Reference]:
    if is_writable(loader):
        yield Reference(Role.OWN, Kind.BOOT, "writable firmware", _text_or_source(loader), loader.get("format", ""))
    else:
        yield _need(Kind.FIRMWARE, _text_or_source(loader))


def _text_or_source(element: Element) -> str:
    return (element.text or "").strip() or attribute(element, "source", "file")


def _boot_file(element: Element) -> Iterator[Reference]:
    yield Reference(Role.READ, Kind.BOOT, element.tag, _text_or_source(element))


def _tpm(backend: Element) -> Iterator[Reference]:
    if backend.get("type") == "emulator":
        yield Reference(Role.OWN, Kind.TPM, "TPM state", attribute(backend, "source", "path") or TPM_STATE)
    yield _need(Kind.SECRET, attribute(backend, "encryption", "secret"))


def _directory(share: Element) -> Iterator[Reference]:
    role = Role.SHARED if share.find("readonly") is None else Role.READ
    yield Reference(role, Kind.DIRECTORY, "shared directory", attribute(share, "source", "dir"))


def _need(kind: Kind, value: str, label: str = "") -> Reference:
    return Reference(Role.NEED, kind, label or kind.name.lower(), value)


def _source(source: Element) -> Iterator[Reference]:
    """A character device can listen on a port."""
    if source.get("mode") == "bind":
        yield from _listener(source.get("host", ""), source.get("service", ""))


def _interface(interface: Element) -> Iterator[Reference]:
    for source in interface.iterfind("source"):
        if "network" in source.attrib:
            yield _need(Kind.NETWORK, source.attrib["network"])
        elif interface.get("type") != "vdpa":  # Its `dev` is a path.
            yield _need(Kind.INTERFACE, source.get("bridge") or source.get("dev", ""), "network")
        if interface.get("type") == "server":
            yield from _listener(source.get("address", ""), source.get("port", ""))
    yield _need(Kind.FILTER, attribute(interface, "filterref", "filter"))


def _graphics(graphics: Element) -> Iterator[Reference]:
    ports = (graphics.get(name, "") for name in ("port", "tlsPort") if graphics.get("autoport") != "yes")
    yield from _listener(graphics.get("listen", ""), *ports, graphics.get("websocket", ""))
    for listen in graphics.iterfind("listen"):
        if network := listen.get("network"):
            yield _need(Kind.NETWORK, network)
        else:
            yield from _listener(listen.get("address", ""))


def _listener(address: str, *ports: str) -> Iterator[Reference]:
    yield _need(Kind.ADDRESS, address)
    yield from (_need(Kind.PORT, each) for each in ports if each.isdecimal() and each != "0")


def _security(label: Element) -> Iterator[Reference]:
    if label.get("model") != "none":
        yield _need(Kind.SECURITY, label.get("model", ""), "security model")


# Each rule has the path of its element, or */TAG for any depth. A reference with an empty value is dropped.
RULES: Final[dict[str, Callable[[Element], Iterator[Reference] | list[Reference]]]] = {
    "": _variables,
    "os/loader": _firmware,
    "os/kernel": _boot_file,
    "os/initrd": _boot_file,
    "seclabel": _security,
    "devices/disk": _disk,
    "devices/filesystem": _directory,
    "devices/graphics": _graphics,
    "devices/interface": _interface,
    "devices/pstore/path": lambda path: [Reference(Role.OWN, Kind.PSTORE, "pstore", _text_or_source(path))],
    "devices/tpm/backend": _tpm,
    "*/secret": lambda secret: [_need(Kind.SECRET, secret.get("uuid") or secret.get("usage", ""))],
    "*/source": _source,
}
