"""The backend of a participant's own locks: it steps the lockspace engine in this process, once for each loop turn."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final, final

from corral.api.dlm import Completion, LockWaits, Request
from corral.api.lockbackend import Blocking, Completed
from corral.base.errors import Busy, LockLost, NotMember
from corral.base.time import Instant
from corral.base.world import World
from corral.locks.handles import HandleTable, Operation, no_lease, no_listener
from corral.participant.lockspace import NativeLockspace


@final
class NativeBackend:
    """One client of a lockspace engine in this process. Implements `locks.FastBackend`."""

    def __init__(self, world: World, native: NativeLockspace, client: int = 1) -> None:
        self.name: Final = native.name
        self.value_size: Final = native.engine.value_size
        self.has_records: Final = True
        self.lost: asyncio.Future[str] = world.future()
        self.lease_until: Callable[[], Instant] = native.lease_until
        self._native = native
        self._world = world
        self._client = client
        self._handles = HandleTable()
        self.forget: Final = self._handles.forget
        self._submitted: list[Operation] = []  # in this turn of the event loop
        self.notify: Callable[[LockWaits | None], None] = no_listener
        native.completed = self._completed
        native.blocked = self._blocked
        native.waiting = self._waits
        native.changed = self._changed
        native.lost = self._lost

    def submit(
        self, requests: Sequence[Request], completed: Completed | None, blocking: Blocking | None = None
    ) -> list[int]:
        if self.lost.done():
            raise LockLost(self.lost.result())
        submitted = self._submitted
        if not submitted:
            self._world.at_turn_end(self._flush)
        return self._handles.enter(requests, completed, blocking, submitted)

    def _flush(self) -> None:
        submitted, self._submitted = self._submitted, []
        if submitted and not self.lost.done():  # `submitted` is empty if `close` ran first
            try:
                self._native.submit(self._client, submitted)
            except NotMember:
                return  # `lost` has the reason

    def submit_now(self, request: Request, blocking: Blocking | None) -> tuple[int, Completion] | None:
        """Completes within the call if no other client is concerned. None: nothing has happened, so use `submit`."""
        if self._submitted:
            return None  # this request must not overtake earlier ones
        handles = self._handles
        handle = handles.next_handle() if request.op == "lock" else request.lock
        completion = self._native.complete_now(self._client, handle, request)
        if completion is None:
            return None
        if request.op == "lock":
            handles.add(blocking)
        return handle, completion

    @property
    def suspended(self) -> bool:
        return self._native.suspended

    async def release(self, force: int) -> None:
        """Raises Busy when the lockspace is in use and `force` is too low."""
        self._flush()
        if self._native.engine.busy(force):
            raise Busy(f"lockspace {self.name} has locks; end them, or release it by force")
        await self.close()

    async def close(self) -> None:
        self._flush()
        self._native.client_gone(self._client)
        self._lost("the lockspace was closed")
        await self._native.close()

    def _completed(self, _client: int, handle: int, cookie: int, completion: Completion) -> None:
        self._handles.complete(handle, cookie, completion)

    def _blocked(self, _client: int, handle: int, mode: int) -> None:
        self._handles.block(handle, mode)

    def _waits(self, _client: int, waits: LockWaits) -> None:
        self.notify(waits)

    def _changed(self) -> None:
        self.notify(None)

    def _lost(self, reason: str) -> None:
        if not self.lost.done():
            self.lost.set_result(reason)
            self.lease_until = no_lease
