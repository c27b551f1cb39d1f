"""The node as the keeper of one unit sees it: its place in the cluster, its writers and the other members."""

from collections.abc import Callable, Mapping, Sequence
from typing import Final, Protocol, final

from corral.base.errors import ClusterError, FenceError
from corral.base.ids import NodeId
from corral.base.time import Instant
from corral.base.view import View
from corral.fence.keeper import Aborts, KeyChange, Standing
from corral.node.supervision.participants import Local
from corral.node.supervision.writers import Writers


class SiteOwner(Protocol):
    """The part of a site that all units share."""

    def now(self) -> Instant: ...

    def standing(self) -> Standing: ...

    def users_of(self, unit: str) -> Sequence[Local]:
        """The participants that may write to the unit, also those that were killed and are not gone."""

    async def consult(self, view: View, unit: str) -> frozenset[NodeId]: ...

    async def aborts(self, view: View, unit: str) -> Mapping[NodeId, Aborts]: ...

    def report(self, unit: str, change: KeyChange, key: int) -> None: ...


@final
class UnitSite:
    """Implements `fence.keeper.KeeperSite`. `left_behind()`: the pids of earlier incarnations that are not gone."""

    def __init__(self, owner: SiteOwner, unit: str, writers: Writers, left_behind: Callable[[], Sequence[int]]) -> None:
        self._owner = owner
        self._unit: Final = unit
        self._writers = writers
        self._left_behind = left_behind

    def now(self) -> Instant:
        return self._owner.now()

    def standing(self) -> Standing:
        return self._owner.standing()

    def has_writers(self) -> bool:
        return any(not local.dying for local in self._owner.users_of(self._unit))

    async def hold(self) -> None:
        users = self._owner.users_of(self._unit)
        cause = f"this node cannot register its key on disk {self._unit}"
        if stuck := [*self._left_behind(), *(local.process.pid for local in users if local.dying)]:
            raise FenceError(
                f"{cause} before killed process {stuck[0]} has ended, because it may still write: restore the paths to "
                "its disk, or restart the machine"
            )
        for local in users:
            try:
                await self._writers.hold(local, self._unit)
            except ClusterError as error:
                raise FenceError(f"{cause} while a write may be under way: {error}") from None

    def release(self) -> None:
        for local in self._owner.users_of(self._unit):
            self._writers.release(local, self._unit)

    async def consult(self, view: View) -> frozenset[NodeId]:
        return await self._owner.consult(view, self._unit)

    async def aborts(self, view: View) -> Mapping[NodeId, Aborts]:
        return await self._owner.aborts(view, self._unit)

    def report(self, change: KeyChange, key: int) -> None:
        self._owner.report(self._unit, change, key)
