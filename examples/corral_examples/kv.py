"""A replicated key-value store. It reads the commands `put KEY VALUE` and `get KEY` from its standard input."""

import asyncio
import json
import sys
from contextlib import suppress

import corral

Entry = tuple[int, str]  # the token of the writer's lock, and the value


class Store:
    service: corral.Service

    def __init__(self, locks: corral.Lockspace) -> None:
        self.locks = locks
        self.entries: dict[str, Entry] = {}
        self.confirmations: dict[tuple[str, int], asyncio.Queue[bool]] = {}
        self.receiving: asyncio.Task[None] | None = None

    def stop(self) -> None:
        if self.receiving is not None:
            self.receiving.cancel()
        for waiting in self.confirmations.values():
            waiting.put_nowait(False)

    async def start(self, round: corral.ServiceRound) -> None:
        for state in (await round.barrier("merge", json.dumps(self.entries))).values():
            for key, (token, value) in json.loads(state).items():
                self.apply(key, (token, value))

    def finish(self, round: corral.ServiceRound) -> None:
        self.receiving = asyncio.create_task(self.receive(round))

    def apply(self, key: str, entry: Entry) -> None:
        self.entries[key] = max(entry, self.entries.get(key, entry))

    async def receive(self, round: corral.ServiceRound) -> None:
        async for message in round:
            key, token, value = json.loads(message.data)
            if value is not None:
                self.apply(key, (token, value))
                await round.send(json.dumps([key, token, None]), to=message.sender)
            elif (key, token) in self.confirmations:
                self.confirmations[key, token].put_nowait(True)

    async def put(self, key: str, value: str) -> None:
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


async def main() -> None:
    async with corral.connect() as cluster:
        store = Store(await cluster.lockspace("store"))
        async with await cluster.service("store", store, lockspaces=["store"]) as store.service:
            print("ready", flush=True)
            while line := await asyncio.to_thread(sys.stdin.readline):
                match line.strip().split(maxsplit=2):
                    case ["put", key, value]:
                        await store.put(key, value)
                        print("stored", flush=True)
                    case ["get", key]:
                        print(await store.get(key), flush=True)
                    case _:
                        print("use `put KEY VALUE` or `get KEY`", flush=True)


if __name__ == "__main__":
    asyncio.run(main())
