"""The votes of a cluster, as corrald reports them from its quorum record (docs/internals/format/ipc.md)."""

from collections.abc import Callable

import msgspec

from corral.base.ids import NodeId
from corral.base.view import QuorumRecord
from corral.base.words import count


class VoteState(msgspec.Struct, frozen=True, kw_only=True):
    """The votes in effect. The members have `present` of the `expected` votes, and a quorum has `needed`, or exactly
    half with the node `tie_breaker`. Any `may_fail` members may fail at once, and the others go on. With `two_node`,
    one node may use the vote of the other one. `changing` is set while a change of votes or settings is under way."""

    present: int
    expected: int
    needed: int
    may_fail: int
    tie_breaker: NodeId | None = None
    last_man_standing: bool = False
    two_node: bool = False
    changing: bool = False

    def margin(self) -> str:
        return f"{count(self.may_fail, 'more node') if self.may_fail else 'no further node'} may fail"

    def sentence(self, label: Callable[[NodeId], str]) -> str:
        rules = [f"{self.present} of {self.expected} are here", f"the quorum is {self.needed}"]
        if self.tie_breaker is not None:
            rules.append(f"node {label(self.tie_breaker)} breaks a tie")
        rules += ["one of two nodes may go on alone"] * self.two_node + ["last man standing"] * self.last_man_standing
        return f"votes: {', '.join(rules)}; {self.margin()}" + "; a change is under way" * self.changing


class VotingRules(msgspec.Struct, frozen=True, kw_only=True):
    """The facts from which `corral cman what-if` answers. `record` lacks the configuration, which has secrets. `pair`
    has the nodes of a configuration with `two_node`, and `delays` the seconds before each node is fenced. Only an
    operator can fence the nodes of `by_operator`. The fence of a node in `returning` does not leave it switched off.
    The `witnesses` are never fenced."""

    record: QuorumRecord
    names: list[tuple[NodeId, str]]
    pair: tuple[NodeId, ...] = ()
    delays: list[tuple[NodeId, float]] = []
    by_operator: list[NodeId] = []
    returning: list[NodeId] = []
    witnesses: list[NodeId] = []
