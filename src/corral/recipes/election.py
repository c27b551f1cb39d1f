"""One leader at a time, with a fencing token and an identity that all can read.

    election = Election(space, "primary", b"host-7")
        async with election.lead(timeout=60) as leadership:     # waits until this task is the leader
                write_elsewhere(data, leadership.token)             # the storage refuses smaller tokens than it has
                seen

The leader holds `name` in EX; candidates wait in the order of their requests. The leader writes its token and identity
into the value block of `name/l`, under EX there, and then keeps that lock in PR: token (8 bytes, little-endian), length
of the identity (1 byte), identity. A candidate may wait for years, so its request has the flag NODLCKWT.

A leader can notice that it has lost the leadership. `valid` is False from the moment when its lease has lapsed. When
the leadership is lost for good, the body is cancelled and LockLost is raised. Any time may pass between a check of
`valid` and the action after it, so effects outside the cluster need the token.

Observers ask the lock manager for the holder of the lock. They hold no lock themselves, so they cannot delay an
election. If the lock manager has no queries, an observer holds `name/l` in CR for a moment instead. A leader then
counts from its announcement, which that moment may delay.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final, NamedTuple, final

from corral.api.dlm import CR, CW, EX, NODLCKWT, PR, Lock, Lockspace
from corral.base.arguments import check_seconds, to_bytes
from corral.base.errors import TimedOut, WouldBlock
from corral.base.time import Seconds
from corral.recipes.waiting import LOOK_AGAIN_SECONDS, Deadline, NoQueries, named, query

HEADER: Final = 9  # bytes before the identity in the value block
IDENTITY_MAX: Final = 255


class Leader(NamedTuple):
    token: int
    identity: bytes


def _leader_in(value: bytes) -> Leader:
    return Leader(int.from_bytes(value[:8], "little"), bytes(value[HEADER : HEADER + value[8]]))


@final
class Leadership:
    def __init__(self, seat: Lock, announcement: Lock, identity: bytes) -> None:
        self.identity: Final = identity
        self.token: Final = seat.token
        self._seat = seat
        self._announcement = announcement

    @property
    def valid(self) -> bool:
        """False once the lease has lapsed, because then another process may lead."""
        return self._seat.valid

    @property
    def resigned(self) -> bool:
        return self._seat.mode < 0

    async def resign(self) -> None:
        """Ends the leadership that `stand` began. Raises LockLost if it was lost before."""
        self._announcement.unlock_nowait()
        await self._seat.unlock()


@final
class Election:
    """The election of one leader. `identity`: up to value_size - 9 bytes for observers (23, unless the lockspace was
    opened with larger value blocks)."""

    def __init__(self, space: Lockspace, name: str, identity: bytes | str = b"") -> None:
        self.name: Final = named(space, name)
        self.identity: Final = to_bytes(identity, "identity", min(IDENTITY_MAX, space.value_size - HEADER))
        self._space = space

    @asynccontextmanager
    async def lead(self, *, timeout: Seconds | None = None) -> AsyncIterator[Leadership]:
        """Runs the body as the leader; the end of the body resigns. Raises TimedOut if it is not elected in time, and
        LockLost if the leadership is lost in the body."""
        deadline = Deadline(timeout)
        async with self._space.lock(self.name, EX, timeout=deadline.left(self._waits), flags=NODLCKWT) as seat:
            announcement = await self._announce(seat, deadline)
            try:
                yield Leadership(seat, announcement, self.identity)
            finally:
                announcement.unlock_nowait()

    async def stand(self, *, timeout: Seconds | None = None) -> Leadership:
        """Becomes the leader as `lead` does, but without a body: the leadership lasts until `resign`, and only `valid`
        shows a loss."""
        deadline = Deadline(timeout)
        seat = await deadline.lock(self._space, self.name, self._waits, flags=NODLCKWT)
        try:
            return Leadership(seat, await self._announce(seat, deadline), self.identity)
        except BaseException:
            seat.unlock_nowait()
            raise

    async def try_stand(self, *, timeout: Seconds | None = None) -> Leadership:
        """Becomes the leader as `stand` does, but raises WouldBlock when another candidate leads or waits. `timeout`
        limits the time that the call takes during a recovery, or without a quorum."""
        deadline = Deadline(timeout)
        seat = await deadline.lock(self._space, self.name, f"election {self.name}: stands", wait=False)
        try:
            return Leadership(seat, await self._announce(seat, deadline), self.identity)
        except BaseException:
            seat.unlock_nowait()
            raise

    async def leader(self, *, timeout: Seconds | None = None) -> Leader | None:
        """The present leader; None if there is none. Waits for a new leader to announce itself.
        Raises TimedOut, LockLost."""
        deadline = Deadline(timeout)
        what = f"election {self.name}: waits for the leader to announce itself"
        while True:
            try:
                seat = await deadline.wait(query(self._space, self.name), what)
            except NoQueries:
                return await self._announced(deadline, what)
            holders = [lock for lock in seat.locks if lock.granted == EX] if seat is not None else []
            if not holders:
                return None
            if not holders[0].token:  # Without tokens, a query cannot tell whose announcement it has read.
                return await self._announced(deadline, what)
            said = await deadline.wait(query(self._space, f"{self.name}/l"), what)
            if said is not None and said.value_valid:
                leader = _leader_in(said.value)
                if leader.token == holders[0].token and self._space.state.state != "lapsed":  # or it may be outdated
                    return leader
            await deadline.wait(asyncio.sleep(LOOK_AGAIN_SECONDS), what)

    async def observe(self, *, every: Seconds = 1.0) -> AsyncIterator[Leader | None]:
        """Yields the present leader, and then each new one. It checks every `every` seconds, so a leader that was in
        office for a shorter time may be missed."""
        check_seconds(every, "every")
        last: Leader | None = None
        first = True
        while True:
            try:
                now = await self.leader(timeout=every)
            except TimedOut:  # elected, but not announced yet
                continue
            if first or now != last:
                yield now
            first, last = False, now
            await asyncio.sleep(every)

    # --- details -----------------------------------------------------------------------------------------------------

    @property
    def _waits(self) -> str:
        return f"election {self.name}: waits for those before it to resign"

    async def _announced(self, deadline: Deadline, what: str) -> Leader | None:
        """Finds the leader without a query. The observer holds the announcement in CR, so no candidate can write it. If
        a PR then prevents the conversion to CW, its holder has written the value that was read, and is the leader.
        Observers do not conflict with each other."""
        while True:
            reader = await deadline.lock(self._space, f"{self.name}/l", what, mode=CR)
            try:
                await deadline.convert(reader, CW, what, wait=False)
            except WouldBlock:
                if reader.value_valid and reader.valid:
                    return _leader_in(reader.value)
            else:
                return None
            finally:
                reader.unlock_nowait()
            await deadline.wait(asyncio.sleep(LOOK_AGAIN_SECONDS), what)

    async def _announce(self, seat: Lock, deadline: Deadline) -> Lock:
        what = f"election {self.name}: waits to announce itself"
        value = seat.token.to_bytes(8, "little") + bytes([len(self.identity)]) + self.identity
        announcement = await deadline.lock(self._space, f"{self.name}/l", what)
        try:
            await deadline.convert(announcement, PR, what, value=value)
        except BaseException:
            announcement.unlock_nowait()
            raise
        return announcement
