"""`corral init`: the archives form a cluster when each is unpacked on its machine, and are not unpacked twice."""

import json
import os
import re
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from corral.localcluster.layout import free_port
from tests.integration.commands import command
from tests.support.real.stories import until

BIN = Path(sys.executable).parent
UNIT = "etc/systemd/system/corrald.service"
METRICS = "etc/systemd/system/corral-metrics.service"
WEB = "etc/systemd/system/corral-web.service"
NOTIFY = "etc/systemd/system/corral-notify.service"
GUESTS = "etc/systemd/system/corral-guests@.service"
SCRUB = "etc/systemd/system/corral-scrub"


def corral(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    return command(*map(str, arguments), check=False)


def unpack(archive: Path, machine: Path) -> int:
    machine.mkdir(exist_ok=True)
    return subprocess.run(["tar", "-C", machine, "-xzkf", archive], capture_output=True, check=False).returncode


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[dict[int, Path]]:
    """The root directory of each of three machines, once the unit's command runs on it."""
    taken: set[int] = set()
    nodes = [f"--node=m{n}=127.0.0.1:{free_port(taken)}" for n in (1, 2, 3)]
    made = corral("init", tmp_path / "home", *nodes, "--detect=0.5", "--prefix", BIN.parent)
    assert made.returncode == 0, made.stderr
    roots = {n: tmp_path / f"m{n}" for n in (1, 2, 3)}
    running = []
    notified = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    notified.bind(str(tmp_path / "notify"))  # as systemd's
    notified.settimeout(60)
    environment = dict(os.environ, NOTIFY_SOCKET=str(tmp_path / "notify"))
    try:
        for n, root in roots.items():
            assert unpack(tmp_path / "home" / f"m{n}.tar.gz", root) == 0
            (root / "run/corral").mkdir(parents=True)
            (line,) = re.findall("^ExecStart=(.*)$", (root / UNIT).read_text(), re.MULTILINE)
            binary, *arguments = line.split()
            here = [f"{root}{each}" if each.startswith("/") else each for each in arguments]
            with (root / "log").open("w") as log:
                running.append(subprocess.Popen([binary, *here], stderr=log, env=environment))
        ready = 0
        while ready < len(roots):
            ready += notified.recv(1000) == b"READY=1"
        for root in roots.values():
            assert (root / "run/corral/lock.sock").exists()
        yield roots
    finally:
        notified.close()
        for process in running:
            process.terminate()
        for process in running:
            process.wait(60)


def test_the_unpacked_machines_are_one_cluster(machines: dict[int, Path], tmp_path: Path) -> None:
    def status(root: Path) -> dict[str, object]:
        asked = corral("--socket", root / "run/corral/corrald.sock", "cman", "status", "--json")
        return json.loads(asked.stdout) if asked.stdout else {}

    for root in machines.values():
        # The first two nodes can have an active view without the third.
        until(
            lambda root=root: (now := status(root)).get("active") and now["members"] == [1, 2, 3],
            f"{root.name} to be in an active view with the others",
        )
    store = machines[1] / "var/lib/corral/cman.store"
    kept = store.read_bytes()
    assert unpack(tmp_path / "home" / "m1.tar.gz", machines[1]) != 0
    assert store.read_bytes()[: len(kept)] == kept


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd-analyze")
def test_systemd_takes_the_unit(tmp_path: Path) -> None:
    assert corral("init", tmp_path / "home", "--node=127.0.0.1", "--prefix", BIN.parent).returncode == 0
    assert unpack(tmp_path / "home" / "node1.tar.gz", tmp_path / "m") == 0
    names = (UNIT, METRICS, WEB, NOTIFY, GUESTS, f"{SCRUB}.service", f"{SCRUB}.timer")
    verify = ["systemd-analyze", "verify", *(tmp_path / "m" / name for name in names)]
    checked = subprocess.run(verify, capture_output=True, text=True, check=False)
    for name in names:
        assert Path(name).name not in checked.stderr, checked.stderr
    assert checked.returncode == 0, checked.stderr
