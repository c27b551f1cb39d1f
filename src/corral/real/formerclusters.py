"""Finds the clusters from which that of this host has taken over (`corral cluster takeover`)."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from corral.base.errors import ClusterError
from corral.config.schema import load

FORMER_FILES: Final = Path("/var/lib/corral/before-takeover")  # deploy/reach/scripts.py keeps each cluster.toml there.


def former_clusters() -> Iterator[str]:
    """Yields the uuid that this host's cluster had before each of its takeovers. This blocks."""
    for file in FORMER_FILES.glob("cluster.toml*"):
        with suppress(ClusterError):  # An interrupted takeover may have left a part of a copy.
            yield load(file, for_node=False).uuid
