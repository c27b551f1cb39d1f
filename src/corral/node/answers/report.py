"""corrald's answers for `corral report` (ipc/report.py). The secrets of this node are removed before they leave it."""

from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final, final

import msgspec
from msgspec.structs import replace

from corral.base.errors import ClusterError
from corral.base.text import quoted
from corral.config.providertables import Place, secret_places
from corral.config.redaction import HIDDEN, SHORT_NUMBER, Redactor, is_public, secrets_in
from corral.config.schema import ClusterConfig
from corral.ipc.questions import check_question
from corral.ipc.report import REDACTED, NodeRecords
from corral.node.answers.relay import NOT_PASSED
from corral.node.control import Answerer

ReadRecords = Callable[[ClusterConfig], Awaitable[NodeRecords]]


class RedactedRequest(msgspec.Struct, frozen=True):
    question: str
    arguments: dict[str, Any] = {}


def redactor_of(config: ClusterConfig) -> Redactor:
    """The arguments of a membership program count as secrets too, because corral does not know their meaning. A
    short number stays, because it cannot be told from the id of a node; the output of an agent has lost it already."""
    secrets = [secret for parameters in _parameters(config) for secret in secrets_in(parameters)]
    secrets += [holder[index] for _, holder, index in _secret_settings(config)]
    return Redactor(each for each in (*secrets, *config.cman.program[1:]) if not SHORT_NUMBER.fullmatch(each))


def without_secrets(config: ClusterConfig) -> ClusterConfig:
    """The checksum is left out too, because it would let a reader test guesses of a password."""
    copy = msgspec.json.decode(msgspec.json.encode(replace(config, checksum="")), type=ClusterConfig)
    for parameters in _parameters(copy):
        parameters.update({name: HIDDEN for name, value in parameters.items() if not is_public(name, value)})
    for _, holder, index in _secret_settings(copy):
        holder[index] = HIDDEN
    program = config.cman.program
    return replace(copy, cman=replace(copy.cman, program=[*program[:1], *(HIDDEN for _ in program[1:])]))


def _secret_settings(config: ClusterConfig) -> Iterator[Place]:
    return secret_places((), [config.cman.settings, config.comm.settings, config.lockproto])


def _parameters(config: ClusterConfig) -> Iterator[dict[str, str]]:
    yield from (device.parameters for device in config.fence.devices)
    for node in config.fence.nodes.values():
        yield from (use.parameters for method in node.methods for use in method.uses)


@final
class ReportAnswers:
    """Answers the questions for a bug report. `answer` makes the other answers of this node. `records` is None for a
    node without files."""

    def __init__(self, config: ClusterConfig, answer: Answerer, records: ReadRecords | None) -> None:
        self._config: Final = config
        self._redactor: Final = redactor_of(config)
        self._answer: Final = answer
        self._records: Final = records

    async def redacted(self, arguments: dict[str, Any]) -> object:
        try:
            request = msgspec.convert(arguments, RedactedRequest, builtin_types=(bytes,))
        except msgspec.ValidationError as error:
            raise ClusterError(f"{REDACTED.what}: {error}") from None
        check_question(request.question, request.arguments)
        if request.question in NOT_PASSED | {REDACTED.what}:
            raise ClusterError(f"{quoted(request.question)} is not part of a report; ask it directly")
        try:
            return self._redactor.data(await self._answer(request.question, request.arguments))
        except ClusterError as error:
            raise ClusterError(self._redactor.text(str(error))) from None

    async def records(self) -> NodeRecords:
        if self._records is None:
            raise ClusterError("this node has no files; its logs are those of the program that runs it")
        return await self._records(self._config)
