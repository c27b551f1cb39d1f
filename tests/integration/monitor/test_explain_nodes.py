"""`corral explain` follows waits over three nodes with mounts, and names the process that is stalled."""

import json
import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from corral.localcluster.cluster import LocalCluster
from corral.localcluster.mounts import Mounts
from tests.integration.commands import Local, command
from tests.integration.lock_programs import Programs, line
from tests.support.real.stories import until

pytestmark = [pytest.mark.slow, pytest.mark.fuse]

# It takes the locks that its arguments name, one after the other, and then sleeps.
TAKER = """
import fcntl, sys, time
files = []
for kind, name in zip(sys.argv[1::2], sys.argv[2::2]):
    if kind in ("flock", "lockf"):
        files.append(open(name, "r+"))
        getattr(fcntl, kind)(files[-1], fcntl.LOCK_EX)
    else:
        import corral.sync
        files.append(corral.sync.connect(kind))
        files.append(files[-1].lockspace("orders").lock(name))
        files[-1].__enter__()
    print("has", flush=True)
time.sleep(300)
"""
# Its child takes the lock and ends, as `flock 9` does in a shell script.
HEIR = """
import fcntl, os, sys, time
file = open(sys.argv[1])
if not os.fork():
    fcntl.flock(file, fcntl.LOCK_EX)
    os._exit(0)
os.wait()
print("has", flush=True)
time.sleep(300)
"""


@pytest.fixture(scope="module")
def local(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Local]:
    cluster = Local(tmp_path_factory.mktemp("explain") / "c")
    try:
        command("up", "--mount", "--detect=20", cluster.dir)  # a stopped mount is evicted after five times as long
        yield cluster
    finally:
        LocalCluster(cluster.layout, cluster.layout.load(), lambda _: None).abandon()


def explained(local: Local, node: int, *target: object, when: Callable[[list[Any]], bool]) -> list[dict[str, Any]]:
    def steps() -> Any:
        done = command("--socket", local.socket(node), "explain", "--json", *map(str, target), check=False)
        found = json.loads(done.stdout)["steps"] if done.stdout else []
        print(*(step["text"] for step in found), done.stderr, sep="\n")  # shown if the test fails
        return found if found and when(found) else None

    return until(steps, f"the explanation of {target} on node {node}")


def mounts_of(local: Local) -> list[Path]:
    return [local.layout.node(node).mount for node in (1, 2, 3)]


@contextmanager
def stopped(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def pid_of_mount(local: Local, node: int) -> int:
    server = Mounts(local.layout).server(node)
    assert server is not None
    return server.pid


def causes(steps: list[dict[str, Any]]) -> set[tuple[str, int, int]]:
    return {(step["cause"]["code"], step["cause"]["node"], step["cause"]["pid"]) for step in steps if "cause" in step}


def test_the_stopped_mount_is_the_cause_and_not_the_one_that_waits_for_it(local: Local, programs: Programs) -> None:
    one, two, three = mounts_of(local)
    (one / "reports").mkdir()
    (one / "reports/old").write_text("x")
    assert (two / "reports/old").read_text() == (three / "reports/old").read_text() == "x"
    (two / "reports/new").touch()
    stalled = pid_of_mount(local, 3)
    with stopped(stalled):
        remover = programs.start("import os, sys; os.unlink(sys.argv[1])", two / "reports/old")
        explained(local, 2, remover.pid, when=lambda steps: any(step.get("path") == "/reports/old" for step in steps))
        reader = programs.start("import os, sys; os.listdir(sys.argv[1])", one / "reports")
        for node, *target in ((1, reader.pid), (3,), (2, "node1"), (1, one / "reports")):
            first, second, end, *rest = explained(
                local, node, *target, when=lambda steps: len(steps) >= 3 and steps[0]["pid"] == reader.pid
            )
            assert (first["pid"], first["path"], first["blockers"][0]["node"]) == (reader.pid, "/reports", 2)
            assert (second["pid"], second["path"], second["blockers"][0]["node"]) == (remover.pid, "/reports/old", 3)
            assert causes([first, second, end, *rest]) == {("stalled", 3, stalled)}
            assert end["text"].startswith(f"the mount on node3 (pid {stalled}) is stalled: it is stopped (state T)")
        user = programs.start("import os, sys; os.statvfs(sys.argv[1])", three)
        assert causes(explained(local, 3, user.pid, when=bool)) == {("stalled", 3, stalled)}
        log = local.layout.node(2).log
        until(lambda: "for the contents of /reports/old (inode " in log.read_text(), "the log to name the file")
    assert (remover.wait(), reader.wait(), user.wait()) == (0, 0, 0)


def test_a_chain_of_three_kinds_of_locks_ends_at_the_stopped_program(local: Local, programs: Programs) -> None:
    one, two, three = mounts_of(local)
    hostile = "\x1b[2Jb\n"
    for name in ("a", hostile):
        (one / name).touch()
    last = programs.start(TAKER, "flock", three / hostile)
    assert line(last) == "has"
    third = programs.start(TAKER, "lockf", one / "a", "flock", one / hostile)
    assert line(third) == "has"
    second = programs.start(TAKER, local.socket(2), "invoices", "lockf", two / "a")
    assert line(second) == "has"
    first = programs.start(TAKER, local.socket(3), "invoices")
    steps = explained(local, 1, "invoices", when=lambda steps: len(steps) == 3)
    assert [(step["node"], step["pid"]) for step in steps] == [(3, first.pid), (2, second.pid), (1, third.pid)]
    assert [step.get("path") for step in steps] == [None, "/a", f"/{hostile}"]
    assert all(step["program"].startswith("python") for step in steps)
    assert causes(steps) == {("holder", 3, last.pid)}
    with stopped(last.pid):
        os.waitid(os.P_PID, last.pid, os.WSTOPPED)  # It stops only when it gets a processor.
        shown = command("--socket", local.socket(2), "explain").stdout.splitlines()
    assert len(shown) == 4
    assert "a file lock (flock) on /\\x1b[2Jb\\n in filesystem home" in shown[2]
    assert shown[3].startswith(f"cause: pid {last.pid} ")
    assert "on node3 is stopped (state T)" in shown[3]


def test_an_flock_is_held_by_the_process_that_has_inherited_it(local: Local, programs: Programs) -> None:
    one, two, _ = mounts_of(local)
    (one / "job").touch()
    heir = programs.start(HEIR, two / "job")
    assert line(heir) == "has"
    programs.start(TAKER, "flock", one / "job")
    (step,) = explained(local, 3, one / "job", when=lambda steps: causes(steps) == {("holder", 2, heir.pid)})
    assert "took it and passed the descriptor on" in step["text"]
