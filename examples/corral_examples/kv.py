"""A replicated key-value store. It reads the commands `put KEY VALUE` and `get KEY` from its standard input."""

import asyncio
import json
import sys
from contextlib import suppress
from itertools import count

import corral

Entry = tuple[int, str]  # the token of the writer's lock, and the value
ENTRY_MAX = 4000  # characters of JSON
PAGE = 250  # So many entries fit into one message.


class Store:
    service: corral.Service

    def __init__(self, locks: corral.Lockspace) -> None:
        self.locks = locks
        self.entries: dict[str, Entry] = {}
        self.confirmations: dict[tuple[str, int], asyncio.Queue[bool]] = {}
        self.receiving: asyncio.Task[None] | None = None
        self.has_joined = asyncio.Event()

    def stop(self) -> None:
        if self.receiving is not None:
            self.receiving.cancel()
        for waiting in self.confirmations.values():
            waiting.put_nowait(False)

    async def start(self, round: corral.ServiceRound) -> None:
        own = list(self.entries.items())
        for first in count(0, PAGE):
            pages = await round.barrier("merge", json.dumps(own[first : first + PAGE]))
            entries = [entry for page in pages.values() for entry in json.loads(page)]
            if not entries:
                return
            for key, (token, value) in entries:
                self.apply(key, (token, value))

    def finish(self, round: corral.ServiceRound) -> None:
        self.receiving = asyncio.create_task(self.receive(round))

    def apply(self, key: str, entry: Entry) -> None:
        self.entries[key] = max(entry, self.entries.get(key, entry))

    async def receive(self, round: corral.ServiceRound) -> None:
        try:
            async with asyncio.TaskGroup() as sending:
                async for message in round:
                    key, token, value = json.loads(message.data)
                    if value is not None:
                        self.apply(key, (token, value))
                        sending.create_task(round.send(json.dumps([key, token, None]), to=message.sender))
                    elif (key, token) in self.confirmations:
                        self.confirmations[key, token].put_nowait(True)
        except* corral.RoundEnded:
            pass  # The writer sends its entry again in the next round.

    async def put(self, key: str, value: str) -> None:
        if len(json.dumps([key, value])) > ENTRY_MAX:
            raise corral.OutOfRange(f"an entry has at most {ENTRY_MAX} characters")
        async with self.locks.lock(key) as held:
            while True:
                with suppress(corral.RoundEnded):
                    return await self.replicate(await self.service.running(), key, (held.token, value))

    async def replicate(self, round: corral.ServiceRound, key: str, entry: Entry) -> None:
        waiting = self.confirmations[key, entry[0]] = asyncio.Queue()
        try:
            self.apply(key, entry)
            await round.send(json.dumps([key, *entry]))
            for _other in round.members[1:]:
                if not await waiting.get():
                    raise corral.RoundEnded
        finally:
            del self.confirmations[key, entry[0]]

    async def get(self, key: str) -> str | None:
        await self.service.running()
        return self.entries[key][1] if key in self.entries else None


async def answer(store: Store, line: str) -> str | None:
    match line.strip().split(maxsplit=2):
        case ["put", key, value]:
            await store.put(key, value)
            return "stored"
        case ["get", key]:
            return await store.get(key)
    return "use `put KEY VALUE` or `get KEY`"


async def stay_member(cluster: corral.Cluster, store: Store) -> None:
    while True:
        store.service = await cluster.service("store", store, lockspaces=["store"])
        store.has_joined.set()
        print("ready", flush=True)
        await store.service.ended()  # A restart of corrald ends the membership.


async def main() -> None:
    async with corral.connect() as cluster, asyncio.TaskGroup() as tasks:
        store = Store(await cluster.lockspace("store"))
        member = tasks.create_task(stay_member(cluster, store))
        await store.has_joined.wait()
        while line := await asyncio.to_thread(sys.stdin.readline):
            try:
                print(await answer(store, line), flush=True)
            except corral.ClusterError as error:
                print("failed:", error, flush=True)
        member.cancel()
        await store.service.leave()


if __name__ == "__main__":
    asyncio.run(main())
