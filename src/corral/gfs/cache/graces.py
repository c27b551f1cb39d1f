"""The locks and files that this mount keeps for mounts that restart. participant/filesystem/gracekeeper.py fills the
table.

GFS-55  While a mount keeps a grace, it grants no lock that conflicts with one in it, and frees no file that another
        node may have seen.
"""

from collections.abc import Callable, Iterable
from typing import Any, Final, final

from corral.api.gfs import LockRange
from corral.base.ids import MemberId
from corral.base.time import FOREVER, Instant, Nanoseconds
from corral.base.world import World
from corral.gfs.cache.restartstate import KeptRange
from corral.gfs.locking.ranges import Ranges


@final
class Grace:
    """The locks of one mount. Its time `length_ns` begins when `owner` has left the filesystem's group."""

    def __init__(self, id: int, owner: MemberId, length_ns: Nanoseconds, ranges: Iterable[KeptRange]) -> None:
        self.id: Final = id
        self.owner: Final = owner
        self.length_ns: Final = length_ns
        self.ends: Instant = FOREVER
        self.ranges: Final = list(dict.fromkeys(ranges))
        self.by_file: Final[dict[tuple[int, bool], Ranges]] = {}  # The type of a lock stands for its owner.
        for each in self.ranges:
            if each.start <= each.end:
                of_file = self.by_file.setdefault((each.file, each.is_flock), Ranges())
                of_file.put(each.type, each.start, each.end, each.type)


@final
class Graces:
    """`changed()` is called when a lock or a file may have become free."""

    def __init__(self, world: World) -> None:
        self.kept: Final[dict[int, Grace]] = {}
        self.changed: Callable[[], None] = lambda: None
        self.own = 0  # This mount takes the locks of this grace again, so they do not block it.
        self.awaits_kernel = False  # This mount succeeds another process, and does not know the files in use yet.
        self._world: Final = world
        self._waiting: list[Any] = []

    @property
    def keeps_files(self) -> bool:
        return self.awaits_kernel or bool(self.kept)

    def blocker(self, file: int, lock: LockRange, *, flock: bool) -> LockRange | None:
        """Returns a kept lock that conflicts with `lock`."""
        for grace in self.kept.values():
            ranges = grace.by_file.get((file, flock)) if grace.id != self.own else None
            found = None if ranges is None else ranges.blocker(-1, lock.start, lock.end, lock.type)
            if found is not None:
                return LockRange(*found[1])
        return None

    async def next_change(self) -> None:
        future = self._world.future()
        self._waiting.append(future)
        try:
            await future
        finally:
            self._waiting.remove(future)

    def add(self, grace: Grace) -> None:
        self.kept[grace.id] = grace

    def remove(self, id: int) -> None:
        if self.kept.pop(id, None) is not None:
            self._report()

    def kernel_known(self) -> None:
        self.awaits_kernel = False
        self._report()

    def _report(self) -> None:
        for future in self._waiting:
            if not future.done():
                future.set_result(None)
        self.changed()
