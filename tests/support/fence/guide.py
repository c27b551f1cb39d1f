"""The configurations of the guide to fencing, and their check with stand-ins for the agents."""

import re
from collections.abc import Mapping
from pathlib import Path

from corral.api.fence import FenceConfig
from corral.base.world import Completed
from corral.node.fencing.agents.service import FenceAgents
from tests.support import manual
from tests.support.fence.fake_world import FakeWorld, in_virtual_time
from tests.support.fence.pacemaker import Pacemaker, device

METADATA = Path(__file__).parent / "metadata"
PAGES = ("fencing-power.md", "fencing-disk.md", "fencing-watchdog.md", "pacemaker.md", "fencing.md")
GUIDE = "".join(manual.page(page).read_text() for page in PAGES)
RECIPES = dict(re.findall(r"^## ([^\n]+)\n(?:(?!^## ).)*?^```toml\n(.*?)^```$", GUIDE, re.MULTILINE | re.DOTALL))
STORED = {path.stem: path.read_bytes() for path in METADATA.glob("*.xml")}


def check(config: FenceConfig, documents: Mapping[str, bytes] = STORED) -> None:
    """Runs the checks of `corral fence check` as if the agents with this metadata were installed."""
    world = FakeWorld()
    for agent, metadata in documents.items():

        async def program(lines: dict[str, str], document: bytes = metadata) -> Completed:
            assert lines["action"] == "metadata"
            return Completed(0, document, b"")

        world.process.programs[f"/usr/sbin/{agent}"] = program
    Pacemaker(world, device("ipmi", "fence_ipmilan"))
    agents = FenceAgents(world, config, lambda answer: None, cluster_uuid="0123456789")  # type: ignore[arg-type]
    in_virtual_time(agents.registry.check())
