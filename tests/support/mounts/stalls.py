"""The disk of node 3 hangs again and again, while nodes 1 and 2 change the files and directories that it is reading.

    python -m tests.simulator tests.support.mounts.stalls:stalls SEED [--nasty] [--trace FILE]

Node 3 reads through pages, with O_DIRECT and through the direct loop and its threads. It also looks names up, lists the
directory, and takes inventories. Each block names its file, its place and its version, and freed blocks are used again.

  GFS-210  a read returns a block of its own file and place, which is not older than the last write before the call;
           a listing has the files that have stayed, and no name that was removed before it began
  GFS-211  no call on nodes 1 and 2 waits for the disk of node 3
"""

import asyncio
import errno
import os
import struct
from collections import Counter
from contextlib import suppress
from functools import partial

from corral.api.stalls import HUNG_NS, LOOK_NS
from corral.base.time import MILLISECOND, SECOND
from corral.fuse import protocol as p
from tests.simulator.disk import Outage
from tests.simulator.kernel import PAGE
from tests.support.engines.direct_pump import PASSED_ON, SimulatedPump
from tests.support.mounts.files import DEVICE, SIZE, blackout, final_check, prepare
from tests.support.mounts.lasting import Calls
from tests.support.mounts.restarts import RestartCluster
from tests.support.nodes.nodes import RECOVER, Violation

FILES = 4
BLOCKS = 32
NAMES = 40  # These long names need several leaves.
TAG = struct.Struct("<4sIII")
WAIT_MAX = 2 * SECOND
SILENCE = 5 * SECOND
READER = 3
SETTLED_S = 11  # GFS-212


def block_of(file, place, version):
    return TAG.pack(b"data", file, place, version).ljust(PAGE, b".")


def check_block(block, file, place, least):
    tag = TAG.unpack_from(block.ljust(PAGE))
    if block != block_of(file, place, tag[3]) or tag[3] < least:
        raise Violation(f"GFS-210 block {place} of file {file} has {tag}, after the version {least}")


