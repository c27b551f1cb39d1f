"""Decides what a restore does with each file, and how the definition of a guest changes. This is pure code.

The report and the restore itself use the same `Plan`. It depends on the manifest, but not on the place of its files.

SNAP-3  A restore replaces no file that the guest only reads, that another protected guest uses, or that belongs to
        another tool. It keeps shared and excluded disks, unless the operator names them.
"""

import posixpath
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from enum import StrEnum
from typing import Final, NamedTuple
from xml.etree.ElementTree import Element, canonicalize, tostring

import msgspec
from msgspec.structs import replace

from corral import ClusterError
from corral.snapshots import identity, inventory
from corral.snapshots.definition import Definition
from corral.snapshots.inventory import MEDIA, Kind, Reference, Role, attribute, root_of
from corral.snapshots.manifest import FROM_POINT, Item, Manifest

OF_TOOL: Final = ".snapshots"  # The plugin for Proxmox VE keeps the snapshots of an image in IMAGE.snapshots.
NAMED_MAX: Final = 20  # A report names this number of files that are newer than the snapshot.
SAVED: Final = "the guest loses its saved memory, which no snapshot keeps; to keep that work, start it and shut it down"


class Action(StrEnum):
    REPLACE = "replace"
    CREATE = "create"  # The file is missing, and returns.
    BESIDE = "beside"  # The file stays, and the guest gets a copy under another name.
    KEEP = "keep"


class Reason(StrEnum):
    """The reason why a file is not replaced."""

    SHARED = "shared"
    EXCLUDED = "excluded"
    MEDIUM = "medium"
    TOOL = "tool"
    UNCHANGED = "unchanged"
    UNASKED = "unasked"
    BASE = "base"
    FOREIGN = "foreign"
    UNOWNED = "unowned"
    SECOND = "second"


BECAUSE: Final = {
    Reason.SHARED: "it is a shared disk",
    Reason.EXCLUDED: "its disk has snapshot='no'",
    Reason.MEDIUM: "it is a medium",
    Reason.TOOL: "it belongs to the snapshots of another tool",
    Reason.UNCHANGED: "it is only read, and has not changed",
    Reason.UNASKED: "--disk does not name it",
    Reason.BASE: "only a disk that stays needs it",
    Reason.FOREIGN: "another protected guest uses it",
    Reason.UNOWNED: "other guests may need its present content",
    Reason.SECOND: "a second guest shares no file with its original",
}
KEPT: Final = {Role.SHARED: Reason.SHARED, Role.EXCLUDED: Reason.EXCLUDED, Role.MEDIUM: Reason.MEDIUM}


class Step(msgspec.Struct, frozen=True):
    """The fate of the file `name`. `path` is that of its item, or "" if the snapshot lacks it. Unless the file is kept,
    its clone gets the path `place`. With BESIDE, the guest opens that by `new_name`."""

    name: str
    action: Action
    reason: Reason | None = None
    path: str = ""
    place: str = ""
    new_name: str = ""


class Change(msgspec.Struct, frozen=True):
    """One `part` of a definition before and after a restore. It is None where the definition lacks that part. The value
    of a disk is its file. Any other part has its text, or "" if it has none."""

    part: str
    before: str | None
    after: str | None


