"""Programs that lock several things in any order, on the cluster of `dlm_cluster`, with all its faults.

Each client has *owners*, which work at the same time. An owner locks up to three resources, one after the other or at
once, or converts a lock, works, and unlocks. Sometimes it unlocks one of them while it waits for another. Most requests
have BREAKDEADLK. Without it, a reported owner gives up like a program that an operator ends.

DLM-10: at some moment, all waits of a reported cycle stood, and each owner held what the wait before it needed. Each
cycle is reported by one member and once. When the faults are over, no owner waits for ever.
"""

import functools
import sys
from typing import Any, Final

from corral.api.dlm import BREAKDEADLK, EX, FORCEUNLOCK, NOORDER, PR, Request
from corral.base.time import FOREVER, MILLISECOND, SECOND
from corral.dlm.deadlocks import AGAIN_MAX_NS, SEARCH_NS, key_of
from corral.dlm.engine import LockspaceEngine
from corral.dlm.events import Deadlocked, Done
from corral.dlm.modes import EDEADLK
from tests.support.engines import dlm_cluster
from tests.support.engines.dlm_cluster import Client, Node, require

NAMES: Final = (b"a", b"b", b"c", b"d", b"e")
OWNERS: Final = 3  # of one client
Lock = tuple[Any, int]  # member, and client and handle as in WaitInfo
Span = tuple[int, int]  # from, to


