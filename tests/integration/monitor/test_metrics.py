"""Prometheus scrapes a local cluster while a node is killed: the alerts fire, and the dashboard has its data."""

import json
import shutil
import subprocess
import sys
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from corral import sync
from corral.localcluster.layout import free_port
from tests.integration.commands import Local, command, local
from tests.support.real.stories import until

pytestmark = pytest.mark.slow

__all__ = ["local"]  # a fixture

INTERVAL = "500ms"
CONFIGURATION = """\
global: {{scrape_interval: {interval}, evaluation_interval: {interval}}}
rule_files: [corral.yml]
scrape_configs:
  - job_name: corral
    static_configs:
      - targets: {targets}
"""


class Monitor:
    """`corral metrics` for each node, and Prometheus. The alerts fire at once instead of after their minutes."""

    def __init__(self, directory: Path, cluster: Local) -> None:
        taken: set[int] = set()
        self.ports = {node: free_port(taken) for node in (1, 2, 3)}
        self._port = free_port(taken)
        directory.mkdir()
        rules = command("metrics", "rules").stdout
        waits = [line for line in rules.splitlines() if line.lstrip().startswith("for: ")]
        assert len(waits) > 5
        (directory / "corral.yml").write_text("\n".join(line for line in rules.splitlines() if line not in waits))
        targets = json.dumps([f"127.0.0.1:{port}" for port in self.ports.values()])
        (directory / "prometheus.yml").write_text(CONFIGURATION.format(interval=INTERVAL, targets=targets))
        program = [sys.executable, "-m", "corral.cli.main"]
        commands = [
            [*program, "--socket", cluster.socket(node), "metrics", "--listen", f"127.0.0.1:{port}"]
            for node, port in self.ports.items()
        ]
        storage = [f"--storage.tsdb.path={directory}/data", f"--web.listen-address=127.0.0.1:{self._port}"]
        commands.append(["prometheus", f"--config.file={directory}/prometheus.yml", *storage])
        with (directory / "log").open("w") as log:
            self.running = [subprocess.Popen(each, stdout=log, stderr=log) for each in commands]

    def _get(self, what: str) -> Any:
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self._port}/api/v1/{what}", timeout=60) as answer:
                return json.load(answer)["data"]
        except urllib.error.HTTPError as error:
            error.close()
        except urllib.error.URLError:
            pass
        return {}  # Prometheus has not started yet.

    def query(self, expression: str) -> list[dict[str, Any]]:
        answer = self._get(f"query?{urllib.parse.urlencode({'query': expression})}")
        found: list[dict[str, Any]] = answer.get("result", [])
        return found

    def firing(self) -> set[str]:
        return {alert["labels"]["alertname"] for alert in self._get("alerts")["alerts"] if alert["state"] == "firing"}

    def close(self) -> None:
        for process in self.running:
            process.terminate()
        for process in self.running:
            process.wait(30)


@pytest.fixture
def monitor(local: Local, tmp_path: Path) -> Iterator[Monitor]:
    found = Monitor(tmp_path / "prometheus", local)
    try:
        yield found
    finally:
        found.close()


@pytest.mark.skipif(shutil.which("prometheus") is None, reason="needs Debian's prometheus")
@pytest.mark.parametrize("local", [["--nodes=3", "--detect=2"]], indirect=True)
def test_alerts_fire_when_a_node_is_killed(local: Local, monitor: Monitor) -> None:
    with sync.connect(local.socket(1)) as cluster, cluster.lockspace("orders").lock("a"):
        until(lambda: monitor.query('corral_locks_held{lockspace="orders"} == 1'), "the lock in the metrics")
    until(lambda: len(monitor.query("corral_active == 1")) == 3, "three active nodes")
    until(lambda: not monitor.firing(), "no alert: those of the start have ended")
    command("node", "kill", "3", local.dir)
    expected = {"CorralDown", "CorralNodeMissing", "CorralNodeFenced"}
    until(lambda: expected <= monitor.firing(), f"the alerts {expected}")
    until(lambda: monitor.query(f'corral_up{{instance="127.0.0.1:{monitor.ports[3]}"}} == 0'), "node 3 to be down")
    expressions = [
        (panel["title"], target["expr"].replace("$instance", ".*").replace("$__rate_interval", "1m"))
        for panel in json.loads(command("metrics", "dashboard").stdout)["panels"]
        for target in panel.get("targets", ())
    ]
    of_mounts = ["Mounts", "Free space", "Busy files", "Operations", *["Data of programs"] * 2, "Journal in use"]

    def only_mounts_lack_data() -> bool:
        """A scrape that is late on a busy machine empties the panels until the next one."""
        empty = [title for title, expression in expressions if not monitor.query(expression)]
        print("empty:", empty)
        return empty == of_mounts

    until(only_mounts_lack_data, "data in all panels but those of mounts")
