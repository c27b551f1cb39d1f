"""The messages with which corralds pass questions on, over PORT_RELAY (docs/internals/format/cluster.md, Questions)."""

from typing import Annotated, Any, Final

import msgspec

from corral.base.limits import ARGUMENTS_MAX, QUESTION_MAX, SENTENCE_MAX
from corral.wire.codec import Codec

BODY_MAX: Final = 1 << 20  # bytes of one answer

Number = Annotated[int, msgspec.Meta(ge=1)]


class PassedQuestion(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """A question of the control socket."""

    number: Number  # rises with each question of the sender, from 1
    what: Annotated[str, msgspec.Meta(min_length=1, max_length=QUESTION_MAX)]  # the name of the question
    arguments: Annotated[bytes, msgspec.Meta(max_length=ARGUMENTS_MAX)]  # a map as MessagePack


class PassedAnswer(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """The answer to a PassedQuestion, from which the asking corrald makes an `ipc.answers.NodeAnswer`."""

    number: Number  # as in the question
    # empty, or the cause for which there is no answer: `failed`, `overloaded` or `too-large`
    code: Annotated[str, msgspec.Meta(max_length=32)]
    detail: Annotated[str, msgspec.Meta(max_length=SENTENCE_MAX)]  # a sentence about that cause
    body: Annotated[bytes, msgspec.Meta(max_length=BODY_MAX)]  # the answer as MessagePack


CODEC: Final[Codec[PassedQuestion | PassedAnswer]] = Codec((PassedQuestion, PassedAnswer))
ARGUMENTS: Final[Codec[dict[str, Any]]] = Codec((dict[str, Any],))
