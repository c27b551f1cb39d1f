"""Finds the parts of a guest's XML that would give it access to its host. This is pure code.

It accepts only the devices that it knows, and takes every value with a slash for a path unless it knows better.

REPL-3  A recovered guest reaches no file outside its own, and no device of its host, unless the operator allows that.
"""

import re
from collections.abc import Collection, Iterator
from typing import Final
from xml.etree.ElementTree import Element

from corral.snapshots.identity import CHARACTER_DEVICES

INERT: Final = ("title", "description", "metadata")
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
    "devices/graphics@passwd": ".*",
    "os/loader": FIRMWARE,
    "os/nvram@template": FIRMWARE,
    "clock@timezone": r"\w+(/[\w+-]+)+",
    "os/cmdline": ".*",
    "resource/partition": "/machine",
    **{f"sysinfo/{tag}/entry": ".*" for tag in ("bios", "system", "baseBoard", "chassis", "oemStrings")},
}
OWN: Final = re.compile(r"(devices/disk|os/nvram)/source@file|os/(nvram|kernel|initrd)|devices/tpm/backend/source@path")
PATHS: Final = re.compile(
    r".*[@/](file|path|dir|socket|template)|devices/(emulator|rng/backend)|os/(loader|dtb|acpi/.*)"
)
REFUSED: Final = ("backingStore", "dataStore", "mirror", "portForward", "script", "downscript", "slices")
SWITCHES: Final = ("gl", "acceleration")  # These use a graphics card of the host, unless they are turned off.
DEPTH_MAX: Final = 12


def objections(element: Element, own: Collection[str], path: str = "") -> Iterator[str]:
    """Yields a phrase for each part of a <domain> that is not known to be harmless. `own` has its files."""
    is_unknown = path == f"devices/{element.tag}" and path not in TYPES and element.tag not in VIRTUAL
    is_refused = element.tag in REFUSED or (element.tag in SWITCHES and {*element.attrib.values()} != {"no"})
    has_namespace = "{" in "".join((element.tag, *element.attrib))  # libvirt ignores that of an attribute.
    if is_unknown or is_refused or has_namespace or path.count("/") > DEPTH_MAX:
        yield f"the element <{element.tag}>"
        return
    if path in TYPES and element.get("type") not in TYPES[path]:
        yield f"<{element.tag}> of the type {element.get('type')}"
    if path == "os/loader" and element.get("type") == "pflash" and element.get("readonly") != "yes":
        yield "a firmware that the guest can write"
    # libvirt joins the texts of an element and of its children.
    if len(element) and (PATHS.fullmatch(path) or OWN.fullmatch(path)) and "".join(element.itertext()).strip():
        yield f"further elements in <{element.tag}>"
    text = "".join((element.text or "", *(child.tail or "" for child in element))).strip()
    for place, value in ((path, text), *((f"{path}@{name}", value) for name, value in element.attrib.items())):
        if OWN.fullmatch(place):
            yield from [f"the file {value}"] * (value not in ("", *own))
        elif value and ("/" in value or PATHS.fullmatch(place)) and not re.fullmatch(HARMLESS.get(place, ""), value):
            yield f"the path {value}"
    for child in (each for each in element if path or each.tag not in INERT):
        yield from objections(child, own, f"{path}/{child.tag}".lstrip("/"))
