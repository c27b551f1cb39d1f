"""The messages about keys that corralds exchange over PORT_KEYS (docs/internals/format/cluster.md, Keys)."""

from typing import Annotated, Final

import msgspec

from corral.base.ids import ViewId
from corral.base.limits import UNIT_NAME_MAX
from corral.fence.doubts import DOUBTS_MAX, Doubt
from corral.wire.codec import Codec

ABORTS_MAX: Final = 1024  # keys in each list of an answer

Victims = Annotated[tuple[Annotated[int, msgspec.Meta(ge=0)], ...], msgspec.Meta(max_length=ABORTS_MAX)]
KnownDoubts = Annotated[tuple[Doubt, ...], msgspec.Meta(max_length=DOUBTS_MAX)]


class KeyQuestion(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """A member begins a key round for a unit, or asks to be cut off from it."""

    number: int  # rises with each round of the sender
    view: ViewId  # the sender's view
    unit: Annotated[str, msgspec.Meta(max_length=UNIT_NAME_MAX)]  # the identifier of the disk
    cut_off: bool  # the receiver shall remove the keys of the sender from that disk
    # the aborts on that disk that the sender knows, also those that it is about to send; nil before version 0.6.0
    doubts: KnownDoubts | None = None


class KeyAnswer(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """The answer to a KeyQuestion. Its fields about aborts and resets are valid also without `agrees`."""

    number: int  # as in the question
    agrees: bool  # the sender is in that view and has a lease; after `cut_off`, it has read back that the keys are gone
    writes: bool  # the sender has a writer on that disk
    # the victim keys of the sender's PREEMPT AND ABORT commands to that disk that have not returned; for a question
    # without `doubts`, also those of the doubts for which the sender waits
    aborting: Victims = ()
    # the newest victim keys of those that have succeeded, without the keys of members and those that were listed again
    aborted: Victims = ()
    doubts: KnownDoubts = ()  # the aborts on that disk that the sender knows, with those of the question
    # the time since the sender has begun its newest reset of that disk, or FOREVER; nil if it will not send one
    reset_age_ns: Annotated[int, msgspec.Meta(ge=0)] | None = None


CODEC: Final[Codec[KeyQuestion | KeyAnswer]] = Codec((KeyQuestion, KeyAnswer))
