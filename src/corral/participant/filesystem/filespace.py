"""The lockspace as a filesystem gets it from its mount."""

from collections.abc import AsyncIterator, Sequence
from errno import errorcode
from functools import partial
from typing import Final, final

from corral.api.dlm import ECANCEL, EUNLOCK, Completion, Request, SpaceEvent, SpaceState
from corral.api.lockbackend import Backend, Blocking, Completed
from corral.base.errors import Busy, LockLost
from corral.base.world import World
from corral.dlm.modes import EAGAIN, EBUSY, EDEADLK, ENOENT, ETIMEDOUT
from corral.gfs.locking.features import RANGES
from corral.gfs.needs import features_with
from corral.locks.space import LockSpace, PendingLock
from corral.participant.filesystem.lockchoice import LockChoice

USUAL: Final = frozenset({0, EUNLOCK, ECANCEL, EAGAIN, EDEADLK, ETIMEDOUT, EBUSY, ENOENT})


@final
class FileSpace:
    """Implements `api.dlm.Lockspace` over the chosen lock manager, or over `own` if that has no lockspace. The
    filesystem must not end it, because the mount does so after it has left the group."""

    def __init__(self, world: World, choice: LockChoice, own: Backend) -> None:
        self._choice: Final = choice
        self._backend: Final[Backend] = own if choice.backend is None else choice.backend
        self._space: Final = LockSpace(world, self._backend)
        self.has_records: Final = RANGES in features_with(choice.gives)

    @property
    def name(self) -> str:
        return self._backend.name

    @property
    def value_size(self) -> int:
        return self._backend.value_size

    def lock(self, *arguments: object, **named: object) -> PendingLock:
        return self._space.lock(*arguments, **named)  # type: ignore[arg-type]

    def submit(
        self, requests: Sequence[Request], completed: Completed | None, blocking: Blocking | None = None
    ) -> list[int]:
        if self._choice.backend is not None and completed is not None:
            completed = partial(self._completed, completed)
        try:
            return self._backend.submit(requests, completed, blocking)
        except LockLost:
            raise
        except Exception as error:
            if self._choice.backend is None:
                raise  # This is a bug of corral, which needs its traceback.
            raise LockLost(self._choice.blame("take a request", error)) from error

    def _completed(self, completed: Completed, handle: int, completion: Completion) -> None:
        if completion.status not in USUAL:
            status = errorcode.get(-completion.status, completion.status)
            self._choice.tell_once(f"the lock manager {self._choice.name} has failed a request with {status}")
        completed(handle, completion)

    @property
    def state(self) -> SpaceState:
        return self._space.state

    def watch(self) -> AsyncIterator[SpaceEvent]:
        return self._space.watch()

    async def close(self) -> None:
        """Does nothing, because `NativeMount.close` releases the locks."""

    async def release(self, force: int = 0) -> None:
        raise Busy(f"lockspace {self.name} belongs to a mounted filesystem; unmount it")
