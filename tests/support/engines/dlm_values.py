"""Values written in every way there is, on the cluster of `dlm_cluster` and under its faults.

A *keeper* on each member holds all resources in NL, with or without a value block, so that the value lives. *Writers*
take a lock in any mode, and write with conversions down, up, to the same or an alternative mode, with the unlock, or
spoil the block; some wait, time out or are cancelled, and die in between. Each write is a number of its own. One
resource has no keepers.

DLM-4: writes have an order, that of the tokens under which they were made. A valid value that is read is never a
number from before the last acknowledged write. (In CR and below others may write meanwhile: there it is the last one
acknowledged before the reader asked.) A request that waits when its master dies or leaves needs no keeper for that: it
counts as a lock.
"""

import sys
from random import Random
from typing import Final

from corral.api.dlm import (
    ALTCW,
    ALTMODE,
    ALTPR,
    CONVDEADLK,
    CR,
    CW,
    DEMOTED,
    EUNLOCK,
    EX,
    FORCEUNLOCK,
    IVVALBLK,
    NL,
    NOQUEUE,
    PR,
    PW,
    VALBLK,
    Request,
)
from corral.base.time import MILLISECOND
from corral.dlm.events import Done
from corral.dlm.modes import READ, VALUE_TRANSFER, WRITE
from corral.dlm.resource import HANDLE_MAX, LockEntry
from tests.support.engines import dlm_cluster
from tests.support.engines.dlm_cluster import VALUE_SIZE, Client, Held, Node, require

NAMES: Final = (b"value-a", b"value-b", b"value-c")
LOOSE: Final = b"value-d"  # without keepers
Order = tuple[int, int]  # the token under which it was written, and what came first under one token
NEVER: Final = (0, 0)
ANY: Final = (0, 1)  # the order of no write: before all of them, but after NEVER
PATIENCE: Final = 100 * MILLISECOND  # of a member that leaves in good order


class Writing(Held):
    """A writer's lock, and what it has asked for last."""

    def __init__(self, resource: bytes) -> None:
        super().__init__(resource)
        self.request = Request("lock")
        self.token = 0
        self.was = -1  # its mode then
        self.number = 0  # the number it gave
        self.before: Order = NEVER  # the last acknowledged write then
        self.keepers: set[int] = set()
        self.waited = NEVER  # the last acknowledged write at a master that went while this request waited there