class Plan(msgspec.Struct, frozen=True):
    """All that the restore of a `snapshot` does. With `discards`, no snapshot keeps the replaced files. `lacks` is that
    of the manifest. A directory has `newer_count` files that the snapshot lacks, and `newer` has the first ones.

    A guest gets the definition of the snapshot, or stays with its own if it `keeps_definition`. That definition loses
    the drives with the targets `dropped`, and gets the drives `carried` from the other one. `disks` and `changes` have
    the result."""

    snapshot: str
    files: tuple[Step, ...]
    discards: bool = False
    lacks: tuple[str, ...] = ()
    newer: tuple[str, ...] = ()
    newer_count: int = 0
    keeps_definition: bool = False
    carried: tuple[str, ...] = ()
    dropped: tuple[str, ...] = ()
    disks: tuple[Change, ...] = ()
    changes: tuple[Change, ...] = ()
    warnings: tuple[str, ...] = ()

    @property
    def places(self) -> dict[str, str]:
        """Maps the path of each item that is cloned to its new path."""
        return {each.path: each.place for each in self.files if each.place}

    @property
    def moved(self) -> dict[str, str]:
        """Maps the path of each item that gets another name to that name."""
        return {each.path: each.new_name for each in self.files if each.action is Action.BESIDE}

    @property
    def replaced(self) -> tuple[str, ...]:
        return tuple(each.place for each in self.files if each.action is Action.REPLACE)

    @property
    def vacant(self) -> set[str]:
        """Returns the new paths that have no file."""
        return {*self.places.values()} - {*self.replaced}

    @property
    def report(self) -> list[str]:
        """Returns sentences for the operator. The disks that leave come first."""
        lines = [_about_disk(each) for each in sorted(self.disks, key=lambda it: it.after is not None)]
        lines += map(_about_part, self.changes)
        lines += (self._about_file(each) for each in self.files)
        lines += (f"the snapshot lacks the {each}, which stays as it is" for each in self.lacks)
        lines += (f"{each} is newer than the snapshot, and stays" for each in self.newer)
        if more := self.newer_count - len(self.newer):
            lines.append(f"at least {more} further files are newer than the snapshot, and stay")
        return [*lines, *(f"warning: {each}" for each in self.warnings)]

    def _about_file(self, step: Step) -> str:
        if step.reason is None and step.action is Action.CREATE:
            is_of_point = self.snapshot.startswith(FROM_POINT)
            return f"{step.name} {'is made from the point' if is_of_point else 'is missing, and returns'}"
        if step.reason is None:
            return f"{step.name} is replaced" + (", and its present content is lost" if self.discards else "")
        copy = "gets a copy" if step.new_name == step.name else f"uses {step.new_name}"  # A TPM gets another directory.
        fate = "stays as it is" if step.action is Action.KEEP else f"stays, and the guest {copy}"
        return f"{step.name} {fate}, because {BECAUSE[step.reason]}"

    def require_confirmed(self, confirmed: Collection[str]) -> None:
        """Raises ClusterError if the plan discards a file that the operator has not seen in an earlier report."""
        if self.discards and (more := {*self.replaced} - {*confirmed}):
            raise ClusterError(f"{min(more)} has appeared since the report, and nothing is changed; try again")


class Adoption(msgspec.Struct, frozen=True):
    """The snapshot `manifest` can be made from a point. `origins` maps the path of each of its items to that in the
    point, and `warnings` names all that it does not take as the point has it. The guest only reads the files `bases`,
    and each can take the place of an item with the same content."""

    manifest: Manifest
    origins: dict[str, str]
    warnings: tuple[str, ...] = ()
    bases: tuple[Item, ...] = ()


def _about_disk(disk: Change) -> str:
    if disk.after is None:
        return f"the disk {disk.part} leaves the guest" + (f"; {disk.before} is not deleted" if disk.before else "")
    if disk.before is None:
        return f"the disk {disk.part} returns to the guest" + (f", with {disk.after}" if disk.after else "")
    return f"the disk {disk.part} changes from {disk.before or 'no file'} to {disk.after or 'no file'}"


def _about_part(change: Change) -> str:
    if change.before is None or change.after is None:
        return f"the definition {'gets' if change.before is None else 'loses'} {change.part}"
    values = f" from {change.before} to {change.after}" if change.before and change.before != change.after else ""
    return f"the definition changes {change.part}{values}"


def _in_place(name: str, path: str, missing: Collection[str]) -> Step:
    return Step(name, Action.CREATE if path in missing else Action.REPLACE, None, path, path)


def _copy(item: Item, place: str, reason: Reason) -> Step:
    new_name = posixpath.join(posixpath.dirname(item.named), posixpath.basename(place))
    return Step(item.named, Action.BESIDE, reason, item.path, place, new_name)


# --- directories


def is_of_tool(path: str) -> bool:
    return any(each.endswith(OF_TOOL) for each in path.split("/")[:-1])


def of_directory(
    manifest: Manifest, top: str, asked: Collection[str], *, missing: Collection[str], newer: Sequence[str]
) -> Plan:
    """Plans the restore of the directory `top`, or only of the files `asked`. `missing` has the paths of items, and of
    the files that they need from outside, that do not exist. `newer` has files below `top`. Raises ClusterError."""
    wanted, steps, warnings = {*map(posixpath.normpath, asked)}, list[Step](), list[str]()
    for path in sorted(wanted - {each.path for each in manifest.items}):
        raise ClusterError(f"the snapshot has no file {path}; give --disk a path from the directory, such as disk.raw")
    for item in manifest.items:
        name = posixpath.join(top, item.path)
        if item.path in wanted or not (wanted or is_of_tool(item.path)):
            steps.append(_in_place(name, item.path, missing))
            if item.link and item.link in missing:
                warnings.append(
                    f"{name} needs {item.link}, which is missing and is not in the snapshot; restore it too"
                )
        else:
            steps.append(Step(name, Action.KEEP, Reason.UNASKED if wanted else Reason.TOOL, item.path))
    named = tuple(posixpath.join(top, each) for each in sorted(newer)[:NAMED_MAX])
    return Plan(manifest.name, tuple(steps), newer=named, newer_count=len(newer), warnings=tuple(warnings))


