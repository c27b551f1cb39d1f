"""A local cluster of real processes: the usual commands after `corral up`, and failures."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

import corral
from corral import sync
from corral.api.dlm import EX, NL, PR
from corral.mount import processes
from tests.integration.commands import CORRAL, Local, command
from tests.integration.reused import clusters, local
from tests.support.real.stories import until

pytestmark = pytest.mark.slow

__all__ = ["clusters", "local"]  # fixtures


def fences(local: Local, node: int) -> list[tuple[int, int, str]]:
    history = json.loads(command("--socket", local.socket(node), "fence", "status", "--json").stdout)["history"]
    return [(fact["node"], fact["incarnation"], fact["proof"]) for fact in history]


@pytest.mark.parametrize("asked", [1, 3])
def test_a_member_is_fenced_on_request_and_may_come_back(local: Local, asked: int) -> None:
    """Node 1 coordinates, so it gets the request to leave a node out, whichever node received the command."""
    local.wait_votes()
    victim = {1: 3, 3: 1}[asked]
    before, earlier = local.status(victim)["incarnation"], fences(local, 2)
    command("--socket", local.socket(asked), "fence", "node", str(victim), "--reason=it hangs")
    local.wait(asked, sorted({1, 2, 3} - {victim}))
    added = until(lambda: [fact for fact in fences(local, 2) if fact not in earlier], "node 2 to know of the fence")
    assert added == [(victim, before, "killed")]
    logged = json.loads(command("--socket", local.socket(asked), "cman", "history", "--json").stdout)
    fields = {entry["code"]: entry["fields"] for entry in logged}
    assert fields["fence.expelled"]["node"] == victim
    assert (fields["fence.done"]["node"], fields["fence.done"]["proof"]) == (victim, "killed")
    command("node", "start", str(victim), local.dir)
    assert local.wait(victim, [1, 2, 3])["incarnation"] > before


def test_a_paused_corrald_is_left_out_and_killed(local: Local) -> None:
    local.wait_votes()
    command("node", "pause", "2", local.dir)
    local.wait(1, [1, 3])
    end = time.monotonic() + 60
    while processes.read_pid_file(local.layout.node(2).pid) is not None:
        assert time.monotonic() < end
        time.sleep(0.05)
    command("node", "start", "2", local.dir)
    local.wait(1, [1, 2, 3])


def test_a_fence_request_that_cannot_be_is_refused_in_one_sentence(local: Local) -> None:
    def refusal(node: int) -> str:
        done = command("--socket", local.socket(1), "fence", "node", str(node), check=False)
        assert done.returncode == 1
        return done.stderr

    assert "node 1 does not fence itself: ask another node" in refusal(1)
    assert "there is no node '9'" in refusal(9)
    command("node", "kill", "3", local.dir)
    local.wait(1, [1, 2])
    assert "without node 2 there is no quorum" in refusal(2)
    assert local.status(1)["members"] == [1, 2]


def test_two_of_three_come_back_from_a_power_loss_once_the_third_is_fenced(local: Local) -> None:
    earlier = fences(local, 1)
    for node in (1, 2, 3):
        command("node", "kill", str(node), local.dir)
    local.start(1, 2)
    status = local.wait(2, [1, 2])
    assert status["quorate"]
    assert {fact[0] for fact in fences(local, 1) if fact not in earlier} >= {3}
    local.start(3)
    local.wait(1, [1, 2, 3])


def test_a_killed_corrald_comes_back_as_a_new_incarnation(local: Local) -> None:
    before = local.status(3)["incarnation"]
    command("node", "kill", "3", local.dir, "--only=corrald")
    local.wait(1, [1, 2])
    command("node", "start", "3", local.dir)
    assert local.wait(3, [1, 2, 3])["incarnation"] > before


HOLDER = """
import asyncio, corral, sys, time
async def main():
    async with corral.connect(sys.argv[1]) as cluster:
        held = await (await cluster.lockspace("pause")).lock("x")
        print("held", flush=True)
        now = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
        while held.valid:  # the loop does not turn, so only the lease can end this
            sure = now  # read before the look: the pause may come between the two
            now = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
        print(sure, flush=True)
        sys.stdin.read()