class Cluster(dlm_cluster.Cluster):
    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.mishaps = Random(seed)
        self.orders: dict[int, Order] = {0: NEVER}
        self.last: dict[bytes, Order] = dict.fromkeys((*NAMES, LOOSE), NEVER)  # the last acknowledged write
        self.summary |= {"writes": 0, "reads": 0, "alternatives": 0, "orphaned": 0, "given up": 0}

    def join(self) -> None:
        super().join()
        node = self.nodes[max(self.nodes)]
        self.add_client(node, "keeper")
        for _ in range(self.rng.randrange(1, 4)):
            self.add_client(node, "writer")

    def kill(self, node: Node) -> None:
        super().kill(node)
        self.leave_waiting(node)

    def leave(self, node: Node) -> None:
        super().leave(node)
        self.at(PATIENCE, self.give_up, node)
        self.at(self.mishaps.randrange(PATIENCE), self.kill_holder)

    def kill_holder(self) -> None:
        """The only member with locks on LOOSE dies: requests that wait for it are all that is left of the value."""
        staying = [node for node in self.live() if not node.leaving]
        holders = [node for node in staying if self.holds(node, LOOSE)]
        if len(holders) == 1 and len(staying) > 1:
            self.kill(holders[0])
            self.change()

    def holds(self, node: Node, name: bytes) -> bool:
        locks = [held for client in node.clients.values() for held in client.locks.values()]
        return any(held.resource == name and held.mode >= NL for held in locks)

    def give_up(self, node: Node) -> None:
        """It leaves without handing over what it has not handed over yet."""
        if node.alive and not node.left:
            self.summary["given up"] += 1
            self.may_leave(node)

    def gone(self, node: Node) -> None:
        if node.alive:
            self.leave_waiting(node)
        super().gone(node)

    def leave_waiting(self, node: Node) -> None:
        """A master is gone: note the last acknowledged write for each request that waits there."""
        for name in (*NAMES, LOOSE):
            resource = node.engine.space.resources.get(name)
            if resource is None or not resource.complete:
                continue
            order = self.orders[int.from_bytes(resource.value or b"", "big")]
            writing = any(lock.holder is None and lock.granted >= PW for lock in resource.granted)
            if writing or order[1] == 1:  # 1: not acknowledged
                order = ANY
            for lock in resource.waiting:
                held = self.waiting_at(lock)
                if held is not None:
                    self.summary["orphaned"] += 1
                    held.waited = max(held.waited, order)

    def waiting_at(self, lock: LockEntry) -> Writing | None:
        """The request of a live client that this lock on its master stands for."""
        node = None if lock.holder is None else self.nodes[lock.holder]
        client = None if node is None or not node.alive else node.clients[lock.id >> 32]
        held = None if client is None else client.locks.get(lock.id & HANDLE_MAX)
        return held if isinstance(held, Writing) and held.pending == "lock" else None

    def bury(self, client: Client) -> None:
        super().bury(client)
        for name in NAMES:
            if not self.keepers(name):
                self.last[name] = NEVER  # the value may have gone with the last lock

    def keepers(self, name: bytes) -> set[int]:
        """Clients that hold it in NL for good."""
        return {
            client.number
            for node in self.live()
            for client in node.clients.values()
            if client.kind == "keeper"
            and any(held.resource == name and held.mode == NL for held in client.locks.values())
        }

    # --- what they do ------------------------------------------------------------------------------------------------

    def act(self, client: Client) -> None:
        if client.kind not in ("keeper", "writer"):
            super().act(client)
        elif client.alive and client.node.alive:
            if client.kind == "keeper":
                self.act_keeper(client)
            else:
                self.act_writer(client)
            self.at(self.rng.randrange(1, 25) * MILLISECOND, self.act, client)

    def act_keeper(self, client: Client) -> None:
        if not self.calm and not client.locks:
            for name in NAMES:
                self.new_lock(client, name, NL, self.rng.choice((0, VALBLK)))
        clients = [other for node in self.live() for other in node.clients.values()]
        if self.calm and not any(other.locks for other in clients if other.kind == "writer"):
            for handle, held in list(client.locks.items()):
                if held.pending is None:
                    self.submit(client, handle, Request("unlock"))

    def act_writer(self, client: Client) -> None:
        rng = self.rng
        if not client.locks:
            if not self.calm:
                client.handles += 1
                held = client.locks[client.handles] = Writing(rng.choice((*NAMES, LOOSE)))
                mode = rng.choice((CR, CW, PR, PW, PW, EX, EX))
                self.ask(
                    client,
                    client.handles,
                    Request("lock", held.resource, mode, VALBLK, timeout_ns=self.timeout()),
                )
            return
        handle, held = next(iter(client.locks.items()))
        if held.pending in ("lock", "convert"):
            if rng.random() < 0.1:
                self.submit(client, handle, Request("cancel"))
            elif self.calm and rng.random() < 0.3:
                self.ask(client, handle, Request("unlock", flags=FORCEUNLOCK))
        elif held.pending is None and (self.calm or rng.random() < 0.4):
            self.ask(client, handle, Request("unlock", flags=VALBLK if held.mode >= PW and rng.random() < 0.8 else 0))
        elif held.pending is None:
            flags = VALBLK | rng.choice((0, 0, ALTPR, ALTCW)) | rng.choice((0, 0, 0, NOQUEUE))
            if not flags & NOQUEUE and rng.random() < 0.2:
                flags |= CONVDEADLK
            if rng.random() < 0.05:
                flags |= IVVALBLK
            self.ask(
                client,
                handle,
                Request("convert", mode=rng.randrange(6), flags=flags, timeout_ns=self.timeout()),
            )

    def timeout(self) -> int:
        return self.rng.randrange(1, 200) * MILLISECOND if self.rng.random() < 0.3 else 0

    def ask(self, client: Client, handle: int, request: Request) -> None:
        held = client.locks[handle]
        assert isinstance(held, Writing)
        if request.op != "lock" and request.flags & VALBLK:
            held.number = len(self.orders)
            self.orders[held.number] = (held.token, 1)
            request.value = held.number.to_bytes(VALUE_SIZE, "big")
        held.request = request
        held.was = held.mode
        held.before = self.last[held.resource]
        held.keepers = self.keepers(held.resource)
        self.submit(client, handle, request)

    # --- what became of it -------------------------------------------------------------------------------------------

    def completed(self, client: Client, event: Done) -> None:
        held = client.locks.get(event.handle)
        pending = None if held is None else held.pending
        super().completed(client, event)
        if not isinstance(held, Writing):
            return
        completion, request = event.completion, held.request
        granted_now = event.cookie == held.cookie and pending in ("lock", "convert") and completion.mode >= 0
        if granted_now:
            held.token = completion.token
        lived = bool(held.keepers & self.keepers(held.resource))  # otherwise the value may have gone meanwhile
        if completion.status == EUNLOCK:
            if request.flags == VALBLK:
                self.acknowledged_write(held, (held.token, 2), lived)
        elif granted_now and completion.status == 0 and completion.value_valid and not request.flags & IVVALBLK:
            self.summary["alternatives"] += bool(completion.flags & ALTMODE)
            granted = NL if completion.flags & DEMOTED else held.was
            transfer = VALUE_TRANSFER[granted + 1][completion.mode]
            number = int.from_bytes(completion.value, "big")
            if transfer == WRITE and number == held.number:
                self.acknowledged_write(held, (completion.token, 0), lived)
            elif transfer in (READ, WRITE):  # after a recovery a write may have become a read
                self.read(held, number, completion.mode, lived)

    def acknowledged_write(self, held: Writing, order: Order, lived: bool) -> None:
        self.summary["writes"] += 1
        self.orders[held.number] = order
        if lived:
            self.last[held.resource] = max(self.last[held.resource], order)

    def read(self, held: Writing, number: int, mode: int, lived: bool) -> None:
        self.summary["reads"] += 1
        if number and number == held.number:
            return  # if no client has written, it gets the value that it gave
        last = held.waited
        if lived:
            last = max(last, self.last[held.resource] if mode >= PR else held.before)
        found = self.orders.get(number, NEVER)
        require(found >= last, "DLM-4", f"{held.resource!r} is {number} of {found}, though {last} was acknowledged")


def run(seed: int) -> dict[str, int]:
    return dlm_cluster.run(seed, Cluster)


if __name__ == "__main__":
    for number in range(*map(int, sys.argv[1].split(".."))):
        print(number, run(number))
