"""Two mounts of one disk, and many small files on them."""

from random import Random
from typing import Any

from corral.gfs.filesystem import GfsFilesystem
from tests.support.engines.gfs.nodes import ME, Cluster
from tests.support.gfs.world import World

O_WRONLY = 1
FILES = 100


def make_files(filesystem: GfsFilesystem, directory: int, prefix: bytes, run: Any, count: int = FILES) -> list[int]:
    """Numbers of their dinodes."""
    numbers = []
    for each in range(count):
        entry, opened = run(filesystem.create(directory, b"%s%d" % (prefix, each), 0o644, O_WRONLY, ME))
        write = filesystem.write(
            entry.ino, opened.handle, 0, b"x" * 5000, append=False, from_cache=False, kill_suidgid=False
        )
        run(write)
        run(filesystem.release(entry.ino, opened.handle, None))
        numbers.append(entry.ino)
    return numbers


def two_nodes() -> tuple[World, Cluster, list[GfsFilesystem]]:
    world = World()
    cluster = Cluster(world, Random(1))
    cluster.min_hold_ns = 0
    world.run(cluster.begin(2))
    return world, cluster, [node.filesystem for node in cluster.nodes]
