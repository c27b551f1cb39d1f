"""The facts about a node that its parts read from it. A part that needs more extends this protocol."""

from typing import Protocol

from corral.base.ids import NodeId
from corral.base.view import View
from corral.base.world import World
from corral.node.eventlog import EventLog
from corral.node.membership.roster import Roster


class NodeHost(Protocol):
    view: View | None

    @property
    def world(self) -> World: ...

    @property
    def node(self) -> NodeId: ...

    @property
    def roster(self) -> Roster: ...

    @property
    def event_log(self) -> EventLog: ...
