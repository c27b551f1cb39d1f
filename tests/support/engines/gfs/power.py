"""Power loss while several mounts of one disk work, die and recover: of each, all that it synced is there.

`run(seed)`: three mounts put records into shared files and names into a shared directory, and sync now and then. One is
killed, often another in the middle of the first one's recovery; they come back and work again. What all of them write
and flush is in one log. It is cut as in `gfs_crash`, as often in a recovery as in the long time of work around it: by a
loss of power, or all mounts are killed first and power fails while their journals are replayed. Then

  * of each mount there is what was there after some step of its own, and no step that it had synced is missing;
  * every record is whole and there once; fsck is clean.

On some seeds a mount clones the file after each record, so that the next record meets a shared block.

Those who live to the end show the same before any power is lost.
"""

from random import Random
from typing import Any

from corral.api.gfs import ROOT, Caller
from corral.base.view import Slotted
from corral.gfs.filesystem import GfsFilesystem
from tests.support.engines.gfs.crash import (
    HOW,
    Log,
    ViolationError,
    before_flush,
    crash_image,
    power_lost,
    read_tree,
    second_crash,
    survey,
)
from tests.support.engines.gfs.nodes import NODES, Cluster, Node, NodeWorld, cluster_of, sleep
from tests.support.engines.gfs.story import tell, told
from tests.support.engines.notation import Story, brief
from tests.support.gfs.shadows import Shadows
from tests.support.gfs.world import BLOCK, MemoryDisk

ME = Caller(0, 0, 1)
FILES = (b"/few", b"/many")
NAMES = b"/names"
BLOCKS = 4096
RECORD = 1520  # bytes: many go over the border of a block
CUTS = 6

Thing = tuple[bytes, int]  # a record in a file, or a name in the directory: where, and the step that put it there


class History:
    """The operations of one mount. `identity` is in everything that it creates."""

    def __init__(self, identity: int, log: Log) -> None:
        self.identity = identity
        self.log = log
        self.steps: list[tuple[int, set[Thing]]] = [(0, set())]  # log length before it, all that is there after it
        self.synced: list[tuple[int, int]] = [(0, 0)]  # log length, step: from there on that step must survive

    def begin(self, things: set[Thing]) -> None:
        self.steps.append((len(self.log), things))

    def sync(self) -> None:
        self.synced.append((len(self.log), len(self.steps) - 1))

    def check(self, cut: int, found: set[Thing]) -> None:
        least = max(step for at, step in self.synced if at <= cut)
        possible = [things for at, things in self.steps[least:] if at <= cut]
        if found not in possible:
            lost, more = sorted(possible[0] - found)[:3], sorted(found - possible[-1])[:3]
            raise ViolationError(f"POWER-PREFIX no state from step {least} on: lost {lost}, too much {more}")


