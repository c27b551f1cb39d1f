"""The main scenarios on two rigs. Continuous integration runs the first one, and `make test-rare` the second."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.san.scenarios import SCENARIOS
from tests.san.stage import Options, Stages
from tests.san.systems import SHORT
from tests.support.forms import sized
from tests.support.real.usermode import require_guests
from tests.support.san.rig import ROOT, missing, wait_for

# Each list runs in one process, in this order. The setup of a rig takes as long as five scenarios.
CHOSEN = {
    "first": (
        "two/rebooted",
        "two/synced",
        "two/direct-killed-slow",
        "two/cuts",
        "two/paths-lost/alone",
        "two/frozen-30/alone",
    ),
    "second": (
        "platforms/coherence",
        "platforms/snapshot",
        "platforms/grow",
        "platforms/node-restarted",
        "platforms/keys-lost/alone",
        "platforms/health",
        "platforms/host-lost",
    ),
}
MARKS = {"first": [pytest.mark.xdist_group("first")], "second": [pytest.mark.xdist_group("second"), pytest.mark.rare]}
LAST = {SCENARIOS[name].setup: name for names in CHOSEN.values() for name in names}

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.skipif(bool(missing()), reason=missing() or "none")]


@pytest.fixture(scope="module")
def stages(tmp_path_factory):
    require_guests(tmp_path_factory.mktemp("trial"))
    made = Stages(tmp_path_factory.mktemp("san"), Options(SHORT, cuts=sized(1, 2), pause=sized(2, 1)))
    yield made
    made.close()


@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=MARKS[group]) for group, names in CHOSEN.items() for name in names],
)
def test_scenario(stages: Stages, name: str) -> None:
    """After the last scenario of a rig, all its records must be on a clean filesystem."""
    stages.play(SCENARIOS[name], {})
    if name in LAST.values():
        assert stages.finish() > 0


def processes_of(directory: Path) -> list[str]:
    found = subprocess.run(["pgrep", "--full", f"RIG={directory}|keeper {directory}"], capture_output=True, text=True)
    return found.stdout.split()


@pytest.mark.xdist_group("first")
def test_a_rig_ends_with_the_process_that_started_it(tmp_path: Path) -> None:
    require_guests(tmp_path)
    rig = tmp_path / "rig"
    command = [sys.executable, "-m", "tests.support.san", "--directory", rig, "up", "--nodes", "1"]
    with subprocess.Popen(command, cwd=ROOT) as owner:
        console = rig / "1/console.log"
        wait_for("a guest", lambda: console.exists() and b"as init process" in console.read_bytes(), pause=0.1)
        assert processes_of(rig)
        owner.kill()
    wait_for("the end of all guests", lambda: not processes_of(rig))
