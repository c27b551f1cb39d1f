"""Waits until a killed participant is gone, and takes steps against one that does not end.

A killed process with a thread that is stuck in the kernel may still write, so it does not count as gone. corrald first
tries to cut the process off by its key. If it uses a filesystem that this node mounts too, the thread may wait for the
mount, which waits for a lock of that very process. So the mounts are evicted next. After `recover` the node gives up:
it ends as a failed node, and the other nodes fence it with a proof that covers that process too.

A mount that was removed for its disk has already had `disk_timeout`, so it gets only STUCK_NS in place of `recover`.

  DISK-9  With every kind of fence, the others go on within `disk_timeout` plus 20 s and the time of the agent after a
          node has lost its disk, if `detect` is at most 10 s.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final, Protocol, final

from corral.base.time import SECOND, Nanoseconds
from corral.base.world import World
from corral.cman.recovery_events import LocalGone, RecoveryEvent
from corral.cman.timing import Timing
from corral.ipc.condition import Removal
from corral.ipc.control import ParticipantKind
from corral.ipc.log import KillDelayed, LogEvent, ProcessCutOff
from corral.node.supervision.participants import Local

STUCK_NS: Final = 5 * SECOND


class Owner(Protocol):
    """The supervisor. It is `stopped` when the node ends, and orders no departures then."""

    stopped: bool
    needs_key: Callable[[], bool]

    def living(self) -> Sequence[Local]: ...

    def evict(self, local: Local, reason: str) -> None: ...


async def _cannot_cut_off(_local: Local) -> bool:
    return False


@final
class KilledProcesses:
    """Waits for the end of killed participants. It calls `hung(sentence)` to end this node if one never ends."""

    def __init__(
        self,
        world: World,
        timing: Timing,
        owner: Owner,
        recovery: Callable[[RecoveryEvent], None],
        log: Callable[[LogEvent], None],
        hung: Callable[[str], None],
    ) -> None:
        self._world: Final = world
        self._timing: Final = timing
        self._owner: Final = owner
        self._recovery: Final = recovery
        self._log: Final = log
        self._hung: Final = hung
        self.has_given_up = False
        self.cut_off: Callable[[Local], Awaitable[bool]] = _cannot_cut_off
        """Tries to cut a process off, and returns whether no write of it can land any more."""

    async def wait_gone(self, local: Local) -> None:
        local.killed_at = self._world.now()
        look = self._world.call_at(local.killed_at + self._limit(local) // 2, lambda: self._still_there(local))
        pressing = self._world.spawn(self._press(local), f"go on without participant {local.member}")
        try:
            await self._world.process.wait_gone(local.process)
        finally:
            look.cancel()
            pressing.cancel()

    def _limit(self, local: Local) -> Nanoseconds:
        return min(self._timing.recover_ns, STUCK_NS) if local.removal is Removal.DISK else self._timing.recover_ns

    async def _press(self, local: Local) -> None:
        """Takes the steps against the process, from the mildest to the end of this node."""
        cutting = self._world.spawn(self._cut_off(local), f"cut participant {local.member} off")
        try:
            await self._wait_due(local, self._limit(local) // 4)
            self._end_mounts(local)
            # With keys, the fence of the whole node would remove the same key, and be no faster.
            await self._wait_due(local, 0, self._timing.recover_ns if self._owner.needs_key() else 0)
            self._give_up(local)
        finally:
            cutting.cancel()

    async def _wait_due(self, local: Local, early_ns: Nanoseconds, least_ns: Nanoseconds = 0) -> None:
        """Returns `early_ns` before the limit of a killed process ends. That limit is at least `least_ns`."""
        while self._world.now() < (
            due := max(local.killed_at + max(self._limit(local), least_ns), local.spared_until) - early_ns
        ):
            await self._world.sleep_until(due)

    async def _cut_off(self, local: Local) -> None:
        """Decides DISK-7. The supervisor lists the process until it is gone, so it still counts as a writer."""
        while True:
            await self._wait_due(local, self._limit(local) * 3 // 4)
            if not local.has_files or not local.groups or self._owner.stopped:
                return
            if await self.cut_off(local):
                break
            await self._world.sleep_until(self._world.now() + self._limit(local) // 8)
        if not self._owner.stopped:
            local.is_cut_off = True
            local.groups.clear()
            self._log(ProcessCutOff(local.member, local.process.pid, local.purpose))
            self._recovery(LocalGone(local.member))

    def _still_there(self, local: Local) -> None:
        if not local.is_cut_off:
            self._log(KillDelayed(local.member, local.process.pid, local.purpose))

    def _end_mounts(self, local: Local) -> None:
        if not local.has_files or local.kind is ParticipantKind.MOUNT:
            return  # it waits for no other mount
        for other in self._owner.living():
            if other.kind is ParticipantKind.MOUNT and other.groups & local.groups:
                self._owner.evict(other, f"process {local.process.pid} was killed, and may wait for this mount to end")

    def _give_up(self, local: Local) -> None:
        if local.groups and not self._owner.stopped:
            self.has_given_up = True
            self._hung(
                f"process {local.process.pid} of participant {local.member} ({local.purpose}) was killed "
                f"{(self._world.now() - local.killed_at) / 1e9:.3g} s ago and is not gone, so it may still "
                "write: this node ends, and the others fence it; restart the machine if they cannot"
            )
