"""A change of the configuration waits for the upgrade of the last member of a release before 0.2.0."""

from pathlib import Path

import pytest

import corral
from corral.asking import answer_to
from corral.base.errors import ClusterError
from corral.config import edits
from corral.deploy import changing
from corral.ipc.answers import MEMBERSHIP
from tests.released.mixed import mixed_cluster
from tests.released.version import BEFORE_0_2, PRESENT, V0_1, Release
from tests.support.forms import sized
from tests.support.real.stories import until

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.fuse]


@pytest.mark.parametrize("release", sized([V0_1], BEFORE_0_2), ids=str)
def test_a_change_is_refused_until_all_members_are_upgraded(release: Release, tmp_path: Path) -> None:
    def change(node: int, delay: str = "2") -> int:
        socket = str(cluster.socket(node))
        return changing.change(socket, lambda old: edits.assigned(old, [("fence.retry_delay", delay)]), "test").version

    with mixed_cluster(release, tmp_path) as cluster:
        file = cluster.home / "cluster.toml"
        before = file.read_text()
        cluster.start(3, cluster.old)
        cluster.local().mounts.mount(1)
        with pytest.raises(changing.ChangeRefused, match=r"node 3.*upgrade"):
            change(1)
        with pytest.raises(ClusterError, match=r"this node's corrald has a version before 0\.2\.0"):
            change(3)
        assert file.read_text() == before
        (cluster.mount(3) / "file").write_text("goes on")
        assert (cluster.mount(1) / "file").read_text() == "goes on"

        cluster.corral("node", "stop", 3, version=cluster.old)
        assert change(1) == 1
        with pytest.raises(AssertionError, match=r"version is unknown|unknown field `version`"):
            cluster.start(3, cluster.old)

        # A machine that was off still has its old file.
        (tmp_path / "old.toml").write_text(before)
        corrald = cluster.old.start(
            "-m", "corral.corrald", "--config", tmp_path / "old.toml", "--node", 3, "--no-lock-service",
            "--state", cluster.home / "node3" / "state", "--certificates", cluster.home / "pki",
        )  # fmt: skip
        try:
            log = cluster.home / "node1" / "log"
            until(lambda: "node 3 may not join" in log.read_text(), "the refusal of node 3")
            assert answer_to(MEMBERSHIP, str(cluster.socket(1))).members == [1, 2]
            with corral.sync.connect(cluster.socket(1)) as one, one.lockspace("after").lock("a", timeout=30) as held:
                assert held.valid
        finally:
            corrald.kill()
            corrald.communicate()

        cluster.start(3, PRESENT)
        assert (cluster.mount(3) / "file").read_text() == "goes on"
        assert change(3, "3") == 2
