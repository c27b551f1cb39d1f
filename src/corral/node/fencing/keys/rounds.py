"""Asks other members about keys, and passes their questions on to this node."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, final

from corral.base.ids import MemberId, NodeIncarnation, ViewId
from corral.base.time import Nanoseconds, to_seconds
from corral.base.world import World
from corral.fence.doubts import Doubts
from corral.node.fencing.keys.wire import CODEC, KeyAnswer, KeyQuestion

ANSWERING_MAX: Final = 256  # questions of other members at a time
UNITS_MAX: Final = 1024  # Beyond this number, the doubts about a unit that this node does not use are forgotten.


@final
class KeyRounds:
    """`answer(member, question)` makes the answers of this node. `dropped` counts invalid messages. Each question
    and each answer passes on the doubts about its unit."""

    def __init__(
        self,
        world: World,
        transmit: Callable[[MemberId, bytes], None],
        answer: Callable[[NodeIncarnation, KeyQuestion], Awaitable[KeyAnswer]],
        is_used: Callable[[str], bool],
    ) -> None:
        self.doubts: Final[dict[str, Doubts]] = {}  # by the name of the unit
        self._is_used = is_used
        self.dropped = 0
        self._world = world
        self._transmit = transmit
        self._answer = answer
        self._number = 0
        self._asked: dict[tuple[MemberId, int], asyncio.Future[KeyAnswer]] = {}
        self._answering: dict[asyncio.Task[None], None] = {}

    def close(self) -> None:
        for task in self._answering:
            task.cancel()

    def doubts_about(self, unit: str) -> Doubts:
        if unit not in self.doubts and len(self.doubts) >= UNITS_MAX:
            self.doubts.pop(next((name for name in self.doubts if not self._is_used(name)), ""), None)
        return self.doubts.setdefault(unit, Doubts())

    async def ask(
        self, members: Iterable[NodeIncarnation], view: ViewId, unit: str, limit_ns: Nanoseconds, *, cut_off: bool
    ) -> dict[NodeIncarnation, KeyAnswer]:
        """Returns the answers that have arrived within the limit."""
        self._number += 1
        number = self._number
        futures: dict[NodeIncarnation, asyncio.Future[KeyAnswer]] = {}
        question = CODEC.encode(KeyQuestion(number, view, unit, cut_off, self.doubts_about(unit).known))
        for member in members:
            futures[member] = self._asked[member.corrald(), number] = self._world.future()
            self._transmit(member.corrald(), question)
        try:
            if futures:
                await asyncio.wait(futures.values(), timeout=to_seconds(limit_ns))
        finally:
            for member in futures:
                del self._asked[member.corrald(), number]
        answers = {member: each.result() for member, each in futures.items() if each.done()}
        self.doubts_about(unit).learn(doubt for answer in answers.values() for doubt in answer.doubts)
        return answers

    def deliver(self, peer: MemberId, _round_id: int, payloads: list[bytes]) -> None:
        received, undecodable = CODEC.received(peer, payloads)
        self.dropped += undecodable
        for message in (each.message for each in received):
            if isinstance(message, KeyAnswer):
                future = self._asked.get((peer, message.number))
                if future is not None and not future.done():
                    future.set_result(message)
            elif peer.serial or len(self._answering) >= ANSWERING_MAX:
                self.dropped += 1
            else:
                task = self._world.spawn(self._reply(peer, message), "keys: answer a member")
                self._answering[task] = None
                task.add_done_callback(self._answering.pop)

    async def _reply(self, peer: MemberId, question: KeyQuestion) -> None:
        self.doubts_about(question.unit).learn(question.doubts or ())
        answer = await self._answer(NodeIncarnation(peer.node, peer.incarnation), question)
        self._transmit(peer, CODEC.encode(answer))
