"""Plays a story on the rules of a cluster, and tells after each step which nodes go on, pause or are fenced.

The view, the quorum, the second vote and the changes of the votes come from the functions of cman's engines. This file
adds only what takes time there: each step has ended before the next one begins, and only `wait` lasts for `recover`.
"""

from collections.abc import Collection, Iterable, Iterator
from typing import Final, final

import msgspec

from corral.base.errors import ClusterError
from corral.base.ids import NodeId
from corral.base.text import quoted
from corral.base.view import QuorumRecord
from corral.cman import quorum
from corral.cman.events import Row
from corral.cman.target import target_of
from corral.cman.wire import WILLING
from corral.config.names import NodeNames
from corral.ipc.votes import VoteState, VotingRules
from corral.monitor.whatif.story import Action, Link, StoryStep
from corral.node.answers.votes import continues_alone, vote_state


class Forecast(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster after one step. Each node is in one of `go_on`, `pause` and `off`. `fenced` has those that this step
    has fenced. `votes` counts the nodes that go on, or otherwise the best set of those that pause. If `certain` is
    false, a race decides, and this is one of its results."""

    step: str
    go_on: list[NodeId]
    pause: list[NodeId]
    off: list[NodeId]
    fenced: list[NodeId]
    votes: VoteState
    certain: bool
    why: list[str]


def forecasts(
    rules: VotingRules, steps: Iterable[StoryStep], members: Collection[NodeId] | None = None
) -> list[Forecast]:
    """Returns the cluster at the beginning and after each step. At the beginning `members` run, by default all nodes.
    Raises ClusterError for a step that is impossible, such as the start of a node that runs."""
    cluster = _Cluster(rules, rules.record.nodes if members is None else members)
    return [cluster.settle("now"), *map(cluster.take, steps)]


@final
class _Cluster:
    def __init__(self, rules: VotingRules, members: Collection[NodeId]) -> None:
        self._rules: Final = rules
        self._names: Final = NodeNames(rules.names)
        self._record: QuorumRecord = rules.record
        self._running = set(members)
        self._cuts: set[Link] = set()
        self._members = frozenset(members)  # These were the members of the newest quorate view.
        self._serving = frozenset(members)
        self._served = set(members)  # These were in an active view since their start.
        self._left: dict[NodeId, frozenset[NodeId]] = {}  # Each has the nodes that know of its clean leave.
        self._probation: set[NodeId] = set()  # These have learned of their exclusion, and wait for `recover`.
        self._unaware: set[NodeId] = set()  # These witnesses were left out, and have not learned of it.
        self._why: list[str] = []
        self._certain = True

    def take(self, step: StoryStep) -> Forecast:
        for node in step.nodes:
            if (node in self._running) == (step.action is Action.START):
                state = "runs" if node in self._running else "is off"
                raise ClusterError(f"in the step {quoted(step.text)}: {self._named([node])} {state} already")
        if step.action is Action.START:
            self._running.update(step.nodes)
        elif step.action is Action.CUT:
            self._cuts |= step.links
        elif step.action is Action.HEAL:
            self._cuts -= step.links
        elif step.action is Action.WAIT:
            self._probation -= self._running
            self._shrink()
        else:
            self._running.difference_update(step.nodes)
            self._served.difference_update(step.nodes)
            self._unaware.difference_update(step.nodes)
            for node in step.nodes:
                self._left[node] = self._reached_by(node) if step.action is Action.LEAVE else frozenset()
        return self.settle(step.text)

    def settle(self, text: str) -> Forecast:
        """Forms the next view, and fences the members that it lacks."""
        self._learn()
        best = self._best_set(self._running - self._probation)
        if not self._record.quorate(best):  # Probation ends early for a node that is needed and has all its links.
            best = self._best_set({n for n in self._running if n not in self._probation or self._has_all_links(n)})
        going = best if self._record.quorate(best) else self._survivor()
        self._why.append(self._count(going or best, going=bool(going)))
        self._note_rivals(going)
        lost = {n for n in self._members - going if going and not self._left.get(n, frozenset()) & going}
        fenced = sorted(lost.difference(self._rules.witnesses))
        self._unaware |= self._served & lost.difference(fenced)
        for node in fenced:
            self._fence(node, going)
        self._serving = going
        if going:
            self._members, self._left = going, {}
            self._served = set(going)
            self._probation -= going
            self._unaware -= going
            self._learn()
            self._grow()
            self._why += self._excluded(self._running - going - set(fenced))
        forecast = Forecast(
            step=text,
            go_on=sorted(going),
            pause=sorted(self._running - going),
            off=sorted(set(self._record.nodes) - self._running),
            fenced=fenced,
            votes=vote_state(self._record, self._rules.pair, going or best, quorate=bool(going)),
            certain=self._certain,
            why=self._why,
        )
        self._why, self._certain = [], True
        return forecast

    # -- the view

    def _reached_by(self, node: NodeId) -> frozenset[NodeId]:
        return frozenset(other for other in self._running if Link((node, other)) not in self._cuts)

    def _has_all_links(self, node: NodeId) -> bool:
        reached = self._reached_by(node)
        return all(self._reached_by(other) <= reached for other in reached)

    def _best_set(self, nodes: Collection[NodeId]) -> frozenset[NodeId]:
        rows = {node: Row(1, self._reached_by(node), WILLING) for node in sorted(nodes)}
        target = target_of(rows, self._record, self._members & self._served)
        return frozenset() if target is None else frozenset(member.node for member in target.members)

    def _learn(self) -> None:
        informed = {node for node in self._unaware if self._reached_by(node) & self._members}
        self._unaware -= informed
        self._probation |= informed

    def _note_rivals(self, going: frozenset[NodeId]) -> None:
        """A member that is left out proposes a view of its own, and the first quorate view stays."""
        for node in sorted((self._members & self._served) - going):
            rival = self._best_set(self._reached_by(node))
            if self._record.quorate(rival):
                self._certain = False
                self._why.append(f"a race decides: {self._named(rival)} may go on instead, and fence the others")

    def _survivor(self) -> frozenset[NodeId]:
        """Returns the node of two that gets the vote of the other one, if there is such a node."""
        rules = self._rules
        entitled = self._served | (self._members if self._record.disk else frozenset())
        claiming = [n for n in sorted(self._running & entitled) if continues_alone(self._record, rules.pair, n)]
        delays = dict(rules.delays)
        if len(claiming) == 2 and len({delays.get(node, 0) for node in claiming}) == 2:
            self._why.append("each node tries to fence the other one, and the one with the longer `delay` wins")
        elif len(claiming) == 2 and (self._record.disk or rules.by_operator):
            self._certain = False
            judge = "a race on the deciding disk" if self._record.disk else "the operator"
            self._why.append(f"{judge} decides which node goes on; the scenario assumes {self._named(claiming[:1])}")
        elif len(claiming) == 2:
            self._why.append("each node tries to fence the other one, and the one with the lower id wins")
        return frozenset(sorted(claiming, key=lambda node: -delays.get(node, 0))[:1])

    def _fence(self, node: NodeId, going: frozenset[NodeId]) -> None:
        cause = "it is lost without a clean leave"
        if node in self._running:
            cause = f"it has no link to {self._named(going - self._reached_by(node))}"
            if going & self._reached_by(node):
                self._probation.add(node)
        if node in self._rules.by_operator:
            cause += f"; all nodes pause until an operator confirms that it is off: corral fence ack {node}"
        self._why.append(f"{self._named([node])} is fenced, because {cause}")
        if node not in self._rules.returning:
            self._running.discard(node)

    # -- the votes

    def _grow(self) -> None:
        grown = quorum.grown(self._record, self._serving)
        if gaining := dict(self._record.withheld).keys() - dict(grown.withheld).keys():
            self._why.append(f"the cluster grants the withheld votes of {self._named(gaining)}")
        self._record = grown

    def _shrink(self) -> None:
        shrunk = quorum.shrunk(self._record, self._serving) if self._serving else self._record
        if losing := dict(shrunk.withheld).keys() - dict(self._record.withheld).keys():
            self._why.append(f"`last_man_standing` withholds the votes of {self._named(losing)}")
        elif not self._record.last_man_standing:
            self._why.append("the votes stay, because `last_man_standing` is off")
        else:
            reason = "no absent node raises the quorum" if self._serving else "only a quorum can change them"
            self._why.append(f"the votes stay, because {reason}")
        self._record = shrunk

    # -- sentences

    def _count(self, nodes: frozenset[NodeId], *, going: bool) -> str:
        record = self._record
        if not nodes:
            return "no node runs"
        votes = f"{record.votes_of(nodes)} of {record.expected} votes"
        has = f"{self._named(nodes)} {'has' if len(nodes) == 1 else 'have'} {votes}"
        if going and not record.quorate(nodes):
            return f"{has}, and uses the vote of the other node (`two_node`)"
        if record.deciding_node is not None and 2 * record.votes_of(nodes) == record.expected:
            return f"{has}, {'with' if going else 'without'} the tie breaker, {self._named([record.deciding_node])}"
        if not going and len(nodes) == 1 and continues_alone(record, self._rules.pair, min(nodes)):
            return f"{has}; after its start it waits for the other node, or for `corral fence ack`"
        needed = f"{record.quorum} {'is' if record.quorum == 1 else 'are'} needed"
        if going and len(nodes) == 2 and continues_alone(record, self._rules.pair, min(nodes)):
            return f"{has}, and either may go on alone when it has fenced the other (`two_node`)"
        return f"{has}, and {needed}" if going else f"no connected nodes are a quorum: {has}, and {needed}"

    def _excluded(self, nodes: Collection[NodeId]) -> Iterator[str]:
        for node in sorted(nodes):
            if unreached := self._serving - self._reached_by(node):
                yield f"{self._named([node])} cannot join, because it has no link to {self._named(unreached)}"
            else:
                yield f"{self._named([node])} was left out for a bad link, and joins after a `wait`"

    def _named(self, nodes: Collection[NodeId]) -> str:
        return f"node{'s' * (len(nodes) > 1)} {', '.join(map(self._names.label, sorted(nodes)))}"
