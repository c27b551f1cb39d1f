"""The contract of process groups: virtually synchronous, totally ordered multicast.

A *group* is a named set of processes. Each member receives one stream of items: messages, and a `GroupChange` whenever
the membership changes. Members that stay together receive the same items in the same order.

Semantics: extended virtual synchrony (Moser, Amir, Melliar-Smith, Agarwal 1994), as corosync's CPG offers it, with SAFE
delivery. docs/python/messages.md explains them for users.
"""

from collections.abc import AsyncIterator
from typing import Final, NamedTuple, Protocol

import msgspec

from corral.base import limits

NAME_MAX: Final = limits.NAME_MAX  # bytes in the name of a group
MESSAGE_MAX: Final = 1 << 20  # bytes in one message

# Why a member is in `GroupChange.left` or `joined`.
JOIN: Final = "join"
LEAVE: Final = "leave"
PROCESS_DOWN: Final = "process down"
NODE_DOWN: Final = "node down"
NODE_UP: Final = "node up"  # members that a partition had separated meet again
TOO_SLOW: Final = "too slow"
REASONS: Final = (JOIN, LEAVE, PROCESS_DOWN, NODE_DOWN, NODE_UP, TOO_SLOW)


class GroupMember(NamedTuple):
    """One process in one group. `joined` is the position of its join in the total order, so it compares seniority."""

    joined: int
    node: int
    incarnation: int
    number: int  # given by the node's corrald, not used again within the incarnation
    pid: int


class Departure(NamedTuple):
    member: GroupMember
    reason: str


class GroupChange(NamedTuple):
    """The membership from this position of the stream on. `members` is sorted by seniority, oldest first.

    `transitional`: some nodes are lost. The remaining members agreed on the messages up to the next, regular change; a
    lost node may or may not have delivered them. `quorate`: the remaining nodes are a quorum.
    """

    position: int
    members: tuple[GroupMember, ...]
    joined: tuple[GroupMember, ...]  # the members that this change adds
    left: tuple[Departure, ...]  # those that it removes, each with the reason
    quorate: bool
    transitional: bool


class GroupMessage(msgspec.Struct, frozen=True, gc=False):
    """A message that a member receives. `position` grows with each message, and is the same at members that stay
    together. After a transitional change, lost members may have the message at another position. `private`: sent to
    this member alone."""

    data: bytes
    sender: GroupMember
    position: int
    safe: bool
    quorate: bool
    private: bool


class Sent(NamedTuple):
    """The answer to a send. `certain`: every member of the membership at `position` has the message or fails. False:
    nodes were lost in the meantime, which may or may not have delivered it."""

    position: int
    certain: bool


class Group(Protocol):
    """A program as a member of a group. Iterating over it yields messages and changes of the membership, in the order
    in which every member gets them; it ends after `leave`, and raises NotMember when the membership ended otherwise.
    `corral.testing.group` checks an implementation."""

    @property
    def me(self) -> GroupMember:
        """The local member, as the others see it."""

    @property
    def members(self) -> tuple[GroupMember, ...]:
        """The present members, oldest first. The iteration may be behind."""

    async def send(
        self,
        data: bytes | str,
        *,
        safe: bool = False,
        quorum: bool = False,
        to: GroupMember | None = None,
        wait: bool = True,
    ) -> Sent:
        """Sends a message to every member, the sender included, or only to the member `to`. Returns when it is
        delivered here. `safe`: no member gets it before every node has it. `quorum`: only while the nodes are a quorum,
        otherwise raises NoQuorum. `wait` False: raises Busy when too many messages are on their way. Raises
        OutcomeUnknown when the message may or may not have been delivered; after every other error it was not sent."""

    async def post(
        self,
        data: bytes | str,
        *,
        safe: bool = False,
        quorum: bool = False,
        to: GroupMember | None = None,
        wait: bool = True,
    ) -> None:
        """Sends a message as `send` does, but returns when the message is on its way."""

    async def leave(self) -> None:
        """Returns when everything that this member sent is delivered and the group continues without it."""

    def __aiter__(self) -> AsyncIterator[GroupMessage | GroupChange]: ...

    async def __anext__(self) -> GroupMessage | GroupChange: ...