# --- guests


class Present(NamedTuple):
    """The state of a guest before a restore. `definition` is None if it has no record. `keys` maps the files of both
    definitions to the paths of items, and the sets have such paths. The guest now writes the files `written`, and other
    protected guests use those in `foreign`. The files `fixed` can have no other name."""

    definition: Definition | None
    keys: Mapping[str, str]
    written: Collection[str]
    foreign: Collection[str]
    missing: Collection[str]
    unchanged: Collection[str]
    fixed: Collection[str]


class _Choice(NamedTuple):
    """The items `wanted` are restored with their backing files. `kept` has the reason for each file that stays, by its
    name and its path. The other fields are those of `Plan`."""

    wanted: set[str]
    kept: dict[tuple[str, str], Reason]
    carried: set[str]
    dropped: set[str]


def _drives(known: Definition | None) -> dict[str, Reference]:
    """Returns each drive by its target, also an empty one."""
    if known is None:
        return {}
    disks = (each for each in root_of(known.xml).iterfind("devices/disk") if each.get("device") in MEDIA)
    empty = (Reference(Role.MEDIUM, Kind.DISK, "", "", "", attribute(each, "target", "dev")) for each in disks)
    return {each.target: each for each in (*empty, *inventory.references(known.xml)) if each.target}


def _by_role(manifest: Manifest, present: Present) -> _Choice:
    """Chooses all files but those of the disks that stay. Such a disk keeps its present drive, because it may have
    moved since the snapshot. A missing one is restored."""
    then, now, key = _drives(manifest.definition), _drives(present.definition), present.keys.get
    choice, matched, stay = _Choice(set(), {}, set(), set()), set[str](), set[str]()
    for target, old in then.items():
        same = next((each for each in now.values() if key(old.value) and key(each.value) == key(old.value)), None)
        if same is None and old.role in KEPT and (other := now.get(target)) and other.role in KEPT:
            same = other if (other.role is Role.MEDIUM) == (old.role is Role.MEDIUM) else None
        current = same or old
        matched |= {same.target} if same else set()
        if (reason := KEPT.get(current.role) or KEPT.get(old.role)) and key(current.value) not in present.missing:
            stay.add(key(old.value, ""))
            choice.kept[current.value, key(old.value, "")] = reason
            if same and (same.target == target or same.target not in then):
                choice.carried.add(same.target)
                choice.dropped.update({target} - {same.target})
    for target, drive in now.items():
        if drive.role in KEPT and target not in matched and target not in then:
            choice.carried.add(target)
            choice.kept[drive.value, ""] = KEPT[drive.role]
    direct, below = {key(each.value) for each in then.values()}, {each.backing for each in manifest.items}
    tops = (it.path for it in manifest.items if it.is_written or it.path in direct or it.path not in below)
    choice.wanted.update({*tops} - stay)
    return choice


def _by_name(manifest: Manifest, present: Present, asked: Collection[str]) -> _Choice:
    then, paths = _drives(manifest.definition), {each.path for each in manifest.items}
    offered = {target: key for target, it in then.items() if (key := present.keys.get(it.value, "")) in paths}
    for target in sorted({*asked} - offered.keys()):
        raise ClusterError(f"the snapshot has no disk {target}; --disk can name {', '.join(offered) or 'none'}")
    wanted = {offered[each] for each in asked}
    dropped = {target for target, it in _drives(present.definition).items() if present.keys.get(it.value) in wanted}
    return _Choice(wanted, {}, {*asked}, dropped - {*asked})


def _with_bases(items: Mapping[str, Item], paths: Iterable[str]) -> set[str]:
    found = set[str]()
    for path in paths:
        while path and path not in found:
            if path not in items:
                raise ClusterError(f"the snapshot lacks {path}, or a link to that file has changed")
            found.add(path)
            path = items[path].backing
    return found


