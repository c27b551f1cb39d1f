"""Finds the parts of a guest's XML that would give it access to its host. This is pure code.

It takes the walk of the inventory, and is stricter than its rules, which rely on XML that libvirt has written. It
accepts only the devices that it knows, and takes every value with a slash for a path unless it knows better.

REPL-3  A guest from a point reaches no file outside its own, and no device of its host, unless the operator allows
        that. A restore takes no path, owner, mode or extended attribute from a point.
"""

import re
from collections.abc import Collection, Iterable, Iterator
from typing import Final
from uuid import UUID
from xml.etree.ElementTree import Element

from corral import ClusterError
from corral.snapshots import identity
from corral.snapshots.inventory import CHARACTER_DEVICES, DEPTH_MAX, TEXTS, Node, is_writable, walk

CHARACTERS: Final = ("pty", "null", "vc", "unix", "spicevmc", "spiceport", "qemu-vdagent")
VIRTUAL: Final = (
    "emulator", "controller", "video", "sound", "memballoon", "watchdog", "panic", "hub", "iommu", "redirfilter", "rng",
    "tpm", "memory", "vsock",
)  # fmt: skip
# An element at each of these paths may have only such a type. No other devices are accepted.
TYPES: Final = {
    "": ("kvm", "qemu"),
    "seclabel": ("dynamic",),
    "sysinfo": ("smbios",),
    "devices/disk": ("file",),
    "devices/interface": ("network", "bridge", "direct", "user"),
    "devices/input": ("mouse", "keyboard", "tablet"),
    "devices/graphics": ("vnc", "spice"),
    "devices/audio": ("none", "spice"),
    "devices/redirdev": ("spicevmc",),
    "devices/smartcard": ("spicevmc",),
    "devices/tpm/backend": ("emulator",),
    "devices/rng/backend": (None,),
    "os/nvram": (None, "file"),
    **{f"devices/{tag}": CHARACTERS for tag in CHARACTER_DEVICES},
}
FIRMWARE: Final = r"/usr/share(/\w[\w.+-]*)+"
HARMLESS: Final = {
    "devices/emulator": r"/usr/(bin|libexec)/(qemu-system-\w+|qemu-kvm|kvm)",
    "devices/rng/backend": r"/dev/u?random",
    "os/loader": FIRMWARE,
    "os/nvram@template": FIRMWARE,
    "os/varstore@template": FIRMWARE,
    "clock@timezone": r"\w+(/[\w+-]+)+",
    "resource/partition": "/machine",
}
OWN: Final = re.compile(
    r"(devices/disk|os/nvram)/source@file|os/(nvram|kernel|initrd)|(os/varstore|devices/tpm/backend/source)@path"
)
PATHS: Final = re.compile(
    r".*[@/](file|path|dir|socket|template|tap|vhost|logFile)"
    r"|devices/(emulator|rng/backend)|os/(loader|dtb|shim|acpi/.*)"
)
REFUSED: Final = ("backingStore", "dataStore", "mirror", "portForward", "script", "downscript", "slices", "label")
# Each of these places may have only such a value. libvirt passes a machine on to QEMU, where a comma begins an option.
VALUES: Final = {
    "os/type@machine": r"[\w.-]*",
    "devices/interface/source@mode": "bridge|vepa|private",
    "devices/smartcard@mode": "passthrough",
}
SWITCHES: Final = ("gl", "acceleration")  # These use a graphics card of the host, unless they are turned off.
# These parts describe one run on another host, and libvirt makes them again. Each is a parent and its children.
OF_A_RUN: Final = (
    (".", "seclabel[@type='dynamic']"),
    ("devices/disk", "backingStore"),
    ("devices/*[@type='pty']", "source"),
    ("devices/channel[@type='unix']/target[@name='org.qemu.guest_agent.0']/..", "source"),
)


def remove_run(root: Element) -> None:
    """Removes the parts of a <domain> that belong to one run of the guest. `objections` would refuse them."""
    for parents, children in OF_A_RUN:
        for parent in root.findall(parents):
            identity.remove(parent, children)
            parent.attrib.pop("tty", None)


def objections(root: Element, own: Collection[str]) -> Iterator[str]:
    """Yields a phrase for each part of a <domain> that is not known to be harmless. `own` has its files."""
    for node in walk(root):
        yield from _objections_to(node, own)


def refuse(found: Iterable[str]) -> None:
    """Raises ClusterError if there is any objection to a point."""
    if phrases := ", ".join(dict.fromkeys(found)):
        raise ClusterError(
            f"this point could give a guest access to this host, by {phrases}. If all that is intended, add --trust"
        )


def _objections_to(node: Node, own: Collection[str]) -> Iterator[str]:
    element, path, _ = node
    is_unknown = path == f"devices/{element.tag}" and path not in TYPES and element.tag not in VIRTUAL
    is_refused = element.tag in REFUSED or (element.tag in SWITCHES and {*element.attrib.values()} != {"no"})
    has_namespace = "{" in "".join((element.tag, *element.attrib))  # libvirt ignores that of an attribute.
    if is_unknown or is_refused or has_namespace or path.count("/") > DEPTH_MAX:
        yield f"the element <{element.tag}>"
        return
    if path in TYPES and element.get("type") not in TYPES[path]:
        yield f"<{element.tag}> of the type {element.get('type')}"
    if path == "os/loader" and is_writable(element):
        yield "a firmware that the guest can write"
    # libvirt joins the texts of an element and of its children.
    if len(element) and (PATHS.fullmatch(path) or OWN.fullmatch(path)) and "".join(element.itertext()).strip():
        yield f"further elements in <{element.tag}>"
    for place, value in node.values():
        harmless = ".*" if TEXTS.fullmatch(place) else HARMLESS.get(place, "")
        if place in VALUES and not re.fullmatch(VALUES[place], value):
            yield f"<{element.tag}> with the {place.partition('@')[2]} {value}"
        elif OWN.fullmatch(place):
            if value not in ("", *own):
                yield f"the file {value}"
        elif value and ("/" in value or PATHS.fullmatch(place)) and not re.fullmatch(harmless, value):
            yield f"the path {value}"


def identity_of(root: Element) -> tuple[str, str]:
    """Returns the name and the UUID in a <domain>, and raises ClusterError unless it has exactly one of each."""
    try:
        (name,), (uuid,) = (["".join(each.itertext()) for each in root.findall(tag)] for tag in ("name", "uuid"))
        identity.check_name(name)
        return name, str(UUID(uuid))
    except ValueError:
        raise ClusterError("the definition in this point has no valid name and UUID; take another point") from None


def images_of(root: Element) -> Iterator[tuple[str, str]]:
    """Yields the path and the format of each file that QEMU opens as an image."""
    for disk in root.iterfind("devices/disk"):
        for kind in {each.get("type", "raw") for each in disk.iterfind("driver")} or {"raw"}:
            yield from ((each.attrib["file"], kind) for each in disk.iterfind("source[@file]"))
    for nvram in root.iterfind("os/nvram"):
        kinds = {each.attrib["format"] for each in root.iterfind("os/*[@format]")} or {"raw"}
        paths = (nvram.text or "").strip(), *(each.attrib["file"] for each in nvram.iterfind("source[@file]"))
        yield from ((path, kind) for path in paths if path for kind in kinds)
    yield from ((each.attrib["path"], "raw") for each in root.iterfind("os/varstore[@path]"))
