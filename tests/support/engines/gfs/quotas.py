"""Quotas on three mounts of one disk, while one of them is killed and returns.

`fill`      The nodes write and create for one owner until they are refused. The tree then has no more than the limit
            (GFS-63), and lacks only the blocks that the last step has asked for (GFS-64).
`limited`   All nodes change a tree under several limits, which are checked all the time (GFS-63).
`commands`  Meanwhile quotas are turned on and off, and directories get and lose their quotas (GFS-66).

In the end, the quotas report what `stat` shows (GFS-62), and fsck finds nothing.
"""

from collections.abc import Callable, Coroutine
from errno import EDQUOT, EINVAL, ENOENT, ESTALE
from random import Random
from typing import Any

from corral.api.gfs import O_RDWR, ROOT
from corral.api.quotas import Kind
from corral.base.time import SECOND
from corral.gfs.disk.format import BLOCK
from corral.gfs.filesystem import GfsFilesystem
from tests.support.engines.gfs.crash import ViolationError, forget_removed
from tests.support.engines.gfs.nodes import Cluster, cluster_of, sleep
from tests.support.engines.notation import Story
from tests.support.gfs.quotas import (
    TOPS,
    USERS,
    QuotaWork,
    check_counted,
    check_limits,
    closing,
    count_tree,
    make_tops,
    set_limits,
)

KINDS = ("fill", "limited", "commands")
STEPS = 40  # Each worker makes so many operations.
SLACK = 8  # A step asks for at most so many blocks besides its data, even with the small nodes of some seeds.

Work = Callable[[GfsFilesystem, Random], Coroutine[Any, Any, None]]


async def on_all_nodes(cluster: Cluster, rng: Random, works: list[Work]) -> None:
    """Runs the works on each node. One node is killed meanwhile, and begins them again after its return."""
    tasks = [
        (node, node.world.spawn(work(node.filesystem, Random(rng.random())), "work"))
        for node in cluster.nodes
        for work in works
    ]
    await sleep(cluster.world, rng.randrange(20, rng.choice((300, 3000))))
    victim = rng.choice(cluster.nodes)
    failed = cluster.kill(victim)
    await sleep(cluster.world, rng.randrange(1, 100))
    await cluster.recover(failed, [])
    await sleep(cluster.world, rng.randrange(1, 1000))
    await victim.mount()
    await cluster.recover([], [victim])
    again = [victim.world.spawn(work(victim.filesystem, Random(rng.random())), "work") for work in works]
    for task in [*(task for node, task in tasks if node is not victim), *again]:
        await task
    for node in cluster.nodes:
        await forget_removed(node.filesystem)
    await sleep(cluster.world, 3 * SECOND)  # A file that two nodes have used is freed at the next look.


async def fill(cluster: Cluster, rng: Random, tops: list[int]) -> None:
    first, user = cluster.nodes[0].filesystem, USERS[0]
    owners: list[tuple[Kind, int]] = [("user", user.uid), ("group", user.gid), ("directory", tops[0])]
    owner, blocks, files = rng.choice(owners), rng.randrange(100, 1500), rng.choice((0, 0, 25))
    idle = rng.randrange(2 * len(cluster.nodes))  # This slot, if it exists, leaves most of its room unused.
    await first.switch_quotas(on=True)
    await first.set_quota(*owner, blocks * BLOCK, files)

    async def work(fs: GfsFilesystem, rng: Random) -> None:
        top = (await fs.lookup(ROOT, TOPS[0], user)).ino
        try:
            for _ in range(2 if fs.volume.slot == idle else blocks):
                entry, opened = await fs.create(top, rng.randbytes(6).hex().encode(), 0o644, O_RDWR, user)
                async with closing(fs, entry.ino, opened.handle):
                    for _ in range(rng.randrange(4)):
                        data = bytes(rng.choice((BLOCK, 5 * BLOCK, 40 * BLOCK)))
                        await fs.write(0, opened.handle, 0, data, append=True, from_cache=False, kill_suidgid=False)
        except OSError as error:
            if error.errno != EDQUOT:
                raise

    await on_all_nodes(cluster, rng, [work, work])
    used_blocks, used_files = (await count_tree(rng.choice(cluster.nodes).filesystem))[owner]
    use = f"{owner} has {used_blocks} of {blocks} blocks and {used_files} of {files} files"
    assert used_blocks <= blocks, f"GFS-63 {use}"
    assert used_files <= (files or used_files), f"GFS-63 {use}"
    assert used_blocks >= blocks - SLACK or used_files == files, f"GFS-64 a node was refused, but {use}"


async def limited(cluster: Cluster, rng: Random, tops: list[int]) -> None:
    await set_limits(cluster.nodes[0].filesystem, tops)

    async def work(fs: GfsFilesystem, rng: Random) -> None:
        worker = QuotaWork(fs, rng)
        for _ in range(STEPS):
            await worker.step()
            if rng.random() < 0.1:
                await check_limits(fs)

    await on_all_nodes(cluster, rng, [work, work])
    await check_limits(cluster.nodes[0].filesystem)


async def commands(cluster: Cluster, rng: Random, *, links: bool) -> None:
    async def work(fs: GfsFilesystem, rng: Random) -> None:
        worker = QuotaWork(fs, rng, links=links)
        for _ in range(STEPS):
            await worker.step()

    async def administer(fs: GfsFilesystem, rng: Random) -> None:
        for _ in range(4):
            await sleep(cluster.world, rng.randrange(1500))
            await fs.switch_quotas(on=rng.random() < 0.9)
            worker = QuotaWork(fs, rng)
            try:
                if rng.random() < 0.6:
                    await fs.set_quota("directory", await worker.directory(), rng.choice((0, 100 * BLOCK)), None)
                else:
                    await fs.clear_quota("directory", await worker.directory())
            except OSError as error:
                if error.errno not in (EINVAL, ENOENT, ESTALE):  # Quotas are off, or the directory was removed.
                    raise
            await worker.step()

    await work(cluster.nodes[0].filesystem, rng)
    await on_all_nodes(cluster, rng, [work, work, administer])
    await cluster.nodes[0].filesystem.switch_quotas(on=True)


async def play(cluster: Cluster, rng: Random, kind: str) -> None:
    await cluster.begin()
    tops = await make_tops(cluster.nodes[0].filesystem)
    await cluster.nodes[0].filesystem.sync()
    # A file with names on both sides of a new border counts for one side, which the tree does not show.
    links = kind == "commands" and rng.random() < 0.3
    if kind == "commands":
        await commands(cluster, rng, links=links)
    else:
        await (fill if kind == "fill" else limited)(cluster, rng, tops)
    await check_counted(rng.choice(cluster.nodes).filesystem, directories=not links)
    await cluster.unmount()
    await cluster.check()


def run(seed: int, kind: str = "", story: Story | None = None) -> dict[str, Any]:
    """Runs one seed, which chooses the kind unless it is given. Raises ViolationError."""
    kind = kind or KINDS[seed % len(KINDS)]
    with cluster_of(seed) as (cluster, rng):
        cluster.story = story
        try:
            cluster.world.run(play(cluster, rng, kind))
        except AssertionError as error:
            raise ViolationError(f"{error} (seed {seed}, {kind})") from error
    return {"seed": seed, "kind": kind, "operations": 8 * STEPS, "blasts": cluster.manager.blasts}