def of_guest(manifest: Manifest, present: Present, asked: Collection[str], beside: Callable[[str, int], str]) -> Plan:
    """Plans the restore of a guest, or only of the disks with the targets `asked`. `beside` returns a free path near
    that of an item, and gets a number that is new in this plan. Raises ClusterError."""
    items = {each.path: each for each in manifest.items}
    choice = _by_name(manifest, present, asked) if asked else _by_role(manifest, present)
    steps = [Step(name, Action.KEEP, reason, path) for (name, path), reason in choice.kept.items() if name]
    drives = (*_drives(manifest.definition).values(), *_drives(present.definition).values())
    shared = {present.keys.get(each.value) for each in drives if each.role is Role.SHARED}
    wanted, stay, warnings, count = _with_bases(items, choice.wanted), {it.path for it in steps}, list[str](), 0
    for path, item in ((path, item) for path, item in items.items() if path not in stay):
        is_free = (item.is_written and path in present.written) or path in present.missing
        is_foreign = path in present.foreign and not (path in shared and (asked or path in present.missing))
        reason = Reason.FOREIGN if is_foreign else Reason.UNOWNED
        if path not in wanted:
            steps.append(Step(item.named, Action.KEEP, Reason.UNASKED if asked else Reason.BASE, path))
        elif _with_bases(items, [path]).issubset(present.unchanged):
            steps.append(Step(item.named, Action.KEEP, Reason.UNCHANGED, path))
        elif is_free and not is_foreign:
            steps.append(_in_place(item.named, path, present.missing))
            if path in present.foreign:
                warnings.append(f"other guests use {item.named} too, and get that content")
        elif path in present.fixed:
            steps.append(Step(item.named, Action.KEEP, reason, path))
        else:
            steps.append(_copy(item, beside(path, count), reason))
        count += steps[-1].action is not Action.KEEP
    if present.definition and present.definition.is_saved:
        warnings.append(SAVED)
    return Plan(
        manifest.name, tuple(steps), lacks=() if asked else tuple(manifest.lacks), keeps_definition=bool(asked),
        carried=tuple(sorted(choice.carried)), dropped=tuple(sorted(choice.dropped)), warnings=tuple(warnings),
    )  # fmt: skip


def of_second_guest(manifest: Manifest, places: Mapping[str, str]) -> Plan:
    """Plans a second guest, whose items get the paths `places`."""
    steps = [_copy(each, places[each.path], Reason.SECOND) for each in manifest.items]
    media = (each.value for each in _drives(manifest.definition).values() if each.role is Role.MEDIUM and each.value)
    steps += (Step(each, Action.KEEP, Reason.MEDIUM) for each in media)
    return Plan(manifest.name, tuple(steps), lacks=tuple(manifest.lacks))


def _label(element: Element) -> str:
    keys = (attribute(element, "mac", "address"), attribute(element, "target", "dev") if element.tag == "disk" else "")
    words = (element.tag.rpartition("}")[2], *(element.get(each, "") for each in ("type", "index")), *keys)
    return f"<{' '.join(filter(None, words))}>"


def _parts(known: Definition) -> dict[str, list[Element]]:
    """Leaves out what libvirt has noted about the images of a run, as after a move. The report names each file."""
    root, found = root_of(known.xml), dict[str, list[Element]]()
    for disk in root.iterfind("devices/disk"):
        identity.remove(disk, "backingStore")
        for source in disk.iterfind("source"):
            source.attrib.pop("index", None)
    for element in (*(each for each in root if each.tag != "devices"), *root.iterfind("devices/*")):
        found.setdefault(_label(element), []).append(element)
    return found


def _changes(before: Definition, after: Definition, disks: Collection[str]) -> Iterator[Change]:
    """Compares all elements but these disks. It shows no attribute, because one may be a password."""

    def content(elements: Iterable[Element]) -> list[str]:
        return [canonicalize(tostring(each, "unicode"), strip_text=True) for each in elements]

    def value(elements: Sequence[Element]) -> str | None:
        return f"{(elements[0].text or '').strip()[:80]} {elements[0].get('unit', '')}".strip() if elements else None

    old, new = _parts(before), _parts(after)
    for label in dict.fromkeys((*old, *new)):
        was, becomes = old.get(label, []), new.get(label, [])
        is_named = (first := (was or becomes)[0]).tag == "disk" and attribute(first, "target", "dev") in disks
        if not is_named and content(was) != content(becomes):
            yield Change(label, value(was), value(becomes))


def compared(plan: Plan, before: Definition, after: Definition) -> Plan:
    """Returns the plan with the differences between the present definition and the one that the restore makes."""
    old, new = ({target: it.value for target, it in _drives(each).items()} for each in (before, after))
    disks = {it: Change(it, old.get(it), new.get(it)) for it in sorted({*old, *new}) if old.get(it) != new.get(it)}
    return replace(plan, disks=tuple(disks.values()), changes=tuple(_changes(before, after, disks)))