asyncio.run(main())
"""


async def take_when_paused(local: Local, paused: list[int]) -> int:
    async with corral.connect(local.socket(1)) as cluster:
        space = await cluster.lockspace("pause")
        for pid in paused:
            os.kill(pid, signal.SIGSTOP)
        async with space.lock("x", corral.EX, timeout=60):
            return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


def test_a_program_that_was_paused_with_its_node_does_not_count_on_its_old_lease(local: Local) -> None:
    holder = subprocess.Popen(
        [sys.executable, "-c", HOLDER, local.socket(3)], stdout=subprocess.PIPE, stdin=subprocess.PIPE
    )
    try:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"held\n"
        files = local.layout.node(3)
        daemon = processes.read_pid_file(files.pid)
        assert daemon is not None
        services = [process.pid for process in processes.read_participants(files.participants)]
        granted = asyncio.run(take_when_paused(local, [holder.pid, daemon.pid, *services]))
        holder.send_signal(signal.SIGCONT)
        assert 0 < int(holder.stdout.readline()) < granted
    finally:
        holder.kill()
        holder.communicate()


def test_a_value_outlives_the_orderly_stop_of_the_node_that_manages_it(local: Local) -> None:
    with sync.connect(local.socket(1)) as first, sync.connect(local.socket(2)) as second:
        with sync.connect(local.socket(3)) as third:
            master = third.lockspace("stop").lock("x", NL, timeout=60)  # the first to ask manages the resource
            keeper = first.lockspace("stop").lock("x", NL, timeout=60)
            space = second.lockspace("stop")
            space.lock("x", EX, timeout=60).unlock(value=b"acknowledged")
            master.unlock()
        command("node", "stop", "3", local.dir)
        with space.lock("x", PR, timeout=60) as held:
            assert (held.value.rstrip(b"\0"), held.value_valid) == (b"acknowledged", True)
        keeper.unlock()


def test_a_stop_of_the_cluster_returns_after_its_processes_have_ended(local: Local) -> None:
    """Otherwise the next command takes a corrald without a socket for a running one."""
    corralds = [processes.read_pid_file(local.layout.node(node).pid) for node in (1, 2, 3)]
    command("cluster", "stop", "--yes", local.dir)
    assert not any(map(processes.is_alive, corralds))
    assert "is stopped" in command("cluster", "stop", "--yes", local.dir).stdout


def test_up_is_idempotent_and_down_leaves_nothing(local: Local) -> None:
    command("up", "--nodes=3", local.dir)
    assert "has 3 nodes, not 2" in command("up", "--nodes=2", local.dir, check=False).stderr
    status = json.loads(command("status", local.dir, "--json").stdout)
    assert [node["members"] for node in status["nodes"].values()] == [[1, 2, 3]] * 3
    assert all(node["active"] and node["quorate"] for node in status["nodes"].values())
    command("down", local.dir)
    assert not list(local.directory.glob("node*/*.sock"))
    assert not list(local.directory.glob("node*/pid"))
    assert command("status", local.dir, check=False).returncode == 1


@pytest.mark.parametrize("local", [["--nodes=3", "--detect=15"]], indirect=True, ids=["detect=15"])
def test_down_lets_the_nodes_wait_for_their_leases_at_the_same_time(local: Local) -> None:
    logs = [local.layout.node(node).log for node in (1, 2, 3)]
    with subprocess.Popen([*CORRAL, "down", local.dir]) as down:
        until(lambda: "{1} inquorate" in logs[0].read_text(), "node 2 to leave")
        assert "this node left the cluster" not in logs[2].read_text()
    assert down.returncode == 0
    assert all("this node left the cluster" in log.read_text() for log in logs)


def test_of_two_nodes_either_continues_alone(tmp_path: Path) -> None:
    pair = Local(tmp_path / "pair")
    command("up", "--nodes=2", "--detect=1.5", pair.dir)
    try:
        for lost, left in ((1, 2), (2, 1)):
            command("node", "kill", str(lost), pair.dir)
            pair.wait(left, [left])
            with sync.connect(pair.socket(left)) as cluster, cluster.lockspace("orders").lock("x", timeout=60):
                pass
            command("node", "start", str(lost), pair.dir)
            pair.wait(lost, [1, 2])
        command("node", "stop", "2", pair.dir)
        assert pair.wait(1, [1])["quorate"], "a node that leaves gives its vote to the other"
    finally:
        command("down", pair.dir)


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["dlm", "query", "s", "x" * 65], "a name has 1 to 64 bytes"),
        (["cman", "status"], "no corrald answers at"),
        (["up", "--nodes=99"], "99 is not in the range"),
        (["down", "--dir=/nonexistent/x"], "there is no cluster in"),
        (["gfs", "mkfs", "/nonexistent/disk", "--table=a:b"], "does not exist"),
        (["gfs", "mkfs", "/tmp", "--table=ab", "--yes"], "CLUSTER:NAME"),
        (["node", "kill", "9", "--dir=/nonexistent/x"], "there is no cluster in"),
    ],
)
def test_an_error_is_one_sentence_without_a_traceback(arguments: list[str], said: str) -> None:
    done = command("--socket=/nonexistent/socket", *arguments, check=False)
    assert done.returncode != 0
    assert said in done.stderr
    assert "Traceback" not in done.stderr
