"""The messages with which corralds pass questions on, over PORT_RELAY (docs/internals/format/cluster.md, Questions)."""

from typing import Annotated, Any, Final

import msgspec

from corral.base.limits import ARGUMENTS_MAX, QUESTION_MAX, SENTENCE_MAX
from corral.wire.codec import Codec

BODY_MAX: Final = 1 << 20  # bytes of one answer

Number = Annotated[int, msgspec.Meta(ge=1)]


class PassedQuestion(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """A question of the control socket. `arguments` is a map as MessagePack."""

    number: Number
    what: Annotated[str, msgspec.Meta(min_length=1, max_length=QUESTION_MAX)]
    arguments: Annotated[bytes, msgspec.Meta(max_length=ARGUMENTS_MAX)]


class PassedAnswer(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """The answer to the question with that number. The other fields are those of `ipc.answers.NodeAnswer`."""

    number: Number
    code: Annotated[str, msgspec.Meta(max_length=32)]
    detail: Annotated[str, msgspec.Meta(max_length=SENTENCE_MAX)]
    body: Annotated[bytes, msgspec.Meta(max_length=BODY_MAX)]


CODEC: Final[Codec[PassedQuestion | PassedAnswer]] = Codec((PassedQuestion, PassedAnswer))
ARGUMENTS: Final[Codec[dict[str, Any]]] = Codec((dict[str, Any],))
