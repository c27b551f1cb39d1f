"""Changes the disks and the paths in the XML of a guest. This is pure code."""

from collections.abc import Callable, Iterable
from posixpath import join
from typing import Final
from xml.etree.ElementTree import Element, SubElement, canonicalize, tostring

from msgspec.structs import replace

from corral.snapshots import inventory
from corral.snapshots.definition import Definition, Snapshots, other_disks, pack, parse, unpack
from corral.snapshots.identity import remove
from corral.snapshots.inventory import MEDIA, Kind, Reference, Role, attribute, root_of

PASSIVE: Final = (
    "emulator", "controller", "disk", "graphics", "video", "sound", "audio", "memory", "memballoon", "iommu",
    "watchdog", "panic", "hub", "tpm/backend[@type='emulator']/..",
)  # fmt: skip
MAY_BE_OPTIONAL: Final = ("file", "block", "volume")  # Only a disk of these types can have a startupPolicy.


def _drives(root: Element) -> dict[str, Element]:
    return {attribute(each, "target", "dev"): each for each in root.iterfind("devices/disk")}


def with_disks_of(live: Definition, stored: Definition) -> Definition:
    """Returns `stored` if it has all disks that the running guest `live` writes. Otherwise the result is `stored` with
    exactly these disks, and with their controllers. Nothing else comes from `live`, because libvirt has replaced its
    networks and its CPU by those of one host, and may have removed its passwords."""
    used, known = (each.disks | other_disks(each) for each in (live, stored))
    if used.items() <= known.items():
        return stored
    root, running = root_of(stored.xml), root_of(live.xml)
    devices, drives, taken = root.findall("devices")[0], _drives(root), list[Element]()
    for target in known.keys() - _drives(running).keys():
        devices.remove(drives[target])  # It may be a former image, or the same one under another name.
    for target, disk in _drives(running).items():
        is_other = used.get(target) != known.get(target) or disk.find("mirror") is not None
        if target in drives and is_other:
            devices[[*devices].index(drives[target])] = disk
        elif target not in drives and (is_other or disk.get("device") not in MEDIA):
            devices.append(disk)
        else:
            continue
        taken.append(disk)
    _connect(taken, root, running)
    return parse(tostring(root, "unicode"))


def with_drives(root: Element, other: Element, targets: Iterable[str], dropped: Iterable[str]) -> bool:
    """Changes the definition `root`, which loses the drives `dropped`, and gets those with these `targets` from the
    definition `other`. Returns whether it has changed."""

    def content(drive: Element | None) -> str:
        return "" if drive is None else canonicalize(tostring(drive, "unicode"), strip_text=True)

    devices, drives, offered = root.findall("devices")[0], _drives(root), _drives(other)
    gone = [drives[each] for each in dropped]
    taken = {each: offered[each] for each in targets if content(offered[each]) != content(drives.get(each))}
    for drive in gone:
        devices.remove(drive)
    for target, drive in taken.items():
        if target in drives:
            devices[[*devices].index(drives[target])] = drive
        else:
            devices.append(drive)
    _connect([*taken.values()], root, other)
    return bool(gone or taken)


def images_of(root: Element, target: str) -> list[str]:
    """Returns the files and the formats that the drive with this target names, also those of its backing files."""
    parts = drive.iter() if (drive := _drives(root).get(target)) is not None else ()
    return [it.get("file") or it.get("type", "") for it in parts if it.tag in ("source", "driver", "format")]


def _connect(taken: list[Element], root: Element, running: Element) -> None:
    """Gives the definition `root` the controllers of the drives that it has taken from `running`."""
    devices = root.findall("devices")[0]
    buses = {attribute(each, "target", "bus") for each in taken}
    present = {(each.get("type"), each.get("index")) for each in devices.iterfind("controller")}
    for controller in running.iterfind("devices/controller"):
        if controller.get("type") in buses and (controller.get("type"), controller.get("index")) not in present:
            devices.append(controller)
            taken.append(controller)
    for device in taken:
        _fit(device, root)


