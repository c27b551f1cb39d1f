"""Runs in the guest: three corralds move from TCP to a real bearer of TIPC. Then a node with a mount is cut off."""

import asyncio
import os
import sys
import time
from pathlib import Path

from click.testing import CliRunner, Result

import corral
from corral.cli import main as cli
from corral.localcluster.cluster import LocalCluster
from corral.localcluster.layout import Layout, make
from corral.mount import repairs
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


def config(*arguments: object) -> Result:
    return CliRunner().invoke(cli.main, ["config", *map(str, arguments)], catch_exceptions=False)


def require_done(*arguments: object) -> None:
    done = config(*arguments)
    assert done.exit_code == 0, done.output


def start(cluster: LocalCluster, *nodes: int) -> None:
    for node in nodes:
        with on_node(node):
            cluster.start(node)
    cluster.wait_ready(HOSTS, SECONDS)


def move_to_tipc(cluster: LocalCluster) -> None:
    """After the first change, the stored record has a configuration with TCP, which the moved file must overrule."""
    layout = cluster.layout
    require_done("set", "recover=21", "--dir", layout.root)
    refusal = config("set", "comm.provider=tipc", "--dir", layout.root).output
    assert "corral config move" in refusal, refusal
    for node in HOSTS:
        cluster.stop(node)
    names = [f"node.{node}.address={host}:7400" for node, host in HOSTS.items()]
    require_done("move", "--file", layout.config, "comm.provider=tipc", *names)
    start(cluster, *HOSTS)
    require_done("set", "recover=20", "--dir", layout.root)
    assert (layout.load().version, layout.load().comm.provider) == (2, "tipc")
    print("the cluster has moved from tcp to tipc, where its hosts are only names")


def recover_a_mount(cluster: LocalCluster) -> None:
    """Node 3 has a lock and a written file when it is cut off, and node 1 gets both."""
    disk, mounts, content = cluster.layout.disk, cluster.mounts, os.urandom(100_000)
    disk.symlink_to("/dev/ubda")
    mounts.options = "noautoremount"
    for node in (1, 3):
        with on_node(node):
            mounts.mount(node)
    (mounts.place(1) / "original").write_bytes(content)
    with (mounts.place(3) / "copy").open("wb", buffering=0) as copy:
        copy.write((mounts.place(3) / "original").read_bytes())
        os.fsync(copy)
    asyncio.run(hand_over(cluster.layout))
    assert (mounts.place(1) / "copy").read_bytes() == content
    mounts.unmount(1)
    assert repairs.check(disk, tell=print).findings == []


def main() -> None:
    layout = Layout(Path(sys.argv[1]))
    addresses = [(f"node.{node}.address", f"192.0.2.{node}:7400") for node in HOSTS]
    cluster = LocalCluster(layout, make(layout, len(HOSTS), detect=4, assignments=addresses), print)
    try:
        start(cluster, *HOSTS)
        move_to_tipc(cluster)
        recover_a_mount(cluster)
        start(cluster, 3)
        asyncio.run(lock_on_node_3(layout))
    finally:
        for node in HOSTS:
            cluster.kill(node)


if __name__ == "__main__":
    main()
