"""A job queue of which every member has a copy (docs/guide/recipes.md).

REPLICA-5  A job whose `put` has returned stays in the queue until one `done` succeeds, and only its last taker can end
           it. A job whose taker is lost, or has not received it, is free again.
"""

import asyncio
from bisect import insort
from math import inf
from operator import neg
from types import TracebackType
from typing import Any, Final, Self, final

import msgspec

from corral.base.errors import ClusterError, LockLost, OutcomeUnknown
from corral.base.time import Seconds
from corral.recipes.ledger import Caller, Seat, encode
from corral.recipes.replica import PATIENCE, PAUSE_SECONDS, Joining, Replica, packed

BYTES_MAX: Final = 32 << 20  # of all jobs that are not done
JOB_COST: Final = 300  # bytes that each job counts in addition
REFUSED, ACCEPTED = range(2)

decode: Final = msgspec.msgpack.decode


class Put(msgspec.Struct, frozen=True, array_like=True, tag=1):
    data: bytes


class Take(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Its result is the id of the job."""


class End(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Removes a job if it is `done`, and frees it otherwise. `take` is the number of the call that has taken it."""

    id: int
    take: int
    done: bool


decode_order: Final = msgspec.msgpack.Decoder(Put | Take | End).decode


class Entry(msgspec.Struct, array_like=True):
    data: bytes
    attempts: int = 0
    token: int = 0
    taker: Caller | None = None  # the last one, also while the job is free again


class Lists(msgspec.Struct, array_like=True):
    """Implements `Content`. The id of a job is the version of its `put`."""

    jobs: dict[int, Entry] = {}
    free: list[int] = []  # in descending order, so the next job is the last
    taken: dict[int, Caller] = {}
    size: int = 0

    def has_room(self, data: bytes) -> bool:
        return self.size + len(data) + JOB_COST <= BYTES_MAX

    def apply(self, caller: Caller, body: bytes, version: int) -> int:
        order = decode_order(body)
        if isinstance(order, Put):
            return self._put(order.data, version)
        if isinstance(order, Take):
            return self._take(caller, version)
        return self._end(caller.client, order)

    def _put(self, data: bytes, version: int) -> int:
        if not self.has_room(data):
            return REFUSED
        self.jobs[version] = Entry(data)
        self.free.insert(0, version)
        self.size += len(data) + JOB_COST
        return ACCEPTED

    def _take(self, caller: Caller, version: int) -> int:
        if not self.free:
            return REFUSED
        id = self.free.pop()
        job = self.jobs[id]
        job.attempts, job.token, job.taker = job.attempts + 1, version, caller
        self.taken[id] = caller
        return id

    def _end(self, client: Seat, order: End) -> int:
        """Decides REPLICA-5."""
        job = self.jobs.get(order.id)
        if job is None or job.taker != Caller(client, order.take):
            return REFUSED
        if order.done:
            if self.taken.pop(order.id, None) is None:
                self.free.remove(order.id)
            self.size -= len(self.jobs.pop(order.id).data) + JOB_COST
        elif order.id in self.taken:
            self._set_free(order.id)
        return ACCEPTED

    def release(self, client: Seat) -> None:
        for id in [id for id, caller in self.taken.items() if caller.client == client]:
            self._set_free(id)

    def _set_free(self, id: int) -> None:
        del self.taken[id]
        insort(self.free, id, key=neg)

    def plain(self) -> list[Any]:
        return [decode(job.data) for job in self.jobs.values()]


@final
class Job:
    """A job that this process has taken. `attempts` is 1 for its first taker, and `token` rises with each take from the
    queue. `async with` calls `done` at the end of the body, and gives the job back if the body raises."""

    def __init__(self, jobs: "Jobs", id: int, take: int, entry: Entry) -> None:
        self.data: Final[Any] = decode(entry.data)
        self.attempts: Final = entry.attempts
        self.token: Final = entry.token
        self._jobs = jobs
        self._id = id
        self._take = take

    async def done(self, *, timeout: Seconds | None = None) -> None:
        """Removes the job. Raises LockLost if another worker has taken it in the meantime, because this one was lost
        for a while. After any other error the job is free again, unless it was removed. It does nothing after `done`
        or `give_back`."""
        if await self._end(timeout, done=True) == REFUSED:
            raise LockLost(f"the job of {self._jobs._replica.name} went to another worker while this one was lost")

    async def give_back(self, *, timeout: Seconds | None = None) -> None:
        """Frees the job, which returns to its old place. After an error this continues in the background."""
        await self._end(timeout, done=False)

    async def _end(self, timeout: Seconds | None, *, done: bool) -> int:
        replica = self._jobs._replica
        until = replica.deadline(timeout)
        if self._take not in self._jobs._held:
            return ACCEPTED
        try:
            return (await replica.call(encode(End(self._id, self._take, done)), until, reports=False))[1]
        finally:
            self._drop()

    def _drop(self) -> None:
        """Leaves the job to `_free_unheld`."""
        self._jobs._held.discard(self._take)
        self._jobs._replica.wakeup.notify()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            await self.done()
        else:
            self._drop()


@final
class Jobs:
    """Create it with `open`, and `close` it or use it in an `async with`. A job is any value that `SharedDict` takes,
    and the rules for waits and errors are the same as there."""

    def __init__(self, replica: Replica[Lists]) -> None:
        self._replica = replica
        self._held: set[int] = set()  # the takes whose jobs the program has
        replica.spawn(self._free_unheld())

    @classmethod
    async def open(
        cls, cluster: Joining, name: str, *, timeout: Seconds | None = None, patience: Seconds = PATIENCE
    ) -> Self:
        """Returns when this process has the jobs; there are none if no process has the queue open."""
        replica = Replica(cluster, "jobs", name, Lists, Lists.plain, patience=patience)
        await replica.open(replica.deadline(timeout))
        return cls(replica)

    async def put(self, job: Any, *, timeout: Seconds | None = None) -> None:
        """Adds a job at the end. It waits while the queue is full."""
        replica, data = self._replica, packed(job, "job")
        until = replica.deadline(timeout)
        while (await replica.call(encode(Put(data)), until))[1] == REFUSED:
            await replica.wait(lambda lists: lists.has_room(data), "room for the job", until)

    async def take(self, *, timeout: Seconds | None = None) -> Job:
        """Returns the oldest free job, and waits for one. A call that fails or is cancelled takes none."""
        until = self._replica.deadline(timeout)
        while True:
            await self._replica.wait(lambda lists: bool(lists.free), "a job", until)
            if (job := await self._take(until)) is not None:
                return job

    async def try_take(self, *, timeout: Seconds | None = None) -> Job | None:
        """Returns None if no job is free."""
        return await self._take(self._replica.deadline(timeout))

    async def _take(self, until: float) -> Job | None:
        replica = self._replica
        while True:
            try:
                number, id = await replica.call(encode(Take()), until, undoes=True)
            except OutcomeUnknown:
                continue  # `_free_unheld` undoes the take
            if id == REFUSED:
                return None
            taker = replica.content.taken.get(id)
            if taker is not None and replica.is_mine(taker) and taker.number == number:
                self._held.add(number)
                return Job(self, id, number, replica.content.jobs[id])

    async def length(self, *, timeout: Seconds | None = None) -> int:
        """Returns the number of jobs that are not done."""
        return await self._replica.read(lambda lists: len(lists.jobs), self._replica.deadline(timeout))

    async def _free_unheld(self) -> None:
        """Frees the jobs that the queue has given to this process and that the program does not have."""
        replica = self._replica
        while not replica.is_ended:
            order = self._unheld()
            if order is None:
                await replica.wakeup.wait()
                continue
            try:
                await replica.call(encode(order), inf, reports=False)
            except ClusterError:
                await asyncio.sleep(PAUSE_SECONDS)

    def _unheld(self) -> End | None:
        replica = self._replica
        for id, taker in replica.content.taken.items():
            if replica.is_mine(taker) and taker.number not in self._held and taker.number != replica.calling:
                return End(id, taker.number, done=False)
        return None

    async def close(self) -> None:
        """Gives up this copy, and frees the jobs that are not done. The queue ends with its last copy."""
        await self._replica.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()
