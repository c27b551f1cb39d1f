"""Operations on several nodes that need the same directories and files never wait for each other in a cycle."""

from random import Random
from typing import Any

import pytest

from corral.api.gfs import ROOT
from corral.gfs.cache.inode import Inode
from corral.gfs.locking.glock import EX
from corral.gfs.ops.renames import RENAME_EXCHANGE
from tests.support.engines.gfs.nodes import ME, Cluster
from tests.support.gfs.world import World


class Three:
    """Mounts of one disk. A task that never ends is a StuckError."""

    def __init__(self) -> None:
        self.world = World()
        cluster = Cluster(self.world, Random(1))
        cluster.min_hold_ns = 0
        self.world.run(cluster.begin(3))
        self.nodes = [node.filesystem for node in cluster.nodes]

    def mkdir(self, parent: int, name: bytes) -> int:
        return int(self.world.run(self.nodes[0].mkdir(parent, name, 0o755, ME)).ino)

    def begin(self, *calls: Any) -> list[Any]:
        tasks = [self.world.spawn(call, "call") for call in calls]
        for _ in range(500):
            self.world.step()
        return tasks

    def end(self, tasks: list[Any]) -> None:
        for task in tasks:
            self.world.run(_until(task))


async def _until(future: Any) -> None:
    await future


def test_a_link_into_a_directory_that_changes_places_with_the_file() -> None:
    three = Three()
    one, two, _ = three.nodes
    file = three.world.run(one.mknod(ROOT, b"file", 0o100644, 0, ME)).ino
    directory = three.mkdir(ROOT, b"directory")
    assert file < directory
    three.world.run(two.mkdir(directory, b"its lock is there now", 0o755, ME))
    exchange = one.rename(ROOT, b"file", ROOT, b"directory", RENAME_EXCHANGE, ME)
    three.end(three.begin(exchange, two.link(file, directory, b"other", ME)))


@pytest.mark.interpreted
def test_a_rename_between_directories_a_rename_beside_them_and_a_removal(monkeypatch: pytest.MonkeyPatch) -> None:
    three = Three()
    one, two, other = three.nodes
    below, upper, lower = (three.mkdir(ROOT, name) for name in (b"below", b"upper", b"lower"))
    assert below < upper < lower
    three.mkdir(below, b"moved")
    three.mkdir(below, b"stays")
    three.world.run(one.rename(ROOT, b"below", lower, b"below", 0, ME))
    hold, go_on, parents = one.volume.hold, three.world.future(), []

    async def late(inode: Inode, state: int, flags: int = 0) -> None:
        if state == EX and inode.number in (below, upper):
            parents.append(inode)
            if len(parents) == 2:
                await go_on
        await hold(inode, state, flags)

    monkeypatch.setattr(one.volume, "hold", late)
    tasks = three.begin(one.rename(below, b"moved", upper, b"moved", 0, ME))
    assert len(parents) == 2
    tasks += three.begin(
        two.rename(ROOT, b"upper", ROOT, b"lower", RENAME_EXCHANGE, ME), _fails_to_remove(other, lower)
    )
    go_on.set_result(None)
    three.end(tasks)


async def _fails_to_remove(node: Any, parent: int) -> None:
    with pytest.raises(OSError, match="not empty"):
        await node.rmdir(parent, b"below", ME)
