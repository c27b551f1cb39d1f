"""Programs on several nodes wait for each other, and `corral explain`, the log and status name the cause."""

import json
import time
from pathlib import Path
from typing import Any

import pytest

from corral.api.dlm import BREAKDEADLK
from corral.localcluster.mounts import Mounts
from tests.integration.commands import Local, command
from tests.integration.lock_programs import HOLDER, Programs, line
from tests.integration.reused import clusters, local, up
from tests.support.real.stories import until

__all__ = ["clusters", "local"]  # fixtures

pytestmark = pytest.mark.slow

two_nodes = up("--nodes=2", "--detect=5")
two_mounts = up("--nodes=2", "--mount", "--size=128M", "--detect=10")

FILE_LOCK = """
import fcntl, sys, time
with open(sys.argv[1], "r+") as file:
    getattr(fcntl, sys.argv[2])(file, fcntl.LOCK_EX)
    print("locked", flush=True)
    time.sleep(60)
"""


FILE_LOCKS = """
import errno, fcntl, sys, time
top, *names = sys.argv[1:]
files = [open(f"{top}/{name}", "r+") for name in names]
for file, name in zip(files, names):
    try:
        fcntl.lockf(file, fcntl.LOCK_EX)
    except OSError as error:
        assert error.errno == errno.EDEADLK, error
        print("deadlock", flush=True)
        sys.exit()
    print("has", name, flush=True)
time.sleep(60)
"""


def explain(local: Local, node: int, *target: object, steps_min: int = 1, about: str = "") -> list[dict[str, Any]]:
    """The steps, once there are enough and the first one is about this: requests of the last 0.1 s are left out."""
    end = time.monotonic() + 60
    while True:
        done = command("--socket", local.socket(node), "explain", "--json", *map(str, target), check=False)
        steps: list[dict[str, Any]] = json.loads(done.stdout)["steps"] if done.stdout else []
        if len(steps) >= steps_min and about in steps[0]["text"]:
            return steps
        assert time.monotonic() < end, f"not all of it waits: {done}"
        time.sleep(0.1)


def deadlocks(local: Local) -> set[str]:
    status = json.loads(command("status", local.dir, "--json").stdout)
    return {text for node in status["nodes"].values() for text in node["deadlocks"]}


def events(local: Local, text: str) -> int:
    return sum(command("--socket", local.socket(node), "cman", "history").stdout.count(text) for node in (1, 2))


@two_nodes
def test_nothing_waits(local: Local) -> None:
    done = command("--socket", local.socket(1), "explain", check=False)
    assert (done.returncode, done.stdout) == (1, "nothing waits here\n")
    by_number = command("explain", local.dir, "2", check=False)
    assert (by_number.returncode, by_number.stdout) == (1, "2: nothing waits here\n")
    outside = command("--socket", local.socket(1), "explain", "/", check=False)
    assert "not on a filesystem that corral mounts" in outside.stderr
    gone = command("--socket", local.socket(1), "explain", "4194304", check=False)
    assert "no process 4194304 runs" in gone.stderr


@two_nodes
def test_two_programs_on_two_nodes_wait_for_each_other(local: Local, programs: Programs, tmp_path: Path) -> None:
    ready = tmp_path / "ready"
    one = programs.start(HOLDER, local.socket(1), "a", "b", 0, ready)
    two = programs.start(HOLDER, local.socket(2), "b", "a", 0, ready)
    assert (line(one), line(two)) == ("has a", "has b")
    ready.touch()
    for target in (one.pid, "b", "node1"):
        first, second, end = explain(local, 1, target, steps_min=3)
        assert (first["pid"], first["node"], first["resource"], first["mode"]) == (one.pid, 1, "b", "EX")
        assert [(held["pid"], held["node"], held["mode"]) for held in first["blockers"]] == [(two.pid, 2, "EX")]
        assert (second["pid"], second["resource"]) == (two.pid, "a")
        assert end["kind"] == "deadlock"
    (report,) = until(lambda: deadlocks(local), "the status to name the deadlock")
    assert f"pid {one.pid} (" in report
    assert until(lambda: events(local, "deadlock in lockspace orders"), "the history to name the deadlock") == 1
    two.kill()
    assert line(one) == "has b"


@two_nodes
def test_one_program_fails_and_the_other_continues(local: Local, programs: Programs, tmp_path: Path) -> None:
    ready = tmp_path / "ready"
    one = programs.start(HOLDER, local.socket(1), "a", "b", 0, ready)
    two = programs.start(HOLDER, local.socket(2), "b", "a", BREAKDEADLK, ready)
    assert (line(one), line(two)) == ("has a", "has b")
    ready.touch()
    assert (line(two), line(one)) == ("deadlock", "has b")


