"""The steps by which one process of a mount hands over to the next, as the cluster sees them (docs/design/restart.md).

    old process   has the others keep its files, gives up its idle locks, pauses, has them keep its locks, leaves
    new process   joins, takes the locks again, serves, shows the files in use, ends the grace

The real server and the simulator both call these steps. Neither step has a time limit of its own.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from contextlib import suppress
from typing import Any, Final, TypeVar, final

from corral.api.dlm import EX
from corral.base.errors import ClusterError
from corral.base.time import MILLISECOND, SECOND, Nanoseconds
from corral.base.world import World
from corral.gfs.filesystem import GfsFilesystem
from corral.gfs.locking.features import RESTART, name_nodes
from corral.gfs.restart.state import HeldLock, KernelState, OpenJournal, RestartState
from corral.participant.gracekeeper import RANGES_MAX, GraceKeeper, GraceLost
from corral.participant.mountlocks import MountLocks

TURN: Final = b"restart turn"
AT_ONCE: Final = 256  # So many locks are requested at a time.
POLL: Final = 20 * MILLISECOND

T = TypeVar("T")

StopServing = Callable[[Callable[[object], bool]], Awaitable[T]]
"""Stops the server, and returns the requests that it passes on. Its argument is `Pausing.keeps_waiting`."""


@final
class Restarting:
    """The restart of one mount. `close(last)` unmounts it, and calls `last()` between its last change and its leave."""

    def __init__(
        self,
        world: World,
        filesystem: GfsFilesystem,
        locks: MountLocks,
        keeper: GraceKeeper,
        may_act: Callable[[], bool],
        close: Callable[[Callable[[], Awaitable[None]]], Awaitable[None]],
    ) -> None:
        self.step = ""  # The hand-over waits for this.
        self._world: Final = world
        self._filesystem: Final = filesystem
        self._volume: Final = filesystem.volume
        self._locks: Final = locks
        self._keeper: Final = keeper
        self._may_act: Final = may_act
        self._close: Final = close
        self._grace = 0  # The other mounts keep the files of a new process under this id.
        self._is_settling = False

    # --- the old process ---------------------------------------------------------------------------------------------

    async def check(self) -> None:
        """Raises ClusterError if this mount cannot hand over now."""
        if self._volume.refuses():
            raise ClusterError("it is ending")
        if not self._may_act():
            raise ClusterError("its node has no quorum; see `corral status`")
        await self._volume.features.require(RESTART)
        if self._filesystem.pausing.is_frozen:
            raise ClusterError("its filesystem is frozen; wait for the thaw, or run `corral gfs thaw`")
        if nodes := self._keeper.kept_for():
            raise ClusterError(f"the mount on {name_nodes(nodes)} is restarting; wait until it is served again")
        locks = len(self._filesystem.file_locks.held())
        if locks > RANGES_MAX:
            raise ClusterError(f"programs hold more than {RANGES_MAX} locks on it; end some of them")
        if locks and self._keeper.is_alone and self._volume.options.read_only:
            raise ClusterError("it is read-only, and no other mount could keep its locks; mount it on a second node")

    async def hand_over(self, stop_serving: StopServing[T], grace_ns: Nanoseconds) -> tuple[RestartState, T]:
        """Returns when everything is durable and this process has left its groups. After ClusterError, OSError or a
        cancellation, the caller must withdraw the mount."""
        keeper, world = self._keeper, self._world
        self.step = "the restart of another mount"
        await self._locks.lock(TURN, EX)
        while self._volume.graces.kept or self._is_settling:
            await world.sleep_until(world.now() + POLL)
        self.step = "the other mounts"
        await self._volume.features.require(RESTART)
        first = await keeper.keep((), grace_ns)
        try:
            return await self._hand_over(stop_serving, grace_ns, first)
        except BaseException:
            keeper.release(first)  # The mount ends without a successor that could use it.
            raise

    async def _hand_over(
        self, stop_serving: StopServing[T], grace_ns: Nanoseconds, first: int
    ) -> tuple[RestartState, T]:
        filesystem, keeper, world = self._filesystem, self._keeper, self._world
        self.step = "the disk and the kernel"
        await filesystem.sync()
        await filesystem.pausing.give_up_idle()
        await filesystem.pausing.pause()
        requests = await stop_serving(filesystem.pausing.keeps_waiting)
        locks, kernel = filesystem.file_locks.held(), filesystem.pausing.kernel_state()
        self.step = "the other mounts"
        grace = await keeper.keep((each.range for each in locks), grace_ns, replaces=first)
        keeper.release(first)
        state = RestartState(grace, 0, None, locks, kernel)

        async def last() -> None:
            if keeper.is_alone and not self._volume.options.read_only:
                state.journal = await self._leave_journal_open()
            keeper.check(grace)
            state.deadline = world.now() + grace_ns
            state.journal = state.journal if keeper.is_alone else None

        self.step = "the end of the mount"
        await self._close(last)
        if not state.deadline:
            raise ClusterError(filesystem.withdrawn or "it was unmounted")
        return state, requests

    async def _leave_journal_open(self) -> OpenJournal:
        """The first mount of any version replays an open journal. So the successor can tell whether it is the first."""
        journal = self._volume.journal
        await journal.open()
        await self._volume.device.flush()
        return OpenJournal(journal.slot, journal.sequence - 1)

    # --- the new process ---------------------------------------------------------------------------------------------

    async def take_locks(self, state: RestartState, consume: Callable[[], None]) -> None:
        """Takes the locks of the old process. Raises GraceLost if another mount may have had one of them. `consume()`
        must keep every later process from using `state`, because the locks then belong to this one."""
        keeper, journal = self._keeper, state.journal
        length_ns = max(state.deadline - self._world.now(), 0)
        if journal and keeper.was_alone and self._filesystem.recovery.found_open.get(journal.slot) == journal.sequence:
            keeper.adopt(state.grace, (each.range for each in state.locks), length_ns)
        keeper.check(state.grace)
        self._volume.graces.own = state.grace
        steps = [asyncio.ensure_future(each) for each in (self._replace(state, consume), keeper.lost(state.grace))]
        try:
            done, _ = await asyncio.wait(steps, timeout=length_ns / SECOND, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for step in steps:
                step.cancel()
        errors = [step.exception() for step in steps if step in done]
        if error := next(filter(None, errors), None):
            raise GraceLost(f"a lock cannot be taken again ({error})") if isinstance(error, OSError) else error
        if self._world.now() >= state.deadline or not done:
            raise GraceLost("its grace time has ended")
        keeper.release(state.grace)

    async def _replace(self, state: RestartState, consume: Callable[[], None]) -> None:
        by_file: dict[int, list[HeldLock]] = {}
        for held in state.locks:
            by_file.setdefault(held.range.file, []).append(held)
        await _run_all(map(self._take_all, by_file.values()))
        consume()
        self._grace = await self._keeper.keep((), 0, replaces=state.grace)

    async def _take_all(self, locks: list[HeldLock]) -> None:
        for held in locks:
            await self._filesystem.file_locks.take_again(held)

    def resume(self, kernel: KernelState) -> None:
        """Takes over the references of the kernel, after a restart or a failure. Requests may be served from now on."""
        self._filesystem.resuming.inherit(kernel, has_failed=not self._grace)
        self._is_settling = True
        self._world.spawn(self._settle(), "gfs: show the files in use")

    async def _settle(self) -> None:
        with suppress(ClusterError, OSError):  # The mount is ending.
            await _run_all(self._filesystem.resuming.uses())
            if self._grace and not self._volume.refuses():
                self._filesystem.resuming.look_for_unlinked()
                self._keeper.release(self._grace)
        self._is_settling = False


async def _run_all(steps: Iterable[Coroutine[Any, Any, None]]) -> None:
    """Runs AT_ONCE steps at a time, and raises the first error."""

    async def run(rest: Iterator[Coroutine[Any, Any, None]]) -> None:
        for step in rest:
            await step
            await asyncio.sleep(0)  # Many steps end without a wait, and requests must not wait for all of them.

    rest = iter(steps)
    tasks = [asyncio.ensure_future(run(rest)) for _ in range(AT_ONCE)]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
