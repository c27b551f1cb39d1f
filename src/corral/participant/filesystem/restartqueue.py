"""Decides when a mount may begin its hand-over (docs/internals/design/restart.md).

The mounts of a filesystem queue for one lock, which the lock manager grants in the order of the requests. A mount has
its turn when it holds that lock and the restart before it is over.

  RESTART-23  The mounts of a filesystem hand over one after the other, and the wait for that harms no program.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final, final

from corral.api.dlm import EX, FORCEUNLOCK, NODLCKWT, Completion, Request
from corral.api.lockbackend import Backend
from corral.base.errors import ClusterError
from corral.gfs.filesystem import GfsFilesystem
from corral.gfs.locking.features import name_nodes
from corral.ipc.restart import Delay
from corral.participant.filesystem.freezefollower import FreezeFollower
from corral.participant.filesystem.gracekeeper import GraceKeeper

TURN: Final = b"restart turn"
GRANT_S: Final = 0.5


@final
class Turn:
    """The place of one mount in the queue of restarts."""

    def __init__(
        self,
        backend: Backend,
        filesystem: GfsFilesystem,
        keeper: GraceKeeper,
        follower: FreezeFollower,
        may_act: Callable[[], bool],
    ) -> None:
        self.is_settling = False  # The last restart of this mount has not shown all files in use yet.
        self._backend: Final = backend
        self._filesystem: Final = filesystem
        self._keeper: Final = keeper
        self._follower: Final = follower
        self._may_act: Final = may_act
        self._handle = 0
        self.is_granted = False

    async def queue(self) -> None:
        """Takes a place in the queue, unless this mount has one. It waits a moment for the grant, so that `delay` does
        not report a queue that is empty. Raises ClusterError if the lockspace is lost."""
        if self._handle:
            return
        answered = self._filesystem.volume.world.future()

        def completed(handle: int, completion: Completion) -> None:
            if handle == self._handle and completion.status:
                self._handle = 0  # The next call asks again.
            elif handle == self._handle:
                self.is_granted = True
            answered.set_result(None)

        (self._handle,) = self._backend.submit([Request("lock", TURN, EX, NODLCKWT)], completed)
        await asyncio.wait((answered,), timeout=GRANT_S)

    def delay(self) -> Delay | None:
        """Returns why the hand-over cannot begin now. A mount that has not queued ignores the queue."""
        if nodes := self._keeper.kept_for():
            return Delay(f"the mount on {name_nodes(nodes)} is restarting; wait until it is served again", True)
        if not self._may_act():
            return Delay("its node has no quorum, or waits for a fence; see `corral status`")
        if not self._keeper.is_running:
            return Delay("its filesystem waits for a recovery; see `corral status`")
        if self._filesystem.pausing.is_frozen or not self._follower.is_idle:
            return Delay("its filesystem is frozen; wait for the thaw, or run `corral gfs thaw`")
        if self._handle and not self.is_granted:
            return Delay("the mount of another node restarts first", True)
        if self.is_settling or self._filesystem.volume.graces.kept:
            return Delay("its last restart is not over yet", True)
        return None

    def begin(self) -> None:
        """Makes freezes wait until this mount has left, or has called `leave`. There must be no `delay`."""
        self._follower.hold_off(on=True)

    def leave(self) -> None:
        """Gives up the turn, or the place in the queue."""
        handle, self._handle, self.is_granted = self._handle, 0, False
        self._follower.hold_off(on=False)
        if handle:
            with suppress(ClusterError):  # The lockspace is lost, and the lock with it.
                self._backend.submit([Request("unlock", flags=FORCEUNLOCK, lock=handle)], _ignore)


def _ignore(_handle: int, _completion: Completion) -> None:
    """Takes the answer to an unlock."""
