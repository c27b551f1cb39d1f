"""The ports and services of `corral.local()`, where one program is the only node."""

from itertools import count
from typing import Final, final

from corral.api.cman import FENCE_GROUP
from corral.base.engine import Received
from corral.base.ids import NodeIncarnation, ViewId
from corral.base.view import View
from corral.base.world import World
from corral.cman.recovery import RecoveryEngine
from corral.cman.recovery_events import LocalDone, NewView, RecoveryEvent, StartFence
from corral.cman.recovery_wire import RecoveryState
from corral.cman.timing import Timing
from corral.ipc.ports import Welcome
from corral.node.ports.members import ServiceHost, ServiceMembers
from corral.node.ports.service import PortService


@final
class SoloPorts:
    """Runs the rounds of a view that never changes, without a disk."""

    def __init__(self, world: World, me: NodeIncarnation, view: ViewId, timing: Timing) -> None:
        self._world: Final = world
        self._me: Final = me
        self._engine: Final = RecoveryEngine(me, world.process.me, (me.node,), timing, RecoveryState())
        self._events: Final[list[RecoveryEvent]] = []
        host = ServiceHost(self._feed, lambda: self._engine.groups, Welcome, str, count(1).__next__)
        self._members: Final = ServiceMembers(world, host)
        self.service: Final = PortService(world, me, self._members, transmit=lambda *_: None, is_quorate=lambda: True)
        self._feed(NewView(View(view, (me,), True), {me: self._engine.attachment()}, (), first=True))

    def _feed(self, event: RecoveryEvent) -> None:
        self._events.append(event)
        if len(self._events) > 1:
            return  # The loop below is running.
        for each in self._events:
            self._engine.step(self._world.now(), each)
            ready = self._engine.ready()
            self._events.extend(Received(peer, message) for peer, message in ready.then_send)
            for decision in ready.emit:
                if isinstance(decision, StartFence):
                    self._events.append(LocalDone(self._me.corrald(), FENCE_GROUP, decision.round.id))
                else:
                    self._members.happened(decision)
        self._events.clear()
