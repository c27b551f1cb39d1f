"""The backend of a light client's locks: it sends the requests of each loop turn to this node's lock service."""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, final

from corral.api.dlm import IV, Completion, LockWaits, Request
from corral.base.errors import Busy, ClusterError, LockLost
from corral.base.time import Instant
from corral.base.world import World
from corral.dlm.modes import EINVAL
from corral.ipc.control import (
    FROM_LOCK_SERVICE,
    TO_LOCK_SERVICE,
    BlockingBatch,
    CloseSpace,
    CompletedBatch,
    FromLockService,
    Opened,
    OpenSpace,
    Released,
    ReleaseSpace,
    SpaceGone,
    SpaceSuspended,
    SubmitBatch,
    WaitingTold,
    in_messages,
)
from corral.ipc.end import SocketEnd, connect
from corral.ipc.page import PageReader
from corral.locks.handles import HandleTable, Operation, no_lease, no_listener
from corral.locks.space import Blocking, Completed

BATCH: Final = 1024  # requests in one message
BY_FORCE: Final = 2  # a release that is never refused
# A number that is too large, an object of an unsupported type.
UNENCODABLE: Final = (OverflowError, TypeError, ValueError)


@final
class SocketBackend:
    """One lockspace over one connection to the lock service."""

    def __init__(
        self, world: World, socket: str, name: str, value_size: int, page: memoryview, exclusive: bool = False
    ) -> None:
        self.name: Final = name
        self.value_size: Final = value_size
        self.lost: asyncio.Future[str] = world.future()
        self.lease_until: Callable[[], Instant] = no_lease  # before it is open
        self._page = page
        self.notify: Callable[[LockWaits | None], None] = no_listener
        self.suspended = False
        self._exclusive = exclusive
        self._released: asyncio.Future[str] | None = None
        self._world = world
        self._socket = socket
        self._handles = HandleTable()
        self.forget: Final = self._handles.forget
        self._outgoing: list[Operation] = []
        self._end = SocketEnd("the lock service", FROM_LOCK_SERVICE, TO_LOCK_SERVICE, self._handle, self._ended)
        self.disown: Final = self._end.disown  # the parent still holds the locks
        self._opened: asyncio.Future[str] = world.future()  # the error, or an empty text

    async def open(self) -> None:
        """Raises ClusterError when the lock service does not answer or refuses."""
        try:
            self._end.attach(await connect(self._world, self._socket, self._end, "lock service"))
            self._end.send(OpenSpace(1, self.name, self.value_size, self._exclusive))
            if error := await self._opened:
                raise ClusterError(error)
        except BaseException:
            self._end.close("the lockspace was not opened")
            raise

    def submit(
        self, requests: Sequence[Request], completed: Completed | None, blocking: Blocking | None = None
    ) -> list[int]:
        if self.lost.done():
            raise LockLost(self.lost.result())
        outgoing = self._outgoing
        if not outgoing:
            self._world.at_turn_end(self._flush)
        return self._handles.enter(requests, completed, blocking, outgoing)

    async def close(self) -> None:
        if not self.lost.done():
            self._flush()
            self._end.send(CloseSpace(1))
            self._end.close("the lockspace was closed")

    async def release(self, force: int) -> None:
        """Raises Busy when the lockspace is in use and `force` is too low, and LockLost when it is already lost. Once
        requested, the release continues even if the task that waits for it is cancelled."""
        while self._released is not None:
            await asyncio.wait((self._released,))
        if self.lost.done():
            raise LockLost(self.lost.result())
        self._released = released = self._world.future()
        self._flush()
        self._end.send(ReleaseSpace(1, force))
        if force >= BY_FORCE:  # it cannot be refused, and other clients may get our locks before the answer arrives
            self._lose("the lockspace was released")
        if error := await asyncio.shield(released):
            raise Busy(error)

    def _flush(self) -> None:
        operations, self._outgoing = self._outgoing, []
        for start in range(0, len(operations), BATCH):  # `operations` is empty if `close` ran first
            batch = operations[start : start + BATCH]
            try:
                messages = in_messages(TO_LOCK_SERVICE, partial(SubmitBatch, 1), batch)
            except UNENCODABLE:
                messages = [message for operation in batch for message in self._alone(operation)]
            self._end.write(messages)

    def _alone(self, operation: Operation) -> list[bytes]:
        """A message with this request only. A request that cannot be encoded completes as invalid."""
        try:
            return [TO_LOCK_SERVICE.encode(SubmitBatch(1, [operation]))]
        except UNENCODABLE:
            handle, cookie, _ = operation
            self._handles.complete(handle, cookie, Completion(EINVAL, 0, IV, b"", False, 0))
            return []

    def _handle(self, message: FromLockService) -> None:
        if isinstance(message, CompletedBatch):
            for handle, cookie, completion in message.completions:
                self._handles.complete(handle, cookie, completion)
        elif isinstance(message, BlockingBatch):
            for handle, mode in message.blocked:
                self._handles.block(handle, mode)
        elif isinstance(message, Opened):
            self._open_answer(message)
        elif isinstance(message, SpaceSuspended):
            self.suspended = message.suspended
            self.notify(None)
        elif isinstance(message, WaitingTold):
            self.notify(message.waits)
        elif isinstance(message, Released):
            self._release_answer(message.error)
        else:
            assert isinstance(message, SpaceGone)
            self._end.close(message.reason)

    def _open_answer(self, answer: Opened) -> None:
        if self._opened.done():
            return
        error = answer.error
        if not error:
            try:
                self.lease_until = PageReader(self._page, answer.page_slot, answer.serial).lease_until
            except ValueError as wrong:
                error = f"the lock service of this node cannot be used: {wrong}"
        self._opened.set_result(error)

    def _release_answer(self, error: str) -> None:
        released, self._released = self._released, None
        if released is not None:
            released.set_result(error)
        if not error or self.lost.done():
            self._end.close("the lockspace was released")

    def _lose(self, reason: str) -> None:
        if not self.lost.done():
            self.lease_until = no_lease
            self.notify = no_listener  # it learns of the loss from `lost`
            self._page = memoryview(b"")  # the mapping and its descriptor end with their last reference
            self.lost.set_result(reason)

    def _ended(self, reason: str) -> None:
        self._lose(reason)
        self._open_answer(Opened(1, reason))
        released, self._released = self._released, None
        if released is not None:
            released.set_exception(LockLost(reason))
            released.exception()  # there may be no task that awaits it
