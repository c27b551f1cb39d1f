"""The subscribers of a node are served in turns of the event loop that have a bound."""

import asyncio
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import corral
from corral.api.event import Lost
from corral.event.engine import EventEngine
from corral.event.wire import SNAPSHOT, Publish
from corral.ipc import events as wire
from corral.node.events.subscribers import AHEAD, LOOKED, TURN, Subscribers


def publish(engine: EventEngine, subscribers: Subscribers, serial: int) -> None:
    engine.apply(0, Publish(1, 1, serial, "c", "a", b"", 2, 0, 0, 0.0))
    subscribers.offered("c")


def test_many_subscribers_do_not_fill_a_turn_of_the_loop() -> None:
    """They take 200,000 items; a heartbeat waits for a few thousand of them at most."""
    engine, sent, turns = EventEngine(), [0], [0]
    world: Any = SimpleNamespace(now=lambda: 0)

    async def heartbeats() -> None:
        while True:
            turns.append(sent[0])
            await asyncio.sleep(0)

    async def main() -> None:
        subscribers, complete = Subscribers(world, engine), asyncio.Event()

        def tell(batch: wire.EventBatch) -> None:
            assert not any(isinstance(item, Lost) for item in batch.items)
            sent[0] += len(batch.items)
            if sent[0] == 200_000:
                complete.set()

        for number in range(1, 201):
            subscribers.subscribe(wire.Subscribe(number, "c", ["*"]), tell)
        tasks = [asyncio.ensure_future(subscribers.run()), asyncio.ensure_future(heartbeats())]
        for serial in range(1, 1001):
            publish(engine, subscribers, serial)
            if subscribers.busy:
                await subscribers.wait_turn()
        await complete.wait()
        for task in tasks:
            task.cancel()

    asyncio.run(main())
    assert max(after - before for before, after in pairwise(turns)) <= TURN + AHEAD + 1


def test_selective_subscribers_do_not_fill_a_turn_of_the_loop() -> None:
    """They look for a few events among many that are retained."""
    engine, found, turns = EventEngine(), [0], [0]
    world: Any = SimpleNamespace(now=lambda: 0)
    for serial in range(1, 20_001):
        engine.apply(0, Publish(1, 1, serial, "c", "a" if serial % 100 else "b", b"", 2, 60_000, 0, 0.0))

    async def main() -> None:
        subscribers, complete = Subscribers(world, engine), asyncio.Event()

        def tell(batch: wire.EventBatch) -> None:
            found[0] += len(batch.items)
            if found[0] == 20 * 200:
                complete.set()

        async def heartbeats() -> None:
            while True:
                turns.append(sum(each.subscriber.searched for each in subscriptions))
                await asyncio.sleep(0)

        subscriptions = [subscribers.subscribe(wire.Subscribe(number, "c", ["b"]), tell) for number in range(1, 21)]
        tasks = [asyncio.ensure_future(subscribers.run()), asyncio.ensure_future(heartbeats())]
        await complete.wait()
        for task in tasks:
            task.cancel()

    asyncio.run(main())
    assert max(after - before for before, after in pairwise(turns)) <= 4 * TURN + LOOKED


def test_the_state_for_a_new_node_is_that_of_its_place() -> None:
    """Later events reach the new node by themselves. It would count them twice if the state had them too."""

    async def main() -> None:
        async with corral.local() as cluster:
            channel = await cluster.channel("c")
            first = await channel.publish("a")
            service = cluster._services.events
            parts = service._snapshot()
            await channel.publish("a")
            (part,) = [part async for part in parts]
            assert SNAPSHOT.decode(part[4:]).last == first

    asyncio.run(main())
