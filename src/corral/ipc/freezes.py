"""A freeze of a filesystem, as its mounts, corrald and the commands describe it (docs/internals/format/mounts.md).

Times are seconds since 1970 by the clock of the node that has requested the freeze.
"""

import time
from enum import StrEnum
from typing import Annotated, Final

import msgspec

from corral.base.ids import NodeId

LIMIT_MAX: Final = 3600  # seconds
NAME_MAX: Final = 64

Name = Annotated[str, msgspec.Meta(max_length=NAME_MAX)]
Seconds = Annotated[float, msgspec.Meta(gt=0, le=LIMIT_MAX)]
Time = Annotated[int, msgspec.Meta(ge=0, le=1 << 36)]


class FreezeState(StrEnum):
    FREEZING = "freezing"  # changes wait, and some mounts may still write
    FROZEN = "frozen"
    THAWED = "thawed"  # it was thawed on request, and has held until then
    EXPIRED = "expired"  # it has reached its time limit
    FAILED = "failed"  # `Freeze.reason` has the cause


class Freeze(msgspec.Struct, frozen=True, kw_only=True):
    """One freeze. `node` is 0 for a mount without a cluster. `ends` is its time limit, or the time when it ended."""

    id: Name
    state: FreezeState
    node: NodeId
    user: Name
    program: Name
    begun: Time
    ends: Time
    reason: str = ""

    @property
    def is_on(self) -> bool:
        return self.state in (FreezeState.FREEZING, FreezeState.FROZEN)

    def origin(self) -> str:
        node = f" on node {self.node}" if self.node else ""
        return f"freeze {self.id}, begun at {_clock(self.begun)} by {self.user} ({self.program}){node}"

    def __str__(self) -> str:
        ends = _clock(self.ends)
        match self.state:
            case FreezeState.FREEZING | FreezeState.FROZEN:
                return f"{self.state} until {ends} at the latest ({self.origin()})"
            case FreezeState.THAWED:
                return f"{self.origin()}, was thawed at {ends}"
            case FreezeState.EXPIRED:
                return f"{self.origin()}, has thawed by itself at its time limit, {ends}"
        return f"{self.origin()}, has failed: {self.reason}"


class FreezeRequest(msgspec.Struct, frozen=True, tag="freeze"):
    """The request for a freeze. Its times count from the request."""

    user: Name
    program: Name
    limit: Seconds  # The filesystem thaws by itself after this time.
    wait: Seconds  # The freeze must be complete within this time.
    tied: bool = False  # If this is set, the freeze ends when the descriptor of this request is closed.


class ThawRequest(msgspec.Struct, frozen=True, tag="thaw"):
    """The request to end the freeze `id`, or any freeze if `id` is empty."""

    wait: Seconds
    id: Name = ""


class FreezeReply(msgspec.Struct, frozen=True):
    """The reply to a freeze or a thaw. Without an `error`, the freeze is complete, or has held until this thaw.
    `freeze` is the newest freeze, if one is known."""

    freeze: Freeze | None = None
    error: str = ""


def _clock(seconds: int) -> str:
    return time.strftime("%H:%M:%S UTC", time.gmtime(seconds))
