"""Nodes that stop in good order, with real processes."""

from pathlib import Path

from corral import sync
from corral.api.dlm import EX, NL, PR
from corral.localcluster.cluster import LocalCluster
from tests.integration.commands import Local, command


def test_a_value_outlives_the_orderly_stop_of_the_node_that_manages_it(tmp_path: Path) -> None:
    local = Local(tmp_path / "c")
    try:
        command("up", "--nodes=3", local.dir)
        with sync.connect(local.socket(1)) as first, sync.connect(local.socket(2)) as second:
            with sync.connect(local.socket(3)) as third:
                master = third.lockspace("stop").lock("x", NL, timeout=60)  # the first to ask manages the resource
                keeper = first.lockspace("stop").lock("x", NL, timeout=60)
                space = second.lockspace("stop")
                space.lock("x", EX, timeout=60).unlock(value=b"acknowledged")
                master.unlock()
            command("node", "stop", "3", local.dir)
            with space.lock("x", PR, timeout=60) as held:
                assert (held.value.rstrip(b"\0"), held.value_valid) == (b"acknowledged", True)
            keeper.unlock()
    finally:
        LocalCluster(local.layout, local.layout.load(), lambda _: None).abandon()
