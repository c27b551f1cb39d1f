"""Writes new addresses or another transport into the cluster.toml of a stopped cluster
(docs/operate/change-settings.md).

The file keeps its version and gets a valid checksum. corrald then prefers it to that version in its quorum record,
because the two differ only in these (`node/membership/record.py`).
"""

import asyncio
import stat
from collections.abc import Iterable
from pathlib import Path

from msgspec.structs import replace

from corral.asking import is_served
from corral.base.errors import ClusterError, ConfigurationError
from corral.config import edits
from corral.config.rewrite import rewritten
from corral.config.schema import ClusterConfig, CommTable, load, require_installed
from corral.config.text import is_edited, stamped
from corral.node.membership.record import differ_only_in_network
from corral.real.atomic import write_file


def move(path: Path, assignments: Iterable[tuple[str, str]], socket: str) -> tuple[ClusterConfig, ClusterConfig]:
    """Returns the old and the new configuration. `socket` is that of the corrald of this machine. Raises ClusterError
    and OSError."""
    old = load(path)
    sockets = [*map(str, path.parent.glob("node*/corrald.sock"))] or [socket]
    if any(asyncio.run(is_served(each)) for each in sockets):
        raise ClusterError(
            "corrald runs here, and would undo this; use `corral config set` if the cluster has a quorum, and "
            "otherwise stop corrald on all nodes first"
        )
    if is_edited(old):
        raise ConfigurationError(
            f"{path} has an edit that is not in effect; undo that edit, or copy the file from another node"
        )
    assignments = list(assignments)
    switches = dict(assignments).get("comm.provider", old.comm.provider) != old.comm.provider
    # The settings of the former transport mean nothing to the next one.
    new = edits.assigned(replace(old, comm=CommTable()) if switches else old, assignments)
    if not differ_only_in_network(old, new):
        raise ConfigurationError(
            "only `address` and `links` of nodes and [comm] can change while the cluster is stopped; "
            "`corral config set` changes other keys when it runs"
        )
    require_installed(new)
    if old.version:
        new = stamped(new, old.version)
    text = rewritten(path.read_text(encoding="utf-8"), old, new)
    write_file(path.resolve(), text.encode(), stat.S_IMODE(path.stat().st_mode))
    return old, new
