"""A local cluster with programs that are members of groups."""

import asyncio
import subprocess
from pathlib import Path
from typing import Any

import corral
from corral.config.text import write
from corral.localcluster.cluster import LocalCluster
from corral.localcluster.layout import Layout, make
from tests.support.real.forked import FORKED

SECONDS = 60.0
CHILD = """
import asyncio, sys, corral
async def main():
    async with corral.connect(sys.argv[1]) as cluster:
        group = await cluster.group(sys.argv[2])
        await group.send("here", safe=True)
        print("ready", flush=True)
        {then}
asyncio.run(main())
"""


class Nodes:
    def __init__(self, root: Path, detect: float, count: int = 3) -> None:
        self.layout = Layout(root)
        self.config = make(self.layout, count, detect=detect)
        write(self.config, self.layout.config)
        self.cluster = LocalCluster(self.layout, self.config, lambda _: None)
        self._programs: list[subprocess.Popen[str]] = []

    def start(self) -> None:
        for node in self.config.node_ids:
            self.cluster.start(node)
        self.cluster.wait_ready(self.config.node_ids)

    def connect(self, node: int) -> Any:
        return corral.connect(self.layout.node(node).socket)

    def program(self, node: int, group: str, then: str) -> subprocess.Popen[str]:
        """A member that has sent one message."""
        process = subprocess.Popen(
            [*FORKED, "-c", CHILD.format(then=then), str(self.layout.node(node).socket), group],
            stdout=subprocess.PIPE,
            text=True,
        )
        self._programs.append(process)
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        return process

    def end_programs(self) -> None:
        while self._programs:
            process = self._programs.pop()
            process.kill()
            process.communicate()

    def end(self) -> None:
        self.end_programs()
        self.cluster.abandon()


def run(main: Any, seconds: float = SECONDS) -> None:
    asyncio.run(asyncio.wait_for(main, seconds))


async def until_view(cluster: Any, members: int) -> None:
    async for change in cluster.watch():
        if len(change.view.members) == members and change.active:
            return
