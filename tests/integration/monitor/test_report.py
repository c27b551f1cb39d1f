"""`corral health`, `corral report` and the metrics on a local cluster with mounts, while nodes and mounts fail."""

import json
import shlex
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import generate_latest

from corral import sync
from corral.localcluster.cluster import LocalCluster
from corral.monitor.metrics.serving import registry
from tests.integration.commands import Local, command
from tests.support.real.stories import until
from tests.support.reports import unpacked

pytestmark = [pytest.mark.slow, pytest.mark.fuse]

DEVICE = '\n[[fence.devices]]\nname = "spare"\nagent = "dummy"\nparameters = { unusual = "planted-password" }\n'


@pytest.fixture(scope="module")
def local(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Local]:
    cluster = Local(tmp_path_factory.mktemp("report") / "c")
    try:
        command("up", "--nodes=3", "--mount", "--detect=3", cluster.dir)
        yield cluster
    finally:
        LocalCluster(cluster.layout, cluster.layout.load(), lambda _: None).abandon()


def wait_checks(local: Local, status: int, *expected: tuple[str, int]) -> list[dict[str, Any]]:
    """Asks node 1 until exactly these checks fail. On a busy machine, others can fail for a moment."""
    end = time.monotonic() + 60
    while True:
        done = command("--socket", local.socket(1), "health", "--json", check=False)
        checks = json.loads(done.stdout)["checks"]
        if tuple((check["code"], check["node"]) for check in checks) == expected:
            assert done.returncode == status
            return checks
        assert time.monotonic() < end, done.stdout
        time.sleep(0.3)


def test_node_1_reports_the_killed_mount_of_node_2_and_its_next_step_repairs_it(local: Local) -> None:
    wait_checks(local, 0)
    local.kill_mount(2)
    (check,) = wait_checks(local, 2, ("MOUNT_DEAD", 2))
    assert check["fields"]["mount"]["mountpoint"] == str(local.layout.node(2).mount)
    command(*shlex.split(check["command"])[1:])
    wait_checks(local, 0)


def test_a_report_has_all_nodes_and_no_secrets(local: Local, tmp_path: Path) -> None:
    """Only the corrald of node 2 knows the password, so no other process can have removed it."""
    shared = local.layout.config.read_text()
    command("node", "stop", "2", local.dir)
    local.layout.config.write_text(shared + DEVICE)
    command("node", "start", "2", "--mount", local.dir)
    local.layout.config.write_text(shared)
    for path in (local.layout.node(2).log, local.layout.node(2).mount_log):
        with path.open("a") as log:
            log.write("the device refused planted-password\n")
    (local.layout.node(1).root / "web-token").write_text("planted-token")
    with sync.connect(local.socket(2)) as two:
        two.channel("news").publish("topic", "planted-payload", retain=600)
        space = two.lockspace("orders")
        space.lock("invoice").__enter__().unlock(value="planted-value")
        with space.lock("invoice"):
            done = command("--socket", local.socket(1), "report", "-o", str(tmp_path / "all.tar.gz"))
    files = unpacked(tmp_path / "all.tar.gz")
    everything = "".join(files.values())
    keys = [key.read_text().splitlines()[1] for key in local.layout.pki.glob("*.key")]
    assert len(keys) == 4
    assert not [secret for secret in ("planted", "PRIVATE KEY", *keys) if secret in everything]
    assert everything.count("the device refused ***") == 2
    assert 'unusual = "***"' in files["node2/cluster.toml"]
    assert "Missing" not in files["summary.txt"], done.stderr
    assert "CONFIG_DIFFERS" in files["summary.txt"]
    assert "explanations.txt" in files
    for node in (1, 2, 3):
        assert json.loads(files[f"node{node}/state.json"])["membership"]["node"] == node
        assert json.loads(files[f"node{node}/events.json"])
        assert json.loads(files[f"node{node}/software.json"])["kernel"]


def test_the_metrics_and_a_report_of_one_node_show_the_faults_of_the_others(local: Local, tmp_path: Path) -> None:
    def scraped(*lines: str) -> str:
        text = generate_latest(registry(local.socket(1))).decode()
        return text if all(line in text for line in lines) else ""

    mount = local.layout.node(2).mount
    (mount / "busy").write_text("data")
    until(lambda: scraped('busy",filesystem=', 'node="node3"} 1.0', "corral_cluster_mount_free_bytes"), "a busy file")
    local.kill_mount(2)
    dead = f'corral_cluster_mount_up{{mountpoint="{mount}",node="node2"}} 0.0'
    until(lambda: scraped(dead, "corral_health_status 2.0", "corral node start 2"), "the dead mount")
    command("node", "pause", "3", local.dir)
    text = until(lambda: scraped(dead, 'corral_cluster_node_known{node="node3"} 0.0'), "the stopped node")
    assert sum(line.startswith("corral_cluster") and "node3" in line for line in text.splitlines()) == 2
    done = command("report", local.dir, "-o", str(tmp_path / "part.tar.gz"))
    assert "only its files were read" in done.stderr
    files = unpacked(tmp_path / "part.tar.gz")
    assert "MOUNT_DEAD" in files["summary.txt"]
    assert "node3/cluster.toml" in files
    assert "node3/state.json" not in files
