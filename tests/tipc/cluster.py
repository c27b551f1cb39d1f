"""Runs in the guest: three corralds on a real bearer, with hosts that are only names. A lock's holder is cut off."""

import asyncio
import sys
import time
from pathlib import Path

import corral
from corral.localcluster.cluster import LocalCluster
from corral.localcluster.layout import Layout, make
from tests.tipc.namespaces import cut_off, on_node

HOSTS = {1: "alpha", 2: "beta", 3: "gamma"}
SECONDS = 60


async def hand_over(layout: Layout) -> None:
    async with corral.connect(layout.node(1).socket) as one, corral.connect(layout.node(3).socket) as three:
        here, there = await one.lockspace("trial"), await three.lockspace("trial")
        held = await there.lock("prize", corral.EX, timeout=SECONDS)
        token = held.token
        waiting = asyncio.ensure_future(here.lock("prize", corral.EX, timeout=SECONDS))
        await asyncio.sleep(1)
        assert not waiting.done(), "two nodes hold the lock"
        with cut_off(3):
            begun = time.monotonic()
            taken = await waiting
            assert not held.valid, "two nodes hold the lock"
            assert taken.token > token
            print(f"node 1 has the lock {time.monotonic() - begun:.1f} s after the cut of its holder")


async def lock_on_node_3(layout: Layout) -> None:
    async with corral.connect(layout.node(3).socket) as three:
        await (await three.lockspace("trial")).lock("prize", corral.EX, timeout=SECONDS)
    print("node 3 has joined again, and has the lock")


def main() -> None:
    layout = Layout(Path(sys.argv[1]))
    addresses = [(f"node.{node}.address", f"{host}:7400") for node, host in HOSTS.items()]
    config = make(layout, len(HOSTS), detect=3, transport="tipc", assignments=addresses)
    cluster = LocalCluster(layout, config, print)
    try:
        for node in HOSTS:
            with on_node(node):
                cluster.start(node)
        cluster.wait_ready(HOSTS, SECONDS)
        asyncio.run(hand_over(layout))
        with on_node(3):
            cluster.start(3)
        cluster.wait_ready(HOSTS, SECONDS)
        asyncio.run(lock_on_node_3(layout))
    finally:
        for node in HOSTS:
            cluster.kill(node)


if __name__ == "__main__":
    main()