async def work(node: Node, history: History, rng: Random, steps: int, story: Story | None) -> None:
    filesystem = told(node.filesystem, f"mount {history.identity}", history.log.__len__, story)
    inos = {path: (await filesystem.lookup(ROOT, path[1:], ME)).ino for path in (*FILES, NAMES)}
    things: set[Thing] = set()
    shadows = Shadows(node.cluster.clones)
    for number in range(steps):
        path = rng.choice([*FILES, NAMES])
        names = sorted(thing for thing in things if thing[0] == path == NAMES)
        gone = names[0] if names and rng.random() < 0.5 else None
        things = things - {gone} if gone else things | {(path, number)}
        history.begin(things)
        if gone:
            await filesystem.rmdir(inos[NAMES], b"%d-%d" % (history.identity, gone[1]), ME)
        elif path == NAMES:
            made = await filesystem.mkdir(inos[NAMES], b"%d-%d" % (history.identity, number), 0o755, ME)
            filesystem.forget(made.ino, 1)
        else:
            await append(filesystem, inos[path], b"%8d%8d" % (history.identity, number) * (RECORD // 16))
            await shadows.cast(filesystem, inos[path])
        if rng.random() < 0.4:
            await filesystem.fsync(inos[path], 0, data_only=rng.random() < 0.5)
            history.sync()
    await filesystem.sync()
    history.sync()


async def append(filesystem: GfsFilesystem, ino: int, record: bytes) -> None:
    opened = await filesystem.open(ino, 1, ME)
    await filesystem.write(ino, opened.handle, 0, record, append=True, from_cache=False, kill_suidgid=False)
    await filesystem.release(ino, opened.handle, None)


def check(histories: list[History], cut: int, tree: dict[bytes, Any], contents: dict[bytes, bytes]) -> None:
    found: list[list[Thing]] = [[] for _ in histories]
    for path in tree:
        if path.startswith(NAMES + b"/"):
            identity, number = path[len(NAMES) + 1 :].split(b"-")
            found[int(identity)].append((NAMES, int(number)))
    for path, content in contents.items():
        for at in range(0, len(content), RECORD):
            piece = content[at : at + RECORD]
            identity, number = piece[:8], piece[8:16]
            if piece != (identity + number) * (RECORD // 16) or not piece.strip(b"\0"):
                raise ViolationError(f"POWER-WHOLE {path!r} has a torn record at {at}")
            found[int(identity)].append((path, int(number)))
    for history, things in zip(histories, found, strict=True):
        if len(set(things)) != len(things):
            raise ViolationError("POWER-WHOLE a record is there twice")
        history.check(cut, set(things))


async def play(
    cluster: Cluster, rng: Random, steps: int, histories: list[History], story: Story | None = None
) -> list[int]:
    """How long the log was when each phase began: work, deaths, recovery, return, and the end."""
    log: Log = []
    cluster.disk.log = log
    await cluster.begin()
    first = cluster.nodes[0].filesystem
    await first.mkdir(ROOT, NAMES[1:], 0o755, ME)
    for path in FILES:
        await first.mknod(ROOT, path[1:], 0o100644, 0, ME)
    await first.sync()
    phases = [len(log)]
    workers = {}

    def set_to_work(nodes: list[Node]) -> None:
        for node in nodes:
            histories.append(History(len(histories), log))
            workers[node.slot] = node.world.spawn(work(node, histories[-1], Random(rng.random()), steps, story), "work")

    set_to_work(cluster.nodes)
    await sleep(cluster.world, rng.randrange(50, 500))
    phases.append(len(log))
    dead, failed = await deaths(cluster, rng)
    phases.append(len(log))
    tell(story, len(log), f"the mounts of nodes {brief([node.slot + 1 for node in dead])} are dead; recovery begins")
    await cluster.recover(failed, [])
    tell(story, len(log), "recovery ends")
    phases.append(len(log))
    await sleep(cluster.world, rng.randrange(300))
    for node in dead:
        await node.mount()
    await cluster.recover([], dead)
    set_to_work(dead)
    for worker in workers.values():
        await worker
    check(histories, len(log), *await read_tree(rng.choice(cluster.nodes).filesystem))
    await cluster.unmount()
    await cluster.check()
    return [*phases, len(log)]


async def deaths(cluster: Cluster, rng: Random) -> tuple[list[Node], list[Slotted]]:
    """Of one, or of another too during the first one's round, which is given up then. The nodes that died, and those
    that must be recovered."""
    dead = rng.sample(cluster.nodes, rng.choice([1, 2]))
    failed = cluster.kill(dead[0])
    await sleep(cluster.world, rng.randrange(1, 60))
    if len(dead) == 2:
        scope, round_ = NodeWorld(cluster.world), cluster.recover(failed, [])
        ended = scope.spawn(round_, "first round")
        await sleep(cluster.world, rng.randrange(120))
        scope.alive = False
        round_.close()
        failed = cluster.kill(dead[1]) + ([] if ended.done() else failed)
    return dead, failed


def run(seed: int, steps: int = 30, cuts: int = CUTS, story: Story | None = None) -> dict[str, int]:
    """Raises ViolationError with the seed and the cut."""
    histories: list[History] = []
    with cluster_of(seed) as (cluster, rng):
        cluster.disk = MemoryDisk(cluster.world, BLOCKS)
        try:
            phases = cluster.world.run(play(cluster, rng, steps, histories, story))
        except ViolationError as error:
            raise ViolationError(f"{error} (seed {seed}, no power lost)") from error
    log, empty = histories[0].log, bytearray(BLOCKS * BLOCK)
    for _ in range(cuts):
        phase = rng.randrange(1, len(phases))  # deaths and recovery are short, and as likely as the others
        cut = before_flush(log, rng.randint(phases[phase - 1], phases[phase]))
        fail = rng.choice([crash_image, second_crash])
        with power_lost(seed, log, cut, story, HOW[fail]):
            check(histories, cut, *survey(fail(empty, log, cut, rng), rng.randrange(NODES)))
    return {"seed": seed, "writes": len(log), "cuts": cuts, "operations": sum(len(one.steps) for one in histories)}
