"""The work of `corral snapshot` that needs no service. All functions block, and raise ClusterError and OSError."""

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import corral
from corral import ClusterError
from corral.snapshots import directories, directory_restore, identity, inventory, names, retention, room, space
from corral.snapshots.manifest import Manifest, check_name
from corral.snapshots.restore_notes import last_restore
from corral.snapshots.restore_plan import Adoption, Plan
from corral.snapshots.restoring import new_id
from corral.snapshots.subject import GUEST, Subject

# These are passed on.
__all__ = [
    "GUEST", "Adoption", "Plan", "Subject", "check_name", "directories", "directory_restore", "identity", "new_id",
    "retention", "space",
]  # fmt: skip


def raise_on_signals() -> None:
    """SIGTERM and SIGHUP then end the command as an error does, so that it cleans up, and --after still runs."""
    for number in directories.SIGNALS:
        signal.signal(number, signal.default_int_handler)


@contextmanager
def opened(
    name: str, mounts: dict[str, str], records: names.Records, *, only_shows: bool = False, shown: str = ""
) -> Iterator[Subject]:
    """Yields the subject with this path, UUID or name. An error begins with that, or with `shown`. The other arguments
    are those of `names.uuid_of`."""
    raise_on_signals()
    try:
        if "/" in name:
            subject = directories.subject_of(name, mounts)
        else:
            subject = Subject(GUEST + names.uuid_of(name, mounts, records, only_shows=only_shows), mounts)
        try:
            yield subject
        finally:
            subject.unlock()
    except ClusterError as error:
        raise ClusterError(f"{shown or name}: {error}") from None


def delete(subject: Subject, name: str, confirm: Callable[[], object]) -> list[str]:
    snapshot = name if name in subject.manifests() else subject.find(name).id  # The name may pass on meanwhile.
    confirm()
    subject.lock()
    try:
        if not subject.key.startswith(GUEST):
            directories.end_whole(subject)
    except (ClusterError, OSError) as error:
        if not room.lacks_space(error):  # The deletion makes the room, and a later command ends that restore.
            raise
    subject.delete(snapshot)
    return [f"the snapshot {name} is deleted"]


def keep(subject: Subject, name: str) -> list[str]:
    subject.lock()
    if not (manifest := subject.find(name)).is_automatic:
        return [f"no rule deletes the snapshot {manifest.name}"]
    subject.keep(manifest)
    return [f"the snapshot {manifest.name} has left its series, and stays until you delete it"]


def listing(subject: Subject, *, counts: bool) -> dict[str, Any]:
    """Without `counts`, this reads no extents, and returns the space that was last counted."""
    (snapshots, damaged), held = subject.listing(), subject.held()
    shares = space.count(subject, 0).shares if counts else space.stored_shares(subject, snapshots)
    earlier = directories.of_earlier(subject, snapshots)
    described = [
        _described(subject, each, shares.get(each.id), counts=counts)
        | {"is_base": each.id in held, "is_of_earlier_directory": each.id in earlier}
        for each in snapshots
    ]
    return {
        "snapshots": described, "damaged": damaged, "is_being_restored": directories.is_being_restored(subject),
        "last_restore": last_restore(subject, snapshots, directories.left_as(subject)),
    }  # fmt: skip


def _described(subject: Subject, manifest: Manifest, share: space.Share | None, *, counts: bool) -> dict[str, Any]:
    files, parts, exclusive, problem = {}, [], None, ""
    try:
        files = {str(subject.original(item.path)): str(subject.path_of(manifest, item)) for item in manifest.items}
        parts = sorted({str(subject.part(manifest.id, manifest.datastore, it.datastore)) for it in manifest.items})
        exclusive = sum(map(corral.exclusive_bytes, files.values())) if counts else None
    except ClusterError as error:
        problem = str(error)
    return {
        "name": manifest.name, "id": manifest.id, "uuid": manifest.uuid, "time": manifest.time,
        "consistency": manifest.consistency, "is_automatic": manifest.is_automatic, "exclusive_bytes": exclusive,
        "directories": parts, "files": files, "problem": problem, "lacks": manifest.lacks, "series": manifest.series,
        "held_bytes": share and sum(share.held.values()), "counted": (share and share.counted) or None,
        "left_out": manifest.left_out, "disks": {} if problem else _disks(subject, manifest),
    }  # fmt: skip


def _disks(subject: Subject, manifest: Manifest) -> dict[str, dict[str, str]]:
    """Maps the target of each disk in a snapshot to its file there, and to the format in the guest's definition."""
    items = {name: item for item in manifest.items for name in (item.named, item.link)}
    return {
        each.target: {"file": str(subject.path_of(manifest, items[each.value])), "format": each.format or "raw"}
        for each in (inventory.files(manifest.definition.xml) if manifest.definition else ())
        if each.target and each.value in items
    }


def subjects_on(mounts: dict[str, str]) -> list[dict[str, Any]]:
    found = [
        {
            "subject": it.name(mounts), "snapshots": it.snapshots, "newest": it.usage and it.usage.newest,
            "uuid": it.uuid, "held_bytes": it.held(), "counted": it.counted,
            "oldest_by_hand": it.usage and it.usage.by_hand,
        }
        for it in space.summaries(mounts)
    ]  # fmt: skip
    return sorted(found, key=lambda each: str(each["subject"]))
