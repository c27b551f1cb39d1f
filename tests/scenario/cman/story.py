"""Runs a story of cman: the engines of a whole cluster on the simulator's heap, with equal clocks and equal delays.

    nodes N                  the number of configured nodes; none runs yet
    start 1 2                their corralds start
    settle [d]               advance the time by d times `detect` (default 2)
    kill 3                   its corrald and all its processes end at once, without any notification
    power off                the same for all
    cut 1 > 3 | cut 1 - 3    no message from 1 arrives at 3 | in both directions; their session hangs
    heal                     all messages arrive again
    forget 3                 the state directory of node 3 (which does not run) is deleted
    backup 3 | restore 3     its state directory is copied | is replaced by that copy
    pause 3 | resume 3       its corrald does not run, but its clock does
    leave 3                  its participants have ended, and it requests to be left out
    fencing 3 | fencing      every member knows that an agent works on node 3 | on no node any more
    expel 3                  every member learns that node 3 must be fenced
    ambush Accept 1          the next message of this type is the last that node 1 sends
    views                    the present view of each node, and what the others wait for

The events follow below the dashes. A line begins with the time since the command in tenths of `detect`, and with the
nodes of the event. A node that was excluded or lost its memory starts again by itself, as corrald does.
"""

from typing import Any

from corral.base.ids import MemberId, NodeId
from corral.base.time import MILLISECOND, SECOND
from corral.cman import wire
from corral.cman.events import Excluded, Expel, FencingNow, Leave, Outdated
from tests.scenario import command
from tests.simulator.messages import nodes_of
from tests.support.engines.cman_cluster import DETECT, TIMING, Cluster, Node, Session
from tests.support.engines.notation import membership


class Story(Cluster):
    """One run of a story."""

    def __init__(self) -> None:
        self.now = 0
        self.lines: list[str] = []
        self.begun = 0
        self.seen: dict[str, tuple[int, list[NodeId]]] = {}

    # --- an even world ---

    def delay_ns(self) -> int:
        return MILLISECOND // 5

    def write_ns(self, node: Node) -> int:
        return 2 * MILLISECOND

    def connect_later(self, a: NodeId, b: NodeId) -> None:
        pair = (min(a, b), max(a, b))
        if pair not in self.connecting:
            self.connecting.add(pair)
            self.later(10 * MILLISECOND, self.connect, pair)

    def restart_later(self, node: Node) -> None:
        if node.node in self.comes_back:
            self.comes_back.discard(node.node)
            self.later(10 * MILLISECOND, self.restart, node, node.life)

    # --- output ----

    def run(self, script: str) -> str:
        for line in script.splitlines():
            words = line.partition("#")[0].split()
            if words:
                self.lines.append(f"> {' '.join(words)}")
                self.begun = self.now
                self.seen = {}
                command(self, words[0])(*words[1:])
                self.lines += [
                    f"{(at - self.begun) * 10 / DETECT:4.0f}  {' '.join(map(str, nodes))} {what}"
                    for what, (at, nodes) in self.seen.items()
                ]
        self.check_sequence()
        return "\n".join(self.lines) + "\n"

    def note(self, node: NodeId, event: Any) -> None:
        if isinstance(event, Excluded | Outdated):
            self.comes_back.add(node)
        what = membership(event)
        if what:
            nodes = self.seen.setdefault(what, (self.now, []))[1]
            if node not in nodes:
                nodes.append(node)
                nodes.sort()

    def message(self, sender: Node, peer: MemberId, message: Any) -> None:
        super().message(sender, peer, message)
        if self.trap == (type(message).__name__, sender.node):
            self.trap = ("", 0)
            self.seen[f"killed after its {type(message).__name__}"] = (self.now, [sender.node])
            self.later(0, self.do_kill, str(sender.node))

    # --- commands ---

    def do_nodes(self, count: str) -> None:
        super().__init__(1, int(count))
        self.comes_back: set[NodeId] = set()
        self.backups: dict[NodeId, list[bytes]] = {}
        self.trap = ("", 0)
        self.calm = True
        self.timing = TIMING  # a seed may choose others
        for node in self.nodes.values():
            node.ppm = 0
            node.offset = SECOND

    def do_start(self, *nodes: str) -> None:
        for node in nodes:
            self.nodes[int(node)].start()

    def do_settle(self, detects: str = "2") -> None:
        self.run_until(self.now + round(float(detects) * DETECT))

    def do_kill(self, *nodes: str) -> None:
        for node in nodes:
            victim = self.nodes[int(node)]
            sessions = list(victim.sessions.values())
            for session in sessions:
                session.broken = True  # the session hangs, without any notification
            victim.crash(zombies=False)
            self.later(DETECT * 11 // 10, self.hang_up, sessions, victim.node)

    def hang_up(self, sessions: list[Session], victim: NodeId) -> None:
        for session in sessions:
            session.broken = False
            self.break_session(session, refused=False, by=victim)

    def do_power(self, off: str) -> None:
        assert off == "off"
        self.do_kill(*(str(node.node) for node in self.nodes.values() if node.running))

    def do_cut(self, a: str, how: str, b: str) -> None:
        self.cut.add((int(a), int(b)))
        if how == "-":
            self.cut.add((int(b), int(a)))

    def do_heal(self) -> None:
        self.cut = set()

    def do_forget(self, node: str) -> None:
        assert not self.nodes[int(node)].running
        self.nodes[int(node)].log = []

    def do_backup(self, node: str) -> None:
        self.backups[int(node)] = list(self.nodes[int(node)].log)

    def do_restore(self, node: str) -> None:
        assert not self.nodes[int(node)].running
        self.nodes[int(node)].log = list(self.backups[int(node)])

    def do_pause(self, node: str) -> None:
        self.nodes[int(node)].paused = True

    def do_resume(self, node: str) -> None:
        self.resume(self.nodes[int(node)], self.nodes[int(node)].life)

    def do_leave(self, node: str) -> None:
        self.nodes[int(node)].active = None
        self.nodes[int(node)].feed_member(Leave())

    def do_fencing(self, *nodes: str) -> None:
        for node in self.nodes.values():
            if node.running:
                node.feed_member(FencingNow(frozenset(map(int, nodes))))

    def do_expel(self, victim: str) -> None:
        member = self.nodes[int(victim)].me
        for node in self.nodes.values():
            if node.running:
                node.feed_member(Expel(member))

    def do_ambush(self, message: str, node: str) -> None:
        assert hasattr(wire, message)
        self.trap = (message, int(node))

    def do_views(self) -> None:
        for node in self.nodes.values():
            if not node.running:
                state = "is down"
            elif node.member.view is None or node.member.stopped:
                state = f"waits {node.member.waiting()}"
            else:
                view = node.member.view
                waits = node.member.waiting() or "for its lease"
                what = "serving" if node.serving() else f"waits {waits}"
                state = f"in {view.id} {nodes_of(view)}, {what}"
            self.lines.append(f"      {node.node} {state}")
