"""Answers of a lockspace to operators: the most used resources, the requests that wait, their causes, and the deadlocks
that stand."""

import asyncio
from collections.abc import Callable
from typing import Any, Final, final

import msgspec

from corral.api.dlm import MODE_NAMES, LockWaits, WaitInfo
from corral.base.errors import ClusterError
from corral.base.ids import NAME_MAX, MemberId
from corral.base.world import World
from corral.dlm.engine import LockspaceEngine
from corral.dlm.events import (
    Deadlocked,
    Explain,
    Explained,
    ListUses,
    ListWaits,
    UsesListed,
    WaitsListed,
)

BYTES: Final = (bytes,)  # as they are, not as text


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
    """The arguments of "explain"."""

    wait: WaitInfo


@final
class LockAnswers:
    def __init__(self, world: World, engine: LockspaceEngine, feed: Callable[[Any], None]) -> None:
        self._world = world
        self._engine = engine
        self._feed = feed
        self._number = 0
        self._asked: dict[int, asyncio.Future[Any]] = {}

    async def __call__(self, what: str, arguments: dict[str, Any]) -> Any:
        """Raises ClusterError for an unknown question or invalid arguments."""
        try:
            if what == "deadlocks":
                return [describe_circle(self._engine.name, found) for found in self._engine.deadlocks]
            if what == "waits":
                page = msgspec.convert(arguments, PageOfWaits, builtin_types=BYTES)
                return await self._ask(lambda number: ListWaits(number, MemberId(*page.member), page.after, page.limit))
            if what == "uses":
                uses = msgspec.convert(arguments, PageOfUses)
                return await self._ask(lambda number: ListUses(number, MemberId(*uses.member), uses.limit))
            if what == "explain":
                wait = msgspec.convert(arguments, OneWait, builtin_types=BYTES).wait
                if not 0 < len(wait.resource) <= NAME_MAX:
                    raise ClusterError(f"explain: the name of a resource has 1 to {NAME_MAX} bytes")
                return await self._ask(lambda number: Explain(number, wait))
        except msgspec.ValidationError as error:
            raise ClusterError(f"{what}: {error}") from None
        raise ClusterError(f"a lockspace does not know the question {what!r}; use the same version of all programs")

    async def _ask(self, event: Callable[[int], ListWaits | ListUses | Explain]) -> Any:
        self._number += 1
        number = self._number
        answer = self._asked[number] = self._world.future()
        self._feed(event(number))
        try:
            return msgspec.to_builtins(await answer, builtin_types=BYTES)
        finally:
            del self._asked[number]

    def emitted(self, event: WaitsListed | UsesListed | Explained) -> None:
        answer = self._asked.get(event.number)
        if answer is None or answer.done():
            return
        if isinstance(event, WaitsListed):
            answer.set_result(event.waits)
        else:
            answer.set_result(event.uses if isinstance(event, UsesListed) else event.causes)


def describe_circle(space: str, found: Deadlocked) -> str:
    """One sentence for the log and for status."""
    waits = found.waits
    steps = [
        f"{_program(wait)} on node {wait.member.node} waits for {wait.resource.decode(errors='replace')!r} "
        f"{MODE_NAMES[wait.mode]}"
        for wait in waits
    ]
    end = "one of them must end or unlock something"
    if found.victim >= 0:
        end = f"the request of {_program(waits[found.victim])} on node {waits[found.victim].member.node} fails"
    return f"deadlock in lockspace {space}: {', '.join(steps)}, each for a lock that the next one holds; {end}"


def _program(wait: WaitInfo) -> str:
    pid, _, name = wait.program.partition(" ")
    return f"pid {pid} ({name})" if pid else f"client {wait.lock >> 32}"


def describe_wait(space: str, client: int, waits: LockWaits) -> str:
    """One line for the log: the waiting client, the lock that it needs, and the clients that hold it."""
    mode = MODE_NAMES[waits.mode]
    wait = f"lockspace {space}: client {client} has waited {waits.waited_ns / 1e9:.1f} s for {waits.resource!r} {mode}"
    more = f"; {waits.others} more requests of this client wait for it" if waits.others else ""
    return f"{wait}; blocked by: {describe_blockers(waits)}{more}"


def describe_blockers(waits: LockWaits) -> str:
    return ", ".join(
        f"node {lock.member.node} client {lock.client} "
        + (MODE_NAMES[lock.granted] if lock.granted >= 0 else f"(waits for {MODE_NAMES[lock.requested]})")
        for lock in waits.blockers
    )
