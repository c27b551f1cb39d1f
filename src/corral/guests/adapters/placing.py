"""Finds the facts for the plan of a guest's restore, and makes its new definition. These functions block."""

import re
from collections.abc import Collection, Iterable
from pathlib import PurePath
from typing import Final, final
from uuid import uuid4
from xml.etree.ElementTree import tostring

from msgspec.structs import replace

from corral import ClusterError
from corral.guests import hook
from corral.guests.adapters.guestfiles import GuestFiles, tpm_states, with_id
from corral.guests.pure.verbs import RestoreOrder
from corral.snapshots import definition as definitions
from corral.snapshots import editing, history, identity, inventory, restore_plan, restoring
from corral.snapshots.definition import Definition
from corral.snapshots.draft import FILES_MAX, Source
from corral.snapshots.inventory import TPM_STATE, Kind, Role
from corral.snapshots.manifest import Manifest
from corral.snapshots.replicas.adoption import GuestAdoption
from corral.snapshots.restore_plan import Action, Adoption, Plan, Present, Reason


def new_order(snapshot: str, *, new: str = "") -> RestoreOrder:
    """Returns an order with new ids. The names of new files have them, so a report and its restore share the order."""
    return RestoreOrder(snapshot, restoring.new_id(), new=new, new_uuid=str(uuid4()) if new else "")


