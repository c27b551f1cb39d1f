"""The waits of a request for a record lock on a marked file, for the answers of the lock manager.

An answer is valid only if the table has not changed since the question, and no recovery is under way. Another mount may
have moved its locks into the table, and the lock manager ends the locks of a failed mount before its journal is
replayed. The caller gives such a grant back, and asks again. A request that the lock manager answers at once holds the
glock meanwhile, so it succeeds however often other mounts take the table.

An unlock returns before the lock manager has answered, but its mount holds the table's glock in SH until then. So a
refusal may be caused by a lock that has ended. It counts only if the request has held the glock in EX before (GFS-17).

  GFS-83  A process gets a lock from the lock manager only if its mount has kept the table's glock since the request,
          and its gate is open.
"""

from errno import EAGAIN, EIO, ENOENT, ENOLCK, ENOMEM
from typing import Any, Final, final

from corral.api.dlm import Completion
from corral.api.gfs import LockRange
from corral.base.time import SECOND
from corral.base.world import Timer, World
from corral.gfs.filelocks.locktable import RecordRequest, RecordTable
from corral.gfs.filelocks.mirror import Mirror, RangeManager
from corral.gfs.locking.glocks import Glocks
from corral.gfs.locking.ranges import Span

PATIENCE: Final = SECOND  # An interrupted call waits at most so long until the lock manager has ended its locks.
UNANSWERED: Final = 1


@final
class Answer:
    """The outcome of a request to the lock manager. It completes `future`, which an interruption may have cancelled."""

    __slots__ = ("found", "future", "status")

    def __init__(self, future: Any) -> None:
        self.future = future
        self.status = UNANSWERED
        self.found: LockRange | None = None

    def set(self, status: int = 0, found: LockRange | None = None) -> None:
        self.status, self.found = status, found
        if not self.future.done():
            self.future.set_result(None)

    def completed(self, _handle: int, completion: Completion) -> None:
        self.set(completion.status)


@final
class Asking:
    """Asks the lock manager for the requests of one mount."""

    def __init__(self, world: World, locks: Glocks) -> None:
        self._world: Final = world
        self._locks: Final = locks

    def is_current(self, table: RecordTable, epoch: int) -> bool:
        """Returns whether the answer to a question from `epoch` is valid now (GFS-83)."""
        return table.epoch == epoch and not self._locks.table.gate_closed

    async def next_epoch(self, table: RecordTable, epoch: int) -> None:
        """Waits until the table may have changed since `epoch`, or a round has finished."""
        if table.epoch != epoch:
            return
        future = self._world.future()
        table.watching.append(future)
        try:
            await future
        finally:
            table.watching.remove(future)

    async def lock(self, mirror: Mirror, request: RecordRequest, span: Span, *, queue: bool) -> int:
        """Returns the handle of a granted lock, 0 if another owner has a conflicting one, or -1 if the request was
        woken before its answer. Raises ENOLCK or EIO. If the caller is interrupted, no lock is left."""
        answer = Answer(request.future)
        handle = mirror.request(request.owner, span, answer.completed, queue=queue)
        interruption: BaseException | None = None
        request.is_queued = True
        try:
            await request.future
        except GeneratorExit:
            mirror.give_back(handle, answer.set)
            raise
        except BaseException as error:
            interruption = error
        request.is_queued = False
        if interruption is not None:
            if answer.status >= 0:
                await self.give_back(mirror, handle, is_interrupted=True)
            raise interruption
        if answer.status == UNANSWERED:
            await self.give_back(mirror, handle)
            return -1
        if answer.status not in (0, -EAGAIN):
            raise _error(answer.status)
        return 0 if answer.status else handle

    async def give_back(self, mirror: Mirror, handle: int, *, is_interrupted: bool = False) -> None:
        """Ends a lock that no process has got."""
        answer = Answer(self._world.future())
        mirror.give_back(handle, answer.set)
        interruption = await self.finish(answer, is_interrupted=is_interrupted)
        if interruption is not None:
            raise interruption

    async def finish(self, answer: Answer, *, is_interrupted: bool = False) -> BaseException | None:
        """Waits for the end of a change that cannot be taken back, because another node may rely on it as soon as the
        call has returned. Returns the exception that has interrupted the wait, if any."""
        interruption: BaseException | None = None
        timer: Timer | None = None
        while answer.status == UNANSWERED and not (is_interrupted and self._locks.stopped):
            if is_interrupted and timer is None:
                timer = self._world.call_at(self._world.now() + PATIENCE, answer.set)
            try:
                await answer.future
            except GeneratorExit:
                raise
            except BaseException as error:
                interruption, is_interrupted = error, True
                answer.future = self._world.future()
        if timer is not None:
            timer.cancel()
        return interruption

    async def find(self, manager: RangeManager, file: int, lock: LockRange) -> LockRange | None:
        """Returns a lock of another mount that conflicts with `lock`. Raises ENOLCK or EIO."""
        answer = Answer(self._world.future())
        manager.find(file, lock, answer.set)
        await answer.future
        if answer.status not in (0, -ENOENT):
            raise _error(answer.status)
        return answer.found


def _error(status: int) -> OSError:
    if status == -ENOMEM:
        return OSError(ENOLCK, "the lock manager has too many locks")
    return OSError(EIO, f"the lock manager refused a record lock ({status})")
