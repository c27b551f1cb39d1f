"""Finds the guest that a command names. This blocks, and raises ClusterError and OSError.

A guest keeps its UUID, but its name can change and can pass to another guest. So a command means

    1. the guest with that UUID, if it has a record or snapshots;
    2. otherwise the guest whose record has that name;
    3. otherwise the guest without a record whose snapshots have that name, if there is only one.
"""

from collections.abc import Callable, Mapping

from corral import ClusterError
from corral.snapshots.subject import GUEST, Stored, Subject, survey

# This returns the name of each protected guest by its UUID, and "" for a damaged record. It raises ClusterError.
Records = Callable[[], Mapping[str, str]]


def uuid_of(name: str, mounts: Mapping[str, str], records: Records, *, only_shows: bool = False) -> str:
    """Returns the UUID of a guest. While a record cannot be read, it may have any name. Then only a command that
    `only_shows` snapshots finds a guest by their names."""
    if any(Subject(GUEST + name, mounts).places()):
        return name
    try:
        known = records()
    except ClusterError as error:
        known, doubt = {}, str(error)
        had = _having(name, mounts, lambda _: True, only_newest=True)
    else:
        if name in known:
            return name
        if found := [uuid for uuid, each in known.items() if name and each == name]:
            return _only(found, "several protected guests have this name")
        doubt = next((f"the record of the guest {uuid} is damaged" for uuid, each in known.items() if not each), "")
        had = _having(name, mounts, lambda uuid: not known.get(uuid))
    if not had:
        renamed = _having(name, mounts, lambda uuid: bool(known.get(uuid)), only_newest=True)
        if renamed:
            raise ClusterError(f"the guest that had this name is now called {known[renamed[0]]}; use that name")
        raise ClusterError("no snapshot belongs to a guest of this name; `corral snapshot list` shows all subjects")
    if doubt and not only_shows:
        raise ClusterError(f"another guest may have this name now, because {doubt}; use a UUID: {', '.join(had)}")
    return _only(had, "several guests have had this name")


def _only(uuids: list[str], otherwise: str) -> str:
    if uuids[1:]:
        raise ClusterError(f"{otherwise}; use one of their UUIDs: {', '.join(uuids)}")
    return uuids[0]


def _having(
    name: str, mounts: Mapping[str, str], wanted: Callable[[str], bool], *, only_newest: bool = False
) -> list[str]:
    """Returns the `wanted` UUIDs whose snapshots have this name."""

    def read(stored: Stored) -> str:
        manifests = filter(None, [stored.newest()]) if only_newest else stored.read()
        return stored.key.removeprefix(GUEST) if any(each.subject == name for each in manifests) else ""

    return sorted(
        filter(None, survey(mounts, read, lambda it: it.startswith(GUEST) and wanted(it.removeprefix(GUEST))))
    )
