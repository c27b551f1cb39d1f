"""Finds the files behind the volumes of libvirt's pools. It reads the files of libvirt, which may hang itself."""

from contextlib import suppress
from pathlib import Path
from typing import Final

from corral import ClusterError
from corral.snapshots.definition import Definition
from corral.snapshots.editing import without_volumes
from corral.snapshots.inventory import root_of

POOLS: Final = (Path("/run/libvirt/storage"), Path("/etc/libvirt/storage"))  # The first one has the active pools.


def _directory_of(pool: str) -> str:
    for place in POOLS:
        with suppress(OSError, ClusterError):
            for found in root_of((place / f"{pool}.xml").read_text("utf-8", "replace")).iter("pool"):
                return found.findtext("target/path", "") if found.get("type") in ("dir", "fs", "netfs") else ""
    return ""


def resolved(definition: Definition) -> Definition:
    """Returns the definition with the path of each volume that is a file."""
    return without_volumes(definition, _directory_of)
