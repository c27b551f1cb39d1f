"""The messages that real programs in process groups receive while nodes are cut off, paused and killed."""

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random

import pytest
from msgspec.structs import replace

import corral
from corral.config.text import write
from corral.localcluster.cluster import LocalCluster
from corral.localcluster.layout import Layout, make
from tests.support.nodes.node_groups import Talk, Violation
from tests.support.real.netns import Network

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.netns]

TIMEOUT = 60.0  # seconds until all are together again and have the same


@pytest.fixture
def network() -> Iterator[Network]:
    network = Network(3)
    try:
        yield network
    finally:
        network.close()


@pytest.fixture
def cluster(network: Network, tmp_path: Path) -> Iterator[LocalCluster]:
    layout = Layout(tmp_path / "c")
    config = make(layout, 3)
    config = replace(config, nodes=tuple(replace(node, address=network.address(node.id)) for node in config.nodes))
    write(config, layout.config)
    cluster = LocalCluster(layout, config, lambda _: None, enter=network.enter)
    try:
        for node in config.node_ids:
            cluster.start(node)
        cluster.wait_ready(config.node_ids)
        yield cluster
    finally:
        cluster.abandon()


def test_programs_have_one_history_through_partition_pause_and_kill(network: Network, cluster: LocalCluster) -> None:
    nodes = cluster.config.node_ids
    talk = Talk()

    async def program(node: int) -> None:
        """Connects again whenever its corrald was lost."""
        while True:
            try:
                async with corral.connect(cluster.layout.node(node).socket, reconnect=False) as connected:
                    await talk.speak(node, connected.group, asyncio.sleep, Random(node))
            except corral.ClusterError:
                await asyncio.sleep(0.1)

    def cut_off(node: int) -> None:
        """In both directions; its programs go on among themselves, and meet the others again."""
        others = [other for other in nodes if other != node]
        network.cut(others, node)
        for other in others:
            network.cut([node], other)

    async def whole_again() -> None:
        network.heal()
        for node in nodes:
            await asyncio.to_thread(cluster.start, node)
        await asyncio.to_thread(cluster.wait_ready, nodes)
        await asyncio.sleep(1)

    async def main() -> None:
        programs = [asyncio.create_task(program(node)) for node in nodes]
        faults: list[tuple[Callable[[int], object], int]] = [(cut_off, 3), (cluster.pause, 2), (cluster.kill, 1)]
        for fault, node in faults:  # 1 puts the messages in order
            await asyncio.to_thread(fault, node)
            await asyncio.sleep(3)
            if fault == cluster.pause:
                await asyncio.to_thread(cluster.resume, node)
            await whole_again()
        talk.calm = True
        await asyncio.wait_for(agreement(talk), TIMEOUT)
        assert talk.sent > 100
        for each in programs:
            each.cancel()
        await asyncio.gather(*programs, return_exceptions=True)

    asyncio.run(main())


async def agreement(talk: Talk) -> None:
    while True:
        try:
            talk.check()
        except Violation as violation:
            if str(violation).startswith(("GROUP-1", "GROUP-4")):
                raise  # these do not pass
            await asyncio.sleep(0.2)
        else:
            return
