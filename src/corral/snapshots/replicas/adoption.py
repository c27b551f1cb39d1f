"""Describes a point as a snapshot of a guest or a directory of this cluster, for `restore --from`. This reads no file
of the point, and changes nothing. All functions block, and raise ClusterError and OSError.

A point is not trusted (REPL-3). It gives only its data and its screened XML. Each file takes the place of a file of the
subject, or gets a new name beside one. Owners, modes and extended attributes are those of the subject's own files,
and a point can only make a new file more private.
"""

import os
import re
import stat
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cached_property
from posixpath import basename, dirname, join
from typing import Final, final
from xml.etree.ElementTree import Element, tostring

from msgspec.structs import replace

from corral import ClusterError
from corral.snapshots import definition as definitions
from corral.snapshots import editing, identity, inventory
from corral.snapshots.definition import Definition
from corral.snapshots.draft import FILES_MAX, Source, new_identity, owners_above
from corral.snapshots.inventory import MEDIA, TPM_STATE, Kind, Role, attribute
from corral.snapshots.manifest import FROM_POINT, Item, Manifest, Owner
from corral.snapshots.owners import narrowed, owner_of, permissions_of
from corral.snapshots.replicas import screening
from corral.snapshots.restore_plan import Adoption
from corral.snapshots.subject import Subject, opened

TPM_FILE: Final = re.compile(r"(tpm2?)-00\.(permall|volatilestate|savestate)")  # swtpm has only these names.
TARGET: Final = re.compile(r"[a-z0-9]{1,32}")
SINGLE: Final = (
    "devices",
    "os",
    "os/loader",
    "os/nvram",
    "os/varstore",
    "os/kernel",
    "os/initrd",
    "devices/tpm/backend[@type='emulator']",
)
INVALID: Final = "the definition in this point is not as libvirt writes it; take another point"


@final
class _Items:
    """Collects the items of the new snapshot."""

    def __init__(self, subject: Subject, point: Manifest, restore_id: str) -> None:
        self._subject: Final = subject
        self._point: Final = point
        self.restore_id: Final = restore_id
        self.found: Final[dict[str, Item]] = {}
        self.origins: Final[dict[str, str]] = {}
        self.warnings: Final[list[str]] = []

    @cached_property
    def _snapshots(self) -> list[Manifest]:
        return self._subject.listing().snapshots

    @cached_property
    def _earlier(self) -> dict[str, Owner]:
        return {item.path: item.owner for each in self._snapshots for item in each.items}

    def owner(self, path: str) -> Owner | None:
        """Returns the owner of a regular file of the subject. If it is missing, a snapshot of this cluster may know."""
        with suppress(FileNotFoundError), self._subject.pinned(path) as place:
            if not stat.S_ISREG(os.lstat(place).st_mode):
                return None
            with opened(place) as descriptor:
                return owner_of(descriptor)
        return self._earlier.get(path)

    def add(self, offered: Item, place: Source, like: str, below: Source | None = None) -> None:
        """Gives a file of the point a place. It gets the owner of the file `like`, and the backing file `below`. Unless
        it replaces that file, it is closed to the users to whom its original was closed (ACCESS-8)."""
        if place.path in self.found or len(self.found) == FILES_MAX:
            raise ClusterError("this point has too many files, or two for one place; take another point")
        owner = self.owner(like) or Owner(os.geteuid(), os.getegid(), 0o600)
        if like != place.path:
            owner = narrowed(owner, permissions_of(owner).within(permissions_of(offered.owner)))
        item = place.item(replace(owner, mode=owner.mode & 0o777), offered.size, time.time_ns())
        self.found[place.path] = replace(item, backing=below.path, backing_name=below.named) if below else item
        self.origins[place.path] = offered.path

    def bases(self, read: Iterable[Source]) -> Iterator[Item]:
        """Yields each of these files that has the size of a file of the point which its guest only reads."""
        for source in (each for each in read if each.path not in self.found):
            with suppress(FileNotFoundError), self._subject.pinned(source.path) as place:
                status = os.lstat(place)
                twins = [it for it in self.found.values() if it.size == status.st_size and not it.is_written]
                if twins and (owner := self.owner(source.path)):
                    names = " or ".join(each.named for each in twins)
                    self.warnings.append(f"the guest keeps {source.named} in place of {names} if their data is equal")
                    yield replace(source.item(owner, status.st_size, status.st_mtime_ns), is_written=False)

    def adoption(self, title: str, definition: Definition | None, bases: tuple[Item, ...] = ()) -> Adoption:
        if not (items := tuple(self.found.values())):
            raise ClusterError("this point has none of its files; take another point")
        snapshot, uuid = new_identity()
        missing = Owner(os.geteuid(), os.getegid(), 0o711)  # A file in it is private, unless a snapshot knows both.
        former = {path: it for each in self._snapshots for path, it in each.directories.items()}
        manifest = Manifest(
            id=snapshot, uuid=uuid, name=FROM_POINT + self.restore_id, subject=title, datastore=items[0].datastore,
            time=time.time(), consistency=self._point.consistency, is_automatic=False, items=items,
            directories=owners_above(self._subject, items + bases, lambda path: former.get(path, missing)),
            definition=definition, order=0,  # With this order, it never counts as the newest snapshot.
        )  # fmt: skip
        return Adoption(manifest, self.origins, tuple(self.warnings), bases)


