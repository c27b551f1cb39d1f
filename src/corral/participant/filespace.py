"""The lockspace as a filesystem gets it from its mount."""

from collections.abc import AsyncIterator, Sequence
from typing import Final, final

from corral.api.dlm import Request, SpaceEvent, SpaceState
from corral.base.errors import Busy, LockLost
from corral.base.world import World
from corral.gfs.locking.features import RANGES
from corral.gfs.locking.needs import features_with
from corral.locks.space import Backend, Blocking, Completed, LockSpace, PendingLock
from corral.participant.lockchoice import LockChoice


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
        try:
            return self._backend.submit(requests, completed, blocking)
        except LockLost:
            raise
        except Exception as error:
            if self._choice.backend is None:
                raise  # This is a bug of corral, which needs its traceback.
            raise LockLost(self._choice.blame("take a request", error)) from error

    @property
    def state(self) -> SpaceState:
        return self._space.state

    def watch(self) -> AsyncIterator[SpaceEvent]:
        return self._space.watch()

    async def close(self) -> None:
        """Does nothing, because `NativeMount.close` releases the locks."""

    async def release(self, force: int = 0) -> None:
        raise Busy(f"lockspace {self.name} belongs to a mounted filesystem; unmount it")
