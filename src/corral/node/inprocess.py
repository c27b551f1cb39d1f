"""The services of corrald for `corral.local()`, where one program forms a cluster by itself.

`corral.cluster` imports this module only when a program calls `local()`, so other programs load no server code.
"""

import logging
from typing import Final, final

from corral.base.ids import NodeIncarnation, ViewId
from corral.base.time import SECOND
from corral.base.view import QuorumRecord
from corral.base.world import World
from corral.cman.timing import Timing
from corral.group.events import ViewInstalled
from corral.node.events.service import EventService
from corral.node.groups.service import GroupService
from corral.node.ports.solo import SoloPorts

DETECT_NS: Final = 2 * SECOND  # as the default of a cluster

log = logging.getLogger("corral")


@final
class InProcessServices:
    """The groups, events, ports and services of a view with one node."""

    def __init__(self, world: World) -> None:
        me, view = NodeIncarnation(1, 1), ViewId(1, 1)
        self.groups: Final = GroupService(world, me, Timing(DETECT_NS), transmit=lambda *_: None, log=lambda _: None)
        self.groups.feed(ViewInstalled(view, (me.corrald(),), QuorumRecord(view, ((1, 1),), 1, SECOND), quorate=True))
        self.events: Final = EventService(world, me, self.groups.connect, log.warning)
        self.ports: Final = SoloPorts(world, me, view, Timing(DETECT_NS)).service
