"""A witness and a node on standby in a real local cluster, as status, health and what-if show them."""

import asyncio
import json

import pytest

import corral
from tests.integration.commands import command
from tests.integration.localdisk import local_cluster
from tests.support.real.stories import until

pytestmark = pytest.mark.slow


def test_a_witness_only_votes_and_standby_is_maintenance(tmp_path):
    with local_cluster(tmp_path / "c", "--detect=5", nodes=2) as layout:
        here = f"--dir={layout.root}"
        command("node", "add", "--witness", here)
        witness = layout.node(3).socket

        async def lock():
            async with corral.connect(str(witness)) as cluster:
                await cluster.lockspace("work")

        with pytest.raises(corral.ClusterError, match="this node is a witness"):
            asyncio.run(lock())
        assert not witness.with_name("lock.sock").exists()
        status = command(f"--socket={witness}", "status").stdout
        assert "votes: 3 of 3 are here, the quorum is 2; 1 more node may fail" in status
        assert "witness" in status
        steps = json.loads(command("cman", "what-if", here, "--json", "kill 3, start 3, isolate 1").stdout)["steps"]
        assert [(each["go_on"], each["fenced"]) for each in steps[1:]] == [([1, 2], []), ([1, 2, 3], []), ([2, 3], [1])]
        command("node", "standby", "2", here)

        def healthy():
            """A round of recovery follows the change."""
            done = command("health", here, check=False)
            print(done.stdout, done.stderr)
            return done.returncode == 0 and done.stdout

        assert until(healthy, "a healthy cluster").splitlines() == [
            "HEALTH_OK",
            "[maintenance] node 2 is on standby; `corral node resume 2` ends that",
        ]
