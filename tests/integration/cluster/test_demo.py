"""`corral demo`: its whole story without FUSE, that of a bad cable, and what is left when it is interrupted.

Many moments of interruption, with and without FUSE: `make interrupts`.
"""

import json
import subprocess
import sys

import pytest

from tests.integration.interrupted import interrupt
from tests.support.forms import sized

pytestmark = pytest.mark.slow

CABLE_MARKS = [pytest.mark.root, pytest.mark.fuse, pytest.mark.netns]
MOMENTS = [("[1/6]", 0.5), ("[3/6]", 3.0)]  # while daemons start; while files are written
INTERRUPTIONS = [
    *(pytest.param(["--no-fuse"], step, at, id=f"library-{step}") for step, at in sized(MOMENTS[:1], MOMENTS)),
    *(
        pytest.param([], step, at, id=f"fuse-{step}", marks=pytest.mark.fuse)
        for step, at in sized(MOMENTS[1:], MOMENTS)
    ),
    *(
        pytest.param(["--bad-cable"], step, at, id=f"cable-{step}", marks=CABLE_MARKS)
        for step, at in sized([("[1/6]", 1.0)], [("[1/6]", 1.0), ("[3/6]", 8.0)])
    ),
]


@pytest.mark.rare
def test_without_fuse_the_same_is_done_through_the_library() -> None:
    done = subprocess.run(
        [sys.executable, "-m", "corral.cli.main", "demo", "--no-fuse", "--quick", "--json"],
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    document = json.loads(done.stdout)
    rows = {row["what"]: row["result"] for row in document["results"]}
    assert not document["failed"]
    assert rows["without FUSE, through the library"] == "--no-fuse was given"
    assert done.stderr.count("--no-fuse was given") == 1
    for node in (2, 3):
        assert "identical files" in rows[f"compared through node {node}"]
    for phase in ("failure detected", "new view", "fenced", "locks recovered", "journal replayed"):
        assert rows[phase].endswith("ms after the kill")
    assert rows["fsck"].startswith("clean")
    assert [line[:5] for line in done.stderr.splitlines() if line.startswith("[")] == [f"[{n}/6]" for n in range(1, 7)]


@pytest.mark.parametrize(("options", "step", "at"), INTERRUPTIONS)
def test_sigint_leaves_nothing(options: list[str], step: str, at: float) -> None:
    ended = interrupt(options, at, again=0.1, once_said=step)
    assert not ended.left
    assert ended.status == 1
    assert "interrupted" in ended.said
    assert "Traceback" not in ended.said


@pytest.mark.root
@pytest.mark.fuse
@pytest.mark.netns
@pytest.mark.rare
def test_a_bad_cable_costs_one_host() -> None:
    command = [sys.executable, "-m", "corral.cli.main", "demo", "--bad-cable", "--json"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    rows = {row["what"]: row["result"] for row in json.loads(done.stdout)["results"]}
    assert "LINK_LOSES_PACKETS: link 0 of node 1 " in done.stderr
    assert rows["fenced"].startswith("only node 1,")
    assert "the network of node 1 is suspected" in rows["corral explain"]
    assert rows["fsck"].startswith("clean")
    assert all(line.startswith(("[", "      ")) for line in done.stderr.splitlines()), "a good run shows only its steps"
