"""Runs the recovery engine of a node, and passes its decisions to the parts that carry them out."""

from collections.abc import Callable
from typing import Final, NamedTuple, final

import msgspec

from corral.api.cman import FENCE_GROUP, LEVEL_GFS
from corral.base.ids import MemberId, NodeId, NodeIncarnation
from corral.base.view import View
from corral.base.world import World
from corral.cman.events import Attach, Recovered
from corral.cman.recovery import RecoveryEngine
from corral.cman.recovery_events import (
    EvictLocal,
    FinishGroup,
    LocalLeft,
    LocalRefused,
    RecoveryEvent,
    StartFence,
    StartGroup,
    StopAll,
    Stopped,
    ViewActive,
)
from corral.cman.recovery_wire import ATTACHMENT_CODEC, CODEC, GROUP_SERVICE, STATE_CODEC, Attachment
from corral.driver import Driver, each
from corral.fence.events import Start as FenceStart
from corral.ipc import log as logged
from corral.node.membership.roster import Roster
from corral.node.parts import NodeParts
from corral.node.supervision.incarnations import Stored
from corral.participant.comm import NativeComm
from corral.wire.frame import PORT_RECOVERY


class Receivers(NamedTuple):
    """The receivers of the decisions. `promise` completes the attachment of this node for the next view."""

    parts: NodeParts
    promise: Callable[[Attachment], Attachment]
    view_active: Callable[[View], None]


@final
class Rounds:
    """The rounds of the service groups on one node. `failed` is called if their state cannot be stored."""

    def __init__(
        self,
        world: World,
        me: NodeIncarnation,
        roster: Roster,
        comm: NativeComm,
        stored: Stored,
        failed: Callable[[OSError], None],
    ) -> None:
        self._me: Final = me
        self.engine: Final = RecoveryEngine(
            me, world.process.me, roster.config.node_ids, roster.timing, stored.recovery_state
        )
        self.driver: Final[Driver[RecoveryEvent]] = Driver(
            world,
            self.engine,
            "recovery",
            transmit=each(lambda peer, message: comm.send(peer, PORT_RECOVERY, 0, CODEC.encode(message))),
            emit=self._decided,
            store=stored.recovery,
            encode=STATE_CODEC.encode,
            compact=lambda: (self.engine.state,),
            failed=failed,
        )
        self.receivers: Receivers  # The node sets this before any of its engines starts.
        comm.listen(PORT_RECOVERY, self._received)

    def storage_users(self, view: View | None) -> set[NodeId]:
        """Returns the other members with a mount, or with a process that has the filesystem open."""
        users = {
            NodeIncarnation(entry.member.node, entry.member.incarnation)
            for group in self.engine.groups.values()
            if group.level == LEVEL_GFS
            for entry in group.members
        }
        return {user.node for user in users & set(() if view is None else view.members) - {self._me}}

    def _received(self, peer: MemberId, _round_id: int, payloads: list[bytes]) -> None:
        messages, undecodable = CODEC.received(peer, payloads)
        self.engine.dropped += undecodable
        for message in messages:
            self.driver.feed(message)

    def _decided(self, event: object) -> None:
        parts, promise, view_active = self.receivers
        parts.programs.members.happened(event)
        if isinstance(event, Stopped):
            attachment = promise(msgspec.structs.replace(event.attachment, services=GROUP_SERVICE))
            parts.agreement.attach(Attach(event.id, ATTACHMENT_CODEC.encode(attachment)))
        elif isinstance(event, StopAll):
            groups = [(group.name, group.level) for group in self.engine.groups.values()]
            parts.recovery_times.stop([(FENCE_GROUP, 0), *groups], parts.world.now())
            parts.supervisor.stop_all()
        elif isinstance(event, StartFence):
            # On a slow disk a promise may have overtaken this event. Then the next view decides, and the victim may be
            # in it.
            if not parts.agreement.membership.stopped:
                parts.fencing.start(FenceStart(event.round, event.clean, event.startup, event.absent))
        elif isinstance(event, StartGroup):
            self._start_group(parts, event)
        elif isinstance(event, FinishGroup):
            self._finish_group(parts, event)
        elif isinstance(event, ViewActive):
            view_active(event.view)
        elif isinstance(event, LocalLeft):
            parts.supervisor.left(event)
        elif isinstance(event, LocalRefused):
            parts.ports.refused(event)
        elif isinstance(event, EvictLocal):
            parts.supervisor.evict_local(event)

    def _start_group(self, parts: NodeParts, event: StartGroup) -> None:
        failed = tuple(entry.member for entry in event.round.failed)
        parts.event_log.add(logged.RoundBegun(event.group.name, event.round.id, failed))
        parts.recovery_times.stop([(event.group.name, event.group.level)], parts.world.now())
        parts.supervisor.start_group(event)

    def _finish_group(self, parts: NodeParts, event: FinishGroup) -> None:
        parts.supervisor.finish_group(event)
        parts.recovery_times.finish(event.group, parts.world.now())
        parts.event_log.add(logged.RoundFinished(event.group, event.round.id))
        if self.engine.recovered and self.engine.view is not None:
            parts.agreement.recovered(Recovered(self.engine.view.id))
