"""Stand-ins for the surroundings of a participant: its connection to corrald, a service and an endpoint."""

from collections.abc import Sequence
from typing import Any

from corral.base.view import Round
from corral.base.world import Buffer
from corral.ipc.control import (
    TO_CORRALD,
)

GROUP = "dlm:home"


class ToCorrald:
    """A connection that keeps the messages of the participant."""

    node = credentials = None
    pending = 0

    def __init__(self) -> None:
        self.sent: list[Any] = []

    def send(self, messages: Sequence[Buffer]) -> None:
        self.sent.extend(map(TO_CORRALD.decode, messages))

    def close(self) -> None:
        pass


class Service:
    def stop(self) -> None:
        pass

    async def start(self, _round: Round) -> None:
        pass

    def finish(self, _round: Round) -> None:
        pass


class Endpoint:
    address = "n1:1"

    def set_peer(self, *_: Any) -> None:
        raise AssertionError("there is none")

    forget = end_session = set_peer
