"""The recipes for `corral.sync`: the same names and guarantees, with methods that block.

    with corral.sync.connect() as cluster:
        space = cluster.lockspace("orders")
        with recipes.blocking.Mutex(space, "invoices").hold(timeout=5) as held:
            held.token

A body in a plain thread cannot be cancelled from outside. If a lock is lost for good, LockLost is raised at the end of
the body, and `valid` shows the loss at once. For the same reason a mutex is not reentrant here, and it does not notice
when its own thread requests it again: that thread waits for itself.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import TracebackType
from typing import TYPE_CHECKING, Final, Generic, Protocol, Self, TypeVar, final

from corral.api.dlm import EX, PR
from corral.base.ids import NAME_MAX
from corral.base.time import Seconds
from corral.recipes import barrier, counter, election, queue, ratelimit, register, semaphore
from corral.recipes.election import Leader
from corral.recipes.waiting import named

if TYPE_CHECKING:
    from corral.api.dlm import Lockspace
    from corral.sync import Held, Space


def _asynchronous(space: "Space") -> "Lockspace":
    """The lockspace for asyncio on which these recipes are built."""
    if not hasattr(space, "asynchronous"):
        raise TypeError("space is what `cluster.lockspace(name)` of corral.sync returns; corral.recipes is for asyncio")
    return space.asynchronous


class Opened(Protocol):
    async def open(self, *, timeout: Seconds | None = None) -> None: ...
    async def close(self) -> None: ...


R = TypeVar("R", bound=Opened)


@final
class Mutex:
    def __init__(self, space: "Space", name: str) -> None:
        self.name: Final = named(_asynchronous(space), name, NAME_MAX)
        self._space = space

    def hold(self, *, timeout: Seconds | None = None) -> "Held":
        """Returns when the mutex is held: use the result in a `with`, or `unlock()` it. Raises TimedOut, LockLost."""
        return self._space.lock(self.name, EX, timeout=timeout)

    def try_hold(self, *, timeout: Seconds | None = None) -> "Held":
        """Raises WouldBlock when the mutex is held."""
        return self._space.lock(self.name, EX, wait=False, timeout=timeout)


@final
class ReadWriteLock:
    def __init__(self, space: "Space", name: str) -> None:
        self.name: Final = named(_asynchronous(space), name, NAME_MAX)
        self._space = space

    def read(self, *, timeout: Seconds | None = None, wait: bool = True) -> "Held":
        return self._space.lock(self.name, PR, timeout=timeout, wait=wait)

    def write(self, *, timeout: Seconds | None = None, wait: bool = True) -> "Held":
        return self._space.lock(self.name, EX, timeout=timeout, wait=wait)


@final
class Permit:
    def __init__(self, space: "Space", permit: semaphore.Permit) -> None:
        self.number: Final = permit.number
        self.token: Final = permit.token
        self._space = space
        self._permit = permit

    @property
    def valid(self) -> bool:
        return self._permit.valid

    def release(self) -> None:
        self._space._loop.release(self._permit.release())


@final
class Semaphore:
    def __init__(self, space: "Space", name: str, permits: int) -> None:
        self._space = space
        self._semaphore = semaphore.Semaphore(_asynchronous(space), name, permits)

    def acquire(self, *, timeout: Seconds | None = None) -> Permit:
        acquiring = self._semaphore.acquire(timeout=timeout)
        return Permit(self._space, self._space.call(acquiring, semaphore.Permit.release))

    def try_acquire(self, *, timeout: Seconds | None = None) -> Permit:
        """Raises WouldBlock."""
        acquiring = self._semaphore.try_acquire(timeout=timeout)
        return Permit(self._space, self._space.call(acquiring, semaphore.Permit.release))

    @contextmanager
    def hold(self, *, timeout: Seconds | None = None) -> Iterator[Permit]:
        permit = self.acquire(timeout=timeout)
        try:
            yield permit
        finally:
            if not permit._permit.released and not self._space._loop.forked:
                permit.release()


class _Member(Generic[R]):
    """A recipe that has to be opened and closed."""

    def __init__(self, space: "Space", recipe: R) -> None:
        self._space = space
        self._recipe = recipe

    def open(self, *, timeout: Seconds | None = None) -> None:
        self._space.call(self._recipe.open(timeout=timeout), lambda _: self._recipe.close())

    def close(self) -> None:
        self._space._loop.close_part(self._recipe.close())

    def __enter__(self) -> Self:
        self.open()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


@final
class Register(_Member[register.Register]):
    def __init__(self, space: "Space", name: str, initial: bytes | str = b"") -> None:
        super().__init__(space, register.Register(_asynchronous(space), name, initial))

    def read(self, *, timeout: Seconds | None = None) -> bytes:
        return self._space.call(self._recipe.read(timeout=timeout))

    def update(self, change: Callable[[bytes], bytes | str], *, timeout: Seconds | None = None) -> bytes:
        """Changes the value. `change` is called in another thread, and must not block."""
        return self._space.call(self._recipe.update(change, timeout=timeout))


@final
class Counter(_Member[counter.Counter]):
    def __init__(self, space: "Space", name: str, initial: int = 0) -> None:
        super().__init__(space, counter.Counter(_asynchronous(space), name, initial))

    def read(self, *, timeout: Seconds | None = None) -> int:
        return self._space.call(self._recipe.read(timeout=timeout))

    def add(self, number: int = 1, *, timeout: Seconds | None = None) -> int:
        return self._space.call(self._recipe.add(number, timeout=timeout))

    def set(self, number: int, *, timeout: Seconds | None = None) -> None:
        self._space.call(self._recipe.set(number, timeout=timeout))


@final
class Leadership:
    def __init__(self, space: "Space", leadership: election.Leadership) -> None:
        self.identity: Final = leadership.identity
        self.token: Final = leadership.token
        self._space = space
        self._leadership = leadership

    @property
    def valid(self) -> bool:
        return self._leadership.valid

    def resign(self) -> None:
        self._space._loop.release(self._leadership.resign())


@final
class Election:
    def __init__(self, space: "Space", name: str, identity: bytes | str = b"") -> None:
        self._space = space
        self._election = election.Election(_asynchronous(space), name, identity)

    @contextmanager
    def lead(self, *, timeout: Seconds | None = None) -> Iterator[Leadership]:
        """Raises LockLost at the end of the body if the leadership was lost in it."""
        leadership = self.stand(timeout=timeout)
        try:
            yield leadership
        finally:
            if not leadership._leadership.resigned and not self._space._loop.forked:
                leadership.resign()

    def stand(self, *, timeout: Seconds | None = None) -> Leadership:
        standing = self._election.stand(timeout=timeout)
        return Leadership(self._space, self._space.call(standing, election.Leadership.resign))

    def try_stand(self, *, timeout: Seconds | None = None) -> Leadership:
        """Raises WouldBlock when another candidate leads or waits."""
        standing = self._election.try_stand(timeout=timeout)
        return Leadership(self._space, self._space.call(standing, election.Leadership.resign))

    def leader(self, *, timeout: Seconds | None = None) -> Leader | None:
        return self._space.call(self._election.leader(timeout=timeout))


@final
class DoubleBarrier(_Member[barrier.DoubleBarrier]):
    def __init__(self, space: "Space", name: str, parties: int) -> None:
        super().__init__(space, barrier.DoubleBarrier(_asynchronous(space), name, parties))

    def enter(self, *, timeout: Seconds | None = None) -> None:
        self._space.call(self._recipe.enter(timeout=timeout))

    def leave(self, *, timeout: Seconds | None = None) -> None:
        self._space.call(self._recipe.leave(timeout=timeout))


@final
class RateLimit(_Member[ratelimit.RateLimit]):
    def __init__(self, space: "Space", name: str, uses: int, per: Seconds, *, burst: int | None = None) -> None:
        super().__init__(space, ratelimit.RateLimit(_asynchronous(space), name, uses, per, burst=burst))

    def acquire(self, *, timeout: Seconds | None = None) -> None:
        self._space.call(self._recipe.acquire(timeout=timeout))

    def try_acquire(self, *, timeout: Seconds | None = None) -> None:
        """Raises WouldBlock."""
        self._space.call(self._recipe.try_acquire(timeout=timeout))


@final
class Element:
    """An element that was taken. In a `with`, the end of the body calls `done`; an exception gives the element back.
    After `done` or `give_back` in the body, its end changes nothing."""

    def __init__(self, space: "Space", element: queue.Element) -> None:
        self.number: Final = element.number
        self.data: Final = element.data
        self.token: Final = element.token
        self._space = space
        self._element = element

    @property
    def valid(self) -> bool:
        return self._element.valid

    def done(self, *, timeout: Seconds | None = None) -> None:
        self._space._loop.complete(self._element.done(timeout=timeout))

    def give_back(self) -> None:
        self._space._loop.release(self._element.give_back())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        loop = self._space._loop
        if not loop.forked:
            (loop.complete if error is None else loop.release)(self._element.__aexit__(kind, error, trace))


@final
class Queue(_Member[queue.Queue]):
    def __init__(self, space: "Space", name: str) -> None:
        super().__init__(space, queue.Queue(_asynchronous(space), name))

    def put(self, data: bytes | str, *, timeout: Seconds | None = None) -> int:
        return self._space.call(self._recipe.put(data, timeout=timeout))

    def take(self, *, timeout: Seconds | None = None) -> Element:
        return Element(self._space, self._space.call(self._recipe.take(timeout=timeout), queue.Element.give_back))

    def try_take(self, *, timeout: Seconds | None = None) -> Element | None:
        element = self._space.call(self._recipe.try_take(timeout=timeout), _give_back)
        return None if element is None else Element(self._space, element)

    def length(self, *, timeout: Seconds | None = None) -> int:
        return self._space.call(self._recipe.length(timeout=timeout))


async def _give_back(element: queue.Element | None) -> None:
    if element is not None:
        await element.give_back()
