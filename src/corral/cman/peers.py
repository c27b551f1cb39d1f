"""The other nodes, as both roles of the MembershipEngine know them: sessions, links, and reasons not to choose them."""

from typing import Final, final

from corral.api.comm import PeerUp
from corral.base.ids import Incarnation, NodeId, NodeIncarnation
from corral.base.time import Instant
from corral.base.view import QuorumRecord, View
from corral.cman.events import Row
from corral.cman.secondvote import SecondVote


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
        self.suspect: NodeId | None = None  # the node to which the rows point
        self.epoch_seen = 0  # the highest one that another node has promised, as far as known
        self.leaving: dict[NodeId, Incarnation] = {}  # others that asked to be left out
        self.barred: dict[NodeId, Incarnation] = {}  # incarnations that must start again first
        self.expelled: dict[NodeId, Incarnation] = {}  # members that must be fenced, if the quorum can spare them
        self.stalled: dict[NodeId, Instant] = {}  # not chosen until then

    def linked(self, member: NodeIncarnation) -> bool:
        if member == self.me:
            return True
        row = self.rows.get(member.node)
        return row is not None and row.incarnation == member.incarnation

    def must_go(self, member: NodeIncarnation) -> bool:
        """Returns whether no later view may have this incarnation, whatever its links are."""
        return any(each.get(member.node) == member.incarnation for each in (self.leaving, self.barred, self.expelled))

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
