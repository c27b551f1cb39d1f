"""The messages between fence engines (docs/internals/format/cluster.md). Tags are append-only, fields only appended.

A VictimDone is a fact that stays true, so it is sent again at the start of every round, and accepted at any time. All
other messages belong to one round.
"""

from typing import Annotated

import msgspec

from corral.base.ids import NodeId, NodeIncarnation
from corral.base.time import Nanoseconds
from corral.wire.codec import Codec

TEXT_MAX = 1024  # characters of an agent's output or an operator's text that a message carries
HISTORY_REPLY_MAX = 64

Text = Annotated[str, msgspec.Meta(max_length=TEXT_MAX)]
Count = Annotated[int, msgspec.Meta(ge=0, le=(1 << 53))]


class VictimDone(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """A report that `victim` can do no harm any more; `by` is the node that learned it first."""

    round: Count
    victim: NodeIncarnation
    how: Annotated[int, msgspec.Meta(ge=1, le=5)]
    proof: Annotated[int, msgspec.Meta(ge=0, le=5)]
    method: Text
    agent: Text
    by: NodeId
    duration_ns: Nanoseconds
    text: Text
    wall_seconds: Count


class TurnFailed(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """Each of the sender's methods has failed once, or it has stopped for a new view. Turn `turn` is over, and the next
    member in the order continues."""

    round: Count
    victim: NodeIncarnation
    turn: Count
    text: Text
    operator: bool | None = (
        None  # the last method waits for a person; None: the sender is of a version without FENCE_CHECKS
    )


def waits_for_operator(message: TurnFailed) -> bool:
    """Returns whether the turn has ended with a method that waits for a person. Versions without FENCE_CHECKS mark this
    only by the fixed beginning of their text."""
    return message.text.startswith("waiting for ") if message.operator is None else message.operator


class Attempting(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """An agent of the sender begins to work on the victim, which must not join before a VictimDone or TurnFailed."""

    round: Count
    victim: NodeIncarnation
    turn: Count
    method: Text


class FencePlease(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """The sender has received a request to fence this node: end the victim's delay, or make the node a victim."""

    round: Count
    victim: NodeIncarnation
    reason: Text


class HistoryQuery(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5):
    """A node that has joined asks for the facts from before."""

    round: Count


class HistoryReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=6):
    """Oldest first."""

    round: Count
    facts: Annotated[list[VictimDone], msgspec.Meta(max_length=HISTORY_REPLY_MAX)]


Message = VictimDone | TurnFailed | Attempting | FencePlease | HistoryQuery | HistoryReply

CODEC: Codec[Message] = Codec((VictimDone, TurnFailed, Attempting, FencePlease, HistoryQuery, HistoryReply))
