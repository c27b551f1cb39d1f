"""Gains the vote of the other node of a cluster of two, so that this one may continue alone (`two_node`).

Both nodes may try this at the same time, when only the network between them has failed. With a deciding disk they race
there (CMAN-15). Otherwise each fences the other one, and the node that is fenced first cannot finish its own attempt.
So at most one continues (CMAN-14).

  CMAN-24  A node without a carrier claims so late that a node with one wins. It still claims, because a direct cable
           loses its carrier with the other machine.
"""

import asyncio
from contextlib import suppress
from typing import Final, Protocol, final

from corral.api.cman import FENCE_GROUP
from corral.api.comm import PeerDown, PeerUp
from corral.api.fence import ANY_INCARNATION
from corral.base.ids import MemberId, NodeId, NodeIncarnation
from corral.base.machine import MachineControl
from corral.base.time import FOREVER, Nanoseconds, from_seconds, to_seconds
from corral.base.view import Round, Slotted, View
from corral.cman.recovery import RecoveryEngine
from corral.cman.secondvote import Pair
from corral.fence.events import Start
from corral.ipc.log import Note
from corral.node.fencing.keys.deciding import DecidingDisk
from corral.node.fencing.keys.service import KeyService
from corral.node.fencing.service import Fencing
from corral.node.host import NodeHost
from corral.node.membership.agreement import Agreement
from corral.node.membership.network import NodeNetwork

UNPLUGGED: Final = (
    "no network link of this node has a carrier, so it waits {seconds:g} s longer for the other node to win; check the "
    "cables and the switch"
)


class Host(NodeHost, Protocol):
    """The parts of the node that a claim uses."""

    me: NodeIncarnation
    agreement: Agreement
    network: NodeNetwork
    recovery: RecoveryEngine
    fencing: Fencing
    keys: KeyService | None


@final
class VoteClaim:
    """The claim of this node to the vote of the other one. If a disk decides, the round of fencing only waits for an
    operator, whose confirmation lets a node without a key take part in the race."""

    def __init__(self, node: Host, machine: MachineControl | None) -> None:
        self._node = node
        self._machine = machine
        self._world = node.world
        self._me = node.me
        self._vote = node.agreement.membership.second_vote
        self._roster = node.roster
        self._pair = Pair(0, "")  # This and the disk are those of the newest claim.
        self._disk: DecidingDisk | None = None
        self._alone = False  # in an inquorate view
        self._newest: View | None = None
        self._ended: set[NodeId] = set()  # No process listens at their addresses, so they cannot fence this node.
        self._racing: asyncio.Task[None] | None = None
        self._entitled = asyncio.Event()
        self.running = False

    @property
    def race_trouble(self) -> str:
        """Returns why this node has not won on the deciding disk, or "" if it does not race or is about to win."""
        return self._disk.trouble() if self._disk is not None and self.running else ""

    def session(self, change: PeerUp | PeerDown) -> None:
        if change.peer.serial == 0:
            self._ended.discard(change.peer.node)
            if isinstance(change, PeerDown) and change.refused:
                self._ended.add(change.peer.node)

    def installed(self, view: View, newest: View | None) -> None:
        """Considers a claim in a new view. `newest`: the newest quorate view that this node knows."""
        self._alone = not view.quorate and view.members == (self._me,)
        self._newest = newest
        self.consider()

    def consider(self) -> None:
        """Begins when this node is alone and votes. Call this when either may have changed."""
        pair = self._vote.pair
        if self.running or not self._alone or pair is None or not self._node.agreement.may_claim:
            return
        self._pair, self._disk = pair, keys.deciding if pair.disk and (keys := self._node.keys) is not None else None
        self.running = True
        yield_ns = self._yield_ns()
        if yield_ns:
            self._node.event_log.add(Note("fence", UNPLUGGED.format(seconds=to_seconds(yield_ns))))
        if self._disk is not None:
            self._entitled = asyncio.Event()
            self._racing = self._world.spawn(self._race(self._disk, yield_ns), "race on the deciding disk")
        known = self._newest.incarnation_of(self._pair.other) if self._newest is not None else None
        victim = MemberId(self._pair.other, known or ANY_INCARNATION, 0)
        members = (Slotted(self._me.corrald(), 0),)
        round = Round(self._node.recovery.state.round, FENCE_GROUP, members, (Slotted(victim, 0),), (), ())
        self._node.fencing.start(
            Start(round, frozenset(), quorate=False, hold_ns=min(self._hold_ns() + yield_ns, FOREVER))
        )

    def done(self) -> bool:
        """Handles the end of a round of fencing, and returns whether that round belonged to this claim."""
        if not self.running:
            return False
        if self._disk is None:
            self._win()
        else:
            self._entitled.set()
        return True

    def record_changed(self) -> None:
        """Ends a claim that the new record no longer allows, with its round of fencing."""
        if self.running and self._vote.pair != self._pair:
            self.stop()
            self._node.fencing.stop()
            self._alone = True
        self.consider()

    def stop(self) -> None:
        self.running = self._alone = False
        if self._racing is not None:
            self._racing.cancel()
            self._racing = None

    def _win(self) -> None:
        self.stop()
        self._node.agreement.other_fenced(self._pair, self._world.wall_seconds())

    async def _race(self, disk: DecidingDisk, yield_ns: Nanoseconds) -> None:
        """Races on the deciding disk after a delay. A node that has just started gives the other one time to start."""
        delay = (
            self._roster.config.fence.nodes[self._pair.other].delay + to_seconds(yield_ns)
            if self._vote.served
            else self._roster.config.fence.post_join_delay
        )
        with suppress(TimeoutError):
            async with asyncio.timeout(delay if delay >= 0 else None):
                await self._entitled.wait()
        await disk.race(self._entitled.is_set)
        self._racing = None
        self._win()

    def _yield_ns(self) -> Nanoseconds:
        """Decides CMAN-24. The result is the longest wait of the other node, and time for its claim. It is the same on
        both nodes, so their order stays when a cable between them is pulled."""
        machine, hosts = self._machine, self._node.network.bound_hosts
        if not self._vote.served or machine is None or not machine.has_lost_network(hosts):
            return 0
        config = self._roster.config
        delay_ns = from_seconds(max((node.delay for node in config.fence.nodes.values()), default=0))
        if self._disk is not None:
            return delay_ns + 2 * config.detect_ns
        return (delay_ns or config.recover_ns) + config.recover_ns

    def _hold_ns(self) -> Nanoseconds:
        """Returns how long this node waits before it fences the other one. Of two nodes that only cannot reach each
        other, the one with the lower id wins, unless the configuration has delays. A node that has just started waits
        for the other one, or for an operator."""
        if self._disk is not None or not self._vote.served:
            return FOREVER
        decided = any(node.delay for node in self._roster.config.fence.nodes.values())
        return (
            0
            if self._pair.other in self._ended or decided or self._me.node < self._pair.other
            else self._roster.config.recover_ns
        )
