"""The membership as programs see it (docs/python/members.md)."""

from typing import Literal, NamedTuple

from corral.base.ids import Incarnation, NodeId

NodeState = Literal["up", "joining", "leaving", "down", "never up"]


class NodeInfo(NamedTuple):
    """A configured node. `incarnation` rises with each start of its corrald, and is None unless it is a member. `votes`
    is None if they are not known."""

    id: NodeId
    name: str
    address: str
    state: NodeState
    incarnation: Incarnation | None
    votes: int | None


class Members(NamedTuple):
    """The nodes in one view of the local node.

    `quorate`: the members are a quorum. `active`: also, every failed node is fenced. `votes` of the members, `expected`
    and `needed` for a quorum are None if they are not known. In a stream of changes, `joined` and `lost` are counted
    from the item before; a node that has started again is in both."""

    me: NodeId
    epoch: int
    nodes: tuple[NodeInfo, ...]
    quorate: bool
    active: bool
    votes: int | None
    expected: int | None
    needed: int | None
    joined: tuple[NodeId, ...] = ()
    lost: tuple[NodeId, ...] = ()
