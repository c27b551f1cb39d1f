"""The locks by which mounts agree outside their glocks (docs/internals/format/mounts.md), as calls that wait for the
answer."""

import asyncio
from errno import EAGAIN, ENOENT
from typing import Final, final

from corral.api.dlm import EUNLOCK, QUERY_ALL, QUEUE_CONVERT, QUEUE_GRANT, Completion, Request, ResourceInfo
from corral.api.lockbackend import Backend, Blocking
from corral.base.errors import ClusterError
from corral.base.ids import MemberId
from corral.base.world import World


@final
class MountLocks:
    """The lock calls of one mount. Every call raises ClusterError if the lockspace is lost or refuses the request. A
    cancelled call leaves its request with the lock manager."""

    def __init__(self, world: World, backend: Backend) -> None:
        self.backend: Final = backend
        self._world: Final = world

    async def query(self, name: bytes) -> ResourceInfo | None:
        """Returns the resource with its granted locks, or None if it is not in use."""
        _, answer = await self.complete(Request("query", name, flags=QUERY_ALL | QUEUE_GRANT | QUEUE_CONVERT))
        return answer.report

    async def holders(self, name: bytes, mode: int | None = None) -> set[MemberId]:
        """Returns the mounts that hold this lock in `mode`, or in any mode if that is None."""
        found = await self.query(name)
        return set() if found is None else {lock.member for lock in found.locks if mode in (None, lock.granted)}

    async def lock(self, name: bytes, mode: int, blocking: Blocking | None = None) -> int:
        return (await self.complete(Request("lock", name, mode), blocking))[0]

    async def unlock(self, handle: int) -> None:
        await self.complete(Request("unlock", lock=handle))

    async def complete(self, request: Request, blocking: Blocking | None = None) -> tuple[int, Completion]:
        """Returns the handle and the completion, which may be a refusal of NOQUEUE."""
        answer: asyncio.Future[Completion] = self._world.future()

        def completed(_handle: int, completion: Completion) -> None:
            if not answer.done():
                answer.set_result(completion)

        (handle,) = self.backend.submit([request], completed, blocking)
        await asyncio.wait((answer, self.backend.lost), return_when=asyncio.FIRST_COMPLETED)
        if not answer.done():
            raise ClusterError(self.backend.lost.result())
        status = answer.result().status
        if status not in (0, EUNLOCK, -ENOENT if request.op == "query" else -EAGAIN):
            raise ClusterError(f"the lock manager has refused a request of this mount ({status})")
        return handle, answer.result()