class Owner:
    """The work of one task: `plan` is still to be locked, `handles` is held or requested."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.plan: list[bytes] = []
        self.handles: list[int] = []
        self.until = 0  # it works
        self.hasty = False  # it requests all at once


class Cluster(dlm_cluster.Cluster):
    engine_class = staticmethod(functools.partial(LockspaceEngine, search_ns=SEARCH_NS))

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.owners: dict[int, list[Owner]] = {}  # by client
        self.owner_of: dict[Lock, tuple[int, int]] = {}  # client, number
        self.numbers: dict[Lock, int] = {}  # its last operation
        self.waits: dict[tuple[Lock, int], Span] = {}  # by operation
        self.holds: dict[tuple[int, int, bytes], dict[Lock, Span]] = {}  # by owner and resource
        self.reported: set[tuple[object, ...]] = set()
        self.max_delay = self.rng.choice((MILLISECOND, 30 * MILLISECOND, 150 * MILLISECOND))
        self.summary |= {"cycles": 0, "victims": 0, "crossing": 0}

    def join(self) -> None:
        node = self.add_node()
        for _ in range(2):
            self.add_client(node, "worker")

    # --- workers -----------------------------------------------------------------------------------------------------

    def act(self, client: Client) -> None:
        if not client.alive or not client.node.alive:
            return
        for owner in self.owners.setdefault(client.number, [Owner(number + 1) for number in range(OWNERS)]):
            self.work(client, owner)
        self.at(self.rng.randrange(1, 40) * MILLISECOND, self.act, client)

    def work(self, client: Client, owner: Owner) -> None:
        rng = self.rng
        owner.handles = [handle for handle in owner.handles if handle in client.locks]
        held = [client.locks[handle] for handle in owner.handles]
        if any(lock.pending for lock in held):
            if owner.plan and owner.hasty:
                self.request(client, owner, owner.plan.pop())
            elif held[0].pending is None and not self.calm and rng.random() < 0.1:
                self.submit(client, owner.handles[0], Request("unlock"))
        elif not owner.handles and not owner.plan and not self.calm and rng.random() < 0.3:
            owner.plan = rng.sample(NAMES, rng.randrange(1, 4))
            owner.until = 0
            owner.hasty = rng.random() < 0.5
        elif owner.plan and not self.calm:
            self.request(client, owner, owner.plan.pop())
        elif held and not owner.until:
            owner.until = self.now + rng.randrange(150) * MILLISECOND
            if held[0].mode == PR and rng.random() < 0.3:
                self.submit(client, owner.handles[0], Request("convert", mode=EX, flags=BREAKDEADLK))
        elif held and self.now >= owner.until:
            for handle in owner.handles:
                self.submit(client, handle, Request("unlock"))

    def request(self, client: Client, owner: Owner, name: bytes) -> None:
        rng = self.rng
        flags = BREAKDEADLK if rng.random() < 0.7 else 0
        flags |= NOORDER if rng.random() < 0.1 else 0
        timeout_ns = rng.randrange(50, 400) * MILLISECOND if rng.random() < 0.1 else 0
        client.handles += 1
        client.locks[client.handles] = dlm_cluster.Held(name)
        owner.handles.append(client.handles)
        self.owner_of[_lock(client, client.handles)] = (client.number, owner.number)
        asked = Request("lock", name, rng.choice((EX, EX, PR)), flags, owner=owner.number, timeout_ns=timeout_ns)
        self.submit(client, client.handles, asked)

    def give_up(self, client: Client, handle: int) -> None:
        """The owner of this lock unlocks everything."""
        for owner in self.owners[client.number]:
            if handle in owner.handles:
                owner.plan = []
                for each in owner.handles:
                    if each in client.locks and client.locks[each].pending != "unlock":
                        self.submit(client, each, Request("unlock", flags=FORCEUNLOCK))

    # --- what is true ------------------------------------------------------------------------------------------------

    def submit(self, client: Client, handle: int, request: Request) -> None:
        lock = _lock(client, handle)
        self.end_wait(lock)
        self.numbers[lock] = self.numbers.get(lock, 0) + 1
        if request.op == "unlock":
            self.end_hold(client, handle)
        else:
            self.waits[lock, self.numbers[lock]] = (self.now, FOREVER)
        super().submit(client, handle, request)

    def end_wait(self, lock: Lock) -> None:
        since, until = self.waits.get((lock, self.numbers.get(lock, 0)), (0, 0))
        if until == FOREVER:
            self.waits[lock, self.numbers[lock]] = (since, self.now)

    def end_hold(self, client: Client, handle: int) -> None:
        lock = _lock(client, handle)
        holds = self.holds.get((*self.owner_of[lock], client.locks[handle].resource), {})
        if lock in holds and holds[lock][1] == FOREVER:
            holds[lock] = (holds[lock][0], self.now)

    def bury(self, client: Client) -> None:
        for handle in client.locks:
            self.end_wait(_lock(client, handle))
            self.end_hold(client, handle)
        super().bury(client)

    def completed(self, client: Client, event: Done) -> None:
        held = client.locks.get(event.handle)
        if held is not None and held.cookie == event.cookie and held.pending in ("lock", "convert"):
            lock = _lock(client, event.handle)
            self.end_wait(lock)
            if event.completion.status == 0:
                self.holds.setdefault((*self.owner_of[lock], held.resource), {}).setdefault(lock, (self.now, FOREVER))
        super().completed(client, event)
        if event.completion.status == EDEADLK:
            self.at(0, self.give_up, client, event.handle)

    # --- the checker -------------------------------------------------------------------------------------------------

    def emitted(self, node: Node, event: object) -> None:
        if not isinstance(event, Deadlocked):
            super().emitted(node, event)
            return
        if event.reports:
            self.check(event)
        if event.victim < 0:
            for wait in event.waits:
                client = node.clients.get(wait.lock >> 32)
                if wait.member == node.me and client is not None and client.alive:
                    self.at(0, self.give_up, client, wait.lock & 0xFFFFFFFF)
                    return

    def check(self, event: Deadlocked) -> None:
        self.summary["cycles"] += 1
        self.summary["victims"] += event.victim >= 0
        self.summary["crossing"] += len({wait.member for wait in event.waits}) > 1
        once = tuple(sorted(key_of(wait) for wait in event.waits))
        require(once not in self.reported, "DLM-10", f"{once} was reported twice")
        self.reported.add(once)
        stood: list[Span] = [(0, FOREVER)]
        for wait, following in zip(event.waits, (*event.waits[1:], event.waits[0]), strict=True):
            stood = _common(stood, [self.waits[(wait.member, wait.lock), wait.operation]])
            owner = self.owner_of[following.member, following.lock]
            stood = _common(stood, list(self.holds.get((*owner, wait.resource), {}).values()))
        require(bool(stood), "DLM-10", f"no such cycle was there: {event}")

    def check_end(self) -> None:
        # A search is repeated at growing intervals, and one cycle can hide another.
        end = self.now + 3 * AGAIN_MAX_NS
        self.run_until(self.now + 20 * SECOND)
        while self.now < end and any(client.unanswered for node in self.live() for client in node.clients.values()):
            self.run_until(self.now + 20 * SECOND)
        for node in self.live():
            for client in node.clients.values():
                require(not client.unanswered, "DLM-10", f"client {client.number} waits: {self.waiting(client)}")
        super().check_end()


def _lock(client: Client, handle: int) -> Lock:
    return client.node.me, client.number << 32 | handle


def _common(some: list[Span], others: list[Span]) -> list[Span]:
    """The times that are in a span of both."""
    both = [(max(a[0], b[0]), min(a[1], b[1])) for a in some for b in others]
    return [span for span in both if span[0] <= span[1]]


def run(seed: int) -> dict[str, int]:
    return Cluster(seed).play()


if __name__ == "__main__":
    for number in range(int(sys.argv[1]), int(sys.argv[2])):
        print(number, run(number))
