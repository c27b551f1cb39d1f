"""Finds out whether a target has the files that the images of a directory need from outside, such as the template of a
linked clone. These functions block."""

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from corral import ClusterError
from corral.snapshots import chains, directories
from corral.snapshots.manifest import Item, Manifest
from corral.snapshots.subject import Subject

CHAIN_MAX: Final = 8  # A longer chain of templates, or a circle, counts as missing.


def at_target(subject: Subject, manifest: Manifest, last_sent: Callable[[Manifest], str]) -> Manifest:
    """Returns a manifest that lacks only what its target lacks too. `last_sent` returns the UUID of the snapshot in the
    last point that this target has of the subject of a manifest, if that point is intact."""
    answers: dict[tuple[str, str], str] = {}

    def is_last(snapshot: Manifest) -> bool:
        if (key := (snapshot.datastore, snapshot.subject)) not in answers:
            answers[key] = last_sent(snapshot)
        return answers[key] == snapshot.uuid

    def missing(owner: Subject, snapshot: Manifest, item: Item, depth: int) -> str:
        """This reads the header again, because a snapshot of version 0.4.0 does not name the file."""
        needed, paths = item.link, {each.path for each in snapshot.items}
        with suppress(ClusterError, OSError):
            needed = chains.needed_file(owner.original(), item.path, owner.path_of(snapshot, item), paths)
            if needed and depth < CHAIN_MAX:
                sent = (each for each in _clones_of(Path(needed)) if is_last(each[1]))
                return next((missing(*each, depth + 1) for each in sent), needed)
        return needed

    if manifest.definition is not None:
        return manifest
    return replace(manifest, items=tuple(replace(it, link=missing(subject, manifest, it, 0)) for it in manifest.items))


def warning(manifest: Manifest) -> str:
    """Returns the warning of a transfer for a result of `at_target`, or "" if a guest could run from its point."""
    advice = "; send the directory of that file to this target too" if manifest.definition is None else ""
    return (reason := manifest.why_no_guest_runs) and f"no guest could run from this point, because {reason}{advice}"


def _clones_of(file: Path) -> Iterator[tuple[Subject, Manifest, Item]]:
    """Yields each snapshot of a directory that has this file, on any datastore."""
    mountpoint = next((each for each in file.parents if os.path.ismount(each)), file.parents[-1])
    for directory in file.parents[: file.parents.index(mountpoint)]:
        for snapshot in directories.subject_of(str(directory), {"": str(mountpoint)}).listing().snapshots:
            owner = directories.subject_of(str(directory), {snapshot.datastore: str(mountpoint)})
            yield from ((owner, snapshot, each) for each in snapshot.items if directory / each.path == file)
