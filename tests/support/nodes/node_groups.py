"""Process groups on whole nodes: programs on every machine talk through their corralds, under faults from the seed.

    python -m tests.simulator tests.support.nodes.node_groups:talk SEED [--nasty] [--trace FILE]

Each program is in two groups. In `chat` it records what it gets; in `count` the members share a state, a running
digest of all messages, which a newcomer takes over. Checked through the public interface: GROUP-1 and GROUP-4 over all
records, GROUP-5 and GROUP-6 when the faults are over.
"""

import asyncio
import hashlib
import json
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from random import Random
from typing import Any

from corral.api.group import GroupMessage
from corral.base.errors import ClusterError
from corral.base.time import SECOND
from corral.base.world import World
from corral.client.groups.group import Group, Groups
from corral.participant.participant import Participant
from tests.simulator.faults import Scope, draw_plan, inject
from tests.simulator.simulation import Simulation
from tests.support.nodes.nodes import FAULT_SECONDS, PATHS, QUIET_SECONDS, Cluster, Violation, survivable

PAUSE_SECONDS = 0.04  # at most, between two messages of a program


class Digest:
    """The state that the members of `count` share."""

    def __init__(self) -> None:
        self.number = 0
        self.value = ""

    def add(self, data: bytes) -> None:
        self.number += 1
        self.value = hashlib.blake2b(self.value.encode() + data, digest_size=8).hexdigest()

    def snapshot(self) -> bytes:
        return json.dumps([self.number, self.value]).encode()

    def restore(self, state: bytes) -> None:
        self.number, self.value = json.loads(state)


class Talk:
    """The items that all programs have received."""

    def __init__(self, pause_seconds: float = PAUSE_SECONDS) -> None:
        self.pause_seconds = pause_seconds
        self.records: list[list[bytes]] = []
        self.digests: dict[int, Digest] = {}  # of the program living on each node
        self.groups: dict[int, Group] = {}
        self.sent = 0
        self.calm = False

    async def worker(self, cluster: Cluster, world: World, participant: Participant) -> None:
        groups = Groups(lambda handler: world.local.connect(PATHS.group_socket, handler))

        async def pause(seconds: float) -> None:
            await world.sleep_until(world.now() + int(seconds * SECOND))

        with suppress(ClusterError):  # corrald has ended; this program ends with it
            await self.speak(participant.me.node, groups.join, pause, world.rng)

    async def speak(self, node: int, join: Any, pause: Callable[[float], Awaitable[None]], chance: Random) -> None:
        """One program: until it is out of a group, which raises."""
        digest = Digest()
        chat = await join("chat")
        count = await join("count", snapshot=digest.snapshot, restore=digest.restore)
        self.digests[node], self.groups[node] = digest, count
        record: list[bytes] = []
        self.records.append(record)
        tasks = [
            asyncio.ensure_future(self.read(chat, record.append)),
            asyncio.ensure_future(self.read(count, digest.add)),
            asyncio.ensure_future(self.talk(pause, chance, chat, count)),
        ]
        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()

    async def read(self, group: Group, take: Any) -> None:
        async for item in group:
            if isinstance(item, GroupMessage):
                take(item.data)

    async def talk(self, pause: Callable[[float], Awaitable[None]], chance: Random, chat: Group, count: Group) -> None:
        me = f"{chat.me.node}.{chat.me.incarnation}.{chat.me.number}"
        number = 0
        while True:
            await pause(chance.random() * self.pause_seconds)
            if self.calm:
                continue
            number += 1
            group = count if chance.random() < 0.4 else chat
            await group.send(f"{me} {number}", safe=chance.random() < 0.5)
            self.sent += 1

    # --- the verdict -------------------------------------------------------------------------------------------------

    def check(self) -> None:
        for record in self.records:
            last: dict[bytes, int] = {}
            for data in record:
                sender, _, number = data.partition(b" ")
                if int(number) <= last.get(sender, 0):
                    raise Violation(f"GROUP-4 {data!r} comes after message {last[sender]} of its sender")
                last[sender] = int(number)
        for index, one in enumerate(self.records):
            places = {data: place for place, data in enumerate(one)}
            for two in self.records[:index]:
                shared = [places[data] for data in two if data in places]
                if shared != sorted(shared):
                    raise Violation("GROUP-1 two programs have messages in different orders")
        states = {node: (digest.number, digest.value) for node, digest in sorted(self.digests.items())}
        if len(set(states.values())) != 1:
            raise Violation(f"GROUP-6 the members of a group end with other states: {states}")
        members = {node: len(group.members) for node, group in sorted(self.groups.items())}
        if set(members.values()) != {len(self.groups)}:
            raise Violation(f"GROUP-5 the members of a group see other numbers of members: {members}")


async def talk(sim: Simulation, pause_seconds: float = PAUSE_SECONDS) -> dict[str, int]:
    count = sim.rng.choice((3, 3, 4, 5))
    talking = Talk(pause_seconds)
    cluster = Cluster(sim, count, talking.worker)
    await cluster.keep_running(15 * SECOND)
    machines = tuple(f"n{n}" for n in cluster.numbers)
    scope = Scope(machines, ("corrald", "worker"))
    plan = survivable(draw_plan(sim.rng, scope, duration_ns=FAULT_SECONDS * SECOND, count=sim.rng.randrange(5, 9)))
    faults: Coroutine[Any, Any, None] = inject(sim, plan)
    hurting = sim.loop.create_task(faults)
    await cluster.keep_running(sim.now + FAULT_SECONDS * SECOND)
    await hurting
    await cluster.keep_running(sim.now + QUIET_SECONDS * SECOND)
    talking.calm = True
    await cluster.keep_running(sim.now + 5 * SECOND)
    if not cluster.settled():
        raise Violation("SIM-4 the nodes are not together again")
    talking.check()
    return {"operations": talking.sent, "faults": len(plan)}
