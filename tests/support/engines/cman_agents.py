"""The cluster of `cman_cluster.py` with fence agents of which only one member knows.

An agent begins on a member that has not stopped, against a node outside its view. Like a request to Pacemaker, it
cannot be cancelled. Some begin while the member writes its promise of a view with that node.

FENCE-12  no member accepts a view with a node on which its own agent works
CMAN-26   after the faults, one long agent keeps its node out, and the other nodes serve meanwhile in the incarnations
          that they had, with few changes of the view. If the fencer then loses links, a quorum of the others
          still serves
"""

from functools import partial

from corral.base.time import FOREVER, MILLISECOND
from corral.cman.events import Accepted, FencingNow, Installed, StopServices
from tests.support.engines import cman_cluster
from tests.support.engines.cman_checks import Violation
from tests.support.engines.cman_faults import DETECT

VIEWS_MAX = 4  # while one agent works: one for it, and those of a further failure


class Node(cman_cluster.Node):
    def start(self):
        self.agents = {}  # the end of each, by its node
        self.outside = set()  # the nodes against which an agent may begin
        self.lurks = {}  # for how long an agent will work, if it begins during a promise
        super().start()

    def begin_agent(self, victim, span):
        if victim in self.outside and victim not in self.agents:
            self.cluster.tell(f"{self.node} begins an agent against {victim}")
            self.cluster.count("agents")
            self.agents[victim] = min(self.cluster.now + span, FOREVER)
            self.feed_member(FencingNow(frozenset(self.agents)))
            if span != FOREVER:
                self.cluster.later(span, self.end_agent, victim, node=self)

    def end_agent(self, victim):
        self.cluster.tell(f"{self.node} ends its agent against {victim}")
        del self.agents[victim]
        self.feed_member(FencingNow(frozenset(self.agents)))

    def feed_member(self, *events):
        before = self.member.state.promised
        super().feed_member(*events)
        if self.member.state.promised != before:
            for victim in sorted(self.lurks.keys() & self.member._peers.rows.keys()):
                self.begin_agent(victim, self.lurks.pop(victim))

    def emitted(self, event):
        if isinstance(event, StopServices):
            self.outside = set()
        elif isinstance(event, Installed) and event.view.quorate and not self.member.stopped:
            self.outside = set(self.configured) - set(event.view.nodes)
        elif isinstance(event, Accepted) and (hit := self.agents.keys() & set(event.view.nodes)):
            raise Violation(f"FENCE-12: node {self.node} accepts {event.view}, and its agent works on {sorted(hit)}")
        super().emitted(event)


class Cluster(cman_cluster.Cluster):
    node_type = Node

    def fault(self):
        super().fault()
        self.later(self.rng.randint(DETECT, 3 * DETECT), self.some_agents)

    def some_agents(self):
        for node in self.nodes.values():
            if node.running and not node.paused and node.outside and not self.calm and self.rng.random() < 0.5:
                self.arm_agent(node, self.rng.choice(sorted(node.outside)), self.span())

    def arm_agent(self, node, victim, span):
        if self.rng.random() < 0.5:
            node.begin_agent(victim, span)
        else:
            node.lurks[victim] = span

    def end_faults(self):
        super().end_faults()
        for node in self.nodes.values():
            node.lurks = {}

    def serve_together(self, nodes):
        wanted = tuple(node.node for node in nodes)
        return all(node.running and node.serving() and node.member.view.nodes == wanted for node in nodes)

    def suspects_nobody(self):
        return not any(node.beat.returns.named for node in self.nodes.values())

    def await_serving(self, nodes, what, whole=True):
        done = partial(self.serve_together, nodes) if whole else lambda: any(node.serving() for node in nodes)
        if not self.run_until(self.now + cman_cluster.LIVENESS_BOUND, done):
            waits = "; ".join(f"{node.node}: {node.member.view} {node.member.waiting()}" for node in nodes)
            raise Violation(f"CMAN-26: the nodes do not serve {what}: {waits}")

    def disturb(self, fencer, victim):
        """The fencer loses sessions while its disk is slow, or links to other members."""
        self.await_serving([node for node in self.nodes.values() if node is not victim], "beside the agent")
        others = [node for node in self.nodes.values() if node not in (victim, fencer)]
        some = [node.node for node in self.rng.sample(others, self.rng.randint(1, len(others)))]
        if self.rng.random() < 0.5:
            self.slow_disk = DETECT // 2
            self.later(2 * DETECT, self.fault_loss_ends)
            for node in sorted(fencer.sessions.keys() & some):
                self.break_session(fencer.sessions[node], refused=False)
            self.run_until(self.now + self.rng.randint(0, DETECT))
            return
        self.cut = {pair for node in some for pair in ((fencer.node, node), (node, fencer.node))}
        self.run_until(self.now + 2 * DETECT)
        if self.record.quorate({node.node for node in others}):
            self.await_serving(others, "without the fencer's links", whole=False)
        self.cut = set()

    def afterwards(self):
        """A node returns while an agent works on it. With five nodes, another one may fail or return with it."""
        self.timing.change(DETECT)  # With the knobs, a coordinator is also passed over without an agent.
        self.run_until(self.now + 2 * self.timing.recover_ns)
        self.await_serving(list(self.nodes.values()), "before the agent")
        # A suspect of the earlier faults would have to wait after its crash (CMAN-28).
        self.run_until(self.now + 5 * self.timing.recover_ns, self.suspects_nobody)
        victim, fencer, *others = self.rng.sample(list(self.nodes.values()), len(self.nodes))
        failing, returning = self.rng.choice(((None, None), (others[0], None), (None, others[0])))
        if len(self.nodes) < 5:
            failing = returning = None
        absent = [node for node in (victim, returning) if node]
        for node in absent:
            node.crash(zombies=False)
        self.await_serving([node for node in self.nodes.values() if node not in absent], "after a crash")

        self.arm_agent(fencer, victim.node, FOREVER)
        for node in absent:
            node.start()
        staying = [node for node in self.nodes.values() if node not in (victim, failing)]
        before, views = [node.me for node in staying], len(self.installed_quorate)
        self.run_until(self.now + DETECT * self.rng.randrange(3) + self.rng.randint(0, 500) * MILLISECOND)
        if failing:
            failing.crash(zombies=False)
        self.run_until(self.now + 3 * self.timing.recover_ns)
        if [node.me for node in staying if node.running] != before:
            raise Violation(f"CMAN-26: of the sound members {before}, one was left out")
        if not self.serve_together(staying) or len(self.installed_quorate) - views > VIEWS_MAX:
            raise Violation(f"CMAN-26: the agent of node {fencer.node} against {victim.node} stops the other nodes")

        if failing:
            failing.start()
        self.disturb(fencer, victim)
        if self.rng.random() < 0.5:
            if fencer.running and fencer.agents:
                fencer.end_agent(victim.node)
        elif fencer.running:
            fencer.crash(zombies=False)
            self.await_serving([node for node in self.nodes.values() if node is not fencer], "without the fencer")
            fencer.start()
        self.await_serving(list(self.nodes.values()), "after the agent")


def run(seed, *, size=0, faults=6, kinds=(), story=None):
    size = size or (3, 4, 5, 5, 7)[seed % 5]
    return cman_cluster.run(seed, size=size, faults=faults, kinds=kinds, story=story, cluster_type=Cluster)
