"""Reports the most used resources that this member masters, or that another member masters, which it then asks.

Each resource has one master, which receives the requests of all members. So the reports of all members together show
each resource once, with all its uses.
"""

from itertools import chain, islice
from typing import Final, final

from corral.api.dlm import NL, ResourceUse
from corral.base.ids import MemberId
from corral.base.time import Instant
from corral.dlm.events import ListUses, UsesListed
from corral.dlm.operations import Operations
from corral.dlm.wire import FindUses, Uses

LISTED_MAX: Final = 256  # resources in one answer
LOOKED_AT: Final = 256  # locks of one resource
HOLDERS_MAX: Final = 32  # nodes named for one resource
ASKED_MAX: Final = 256  # questions without an answer


@final
class Usage:
    def __init__(self, operations: Operations) -> None:
        self._operations = operations
        self._space = operations.space
        self._number = 0
        self._asked: dict[int, ListUses] = {}

    def list_uses(self, now: Instant, event: ListUses) -> None:
        if event.member == self._space.me:
            self._emit(event, self._report(now, event.limit))
        elif event.member in self._space.counting and self._operations.running(now):
            if len(self._asked) >= ASKED_MAX:
                self._emit(self._asked.pop(next(iter(self._asked))), None)
            self._number += 1
            self._asked[self._number] = event
            self._space.send.append((event.member, FindUses(self._number, event.limit)))
        else:
            self._emit(event, None)

    def new_round(self) -> None:
        """Messages of the last round are lost."""
        asked, self._asked = self._asked, {}
        for event in asked.values():
            self._emit(event, None)

    def asked(self, now: Instant, peer: MemberId, message: FindUses) -> None:
        self._space.send.append((peer, Uses(message.number, self._report(now, message.limit))))

    def answered(self, peer: MemberId, message: Uses) -> None:
        event = self._asked.get(message.number)
        if event is None or event.member != peer:
            self._space.counters.stale += 1
            return
        del self._asked[message.number]
        self._emit(event, message.uses[:LISTED_MAX])

    def _emit(self, event: ListUses, uses: list[ResourceUse] | None) -> None:
        self._operations.emit.append(UsesListed(event.number, uses))

    def _report(self, now: Instant, limit: int) -> list[ResourceUse]:
        uses = []
        for hitter in self._space.hitters.top(now, min(limit, LISTED_MAX)):
            use = ResourceUse(hitter.key, hitter.count, now - hitter.since, hitter.waited_ns, hitter.waiting)
            resource = self._space.resources.get(hitter.key)
            if resource is not None and resource.complete:
                nodes = set()
                for lock in islice(chain(resource.granted, resource.converting), LOOKED_AT):
                    if lock.granted > NL:
                        use.mode = max(use.mode, lock.granted)
                        nodes.add((lock.holder or self._space.me).node)
                use.holders = sorted(nodes)[:HOLDERS_MAX]
            uses.append(use)
        return uses