class Stalled(RestartCluster):
    def __init__(self, sim):
        super().__init__(sim, 3, busy=0)
        self.kinds, self.rng, self.serial = (), sim.rng, 0
        self.versions = [[0] * BLOCKS for _ in range(FILES)]  # The writes of these versions have returned.
        self.cuts = Counter()  # This is odd for a file while it lacks blocks.
        self.spare, self.removed, self.records = {1: [], 2: []}, set(), {}
        self.is_silent = self.is_working = False
        self.silent_from = 0

    def calls(self, node):
        return Calls(self.points[node].kernel, self.points[node].machine.attach("program"))

    async def loop(self, step, pause_ms):
        while self.is_working:
            await step()
            self.count("operations")
            await asyncio.sleep(self.rng.random() * pause_ms / 1000)

    # --- nodes 1 and 2 -----------------------------------------------------------------------------------------------

    async def promptly(self, call, what):
        began, task = self.sim.now, asyncio.ensure_future(call)
        await asyncio.wait([task], timeout=WAIT_MAX / SECOND)
        if not self.is_silent:  # Node 3 frees records again, and repeats a failed write only after `recover`.
            await asyncio.wait([task], timeout=RECOVER / SECOND)
        if not task.done():
            raise Violation(f"GFS-211 the {what} waits for the disk of another node\n{self.stuck()}")
        self.count("stalls", self.sim.now - began > 100 * MILLISECOND)
        return task.result()

    async def write(self, calls, file, first, count, flags=0):
        self.serial = version = self.serial + 1
        self.cuts[file] += bool(flags & os.O_TRUNC)
        opened = await self.promptly(calls.open(f"/shared/{file}.raw", os.O_WRONLY | flags), "open")
        if flags & os.O_TRUNC:  # Another file takes the freed blocks.
            await self.promptly(calls.fsync(opened), "sync")
            await self.create(calls, 1 + file % 2, b"x" * 8 * PAGE)
        content = b"".join(block_of(file, place, version) for place in range(first, first + count))
        await self.promptly(calls.pwrite(opened, content, first * PAGE), "write")
        self.versions[file][first : first + count] = [version] * count
        self.cuts[file] += bool(flags & os.O_TRUNC)
        await self.promptly(calls.close(opened), "close")

    def new_name(self, node):
        self.serial += 1
        self.spare[node].append(name := b"%d" % self.serial + b"n" * 150)
        return b"/shared/" + name

    async def create(self, calls, node, content=b""):
        opened = await self.promptly(calls.open(self.new_name(node), os.O_WRONLY | os.O_CREAT), "creation")
        await self.promptly(calls.write(opened, content), "write")
        await self.promptly(calls.close(opened), "close")

    async def replace_record(self, calls, node):
        """The service of the guests replaces its records in this way."""
        self.serial = version = self.serial + 1
        await self.create(calls, node, block_of(FILES, node, version))
        await self.promptly(calls.rename(b"/shared/" + self.spare[node].pop(), f"/shared/record{node}"), "rename")
        await self.promptly(calls.fsync_directory("/shared"), "sync")
        self.records[node] = version

    async def change(self, calls, node):
        rng = self.rng
        file, kind = rng.randrange(node - 1, FILES, 2), rng.choice(("write", "anew", "name", "lock", "record"))
        if kind == "write":
            await self.write(calls, file, rng.randrange(BLOCKS - 16), 16)
        elif kind == "anew":
            await self.write(calls, file, 0, BLOCKS, os.O_TRUNC)
        elif kind == "lock":
            await self.promptly(calls.close(await self.promptly(calls.open("/log", os.O_WRONLY), "open")), "close")
        elif kind == "record" and self.sim.now > self.silent_from + HUNG_NS + LOOK_NS and self.is_silent:
            await self.replace_record(calls, node)
        else:
            name = self.spare[node].pop(rng.randrange(len(self.spare[node])))
            await self.promptly(calls.rename(b"/shared/" + name, self.new_name(node)), "rename")
            self.removed.add(name)

    # --- node 3 ------------------------------------------------------------------------------------------------------

    async def read(self, read, file, count=0):
        first = 0 if count else self.rng.randrange(BLOCKS - 3)
        least, cuts, was_silent = list(self.versions[file]), self.cuts[file], self.is_silent
        began, count = self.sim.now, count or self.rng.randrange(1, 4)
        content = await read(count * PAGE, first * PAGE)
        self.count("reads that hung", was_silent and self.sim.now - began > SECOND)
        for at, place in enumerate(range(first, first + count)):
            block = content[at * PAGE : (at + 1) * PAGE]
            if block.strip(b"\0") or not (cuts % 2 or cuts != self.cuts[file]):
                check_block(block, file, place, least[place])

    async def read_directly(self, calls, opened, size, offset):
        found = await self.server.process.call(self.pump.call(p.READ, opened.handle, offset, size))
        self.count("reads of the loop", found is not PASSED_ON)
        return await calls.pread(opened, size, offset) if found is PASSED_ON else found

    async def read_record(self, calls, node):
        least = self.records[node]
        content = await calls.pread(opened := await calls.open(f"/shared/record{node}"), PAGE, 0)
        check_block(content, FILES, node, least)
        await calls.close(opened)

    async def look(self, calls):
        kind, removed = self.rng.randrange(5), set(self.removed)
        if kind == 0:
            names = set(await calls.listdir("/shared"))
            if names & removed or not names >= {b"%d.raw" % file for file in range(FILES)}:
                raise Violation(f"GFS-210 a listing has {len(names)} names, of which {len(names & removed)} are gone")
        elif kind == 1:
            await calls.fsync(opened := await calls.open(f"/shared/{self.rng.randrange(FILES)}.raw"))
            await calls.close(opened)
        elif kind == 2:
            await self.server.process.call(self.server.native.filesystem.inventories.take())
        elif kind == 3:
            await self.read_record(calls, self.rng.choice((1, 2)))
        else:
            name = self.rng.choice([*self.spare[1], *sorted(removed)[-3:]])
            with suppress(FileNotFoundError):
                await calls.stat(b"/shared/" + name)
                if name in removed:
                    raise Violation(f"GFS-210 a lookup finds the removed name {name[:8]}")

    async def join_late(self, step, pause_ms):
        """Some programs make their first call when the disk hangs already."""
        await asyncio.sleep(self.rng.choice((0, 0, 0.4 + self.rng.random() * SILENCE / SECOND)))
        await self.loop(step, pause_ms)

    # --- the story ---------------------------------------------------------------------------------------------------

    async def set_up(self):
        for file in range(FILES):
            await self.write(self.writers[1 + file % 2], file, 0, BLOCKS, os.O_CREAT)
        for number in range(NAMES):
            await self.create(self.writers[1 + number * 2 // NAMES], 1 + number * 2 // NAMES)
        for node, calls in self.writers.items():
            await self.replace_record(calls, node)
        self.server, self.readers = self.points[READER].kernel.server, []
        self.pump = SimulatedPump(self.server.process.world, self.server.native.filesystem, threads=self.sim.seed % 2)
        for file in range(FILES):
            for flags in (0, 0, os.O_DIRECT):
                calls = self.calls(READER)
                opened = await calls.open(f"/shared/{file}.raw", flags)
                read = partial(self.read_directly, calls, opened) if flags else partial(calls.pread, opened)
                self.readers.append(partial(self.read, read, file))
        self.lookers = [self.calls(READER) for _ in range(4)]

    def silence(self, error=0):
        """multipath queues the requests of a host without paths, or fails them."""
        self.sim.note("the disk of the reader hangs")
        self.sim.disks[DEVICE].begin_outage(outage := Outage(f"n{READER}", error))
        self.is_silent, self.silent_from = True, self.sim.now
        return outage

    async def episode(self):
        await self.lookers[0].close(await self.lookers[0].open("/log", os.O_WRONLY))  # The glock stays there in EX.
        self.is_working = True
        reading = [self.join_late(read, 60) for read in self.readers]
        reading += [self.join_late(partial(self.look, calls), 200) for calls in self.lookers]

        async def change(node):
            await asyncio.sleep(self.rng.choice((0, 0.3, 3)))
            await self.loop(partial(self.change, self.writers[node], node), 300)

        work = asyncio.gather(*reading, *map(change, self.writers))
        await asyncio.wait([work], timeout=0.1 + self.rng.random() / 5)
        outage = self.silence(self.rng.choice((0, 0, errno.EIO)))
        await asyncio.wait([work], timeout=SILENCE / SECOND)
        self.sim.disks[DEVICE].end_outage(outage)
        self.is_silent = False
        await asyncio.wait([work], timeout=0.1)
        self.is_working = False
        await asyncio.wait([work], timeout=2 * RECOVER / SECOND)
        if not work.done():
            raise Violation(f"GFS-211 calls still wait, although the disk answers again\n{self.stuck()}")
        work.result()
        for read in self.readers:
            await read(BLOCKS)


async def started(sim):
    sim.disk(DEVICE, SIZE)
    await prepare(sim, sim.machine(99, hosts=("outside",)).attach("administrator").world)
    cluster = Stalled(sim)
    await cluster.run_until(cluster.is_whole, "the mounts")
    cluster.writers = {node: cluster.calls(node) for node in (1, 2)}
    return cluster


async def stalls(sim, *, episodes=4):
    cluster = await started(sim)
    await cluster.set_up()
    for episode in range(episodes):
        await asyncio.sleep(SETTLED_S if episode else 0)  # Node 3 has freed records.
        await cluster.episode()
    if cluster.counts["failures"]:
        raise Violation("GFS-211 a mount has failed")
    await final_check(sim, await blackout(sim), cluster.acknowledged)
    return {"operations": cluster.counts["operations"], "faults": episodes, "counts": cluster.counts}
