"""Describes the votes of a quorum record for status, health and `corral cman what-if`, with the functions of cman.

`pair` is in each function the result of `pair_of`.
"""

from collections.abc import Collection

from msgspec.structs import replace

from corral.base import causes
from corral.base.ids import NodeId
from corral.base.proofs import KEYED, MANUAL, WAITED
from corral.base.view import QuorumRecord
from corral.cman.secondvote import SecondVote
from corral.config.schema import ClusterConfig
from corral.ipc.votes import VoteState, VotingRules


def pair_of(config: ClusterConfig) -> tuple[NodeId, ...]:
    """Returns the nodes of a configuration with `two_node`, and otherwise none."""
    return config.node_ids if config.cman.two_node else ()


def continues_alone(record: QuorumRecord, pair: tuple[NodeId, ...], node: NodeId) -> bool:
    """Returns whether this node of two may claim the vote of the other one."""
    return SecondVote(node, pair, record).pair is not None


def may_fail(record: QuorumRecord, pair: tuple[NodeId, ...], members: Collection[NodeId]) -> int:
    """Returns how many members may fail at once, whichever they are. The worst case is the loss of the heaviest."""
    if len(members) == 2 and all(continues_alone(record, pair, node) or record.quorate({node}) for node in members):
        return 1
    orders = [sorted(members, key=lambda node: -tally.weights.get(node, 0)) for tally in record.tallies()]
    return sum(all(record.quorate(set(order[lost:])) for order in orders) for lost in range(1, len(members)))


def vote_state(
    record: QuorumRecord, pair: tuple[NodeId, ...], members: Collection[NodeId], *, quorate: bool
) -> VoteState:
    return VoteState(
        present=record.votes_of(set(members)),
        expected=record.expected,
        needed=record.quorum,
        may_fail=may_fail(record, pair, members) if quorate else 0,
        tie_breaker=record.deciding_node,
        last_man_standing=record.last_man_standing,
        two_node=any(continues_alone(record, pair, node) for node in record.nodes),
        changing=record.next is not None,
    )


def missing_quorum(record: QuorumRecord, members: Collection[NodeId]) -> causes.WaitCause:
    """Returns why these members of an inquorate view are no quorum. During a change they need one in both records."""
    nodes = set(members)
    for side in record.sides:
        if not replace(side, next=None).quorate(nodes):
            weighted = any(votes != 1 for _, votes in side.voters)
            tie_breaker = side.deciding_node if side.expected % 2 == 0 else None
            return causes.NoQuorum(side.votes_of(nodes), side.expected, side.quorum, weighted, tie_breaker or 0)
    return causes.NewVoters()


def rules_of(config: ClusterConfig, record: QuorumRecord) -> VotingRules:
    """Returns the rules without a change that is under way."""
    fence = config.fence
    first = {node: fencing.methods[0] for node, fencing in sorted(fence.nodes.items()) if fencing.methods}
    return VotingRules(
        record=replace(record, configuration=b"", next=None),
        names=[(each.id, each.name) for each in config.nodes],
        pair=pair_of(config),
        delays=[(node, fence.nodes[node].delay) for node in first],
        witnesses=[each.id for each in config.nodes if each.witness],
        by_operator=[node for node in first if fence.proofs_of(node) == {MANUAL}],
        returning=[
            n for n, each in first.items() if each.action == "reboot" or fence.proof_of(each) in (KEYED, WAITED)
        ],
    )
