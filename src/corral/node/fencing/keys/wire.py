"""The messages about keys that corralds exchange over PORT_KEYS (docs/internals/format/cluster.md, Keys)."""

from typing import Annotated, Final

import msgspec

from corral.base.ids import ViewId
from corral.base.limits import UNIT_NAME_MAX
from corral.wire.codec import Codec

ABORTS_MAX: Final = 1024  # keys in each list of an answer

Victims = Annotated[tuple[Annotated[int, msgspec.Meta(ge=0)], ...], msgspec.Meta(max_length=ABORTS_MAX)]


class KeyQuestion(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """A member begins a key round for a unit. With `cut_off` it asks for the removal of its own key instead."""

    number: int
    view: ViewId
    unit: Annotated[str, msgspec.Meta(max_length=UNIT_NAME_MAX)]
    cut_off: bool


class KeyAnswer(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """`agrees`: the answering member is in that view, and has removed the key if that was asked. `writes`: it has a
    writer on the unit. `aborting` and `aborted` are its `fence.keeper.Aborts` for the unit, also without `agrees`."""

    number: int
    agrees: bool
    writes: bool
    aborting: Victims = ()
    aborted: Victims = ()


CODEC: Final[Codec[KeyQuestion | KeyAnswer]] = Codec((KeyQuestion, KeyAnswer))
