"""Thousands of groups in one program. The long form has as many as it may join."""

import asyncio
from pathlib import Path

import pytest

from tests.integration.group_nodes import SECONDS, Nodes, run, until_view
from tests.support.forms import sized

pytestmark = pytest.mark.slow


def test_thousands_of_groups_outlive_a_node(tmp_path: Path) -> None:
    nodes = Nodes(tmp_path / "c", detect=1)

    async def main() -> None:
        async with nodes.connect(1) as one, nodes.connect(2) as two:
            groups = await asyncio.gather(*(one.group(f"g{number}") for number in range(sized(2000, 10_000))))
            other = await two.group("g77")
            assert [member.node for member in other.members] == [1, 2]
            nodes.cluster.kill(3)
            await until_view(two, 2)
            await asyncio.gather(other.send(b"x", safe=True), groups[-1].send(b"y"))

    try:
        nodes.start()
        run(main(), 5 * SECONDS)  # a busy machine needs more than a minute for so many
    finally:
        nodes.end()
