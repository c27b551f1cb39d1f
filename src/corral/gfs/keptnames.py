"""Names of directories that the kernel keeps for a moment, so that it does not ask for each part of each path.

A reply to LOOKUP may give the name of a much used directory a short validity: a lease. Other nodes do not wait for
leases, and may remove or move the name at once. This is safe because the kernel checks the permissions of a directory
before it uses a name in it, and the directory's attributes are invalidated before its glock is given up. So a GETATTR
comes first. If a kept name has changed, this GETATTR waits until the lease has ended, and no other reply lets the
kernel cache these attributes.

A validity counts from when the thread that asked runs again. The next request of this thread shows that it has run.
If there is none, INVAL_ENTRY removes the name. That notification cannot replace the lease: it waits for the kernel's
lock of the directory, and the holder of this lock may wait for the GETATTR.

Invariant:
  GFS-20  The kernel uses no kept name in a system call that begins after another node has changed this name. The limit
          is that of FUSE-6: a thread that has its reply must get a processor within LATE.
"""

from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final, TypeAlias, final

from corral.base.time import MILLISECOND, SECOND, Instant
from corral.base.world import World
from corral.gfs.directory import Directory
from corral.gfs.format import BlockDamaged, name_hash
from corral.gfs.meta import Read

VALID: Final = 20 * MILLISECOND
# The kernel counts in ticks of up to 10 ms. It rounds up by two of them, and its count may be six behind.
LASTING: Final = VALID + 80 * MILLISECOND
LATE: Final = 10 * SECOND
PAUSE: Final = 5 * SECOND  # without new leases in a directory, after programs had to wait for one
SWEEP: Final = 200 * MILLISECOND  # between two searches for leases that have ended
NAMES_MAX: Final = 32  # with a lease in one directory: each is compared when the directory comes back from another node
LEASES_MAX: Final = 1024  # and as many threads that have not run again

# Stands for a name that this node has removed. The kernel drops the name itself before it unlocks the directory, so an
# INVAL_ENTRY only has to wait for that lock. No entry has this name.
REMOVED: Final = b"/"

Name: TypeAlias = tuple[bytes, int]  # and the formal number of the directory that it names


@final
class Lease:
    """Of one directory. The kernel has one name for a directory, and the validity moves with it to a new name."""

    __slots__ = ("ending", "threads", "until")

    def __init__(self) -> None:
        self.until: Instant = 0  # for the threads that have run again
        self.threads = 0  # that have got it, and may not have run again
        self.ending = False  # a request waits for its end, so it is not renewed

    def has_ended(self, now: Instant) -> bool:
        return not self.threads and now >= self.until


@final
class Parent:
    """The names in one directory that the kernel may keep."""

    __slots__ = ("names", "notified", "paused_until")

    def __init__(self) -> None:
        self.names: dict[Name, Lease] = {}
        self.notified: set[Name] = set()  # INVAL_ENTRY is under way
        self.paused_until: Instant = 0


