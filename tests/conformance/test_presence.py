"""The membership of another cluster: the suite for the program of the guide, as corrald runs it."""

import re
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from corral.api.cman import Presence
from corral.api.fence import manual_fencing
from corral.base.ids import NodeId
from corral.base.time import SECOND
from corral.config.schema import ClusterConfig, CmanTable, NodeConfig
from corral.corrald.presence import NOTHING, ProgramProvider
from corral.testing import Check, presence
from corral.testing.suite import Maker

PAGE = (Path(__file__).parents[2] / "docs/operate/membership.md").read_text()


def node_table(directory: Path) -> Maker:
    (program,) = re.findall(r"^```python\n(# nodetable.py\n.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    (directory / "nodetable.py").write_text(program)
    table = directory / "table"
    nodes = tuple(NodeConfig(node, f"[::1]:{7400 + node}", f"n{node}") for node in (1, 2, 3))
    cman = CmanTable("program", [sys.executable, str(directory / "nodetable.py"), str(table)])
    uuid = "00000000-0000-0000-0000-000000000000"
    config = ClusterConfig("home", uuid, SECOND, 5 * SECOND, nodes, manual_fencing((1, 2, 3)), cman)

    def replace(text: str) -> None:
        """At once: the program must not read half a table."""
        (directory / "new").write_text(text)
        (directory / "new").rename(table)

    def change(present: frozenset[NodeId], _quorate: bool) -> None:
        replace("".join(f"{node} {'UP' if node in present else 'DOWN'}\n" for node in (1, 2, 3)))

    @asynccontextmanager
    async def maker(node: int) -> AsyncIterator[presence.Source]:
        everyone = frozenset((1, 2, 3))
        change(everyone, True)
        provider = ProgramProvider(config, node, lambda sentence: None)
        try:
            yield presence.Source(provider, change, lambda: replace("damaged"), lambda: change(everyone, True))
        finally:
            await provider.close()

    return maker


@pytest.mark.parametrize("check", presence.CHECKS, ids=str)
def test_a_program(check: Check, tmp_path: Path) -> None:
    check.run(node_table(tmp_path))


@pytest.mark.slow
def test_a_planted_bug_is_caught(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A failure is not reported."""
    start = ProgramProvider.start

    def start_hopeful(self: ProgramProvider, report: Callable[[Presence], None]) -> None:
        start(self, lambda found: None if found == NOTHING else report(found))

    monkeypatch.setattr(ProgramProvider, "start", start_hopeful)
    monkeypatch.setattr(presence, "SECONDS", 3.0)
    with pytest.raises(AssertionError, match="no nodes and no quorum"):
        Check(presence.an_unknown_membership_is_reported_as_no_nodes).run(node_table(tmp_path))
