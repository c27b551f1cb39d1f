"""Runs the search for deadlocks among record locks (`gfs/filelocks/deadlocks.py`) over the service group of a
filesystem, and answers operators who ask for the waits of a mount."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, final

from corral.api.gfs import FileHolder, FileWait
from corral.base.engine import Received
from corral.base.ids import MemberId
from corral.base.time import Nanoseconds
from corral.base.world import World
from corral.driver import Driver, each
from corral.gfs.filelocks.deadlocks import (
    SEARCH_NS,
    ExplainRecords,
    Key,
    RecordCause,
    RecordDeadlocked,
    RecordDeadlocks,
    RecordsExplained,
    key_of,
)
from corral.gfs.filelocks.recordlocks import RecordLocks
from corral.gfs.filelocks.wire import FindHolders, Holders, RecordWait
from corral.gfs.locking.ranges import F_WRLCK
from corral.participant.filesystem.wire import CODEC


@final
class RecordWaits:
    """The search for deadlocks among record locks on one mount. `send(peer, payload)` sends to another mount. It must
    be closed before the mount leaves its group."""

    def __init__(
        self,
        world: World,
        records: RecordLocks,
        send: Callable[[MemberId, bytes], None],
        search_ns: Nanoseconds = SEARCH_NS,
    ) -> None:
        self._world = world
        self._records = records
        self._engine = RecordDeadlocks(records, search_ns)
        self._driver: Driver[Any] = Driver(
            world,
            self._engine,
            "record locks",
            transmit=each(lambda peer, message: send(peer, CODEC.encode(message))),
            emit=self._emitted,
        )
        self._number = 0
        self._asked: dict[int, asyncio.Future[dict[Key, RecordCause]]] = {}
        records.began = self._began

    def close(self) -> None:
        self._driver.stop()

    def deliver(self, peer: MemberId, message: FindHolders | Holders) -> None:
        self._driver.feed(Received(peer, message))

    def listed(self) -> list[FileWait]:
        """The processes of this mount that wait, longest first. It asks no other mount, so it names no holders."""
        return [_describe(RecordCause(wait)) for wait in self._records.waits()]

    async def explain(self) -> list[FileWait]:
        """The processes of this mount that wait, each with the processes for which it waits."""
        self._number += 1
        number = self._number
        answer = self._asked[number] = self._world.future()
        waits = self._records.waits()
        self._driver.feed(ExplainRecords(number, waits))
        try:
            return list(map(partial(_explain, await answer), waits))
        finally:
            del self._asked[number]

    def _began(self, number: int) -> None:
        self._engine.began(self._world.now(), number)
        self._driver.arm()

    def _emitted(self, event: RecordDeadlocked | RecordsExplained) -> None:
        if isinstance(event, RecordDeadlocked):
            self._records.refuse(event.number)
        elif event.number in self._asked and not self._asked[event.number].done():
            self._asked[event.number].set_result(event.causes)


def _explain(causes: dict[Key, RecordCause], wait: RecordWait) -> FileWait:
    """A wait, and the waits behind it until the cause."""
    chain: dict[Key, FileWait] = {}
    following: RecordWait | None = wait
    while following is not None and key_of(following) not in chain:
        cause = causes.get(key_of(following), RecordCause(following))
        cause.holders.sort(key=lambda entry: not entry[1].waits)  # the path continues with the first one
        chain[key_of(following)] = _describe(cause)
        following = next((other for _, holder in cause.holders for other in holder.waits), None)
    first, *behind = chain.values()
    first.behind = behind
    first.deadlock = following is not None
    return first


def _describe(cause: RecordCause) -> FileWait:
    wait = cause.wait
    here = [holder.pid for member, holder in cause.holders if member == wait.member]
    return FileWait(
        wait.file,
        wait.pid,
        wait.type == F_WRLCK,
        wait.waited_ns,
        [member.node for member in wait.holders if member not in cause.cleared],
        here[0] if here else 0,
        wait.member.node,
        [FileHolder(member.node, holder.pid) for member, holder in cause.holders],
    )