@final
class KeptNames:
    """`invalidate(directory, name)` sends INVAL_ENTRY. Each `directory` that a method receives is held."""

    def __init__(self, world: World, invalidate: Callable[[int, bytes], Coroutine[Any, Any, None]]) -> None:
        self._world: Final = world
        self._invalidate: Final = invalidate
        self._leases: Final[dict[int, Lease]] = {}  # by formal number
        self._parents: Final[dict[int, Parent]] = {}  # by block
        self._threads: Final[dict[int, tuple[Lease, Instant]]] = {}  # with the time of the reply; the oldest first
        self._sweep_at: Instant = 0

    # --- leases ------------------------------------------------------------------------------------------------------

    def grant(self, directory: Directory, name: bytes, formal: int, thread: int) -> int:
        """Returns the validity of a subdirectory's name in the reply that `thread` receives now; it may be 0."""
        now = self._world.now()
        if now >= self._sweep_at:
            self._sweep(now)
        parent, lease = self._parents.get(directory.number), self._leases.get(formal)
        if parent is not None and (
            now < parent.paused_until or (len(parent.names) >= NAMES_MAX and (name, formal) not in parent.names)
        ):
            return 0
        if len(self._threads) >= LEASES_MAX or (lease.ending if lease is not None else len(self._leases) >= LEASES_MAX):
            return 0
        if lease is None:
            lease = self._leases[formal] = Lease()
        self.thread_ran(thread)
        self._threads[thread] = lease, now
        lease.threads += 1
        lease.until = now + LASTING
        self._enter(directory, (name, formal), lease)
        return VALID

    def thread_ran(self, thread: int) -> None:
        """A request of this thread has arrived, so the kernel has applied the replies to its earlier ones."""
        granted = self._threads.pop(thread, None)
        if granted is not None:
            lease = granted[0]
            lease.threads -= 1
            lease.until = self._world.now() + LASTING

    def _sweep(self, now: Instant) -> None:
        self._sweep_at = now + SWEEP
        for thread, (lease, granted_at) in list(self._threads.items()):
            if now < granted_at + LATE + LASTING:
                break
            del self._threads[thread]
            lease.threads -= 1
        for formal, lease in list(self._leases.items()):
            if lease.has_ended(now):
                del self._leases[formal]
        for number, parent in list(self._parents.items()):
            parent.names = {name: lease for name, lease in parent.names.items() if not lease.has_ended(now)}
            if not parent.names and now >= parent.paused_until:
                del self._parents[number]

    # --- names -------------------------------------------------------------------------------------------------------

    def found(self, directory: Directory, name: bytes, formal: int) -> None:
        """The kernel is about to know a file by this name, after a lookup or a rename."""
        lease = self._leases.get(formal)
        if lease is not None:
            self._enter(directory, (name, formal), lease)

    def _enter(self, directory: Directory, name: Name, lease: Lease) -> None:
        parent = self._parents.get(directory.number)
        if parent is None:
            parent = self._parents[directory.number] = Parent()
        if not parent.names:
            directory.names_compared = True
        parent.names[name] = lease
        parent.notified.discard(name)  # that notification may have come too early for this reply

    def removed(self, directory: Directory, name: bytes, formal: int) -> None:
        """A request of the kernel has taken this name from a file."""
        parent = self._parents.get(directory.number)
        if parent is not None and (name, formal) in parent.names:
            parent.names[REMOVED, formal] = parent.names.pop((name, formal))
            parent.notified.discard((REMOVED, formal))

    def names_another(self, directory: Directory, name: bytes, formal: int) -> bool:
        """Whether the kernel may take this name for another file than it is."""
        if directory.names_compared or directory.number not in self._parents:
            return False
        return any(kept == name and other != formal for kept, other in self._parents[directory.number].names)

    # --- after a directory has come back from another node -----------------------------------------------------------

    def in_doubt(self, directory: Directory) -> bool:
        """Whether the kernel may keep a name that the directory does not have. Then it may not use the directory."""
        if directory.names_compared:
            return False
        parent = self._parents.get(directory.number)
        return parent is not None and bool(parent.names)

    async def compare(self, directory: Directory, read: Read) -> None:
        """Ends the doubt if the kept names are right. Otherwise it ends their leases, and the caller calls it again."""
        parent = self._parents[directory.number]
        wrong = [name for name in list(parent.names) if not await _has(directory, name, read)]
        now = self._world.now()
        if now >= self._sweep_at:
            self._sweep(now)
        for name in wrong:
            lease = parent.names.get(name)
            if lease is not None and lease.has_ended(now):
                del parent.names[name]
            elif lease is not None:
                self._end(directory.number, parent, name, lease, now)
        if not wrong or not any(name in parent.names for name in wrong):
            directory.names_compared = True

    def _end(self, number: int, parent: Parent, name: Name, lease: Lease, now: Instant) -> None:
        """INVAL_ENTRY also unmounts what is mounted on a name, so it is not sent while time may end the lease."""
        lease.ending = True
        if name[0] != REMOVED:
            parent.paused_until = now + PAUSE
        if name not in parent.notified and (name[0] == REMOVED or now >= lease.until):
            parent.notified.add(name)
            self._world.spawn(self._notify(number, parent, name), "gfs: invalidate a kept name")

    async def _notify(self, number: int, parent: Parent, name: Name) -> None:
        with suppress(OSError):  # the lease still ends with time
            await self._invalidate(number, name[0])
            if name in parent.notified:
                parent.notified.remove(name)
                parent.names.pop(name, None)


async def _has(directory: Directory, name: Name, read: Read) -> bool:
    hashed = name_hash(name[0])
    try:
        await directory.prepare(hashed, read)
    except BlockDamaged:
        return False  # a lookup of this name will raise the error
    found = directory.find(name[0], hashed)
    return found is not None and found.formal == name[1]
