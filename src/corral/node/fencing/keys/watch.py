"""Runs the keeper of one unit: it looks at the keys regularly, and sooner when something waits for it."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, final

from corral.base.errors import FenceError
from corral.base.ids import NodeIncarnation, ViewId
from corral.base.reservations import Unit, Unsupported, split_keys
from corral.base.time import SECOND, Instant, to_seconds
from corral.base.world import World
from corral.cman.timing import Timing
from corral.fence.doubts import Doubts
from corral.fence.keeper import Keeper, KeeperSite, UnusableUnit, is_of_member
from corral.node.fencing.keys.aborts import AbortRecord
from corral.node.fencing.keys.paths import PathCommands

LOOK_NS: Final = SECOND
DOUBT_NS: Final = 60 * SECOND  # between two tests of all paths, which the unit may have to write to its own storage
CONFLICTS: Final = 4  # looks with a refused write, which show that a listed key has no effect
AT_ONCE_MAX: Final = 8  # looks in a row without a pause

Step = Callable[[Keeper], Awaitable[bool]]


@final
class UnitWatch:
    """Runs the keeper of a unit. If `step` is set, it is called instead of the regular look until it returns True, and
    is then stored in `done`. `looked()` is called after each look, and `error` is the failure of the last one.
    `split` is a sentence while the paths show different keys. `is_persistent` is None until the unit reports it."""

    def __init__(
        self,
        world: World,
        me: NodeIncarnation,
        tag: int,
        unit: Unit,
        site: KeeperSite,
        doubts: Doubts,
        timing: Timing,
        looked: Callable[[], None],
    ) -> None:
        self.name: Final = unit.name
        self._world = world
        self._timing = timing
        self._looked = looked
        self.record: Final = AbortRecord(lambda key: is_of_member(key, tag, site.standing().view))
        self._commands = PathCommands(world, unit, timing, self.record)
        self.keeper: Final = Keeper(me, tag, self._commands, site, timing.recover_ns, doubts)
        self.step: Step | None = None
        self.done: Step | None = None
        self.error: FenceError | OSError | None = None
        self.looking_since: Instant | None = None
        self.split = ""
        self.is_persistent: bool | None = None
        self._unit = unit
        self._examining: asyncio.Task[None] | None = None
        self._well_at = self._doubted_at = world.now()
        self._conflicts = 0
        self._woken = asyncio.Event()
        self._task = world.spawn(self._run(), f"keys: watch disk {unit.name}")

    async def close(self) -> None:
        self._task.cancel()
        if self._examining is not None:
            self._examining.cancel()
        await asyncio.wait((self._task,))
        await self._commands.close()

    def wake(self) -> None:
        self._woken.set()

    def note_conflict(self, conflict: bool) -> None:
        """Takes, once for each regular look, whether the unit refuses a write of this node."""
        self._conflicts = self._conflicts + 1 if conflict and self.keeper.ready else 0
        if conflict:
            self.keeper.doubt(refused=self._conflicts % CONFLICTS == CONFLICTS - 1)
            self.wake()

    def is_secured(self, view: ViewId, since: Instant = 0) -> bool:
        secured = self.keeper.secured
        return secured is not None and secured[0] == view and secured[1] >= since

    @property
    def is_unusable(self) -> bool:
        return isinstance(self.error, UnusableUnit | Unsupported)

    @property
    def is_idle(self) -> bool:
        return self.looking_since is None and not self.has_open_change

    @property
    def has_open_change(self) -> bool:
        """True while a registration is not confirmed, or an abort has not returned."""
        return self.keeper.registered_at is not None or bool(self.record.aborts.under_way)

    @property
    def is_silent(self) -> bool:
        """A look that has failed may wait for a member again, which takes `detect` and is not the unit's fault."""
        limit_ns = self._timing.detect_ns * (2 if isinstance(self.error, FenceError) else 1)
        return self.looking_since is not None and self._world.now() - self.looking_since > limit_ns

    @property
    def is_troubled(self) -> bool:
        """True if the unit has not been in order for longer than an ordinary change takes."""
        return self.is_unusable or self._world.now() - self._well_at > LOOK_NS + 2 * self._timing.detect_ns

    def trouble(self) -> str:
        """The reason why the unit is not secured, or why this node may not write to it."""
        if self.is_silent and (victims := self.record.aborts.under_way):
            return self.keeper.unanswered(self.keeper.me.node, victims[0])
        if failure := self._failure():  # On a stalled array, an abort or a reset can cost the host its paths.
            keeper, view = self.keeper, self.keeper.site.standing().view
            doubts = keeper.doubts.open(lambda key: view is not None and not is_of_member(key, keeper.tag, view))
            return f"{keeper.unconfirmed(doubts[0].victim)}, and {failure}" if doubts else failure
        if self.error is not None:
            return str(self.error)
        if not self.keeper.ready:
            return f"this node has no key on disk {self.name}, and gets one only as a member of a quorum"
        return f"the keys on disk {self.name} have not been compared with the members yet"

    def _failure(self) -> str:
        if self.is_silent:
            return f"disk {self.name} does not answer the commands for its keys: check the paths of this node to it"
        if isinstance(self.error, OSError):
            return f"the keys on disk {self.name} cannot be read or changed: {self.error.strerror or self.error}"
        return ""

    async def _run(self) -> None:
        while True:
            for _ in range(AT_ONCE_MAX):
                self._woken.clear()
                if not await self._look():
                    break
            with suppress(TimeoutError):
                async with asyncio.timeout(to_seconds(LOOK_NS)):
                    await self._woken.wait()

    async def _examine(self, paths: list[str]) -> None:
        """Compares the keys that these paths show, and asks whether the unit keeps them. This is a task of its own,
        because a path may hang."""
        for path in paths:
            with suppress(OSError):
                self.is_persistent = await self._unit.is_persistent(path)
                break
        with suppress(OSError):
            self.split = await split_keys(self._unit, paths)

    async def _look(self) -> bool:
        """Returns whether the next look should follow at once."""
        now = self.looking_since = self._world.now()
        keeper, step = self.keeper, self.step
        keeper.recover_ns = self._timing.recover_ns
        is_due = now - self._doubted_at > DOUBT_NS
        is_new = self.is_persistent is None and keeper.ready
        if (is_due or is_new) and (self._examining is None or self._examining.done()):
            self._examining = self._world.spawn(self._examine(keeper.tested_paths), "keys: examine the paths")
        if is_due:
            self._doubted_at = now
            keeper.doubt()
        try:
            if step is None:
                again = await keeper.look()
            elif step is self.done or await step(keeper):
                self.done, again = step, False
            else:
                again = True
        except (FenceError, OSError) as error:
            self.error, again = error, False
        else:
            self.error = None
            if keeper.ready and keeper.secured is not None:
                self._well_at = self._world.now()
        self.looking_since = None
        self._looked()
        return again