def _fit(device: Element, root: Element) -> None:
    """Removes the parts of a device from a running guest for which libvirt would refuse the definition `root`. An edit
    may have given its address or its place in the boot order to another device."""

    def address(each: Element) -> object:
        found = each.find("address")
        if found is None:
            return False
        return found.attrib, attribute(each, "target", "bus") if found.get("type") == "drive" else ""

    others = [each for each in root.iterfind("devices/*") if each is not device]
    if address(device) in map(address, others):
        remove(device, "address")
    orders = {attribute(each, "boot", "order") for each in others}
    if root.find("os/boot") is not None or attribute(device, "boot", "order") in orders:
        remove(device, "boot")
    if not attribute(device, "alias", "name").startswith("ua-"):
        remove(device, "alias")
    threads = {each.get("id") for each in root.iterfind("iothreadids/iothread")}
    threads = threads or {str(each + 1) for each in range(int(root.findtext("iothreads", "0")))}
    for driver in (each for each in device.iterfind("driver[@iothread]") if each.get("iothread") not in threads):
        del driver.attrib["iothread"]


def without_volumes(known: Definition, directory_of: Callable[[str], str]) -> Definition:
    """Returns a definition that names the volumes of pools by their paths. `directory_of` returns the directory of a
    pool, or "" if it has none. A disk without a format stays, because libvirt may take that from its pool."""
    if not any(each.kind is Kind.STORAGE and each.format == "volume" for each in inventory.references(known.xml)):
        return known
    root, is_changed = root_of(known.xml), False
    for disk in root.iterfind("devices/disk[@type='volume']/driver[@type]/.."):
        for source in disk.iterfind("source[@pool][@volume]"):
            if directory := directory_of(source.attrib["pool"]):
                source.set("file", join(directory, source.attrib["volume"]))
                source.attrib = {name: it for name, it in source.items() if name not in ("pool", "volume", "mode")}
                disk.set("type", "file")
                is_changed = True
    return replace(parse(tostring(root, "unicode")), is_saved=known.is_saved) if is_changed else known


def optional_media(xml: str) -> dict[Reference, str]:
    """Maps each CD or floppy without a startupPolicy to new XML for its drive. With that XML, libvirt starts the guest
    even if the medium is missing."""
    found, drives = {}, _drives(root_of(xml))
    for medium in (each for each in inventory.references(xml) if each.role is Role.MEDIUM and each.target):
        drive = drives[medium.target]
        if drive.get("type") in MAY_BE_OPTIONAL and not attribute(drive, "source", "startupPolicy"):
            drive.findall("source")[0].set("startupPolicy", "optional")
            found[medium] = tostring(drive, "unicode")
    return found


def for_trial(xml: str) -> str:
    """Returns XML for which libvirt can build a command line without an effect on its host. It lacks the media, and all
    devices that are not known to be passive. libvirt would create the tap of an interface, and run its script."""
    root = root_of(xml)
    for devices in root.iterfind("devices"):
        passive = {each for path in PASSIVE for each in devices.iterfind(path)}
        devices[:] = [each for each in devices if each in passive and each.get("device") not in MEDIA]
    return tostring(root, "unicode")


def renamed(xml: str, new_path: Callable[[str], str]) -> Element:
    """Returns the XML of a guest, a snapshot or a checkpoint with other paths for its images and boot files. The result
    names the file of its UEFI variables, because libvirt would derive that path from the name of the guest."""
    root = root_of(xml)
    if default := inventory.default_variables(root):
        name_variables((inventory.variable_stores(root) or [SubElement(root.findall("os")[0], "nvram")])[0], default)
    return rename(root, new_path)


def name_variables(store: Element, path: str) -> None:
    """Lets an <nvram> or a <varstore> name this file, and nothing else."""
    store.attrib.pop("type", None)
    store[:] = []
    if store.tag == "varstore":
        store.set("path", path)
    else:
        store.text = path


def rename(root: Element, new_path: Callable[[str], str]) -> Element:
    for source in root.iterfind(".//source[@file]"):
        source.set("file", new_path(source.attrib["file"]))
    for store in root.iterfind(".//os/varstore[@path]"):
        store.set("path", new_path(store.attrib["path"]))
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