@final
class Placing:
    """The methods raise ClusterError and OSError."""

    def __init__(self, files: GuestFiles) -> None:
        self._files: Final = files
        self._subject: Final = files.subject
        self._item_path: Final = files.item_path

    def _require_items(self, manifest: Manifest, kept: Collection[str] = ()) -> None:
        """Raises ClusterError if a snapshot lacks a disk or a backing file, or if the path by which the guest writes
        one of them now leads elsewhere. The files with the names or the paths `kept` do not matter."""
        assert manifest.definition is not None
        items = {item.path: item for item in manifest.items}
        names = {name for item in manifest.items for name in (item.named, item.link)}
        disks = (it.value for it in inventory.files(manifest.definition.xml) if it.kind is Kind.DISK and it.is_written)
        needed = {each: key for each in disks if (key := self._item_path(each)) or each in names}  # Others are local.
        for name, key in (needed | {each.backing: each.backing for each in items.values() if each.backing}).items():
            if key not in items and name not in kept:
                raise ClusterError(f"the snapshot lacks {name}, or a link to that file has changed")
        for item in (each for each in manifest.items if each.is_written and each.named and each.path not in kept):
            if self._item_path(item.named) != item.path:  # The guest would keep its present TPM, or get a new one.
                raise ClusterError(
                    f"{item.named} has moved by hand since the snapshot; let that path lead to "
                    f"{self._subject.original(item.path)} again"
                )

    def second_guest(self, manifest: Manifest, name: str, uuid: str) -> tuple[Manifest, dict[str, str]]:
        """Returns a manifest with the definition and the directories of a new guest, and the new path of each item.
        Each file lies beside its original, and so does the directory with the state of the TPM."""
        self._require_items(manifest)
        old, prefix = manifest.definition, re.sub(r"[^\w-]", "_", name)[:20]
        assert old is not None

        def beside(path: str) -> str:
            return str(PurePath(path).with_name(f"{prefix}.{uuid[:8]}.{PurePath(path).name}"))

        def new_state(path: str) -> str:
            return f"{TPM_STATE}/{uuid}" if path == f"{TPM_STATE}/{old.uuid}" else beside(path)

        states = {self._item_path(each): self._item_path(new_state(each)) for each in tpm_states(old)}
        if "" in {*states, *states.values()}:
            raise ClusterError("the state of its TPM would be on no datastore")

        def in_new_state(path: str) -> str:
            return next((new + path.removeprefix(it) for it, new in states.items() if hook.is_below(path, it)), "")

        places = {each.path: in_new_state(each.path) or beside(each.path) for each in manifest.items}
        moved = restore_plan.of_second_guest(manifest, places).moved
        root = editing.renamed(old.xml, lambda path: moved.get(self._item_path(path), path))
        for element in root.iterfind("devices/tpm/backend/source[@path]"):
            element.set("path", new_state(element.attrib["path"]))
        for floppy in root.iterfind("devices/disk[@device='floppy']"):
            if floppy.find("readonly") is None:  # Both guests could write it.
                identity.remove(floppy, "source")
        identity.renew(root, name, uuid)
        new = history.rewind(definitions.parse(tostring(root, "unicode")), uuid)
        for each in (each for each in inventory.references(new.xml) if each in inventory.references(old.xml)):
            if each.kind is Kind.DEVICE:
                raise ClusterError(f"both guests would use the same device of the host ({each.label})")
            if (each.is_written or each.role is Role.TIE) and each.value != TPM_STATE:  # SNAP-3
                raise ClusterError(f"the snapshot lacks its {each.label}, so both guests would use {each.value}")
        directories = {in_new_state(path) or path: owner for path, owner in manifest.directories.items()}
        return replace(manifest, definition=new, directories=directories), places

    def adopted(self, point: Manifest, known: Definition, restore_id: str, *, is_trusted: bool) -> Adoption:
        """Describes a point as a snapshot of the guest `known`. New files have `restore_id` in their names."""

        def beside(path: str, index: int) -> str:
            return str(with_id(PurePath(path), restore_id, FILES_MAX + index))  # `plan` uses the lower numbers.

        return GuestAdoption(self._subject, point, known, restore_id, self._files.source_at, beside).run(
            is_trusted=is_trusted
        )

    def plan(
        self,
        manifest: Manifest,
        known: Definition | None,
        *,
        present: Collection[Source],
        others: Iterable[Definition],
        restore_id: str,
        asked: Collection[str] = (),
    ) -> Plan:
        """Plans the restore of a guest with the definition `known`, or without a record. It has the files `present`
        now. A file that must not be replaced gets a neighbour with `restore_id` in its name. This changes nothing."""
        old = manifest.definition
        assert old is not None
        files = (each for it in (old, known or old) for each in inventory.files(it.xml) if each.kind is Kind.DISK)
        keys = {it.value: key for it in files if it.role is not Role.MEDIUM and (key := self._item_path(it.value))}
        items, missing, unchanged = {each.path: each for each in manifest.items}, set(), set()
        for path in {*items, *keys.values()}:
            try:
                status = self._subject.original(path).lstat()
            except FileNotFoundError:
                missing.add(path)
            else:
                it = items.get(path)
                if it and not it.is_written and (status.st_size, status.st_mtime_ns) == (it.size, it.mtime_ns):
                    unchanged.add(path)
        states = [key for each in tpm_states(old) if (key := self._item_path(each))]
        fixed = {path for path in items if any(hook.is_below(path, each) for each in states)}
        written = {each.path for each in present if each.is_written}
        facts = Present(known, keys, written, self._files.used_by(others), missing, unchanged, fixed)
        plan = restore_plan.of_guest(
            manifest, facts, asked, lambda path, at: str(with_id(PurePath(path), restore_id, at))
        )
        kept = {each.path for each in plan.files if each.action is Action.KEEP}
        self._require_items(manifest, kept | {name for name, key in keys.items() if key in kept or asked})
        return plan

    def restored(self, manifest: Manifest, plan: Plan, known: Definition | None, restore_id: str = "") -> Definition:
        """Returns the definition of the guest after the restore `restore_id`. It keeps the name of its present one, and
        the recorded times of the backing files that stay, because these show a commit that was not recorded
        (GUEST-4)."""
        old, moved = manifest.definition, plan.moved
        assert old is not None
        right = {it.path for it in plan.files if it.reason is Reason.UNCHANGED and not plan.keeps_definition}
        right.update(plan.places.values())
        times = {it: time for it, time in (known.backing if known else {}).items() if self._item_path(it) not in right}
        known = known or old
        root = editing.renamed(old.xml, lambda path: moved.get(self._item_path(path), path))
        other, carried = inventory.root_of(known.xml), plan.carried
        if plan.keeps_definition:
            old, root, other = known, other, root
            carried = tuple(each for each in carried if editing.images_of(root, each) != editing.images_of(other, each))
        has_other_drives = editing.with_drives(root, other, carried, plan.dropped)
        for element in root.iterfind("name"):
            element.text = known.name
        is_same = not moved and known.name == old.name
        new = definitions.parse(old.xml if is_same and not has_other_drives else tostring(root, "unicode"))
        new = replace(new, snapshots=old.snapshots if is_same else b"", backups=old.backups, backing=times)
        return history.rewind(new, restore_id)
