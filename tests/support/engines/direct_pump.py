"""The direct loop of a mount on a simulated disk. The loop is the real one, and this has its system calls."""

import errno
from collections import deque
from dataclasses import dataclass

from corral.base.hitters import HeavyHitters
from corral.fuse import protocol as p
from corral.fuse.direct.loop import SMALL, DirectLoop
from corral.gfs.cache.grants import BlockRange
from corral.gfs.disk.format import BLOCK

PASSED_ON = object()  # This is the result of a request that the loop has given to the session.


@dataclass
class Request:
    opcode: int
    handle: int
    offset: int
    size: int
    data: bytes | None
    answer: object
    memory: bytearray
    place: int = 0
    moved: int = 0
    writes: bool = False


class SimulatedPump:
    """Stands for the kernel, the pump, the disk and the session of one filesystem's direct loop."""

    is_device = can_flush = True

    def __init__(self, world, filesystem):
        volume = filesystem.volume
        self.hitters = HeavyHitters()
        self._world, self._disk = world, volume.device.disk
        self._queued, self._slots, self._results, self._taken = deque(), {}, [], None
        self.loop = DirectLoop(world, volume.grants, filesystem.direct, volume.device, self, None, self, self)

    async def call(self, opcode, handle, offset=0, size=0, data=None):
        """Returns the data of a read, None for another request that the loop has answered, or PASSED_ON."""
        if not self.loop.is_wanted:
            return PASSED_ON
        request = Request(
            opcode, handle, offset, size, data, self._world.future(), bytearray((data or b"").ljust(max(size, SMALL)))
        )
        self._queued.append(request)
        self._world.call_at(self._world.now() + 1, self._readable)  # Requests of the same moment form a batch.
        return await request.answer

    def _readable(self):
        while length := self.loop.receive(False):
            self.serve(length)

    async def _transfer(self, index, request):
        result = size = request.moved
        if request.opcode == p.FSYNC:
            await self._disk.flush()
        elif (request.place | size) % getattr(self._disk, "sector", BLOCK):
            result = -errno.EINVAL
        elif request.writes:
            await self._disk.write(request.place, [memoryview(bytes(request.memory[:size]))])
        else:
            request.memory[:size] = await self._disk.read(request.place, size)
        self._results.append((index, result))
        self._world.call_at(self._world.now() + 1, lambda: self.loop.completed(self.collect()))

    # --- the system calls and the pump -------------------------------------------------------------------------------

    def open(self, completed):
        return self

    def receive(self, index):
        if not self._queued:
            return None
        request = self._slots[index] = self._queued.popleft()
        return p.HEADER_BUFFER + len(request.data or b""), request.opcode, request.handle, request.offset, request.size

    def prepare(self, index, place):
        self.prepare_unit(index, place, self._slots[index].size, self._slots[index].opcode == p.WRITE)

    def prepare_unit(self, index, place, size, writes):
        request = self._slots[index]
        request.place, request.moved, request.writes = place, size, writes

    def data(self, index):
        return memoryview(self._slots[index].memory)

    def submit(self, indexes, waits):
        for index in indexes:
            self._world.spawn(self._transfer(index, self._slots[index]), "transfer")
        return []

    def collect(self):
        results, self._results = self._results, []
        return results

    def reply(self, index, error):
        request = self._slots.pop(index)
        request.answer.set_result(bytes(request.memory[: request.size]) if request.opcode == p.READ else None)
        return True

    def take(self, index, length):
        request = self._taken = self._slots.pop(index)
        assert request.data is None or request.memory.startswith(request.data), "the session gets other data"

    def shrink(self, index):
        pass

    def rest(self):
        pass

    # --- the session -------------------------------------------------------------------------------------------------

    def sample_use(self, file):
        self.hitters.take(self._world.now(), file)

    def may_reply(self):
        return True

    def serve(self, length):
        self._taken.answer.set_result(PASSED_ON)


def pass_through(grant, offset, size, *kind):
    """Begins and ends a transfer as the direct loop does. Returns its offset on the device, or 0 if it is refused."""
    entry = BlockRange()
    place = grant.admit(entry, offset, size, *kind)
    if place:
        grant.end(size)
        grant.leave(entry)
    return place
