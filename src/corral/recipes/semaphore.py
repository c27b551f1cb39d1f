"""A semaphore with n permits. Each permit is a lock, so the permits of a dead process become free.

Permit i is the resource `name/i` in EX. A task that wants a permit first takes the gate `name/g`, where requests are
granted in order. Then it tries the permits one by one. If none is free, it requests all of them at once and keeps the
first one that is granted. So only one task waits for permits at a time, and there is no count that could be lost.

All users must agree on n. The value block of the gate contains n. It lives while any permit is held, because each
permit comes with an NL lock on the gate. A task with another n gets ValueError during that time.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final, final

from corral.api.dlm import NL, PW, Lock, Lockspace
from corral.base.arguments import to_integer
from corral.base.errors import WouldBlock
from corral.base.time import Seconds
from corral.recipes.waiting import Deadline, NoQueries, first_of, is_held_in_pw, named, query, try_turn

PERMITS_MAX: Final = 1024
_MARK: Final = b"sem\0"


@final
class Permit:
    """A held permit. `number` (0 to n - 1) belongs to this holder only;
    `token` rises with each holder of the permit."""

    def __init__(self, number: int, lock: Lock, gate: Lock) -> None:
        self.number: Final = number
        self._lock = lock
        self._gate = gate  # in NL, which keeps the value block of the gate alive

    @property
    def token(self) -> int:
        return self._lock.token

    @property
    def valid(self) -> bool:
        """False once the lease has lapsed."""
        return self._lock.valid

    @property
    def released(self) -> bool:
        return self._lock.mode < 0

    async def release(self) -> None:
        """Raises LockLost if the permit was lost."""
        self._gate.unlock_nowait()
        await self._lock.unlock()


@final
class Semaphore:
    def __init__(self, space: Lockspace, name: str, permits: int) -> None:
        self.name: Final = named(space, name)
        self.permits: Final = to_integer(permits, "permits", 1, PERMITS_MAX)
        self._space = space
        self._last = 0  # the first permit to try: probably the one released last

    async def acquire(self, *, timeout: Seconds | None = None) -> Permit:
        """Raises TimedOut. Permits are given in the order of the requests."""
        deadline = Deadline(timeout)
        what = f"semaphore {self.name}"
        gate = await deadline.lock(self._space, self._gate, f"{what}: waits for its turn")
        try:
            self._check(gate)
            found = await self._free(deadline)
            if found is None:
                await deadline.convert(gate, PW, f"{what}: waits for a permit")  # shows `try_acquire` that it waits
                names = [self._permit(number) for number in range(self.permits)]
                won = await first_of(self._space, names, deadline, f"{what}: waits for one of {self.permits} permits")
                assert won is not None
                found = names.index(won[0]), won[1]
        except BaseException:
            gate.unlock_nowait()
            raise
        return await self._taken(found, gate, deadline)

    async def try_acquire(self, *, timeout: Seconds | None = None) -> Permit:
        """Raises WouldBlock when no permit is free, or when another task waits for one. `timeout` limits the time that
        the call takes during a recovery, or without a quorum."""
        deadline = Deadline(timeout)
        what = f"semaphore {self.name}: waits for its turn"
        gate = await try_turn(self._space, self._gate, deadline, what, self._another_waits)
        if gate is None:
            raise WouldBlock(f"semaphore {self.name}: all {self.permits} permits are taken; another task waits for one")
        try:
            self._check(gate)
            found = await self._free(deadline)
            if found is None:
                raise WouldBlock(f"semaphore {self.name}: all {self.permits} permits are taken")
        except BaseException:
            gate.unlock_nowait()
            raise
        return await self._taken(found, gate, deadline)

    @asynccontextmanager
    async def hold(self, *, timeout: Seconds | None = None) -> AsyncIterator[Permit]:
        """Holds a permit during a body. Raises TimedOut, and LockLost at the end of the body if the permit was lost;
        `valid` shows the loss at once."""
        permit = await self.acquire(timeout=timeout)
        try:
            yield permit
        finally:
            if not permit.released:
                await permit.release()

    # --- details -----------------------------------------------------------------------------------------------------

    @property
    def _gate(self) -> str:
        return f"{self.name}/g"

    def _permit(self, number: int) -> str:
        return f"{self.name}/{number}"

    def _check(self, gate: Lock) -> None:
        others = int.from_bytes(gate.value[4:8], "little")
        if gate.value_valid and gate.value[:4] == _MARK and others != self.permits:
            raise ValueError(f"semaphore {self.name} has {others} permits elsewhere, not {self.permits}")

    async def _another_waits(self) -> bool:
        """Returns whether the holder of the gate waits for a permit: then it has requested all of them."""
        try:
            permit = await query(self._space, self._permit(0))
        except NoQueries:
            return await is_held_in_pw(self._space, self._gate)
        return permit is not None and permit.waiting > 0

    async def _free(self, deadline: Deadline) -> tuple[int, Lock] | None:
        what = f"semaphore {self.name}: looks for a free permit"
        for offset in range(self.permits):
            number = (self._last + offset) % self.permits
            try:
                return number, await deadline.lock(self._space, self._permit(number), what, wait=False)
            except WouldBlock:
                continue
        return None

    async def _taken(self, found: tuple[int, Lock], gate: Lock, deadline: Deadline) -> Permit:
        """Opens the gate for the next task."""
        number, lock = found
        self._last = number
        try:
            value = _MARK + self.permits.to_bytes(4, "little")
            await deadline.convert(gate, NL, f"semaphore {self.name}: lets the next one in", value=value)
        except BaseException:
            gate.unlock_nowait()
            lock.unlock_nowait()
            raise
        return Permit(number, lock, gate)
