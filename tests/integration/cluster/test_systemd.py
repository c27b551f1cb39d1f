"""corrald under a service manager: a test takes the place of systemd and of the journal."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from corral.base.time import SECOND
from corral.corrald.reporting import report
from corral.deploy.changing import change
from corral.localcluster.layout import Layout, make

WATCHDOG_S = 0.8


class Manager:
    """The other end of NOTIFY_SOCKET."""

    def __init__(self, path: Path) -> None:
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.socket.bind(str(path))
        self.received: list[str] = []

    def wait_for(self, state: str, seconds: float = 60) -> None:
        """Reads until a message that begins with `state` has arrived."""
        until = time.monotonic() + seconds
        while not any(message.startswith(state) for message in self.received):
            self.socket.settimeout(max(0.01, until - time.monotonic()))
            self.received.append(self.socket.recv(4096).decode())

    def is_silent(self, seconds: float) -> bool:
        self.socket.settimeout(seconds)
        try:
            self.received.append(self.socket.recv(4096).decode())
        except TimeoutError:
            return True
        return False


@pytest.fixture
def manager(tmp_path: Path) -> Iterator[Manager]:
    found = Manager(tmp_path / "notify")
    yield found
    found.socket.close()


@pytest.fixture
def start(tmp_path: Path) -> Iterator:
    """Starts the first of `nodes` nodes, as systemd does."""
    running: list[subprocess.Popen[bytes]] = []

    def begin(nodes: int, **environment: str) -> subprocess.Popen[bytes]:
        layout = Layout(tmp_path / "c")
        make(layout, nodes)
        files = layout.node(1)
        files.state.mkdir(mode=0o700, parents=True, exist_ok=True)
        command = [
            sys.executable, "-m", "corral.corrald", "--config", layout.config, "--node", "1",
            "--state", files.state, "--socket", files.socket,
        ]  # fmt: skip
        present = dict(os.environ, NOTIFY_SOCKET=str(tmp_path / "notify"), **environment)
        running.append(subprocess.Popen([str(word) for word in command], env=present, stderr=subprocess.DEVNULL))
        return running[-1]

    yield begin
    for process in running:
        process.send_signal(signal.SIGCONT)
        process.terminate()
        process.wait(60)


def test_a_node_reports_its_start_its_state_and_its_end(manager: Manager, start) -> None:
    process = start(1)
    manager.wait_for("READY=1")
    manager.wait_for("STATUS=view 1.1 {1} quorate is active")
    assert manager.received[0].startswith("STATUS=waiting for ")
    assert manager.received.count("READY=1") == 1
    process.terminate()
    manager.wait_for("STOPPING=1")
    assert process.wait(60) == 0
    assert not [state for state in manager.received if state.startswith("WATCHDOG")]


@pytest.mark.slow
def test_the_limits_of_the_unit_follow_a_change_of_recover(manager: Manager, start, tmp_path: Path) -> None:
    process = start(1, WATCHDOG_USEC="41000000")
    manager.wait_for("STATUS=view 1.1 {1} quorate is active")
    socket_path = str(Layout(tmp_path / "c").node(1).socket)
    change(socket_path, lambda config: replace(config, recover_ns=100 * SECOND), "a longer recover")
    manager.wait_for("WATCHDOG_USEC=131000000")
    process.terminate()
    manager.wait_for("EXTEND_TIMEOUT_USEC=414000000")


def test_a_restart_that_waits_shows_the_cause_and_extends_the_limit(manager: Manager, tmp_path: Path, monkeypatch):
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
    node = SimpleNamespace(world=SimpleNamespace(now=int), config=SimpleNamespace(recover_ns=9 * SECOND), view=None)
    restart = SimpleNamespace(waits_for="node 2 restarts first", is_under_way=True)
    with pytest.raises(TimeoutError):
        asyncio.run(asyncio.wait_for(report(node, restart, None), 0.01))  # type: ignore[arg-type]
    manager.wait_for("STATUS=the restart waits: node 2 restarts first")
    manager.wait_for("EXTEND_TIMEOUT_USEC=210000000")


def test_the_first_node_of_a_cluster_does_not_wait_for_a_quorum(manager: Manager, start) -> None:
    start(3)
    manager.wait_for("READY=1")
    manager.wait_for("STATUS=waiting for quorum: 1 of 3 nodes are here, 2 are needed")


def test_the_watchdog_hears_nothing_from_a_process_that_stands_still(manager: Manager, start) -> None:
    process = start(1, WATCHDOG_USEC=str(int(WATCHDOG_S * 1e6)))
    manager.wait_for("READY=1")
    arrived = []
    for _ in range(6):
        manager.received.clear()
        manager.wait_for("WATCHDOG=1")
        arrived.append(time.monotonic())
    assert min(later - earlier for earlier, later in pairwise(arrived)) < WATCHDOG_S  # a busy machine delays some
    process.send_signal(signal.SIGSTOP)
    while not manager.is_silent(WATCHDOG_S):
        pass
    process.send_signal(signal.SIGCONT)
    manager.wait_for("WATCHDOG=1")
