"""One process's access to a lockspace of Linux's DLM."""

from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

VALUE_SIZE: Final = 32

Nodes = frozenset[tuple[int, int]]
"""The kernel's nodes of a lockspace. Each has its id, and a number that changes when it leaves and joins again."""


class Owner(NamedTuple):
    """The kernel knows the locks of a process by the id of its node in the kernel, and by the id of a thread."""

    node: int
    pid: int


class Result(NamedTuple):
    """The end of a call. `flags` are those of a completion. `value` is empty if the kernel has returned none."""

    handle: int
    status: int
    flags: int = 0
    value: bytes = b""


class Wanted(NamedTuple):
    """The lock blocks a request for `mode`."""

    handle: int
    mode: int


class Device(Protocol):
    """The calls return at once, and reach the kernel in order. The caller numbers its locks."""

    received: Callable[[Nodes, list[Result | Wanted]], None]
    """It gets the events in order, with the nodes as they were after the last of these events."""
    failed: Callable[[str], None]
    """It gets the reason why no further call is possible."""
    waits_for: str
    """This is the cause for which the calls stand still, or empty."""

    @property
    def owner(self) -> Owner: ...

    def lock(self, handle: int, name: bytes, mode: int, flags: int, value: bytes) -> None:
        """Requests a lock, or converts it with CONVERT. One Result follows."""

    def unlock(self, handle: int) -> None:
        """Ends a lock that has no call under way. One Result follows. It must not be able to write the value."""

    def cancel(self, handle: int) -> None:
        """Makes a waiting call end with ECANCEL. It does nothing if that call has ended."""

    def purge(self, owner: Owner) -> None:
        """Ends the orphans of another process, without a Result."""

    def abandon(self) -> None:
        """Ends as a killed process does: persistent locks become orphans, and the others end."""

    async def close(self) -> None:
        """Ends all locks of this process."""