def of_directory(subject: Subject, point: Manifest, restore_id: str) -> Adoption:
    """A file keeps its name only if the directory has a file of that name, or had it in a snapshot."""
    if point.definition is not None:
        raise ClusterError("this point has a guest, and no directory; name that guest")
    items, ((datastore, mountpoint),) = _Items(subject, point, restore_id), subject.mounts.items()
    own = [each.path for each in point.items if each.path.isprintable() and items.owner(each.path)]
    if not own:
        raise ClusterError(
            "it has no file with a name that this point has; check both paths, or use `corral snapshot recover`"
        )
    for index, offered in enumerate(point.items):
        if offered.path in own:
            items.add(offered, Source(offered.path, datastore), offered.path)
            continue
        items.add(offered, Source(name := f"{FROM_POINT}{restore_id}-{index}", datastore), own[0])
        items.warnings.append(
            f"the directory has no file {offered.path!a}, so that file of the point gets the name {name}; to give it "
            "its own name, first make an empty file of that name"
        )
    return items.adoption(str(subject.original().relative_to(mountpoint)), None)


@final
class GuestAdoption:
    """Matches the disks of a point with those of the guest `known` by their targets, and its NVRAM and its TPM by their
    roles. `source_at` returns the source for a path of that guest, also for a missing file, or None outside the
    datastores. `beside` returns a new path near another one, and gets a number that is new in this restore."""

    def __init__(
        self, subject: Subject, point: Manifest, known: Definition, restore_id: str,
        source_at: Callable[[str], Source | None], beside: Callable[[str, int], str],
    ) -> None:  # fmt: skip
        if point.definition is None:
            raise ClusterError("this point has a directory, and no guest; name that directory")
        self._root: Final = editing.renamed(point.definition.xml, str)
        if (uuid := screening.identity_of(self._root)[1]) != known.uuid:
            raise ClusterError(f"this point belongs to another guest, with the UUID {uuid}; take another point")
        self._known: Final = known
        self._present: Final = editing.renamed(known.xml, str)
        self._files: Final = inventory.files(known.xml)
        self._source_at: Final = source_at
        self._beside: Final = beside
        self._items: Final = _Items(subject, point, restore_id)
        self._by_path: Final = {each.path: each for each in point.items}
        self._by_name: Final = {name: each for each in point.items for name in (each.named, each.link) if name}
        self._allowed: Final[set[str]] = set()  # The new XML may name these paths.
        self._count = 0
        written = (each.value for each in self._files if each.is_written and each.kind in (Kind.DISK, Kind.NVRAM))
        if (first := next(filter(None, map(source_at, written)), None)) is None:
            raise ClusterError(
                "it writes no disk on a datastore that is mounted here. If its datastore is lost, remove the guest "
                "with `corral guest unprotect` and `virsh undefine`, and then use `corral snapshot recover`"
            )
        self._first: Final = first

    def run(self, *, is_trusted: bool) -> Adoption:
        """With `is_trusted`, the XML may give the guest access to its host."""
        root, known = self._root, self._known
        self._require_regular()
        screening.remove_run(root)
        carried = [*self._place_disks()]
        self._place_nvram()
        self._place_tpm()
        objections = [*self._place_boot_files(), *screening.objections(root, self._allowed)]
        screening.refuse(() if is_trusted else objections)
        for tag, text in (("name", known.name), ("uuid", known.uuid)):
            root.findall(tag)[0][:], root.findall(tag)[0].text = [], text
        editing.with_drives(root, self._present, carried, ())
        for path in sorted(self._by_path.keys() - self._items.origins.values()):
            self._items.warnings.append(f"the file {path!a} of the point has no use in its guest, and is left out")
        names = tuple(each.link or each.named for each in self._items.found.values())
        definition = replace(definitions.parse(tostring(root, "unicode")), on_datastores=names)
        read = dict.fromkeys((*known.backing, *(each.value for each in self._files if each.role is Role.READ)))
        bases = (*self._items.bases(filter(None, map(self._source_at, read))),)
        return self._items.adoption(known.name, definition, bases)

    def _require_regular(self) -> None:
        """libvirt and corral could read different meanings into a repeated element."""
        root, drives = self._root, self._root.findall("devices/disk")
        targets = {attribute(each, "target", "dev") for each in drives}
        repeated = [root.findall(path)[1:] for path in (*SINGLE, "memory")]
        repeated += (each.findall(tag)[1:] for each in drives for tag in ("source", "driver", "target"))
        is_size = re.fullmatch(r"[0-9]{1,15}", root.findtext("memory", "0"))
        if any(repeated) or root.find("devices") is None or len(targets) < len(drives):
            raise ClusterError(INVALID)
        if (
            not all(map(TARGET.fullmatch, targets))
            or not is_size
            or attribute(root, "memory", "unit") not in ("", "KiB")
        ):
            raise ClusterError(INVALID)

    def _new(self, near: Source, *, is_written: bool) -> Source:
        self._count += 1
        path = self._beside(near.path, self._count)
        return Source(path, near.datastore, is_written, named=join(dirname(near.named), basename(path)))

    def _take(self, offered: Item, own: Source | None, *, is_written: bool = True) -> str:
        """Adds a file with its backing files, and returns its name for the XML. It replaces `own`, if that is given.
        Each use of a file gets its own copy, so that no file has two formats."""
        near = own or self._first
        name = (place := own or self._new(near, is_written=is_written)).link or place.named
        while offered.backing:
            if offered.backing not in self._by_path:
                raise ClusterError(f"this point lacks the backing file of {offered.path!a}; take another point")
            self._items.add(offered, place, near.path, below := self._new(near, is_written=False))
            offered, place = self._by_path[offered.backing], below
        self._items.add(offered, place, near.path)
        self._allowed.add(name)
        return name

    def _place_disks(self) -> Iterator[str]:
        """Removes each drive whose data the point lacks, and yields those targets for which the guest keeps its own."""
        drives = {each.target: each for each in inventory.references(self._known.xml) if each.target}
        for disk in self._root.findall("devices/disk"):
            own = drives.get(target := attribute(disk, "target", "dev"))
            place = self._source_at(own.value) if own and own.kind is Kind.DISK and own.is_written else None
            offered = self._by_name.get(attribute(disk, "source", "file")) if disk.get("type") == "file" else None
            if disk.get("device") in MEDIA:
                identity.remove(disk, "source")
                disk.set("type", "file")
            elif offered is None:
                self._root.findall("devices")[0].remove(disk)
                if own and own.role is not Role.MEDIUM and place is None:
                    yield target
                else:
                    self._items.warnings.append(f"the point lacks the data of its disk {target}")
            else:
                is_written = disk.find("readonly") is None
                is_same = own and is_written and (disk.find("shareable") is None or own.role is Role.SHARED)
                name = self._take(offered, place if is_same else None, is_written=is_written)
                disk.findall("source")[0].set("file", name)

    def _place_nvram(self) -> None:
        def tags(root: Element) -> set[str]:
            return {each.tag for each in inventory.variable_stores(root)}

        def formats(root: Element) -> set[str]:
            return {each.attrib["format"] for each in root.iterfind("os/*[@format]")} - {"raw"} | tags(root)

        own = next((each.value for each in self._files if each.kind is Kind.NVRAM), "")
        for nvram in inventory.variable_stores(self._root):
            if offered := self._by_name.get(inventory.path_of_variables(nvram)):
                name = self._take(offered, self._source_at(own) if own else None)
            elif own and formats(self._root) == formats(self._present):
                name = own
            else:
                name = self._new(self._first, is_written=True).named  # libvirt makes it at the first start.
            editing.name_variables(nvram, name)
            self._allowed.add(name)
        own = next((each.value for each in self._files if each.kind is Kind.BOOT and each.is_written), "")
        for loader in filter(inventory.is_writable, self._root.iterfind("os/loader")):
            if offered := self._by_name.get((loader.text or "").strip()):
                loader.text = self._take(offered, self._source_at(own) if own else None)

    def _place_boot_files(self) -> Iterator[str]:
        """Yields an objection to each kernel or initrd that is neither in the point, nor that of the guest."""
        for element in (*self._root.iterfind("os/kernel"), *self._root.iterfind("os/initrd")):
            if offered := self._by_name.get(name := (element.text or "").strip()):
                element.text = self._take(replace(offered, backing=""), None, is_written=False)
            elif name == self._present.findtext(f"os/{element.tag}", "").strip():
                self._allowed.add(name)
            else:
                yield f"the file {name}"

    def _place_tpm(self) -> None:
        """The state stays where the guest has it, in a single file or in a directory."""
        if (backend := self._root.find("devices/tpm/backend[@type='emulator']")) is None:
            return
        default, own = f"{TPM_STATE}/{self._known.uuid}", self._present.findall("devices/tpm/backend/source[@path]")[:1]
        old, new = attribute(backend, "source", "path") or default, own[0].attrib["path"] if own else default
        is_file = attribute(backend, "source", "type") == "file"
        if is_file != any(each.get("type") == "file" for each in own):
            raise ClusterError(
                "only one of the guest and this point keeps the state of its TPM in a single file; give the <backend> "
                "of that TPM a <source> of the type that the point has"
            )
        identity.remove(backend, "source")
        backend.extend(own)
        self._allowed.update(each.attrib["path"] for each in own)
        for offered in self._by_path.values():
            name = offered.link or offered.named
            if is_file and name == old:
                path = new
            elif name.startswith(f"{old}/") and not is_file and (match := TPM_FILE.fullmatch(basename(name))):
                path = join(new, "" if own else "tpm2" if match[1] == "tpm2" else "tpm1.2", match[0])
            else:
                continue
            if (place := self._source_at(path)) is None:
                raise ClusterError(f"the state of its TPM would be on no datastore; share {new} first")
            self._items.add(offered, place, place.path)
