"""Answers of a lockspace to operators: the most used resources, the requests that wait, their causes, and the deadlocks
that stand."""

import asyncio
from collections.abc import Callable
from typing import Any, Final, final

import msgspec

from corral.api.dlm import MODE_NAMES, LockWaits, WaitInfo
from corral.api.locknames import name_lock
from corral.base.errors import ClusterError
from corral.base.ids import NAME_MAX, MemberId
from corral.base.time import SECOND
from corral.base.world import World
from corral.dlm.engine import LockspaceEngine
from corral.dlm.events import (
    Deadlocked,
    Explain,
    Explained,
    GiveUp,
    ListUses,
    ListWaits,
    UsesListed,
    WaitsListed,
)

BYTES: Final = (bytes,)  # as they are, not as text
ANSWER_NS: Final = SECOND  # for other members; then a question is answered with what is known

Namer = Callable[[bytes], str]


class PageOfWaits(msgspec.Struct):
    """The arguments of "waits": the waits of `member` whose lock is above `after`, at most `limit`."""

    member: tuple[int, int, int]
    after: int = -1
    limit: int = 100


class PageOfUses(msgspec.Struct):
    """The arguments of "uses": the most used resources that `member` masters, at most `limit`."""

    member: tuple[int, int, int]
    limit: int = 100


class OneWait(msgspec.Struct):
    """The arguments of "explain". The members in `stalled` are not asked."""

    wait: WaitInfo
    stalled: tuple[MemberId, ...] = ()


@final
class LockAnswers:
    def __init__(self, world: World, engine: LockspaceEngine, feed: Callable[[Any], None]) -> None:
        self.name_of: Namer = name_lock
        """Names the locks of this lockspace. A mount sets it."""
        self._world = world
        self._engine = engine
        self._feed = feed
        self._number = 0
        self._asked: dict[int, asyncio.Future[Any]] = {}

    async def __call__(self, what: str, arguments: dict[str, Any]) -> Any:
        """Raises ClusterError for an unknown question or invalid arguments."""
        try:
            if what == "deadlocks":
                return [describe_cycle(self._engine.name, found, self.name_of) for found in self._engine.deadlocks]
            if what == "waits":
                page = msgspec.convert(arguments, PageOfWaits, builtin_types=BYTES)
                return await self._ask(lambda number: ListWaits(number, MemberId(*page.member), page.after, page.limit))
            if what == "uses":
                uses = msgspec.convert(arguments, PageOfUses)
                return await self._ask(lambda number: ListUses(number, MemberId(*uses.member), uses.limit))
            if what == "explain":
                one = msgspec.convert(arguments, OneWait, builtin_types=BYTES)
                if not 0 < len(one.wait.resource) <= NAME_MAX:
                    raise ClusterError(f"explain: the name of a resource has 1 to {NAME_MAX} bytes")
                return await self._ask(lambda number: Explain(number, one.wait, one.stalled))
        except msgspec.ValidationError as error:
            raise ClusterError(f"{what}: {error}") from None
        raise ClusterError(f"a lockspace does not know the question {what!r}; use the same version of all programs")

    async def _ask(self, event: Callable[[int], ListWaits | ListUses | Explain]) -> Any:
        self._number += 1
        number = self._number
        answer = self._asked[number] = self._world.future()
        timer = self._world.call_at(self._world.now() + ANSWER_NS, lambda: self._feed(GiveUp(number)))
        self._feed(event(number))
        try:
            return msgspec.to_builtins(await answer, builtin_types=BYTES)
        finally:
            timer.cancel()
            del self._asked[number]

    def emitted(self, event: WaitsListed | UsesListed | Explained) -> None:
        answer = self._asked.get(event.number)
        if answer is None or answer.done():
            return
        if isinstance(event, WaitsListed):
            answer.set_result(event.waits)
        else:
            answer.set_result(event.uses if isinstance(event, UsesListed) else event.causes)


def describe_cycle(space: str, found: Deadlocked, name_of: Namer = name_lock) -> str:
    """One sentence for the log and for status."""
    waits = found.waits
    steps = [f"{_waiter(wait)} waits for {name_of(wait.resource)} {MODE_NAMES[wait.mode]}" for wait in waits]
    end = "one of them must end or unlock something"
    if found.victim >= 0:
        end = f"the request of {_waiter(waits[found.victim])} fails"
    return f"deadlock in lockspace {space}: {', '.join(steps)}, each for a lock that the next one holds; {end}"


def _waiter(wait: WaitInfo) -> str:
    return f"{_program(wait.program, wait.lock >> 32)} on node {wait.member.node}"


def _program(program: str, client: int) -> str:
    pid, _, name = program.partition(" ")
    return f"pid {pid} ({name})" if pid else f"client {client}"


def describe_wait(space: str, client: int, program: str, waits: LockWaits, name_of: Namer) -> str:
    """One line for the log: the waiting program, the lock that it needs, and the clients that hold it."""
    lock = f"{name_of(waits.resource)} {MODE_NAMES[waits.mode]}"
    wait = f"lockspace {space}: {_program(program, client)} has waited {waits.waited_ns / 1e9:.1f} s for {lock}"
    more = f"; {waits.others} more requests of this client wait for it" if waits.others else ""
    return f"{wait}; blocked by: {describe_blockers(waits)}{more}"


def describe_blockers(waits: LockWaits) -> str:
    return ", ".join(
        f"node {lock.member.node} client {lock.client} "
        + (MODE_NAMES[lock.granted] if lock.granted >= 0 else f"(waits for {MODE_NAMES[lock.requested]})")
        for lock in waits.blockers
    )
