"""The backend of a light client's locks: it sends the requests of each loop turn to this node's lock service."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, final

from corral.api.dlm import IV, Completion, LockWaits, Request
from corral.base.errors import Busy, ClusterError, LockLost, PeerError
from corral.base.time import Instant
from corral.base.world import Connection, World
from corral.dlm.modes import EINVAL
from corral.ipc.control import (
    FROM_LOCK_SERVICE,
    TO_LOCK_SERVICE,
    BlockingBatch,
    CloseSpace,
    CompletedBatch,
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
from corral.ipc.page import PageReader
from corral.locks.handles import HandleTable, Operation, no_lease, no_listener
from corral.locks.space import Blocking, Completed

BATCH: Final = 1024  # requests in one message
BY_FORCE: Final = 2  # a release that is never refused
# A number that is too large, an object of an unsupported type.
UNENCODABLE: Final = (OverflowError, TypeError, ValueError)


@final
class SocketBackend:
    """One lockspace over one connection to the lock service. Implements `ConnectionHandler`."""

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
        self._connection: Connection | None = None
        self._opened: asyncio.Future[None] = world.future()

    async def open(self) -> None:
        """Raises ClusterError when the lock service does not answer or refuses."""
        try:
            self._connection = await self._world.local.connect(self._socket, self)
        except BaseException as error:
            self._lose("the lockspace was not opened")
            if not isinstance(error, OSError):
                raise
            raise ClusterError(
                f"the lock service does not answer at {self._socket} ({error.strerror or error}); "
                "is corrald of this node running?"
            ) from None
        self._connection.send([TO_LOCK_SERVICE.encode(OpenSpace(1, self.name, self.value_size, self._exclusive))])
        try:
            await self._opened
        except BaseException:
            self._end("the lockspace was not opened")
            raise

    def submit(
        self, requests: Sequence[Request], completed: Completed | None, blocking: Blocking | None = None
    ) -> list[int]:
        if self.lost.done() or self._connection is None:
            raise LockLost(self.lost.result() if self.lost.done() else "the lockspace is not open")
        outgoing = self._outgoing
        if not outgoing:
            self._world.at_turn_end(self._flush)
        return self._handles.enter(requests, completed, blocking, outgoing)

    def disown(self, reason: str) -> None:
        """Runs in the child of a fork: the parent still holds the locks."""
        self._connection = None
        with suppress(RuntimeError):  # the event loop is closed, so no task waits for the loss
            self._lose(reason)

    async def close(self) -> None:
        if self._connection is not None and not self.lost.done():
            self._flush()
            self._connection.send([TO_LOCK_SERVICE.encode(CloseSpace(1))])
            self._end("the lockspace was closed")

    async def release(self, force: int) -> None:
        """Raises Busy when the lockspace is in use and `force` is too low, and LockLost when it is already lost. Once
        requested, the release continues even if the task that waits for it is cancelled."""
        while self._released is not None:
            await asyncio.wait((self._released,))
        if self._connection is None or self.lost.done():
            raise LockLost(self.lost.result() if self.lost.done() else "the lockspace is not open")
        self._released = released = self._world.future()
        self._flush()
        self._connection.send([TO_LOCK_SERVICE.encode(ReleaseSpace(1, force))])
        if force >= BY_FORCE:  # it cannot be refused, and other clients may get our locks before the answer arrives
            self._lose("the lockspace was released")
        if error := await asyncio.shield(released):
            raise Busy(error)

    def _flush(self) -> None:
        operations, self._outgoing = self._outgoing, []
        if self._connection is None:
            return
        for start in range(0, len(operations), BATCH):  # `operations` is empty if `close` ran first
            batch = operations[start : start + BATCH]
            try:
                messages = in_messages(TO_LOCK_SERVICE, partial(SubmitBatch, 1), batch)
            except UNENCODABLE:
                messages = [message for operation in batch for message in self._alone(operation)]
            self._connection.send(messages)

    def _alone(self, operation: Operation) -> list[bytes]:
        """A message with this request only. A request that cannot be encoded completes as invalid."""
        try:
            return [TO_LOCK_SERVICE.encode(SubmitBatch(1, [operation]))]
        except UNENCODABLE:
            handle, cookie, _ = operation
            self._handles.complete(handle, cookie, Completion(EINVAL, 0, IV, b"", False, 0))
            return []

    # -- ConnectionHandler

    def received(self, messages: list[bytes]) -> None:
        for payload in messages:
            try:
                message = FROM_LOCK_SERVICE.decode(payload)
            except PeerError as error:
                self._end(f"the lock service sent an unknown message ({error}); use the same version of both programs")
                return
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
                self._end(message.reason)

    def broken(self, reason: str) -> None:
        self._end(f"the connection to the lock service broke: {reason}")

    def _open_answer(self, answer: Opened) -> None:
        if self._opened.done():
            return
        if answer.error:
            self._opened.set_exception(ClusterError(answer.error))
            return
        try:
            self.lease_until = PageReader(self._page, answer.page_slot, answer.serial).lease_until
        except ValueError as error:
            self._opened.set_exception(ClusterError(f"the lock service of this node cannot be used: {error}"))
            return
        self._opened.set_result(None)

    def _release_answer(self, error: str) -> None:
        released, self._released = self._released, None
        if released is not None:
            released.set_result(error)
        if not error or self.lost.done():
            self._end("the lockspace was released")

    def _lose(self, reason: str) -> None:
        if not self.lost.done():
            self.lease_until = no_lease
            self.notify = no_listener  # it learns of the loss from `lost`
            self._page = memoryview(b"")  # the mapping and its descriptor end with their last reference
            self.lost.set_result(reason)

    def _end(self, reason: str) -> None:
        self._lose(reason)
        self._open_answer(Opened(1, reason))
        released, self._released = self._released, None
        if released is not None:
            released.set_exception(LockLost(reason))
            released.exception()  # there may be no task that awaits it
        if self._connection is not None:
            self._connection.close()
