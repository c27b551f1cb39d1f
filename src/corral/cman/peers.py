"""The other nodes, as both roles of the MembershipEngine know them: sessions, links, and reasons not to choose them."""

from typing import Final, final

from corral.api.comm import PeerUp
from corral.base.ids import Incarnation, NodeId, NodeIncarnation
from corral.base.time import Instant
from corral.base.view import QuorumRecord, View
from corral.cman.events import Row
from corral.cman.secondvote import SecondVote
from corral.cman.wire import EXPLAINS


@final
class Peers:
    """The other nodes. `rows` also has the row of this node."""

    def __init__(self, me: NodeIncarnation, nodes: tuple[NodeId, ...], second_vote: SecondVote) -> None:
        self.me: Final = me
        self.nodes = nodes  # all configured nodes
        self.second_vote: Final = second_vote
        self.dropped = 0  # invalid messages
        self.sessions: dict[NodeId, PeerUp] = {}
        self.introduced: set[NodeId] = set()  # nodes whose Status has arrived in the present session
        self.rows: dict[NodeId, Row] = {}
        self.epoch_seen = 0  # the highest one that another node has promised, as far as known
        self.leaving: dict[NodeId, Incarnation] = {}  # others that asked to be left out
        self.barred: dict[NodeId, Incarnation] = {}  # incarnations that must start again first
        self.expelled: dict[NodeId, Incarnation] = {}  # members that must be fenced, if the quorum can spare them
        self.fencing: frozenset[NodeId] = frozenset()  # nodes on which an agent works: they may stay, but not join
        self.kept_out: dict[NodeId, frozenset[NodeId]] = {}  # the same, by the peer whose KeptOut names them (CMAN-26)
        self.stalled: dict[NodeId, Instant] = {}  # not chosen until then

    def linked(self, member: NodeIncarnation) -> bool:
        if member == self.me:
            return True
        row = self.rows.get(member.node)
        return row is not None and row.incarnation == member.incarnation

    @property
    def all_explain(self) -> bool:
        """True if all nodes with a link know KeptOut (Capability.KEPT_OUT). If only some followed it, they would want
        another view than the rest, and one side would pass over the coordinator of the other."""
        return all(row.flags & EXPLAINS for row in self.rows.values())

    def keeps_out(self, peer: NodeId, nodes: tuple[NodeId, ...]) -> None:
        """Replaces the report of that peer."""
        self.kept_out.pop(peer, None)
        if nodes:
            self.kept_out[peer] = frozenset(nodes)

    def counted(self, record: QuorumRecord) -> QuorumRecord:
        """Returns the record by which this node counts votes now (CMAN-14)."""
        return self.second_vote.counted(record, {node: row.flags for node, row in self.rows.items()}, self.leavers())

    def leavers(self) -> frozenset[NodeIncarnation]:
        return frozenset(map(NodeIncarnation, self.leaving, self.leaving.values()))

    def forget_leavers(self, active: View) -> None:
        """Forgets the leavers that are gone and not in the present view `active`, because later views need not mark
        them again."""
        for member in self.leavers():
            if member not in active.members and not self.linked(member):
                del self.leaving[member.node]
