"""The contract of services: programs that take part in the recovery of the cluster, above its locks and filesystems.

Each change of the members begins a *round*. Every member gets `stop`, then `start`, and `finish` when all starts have
returned. docs/python/services.md explains them for users.
"""

from collections.abc import AsyncIterator
from typing import Final, Protocol

import msgspec

from corral.base.ids import MemberId
from corral.base.time import Seconds
from corral.base.view import Slotted

SERVICE_PREFIX: Final = "service/"  # This begins the name of the service group. It has no colon, and so no stack.
SLOTS_MAX: Final = 4096


class RoundMessage(msgspec.Struct, frozen=True, gc=False):
    data: bytes
    sender: MemberId


class ServiceRound(Protocol):
    """One round, from its `start` to the next `stop`, with the messages of its members.

    All members get the same `id`, `members`, `failed`, `joined` and `left`, which have the meaning of `view.Round`. A
    member receives only messages of its own round, once and in the order of their sender. The end of the round drops
    those that it has not taken. From then on the iteration ends, and the coroutines raise RoundEnded."""

    @property
    def id(self) -> int: ...
    @property
    def members(self) -> tuple[Slotted, ...]: ...
    @property
    def failed(self) -> tuple[Slotted, ...]: ...
    @property
    def joined(self) -> tuple[MemberId, ...]: ...
    @property
    def left(self) -> tuple[MemberId, ...]: ...
    @property
    def me(self) -> MemberId: ...
    @property
    def slot(self) -> int:
        """The slot of this member. It stays the same in all rounds, and is free again when its failure is recovered."""

    async def send(self, data: bytes | str, *, to: MemberId | None = None) -> None:
        """Queues a message for one member, or for all others. It waits for the window of a port."""

    async def receive(self) -> RoundMessage: ...

    async def barrier(
        self, name: str, data: bytes | str = b"", *, timeout: Seconds | None = None
    ) -> dict[MemberId, bytes]:
        """Returns the data of all members when each has reached the barrier. Their earlier messages have arrived by
        then. A name can be used again. After TimedOut, the next call continues the same wait."""

    def __aiter__(self) -> AsyncIterator[RoundMessage]: ...


class Handler(Protocol):
    """The code of a service. Its methods are called from the event loop, one at a time.

    If one hangs or raises, only the rounds of this service wait, and `corral health` names it. After an exception, the
    service gets a new round after a pause."""

    def stop(self) -> None:
        """Blocks new work at once. corral can call this in any state, also twice."""

    async def start(self, round: ServiceRound) -> None:
        """Recovers the service. All members have stopped. The failed ones are no longer `valid`, failed nodes are
        fenced, and the named lockspaces and filesystems have recovered. A newer round cancels this coroutine."""

    def finish(self, round: ServiceRound) -> None:
        """Resumes the work. corral calls this when all members have returned from `start`."""


class Service(Protocol):
    """A program as a member of a service. `corral.testing.service` checks an implementation."""

    @property
    def me(self) -> MemberId: ...

    @property
    def round(self) -> ServiceRound | None:
        """The finished round, or None while the service is stopped."""

    @property
    def valid(self) -> bool:
        """True while no other member can have begun to recover this one."""

    async def running(self) -> ServiceRound:
        """Waits until a round has finished and this member is `valid`. Raises NotMember when the membership ends."""

    async def ended(self) -> str:
        """Waits until the membership is over, and returns the reason."""

    async def leave(self) -> None:
        """Stops the handler, and leaves without a failure. Every other end of a member counts as its failure."""
