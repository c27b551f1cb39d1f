"""Power loss at every point of the device's log, while a thin image is written directly, punched and discarded.

The programs of `gfs_direct` work on three mounts with the option `discard`, beside trims. One mount may be killed. The
disk is full of a byte that no file has, and a discard leaves another such byte. Then the log is cut after each of its
entries. Writes that no flush has covered are kept, lost or torn, as in `gfs_crash`. After the next mount:

  * each sector of the image has the content that was synced last, or that of a later change (GFS-52);
  * no sector has the former content of a block (GFS-41), or what a discard has left (GFS-44);
  * the files that have taken the blocks of the image are whole, and fsck finds nothing.
"""

from corral.api.gfs import ROOT, Changes
from tests.support.engines.gfs.crash import SECTOR, ViolationError, crash_image, power_lost, survey
from tests.support.engines.gfs.direct import BLOCKS, OTHER, PUNCH, Image, content
from tests.support.engines.gfs.nodes import ME, NODES, cluster_of, sleep
from tests.support.gfs.world import BLOCK, used_disk

DISK_BLOCKS = 4096
FORMER, DISCARDED = b"\xff", b"\xfe"
FOREIGN = {FORMER * SECTOR: "GFS-41 the former content", DISCARDED * SECTOR: "GFS-44 the result of a discard"}
ZEROS = bytes(BLOCK)


class LoggedImage(Image):
    """An image that knows how long the log of the device was at each of its events."""

    def __init__(self, cluster, rng):
        super().__init__(cluster, rng)
        self.logged = [0]

    def tick(self):
        self.logged.append(len(self.cluster.disk.log))
        return super().tick()

    def check_after_cut(self, cut, files):
        now = max(tick for tick, length in enumerate(self.logged) if length <= cut)
        for name, synced in self.others.items():
            if synced <= now and files.get(b"/" + name) != OTHER:
                raise ViolationError(f"CRASH-FSYNC {name!r} differs from what was synced")
        data = files[b"/image"].ljust(BLOCKS * BLOCK, b"\0")
        for block, changes in enumerate(self.changes):
            newest = max(each.begun for each in changes if each.synced <= now)
            serials = {each.serial for each in changes if each.begun <= now and each.ended >= newest}
            allowed = [content(block, serial) if serial else ZEROS for serial in serials]
            found = data[block * BLOCK : (block + 1) * BLOCK]
            for at in range(0, BLOCK, SECTOR) if found not in allowed else ():
                sector = found[at : at + SECTOR]
                if not any(each.startswith(sector, at) for each in allowed):
                    what = FOREIGN.get(sector, f"GFS-52 {sector[:13].hex()}")
                    raise ViolationError(f"{what} is in block {block}, and not one of the writes {sorted(serials)}")


async def guest(image, node, handle, steps):
    for _ in range(steps):
        await sleep(node.world, image.rng.randrange(1500))
        for _ in range(3):  # The later writes find the grant of the first.
            await image.write(node, handle, direct=True)
            if image.rng.random() < 0.5:
                await image.sync(node, handle)


async def give_back(image, node, handle, pause):
    """Punches blocks that were synced, and trims them before the punch is committed. Later it trims any range."""
    await sleep(node.world, pause)
    first, count = await image.write(node, handle, direct=True)
    await image.sync(node, handle)
    punch = node.filesystem.fallocate(image.ino, handle, first * BLOCK, count * BLOCK, PUNCH)
    await image.change(node, first, count, 0, punch)
    await node.filesystem.trim(image.places.get(first, 0), count * BLOCK, 0)
    await sleep(node.world, pause)
    await node.filesystem.trim(image.rng.randrange(DISK_BLOCKS) * BLOCK, 1024 * BLOCK, 0)


async def play(cluster, image, rng, steps):
    """Returns the content of the disk at the beginning of the log."""
    await cluster.begin()
    first = cluster.nodes[0]
    image.ino = (await first.filesystem.mknod(ROOT, b"image", 0o100644, 0, ME)).ino
    await first.filesystem.setattr(image.ino, Changes(size=BLOCKS * BLOCK), None, ME)
    handles = {node: await image.open(node) for node in cluster.nodes}
    await first.filesystem.sync()
    await cluster.disk.flush()
    base = bytearray(cluster.disk.content)
    cluster.disk.log.clear()
    if cluster.story is not None:
        cluster.story.clear()
    for node in cluster.nodes:
        node.filesystem.volume.device.disk.after_discard = DISCARDED
        image.watch(node)
    programs = [
        (node, guest(image, node, handles[node], steps // 2)) for node in (first,) * 3 + (rng.choice(cluster.nodes),)
    ]
    programs += [(node, image.disturb(node, steps // 2)) for node in (first, rng.choice(cluster.nodes))]
    for node in (first, cluster.nodes[1]):
        programs.append((node, give_back(image, node, handles[node], rng.randrange(1000 * steps))))
    tasks = [(node, node.world.spawn(program, "program")) for node, program in programs]
    if rng.random() < 0.3:
        await sleep(cluster.world, rng.randrange(1000 * steps))
        image.lose(first)
        await cluster.recover(cluster.kill(first), [])
    for node, task in tasks:
        if node.world.alive:
            await task
    await cluster.unmount()
    return base


def after_power_loss(durable, cached, rng):
    """Returns a content of the disk. Half of the time, only the newest write has overtaken those in the cache."""
    if rng.random() < 0.5:
        return crash_image(durable, cached, len(cached), rng)
    disk = bytearray(durable)
    for _, offset, data in cached[-1:]:
        disk[offset : offset + len(data)] = data
    return disk


def run(seed, steps=6, story=None):
    """Raises ViolationError with the seed and the cut."""
    with cluster_of(seed) as (cluster, rng):
        cluster.disk = used_disk(cluster.world, DISK_BLOCKS, FORMER)
        cluster.disk.log = log = []
        cluster.discard = True
        cluster.story, cluster.story_time = story, log.__len__
        image = LoggedImage(cluster, rng)
        try:
            base = cluster.world.run(play(cluster, image, rng, steps))
        except ViolationError as error:
            raise ViolationError(f"{error} (seed {seed}, no power lost)") from error
        applied = 0
        for cut in range(len(log) + 1):
            flushed = max((covered for kind, covered, _ in log[:cut] if kind == "flush"), default=0)
            for kind, offset, data in log[applied:flushed]:
                if kind == "write":
                    base[offset : offset + len(data)] = data
            applied = flushed
            cached = [entry for entry in log[flushed:cut] if entry[0] == "write"]
            with power_lost(seed, log, cut, story):
                _, files = survey(after_power_loss(base, cached, rng), rng.randrange(NODES))
                image.check_after_cut(cut, files)
    discards = sum(kind == "write" and data.startswith(DISCARDED * SECTOR) for kind, _, data in log)
    changes = {id(each) for changes in image.changes for each in changes[1:]}
    return {"seed": seed, "cuts": len(log) + 1, "operations": len(changes), "discards": discards}