@pytest.mark.fuse
def test_a_lost_quorum_is_the_cause(local: Local) -> None:
    command("gfs", "mkfs", str(local.layout.disk), "--table=local:home", "--size=128M")
    Mounts(local.layout).mount(1)
    file = local.layout.node(1).mount / "x"
    file.touch()
    for node in ("2", "3"):
        command("node", "kill", node, local.dir)
    for target in ((), (file,)):
        assert explain(local, 1, *target, about="1 of 3 nodes are here")[0]["kind"] == "cluster"


@pytest.mark.fuse
@two_mounts
def test_a_file_lock_of_another_node_is_named(local: Local, programs: Programs) -> None:
    paths = [local.layout.node(node).mount / "x" for node in (1, 2)]
    paths[0].write_text("x")
    for kind, words in (("lockf", "record lock (fcntl)"), ("flock", "flock")):
        holder = programs.start(FILE_LOCK, paths[0], kind)
        assert line(holder) == "locked"
        waiter = programs.start(FILE_LOCK, paths[1], kind)
        (step,) = explain(local, 2, paths[1], about=words)  # Before that, its open() may wait.
        if kind == "lockf":
            assert (step["kind"], step["pid"], step["node"]) == ("file", waiter.pid, 2)
            assert step["held_by"] == {
                "nodes": [1],
                "pid": holder.pid,
                "processes": [{"node": 1, "pid": holder.pid}],
            }
            assert step["text"].startswith(f'pid {waiter.pid} "python')
            assert f'record lock (fcntl) on {paths[1]}: held by pid {holder.pid} "python' in step["text"]
            assert explain(local, 2, waiter.pid)[0]["file"] == paths[1].stat().st_ino
        else:
            assert (step["kind"], step["blockers"][0]["node"]) == ("lock", 1)
            assert (step["pid"], step["blockers"][0]["pid"]) == (waiter.pid, holder.pid)
            assert "flock" in step["text"]
            call, behind = explain(local, 2, waiter.pid, steps_min=2)
            assert (call["kind"], behind["kind"], behind["blockers"][0]["node"]) == ("flock", "lock", 1)
            assert str(paths[1]) in call["text"]
        holder.kill()
        assert line(waiter) == "locked"
        waiter.kill()


@pytest.mark.fuse
@two_mounts
def test_record_locks_of_two_nodes_are_followed_and_their_cycle_ends(local: Local, programs: Programs) -> None:
    mounts = [local.layout.node(node).mount for node in (1, 2)]
    for name in "abc":
        (mounts[0] / name).write_text("x")
    last = programs.start(FILE_LOCK, mounts[0] / "c", "lockf")
    assert line(last) == "locked"
    two = programs.start(FILE_LOCKS, mounts[1], "b", "c", "a")
    assert line(two) == "has b"
    one = programs.start(FILE_LOCKS, mounts[0], "a", "b")
    assert line(one) == "has a"
    steps = explain(local, 1, one.pid, steps_min=2)
    assert [(step["pid"], step["node"], step["held_by"]["pid"]) for step in steps] == [
        (one.pid, 1, two.pid),
        (two.pid, 2, last.pid),
    ]
    last.kill()
    assert line(two) == "has c"
    began = time.monotonic()
    assert line(two) == "deadlock"
    assert time.monotonic() - began < 60  # 0.1 s on an idle machine
    assert line(one) == "has b"


@pytest.mark.fuse
@pytest.mark.root
@two_mounts
def test_the_process_of_another_node_that_has_a_file_open_is_named(local: Local, programs: Programs) -> None:
    here, there = (local.layout.node(node).mount / "open" for node in (1, 2))
    here.touch()
    unused = command("gfs", "openers", local.dir, str(here), check=False)
    assert (unused.returncode, unused.stdout.startswith(f"{here}: no process")) == (1, True)
    holder = programs.start(FILE_LOCK, there, "lockf")
    assert line(holder) == "locked"

    def found() -> list[dict[str, Any]]:  # On a busy machine, a mount may give up its search.
        done = command("--socket", local.socket(1), "gfs", "openers", "--json", str(here), check=False)
        return json.loads(done.stdout)["openers"]

    assert [(each["node"], each["pid"]) for each in until(found, "the process to be found")] == [(2, holder.pid)]
    assert "does not exist" in command("gfs", "openers", local.dir, f"{here}y", check=False).stderr
