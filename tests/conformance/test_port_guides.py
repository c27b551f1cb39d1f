"""Ports, services and the list of nodes with real processes, by the programs of the guides."""

import asyncio
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from bench.common import corralds

import corral
from corral.client.ports import connection
from corral.monitor.explain.gathering import Gathering, ask_cluster
from corral.monitor.explain.sentences import Report
from corral.monitor.explain.target import find_target
from corral.monitor.health import Thresholds, verdict_of
from corral.monitor.snapshot import take_snapshot
from corral.testing.service import Recorder
from tests.conformance import rigs
from tests.support import manual

ROOT = Path(__file__).parents[2]
STORE = next(ROOT.glob("examples/**/kv.py"))


def programs_of(page: str) -> list[str]:
    return re.findall(r"```python\n(.*?)```", manual.page(page).read_text(), re.DOTALL)


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[rigs.Corralds]:
    with rigs.corralds(tmp_path_factory.mktemp("ports")) as running:
        yield running


@contextmanager
def program(nodes: rigs.Corralds, node: int, text: str) -> Iterator[subprocess.Popen[str]]:
    environment = os.environ | {"CORRAL_SOCKET": str(nodes.layout.node(node).socket)}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-u", "-c", text], env=environment, text=True, **pipes) as process:
        try:
            yield process
        finally:
            process.kill()


def say(process: subprocess.Popen[str], line: str = "") -> str:
    if line:
        print(line, file=process.stdin, flush=True)
    return process.stdout.readline().strip()


def restart(nodes: rigs.Corralds, node: int) -> None:
    command = [Path(sys.executable).with_name("corral"), "node", "restart", str(node), "--dir", nodes.layout.root]
    subprocess.run(command, check=True, timeout=60)


@pytest.mark.slow
def test_the_server_and_the_client_of_the_guide(nodes: rigs.Corralds) -> None:
    serving, asking = programs_of("ports.md")
    with program(nodes, 1, serving) as server, program(nodes, 2, asking) as client:
        assert say(client) == "b'HELLO'"
        to_all, to_one, left = (say(server) for _ in range(3))
        assert (f"pid={client.pid}" in left, "to all" in to_all, "quorate=True" in to_one) == (True, True, True)
        assert "reason='leave'" in left


@pytest.mark.slow
def test_a_restart_of_corrald_ends_the_sessions_but_not_the_changes(nodes: rigs.Corralds) -> None:
    async def main() -> None:
        async with (
            corral.connect(nodes.layout.node(1).socket) as one,
            corral.connect(nodes.layout.node(3).socket) as three,
        ):
            staying, before = await one.port("again"), await three.port("again")
            old = (await anext(before)).peer
            with pytest.raises(RuntimeError, match="belongs to the thread"):
                await asyncio.to_thread(asyncio.run, before.send("elsewhere"))
            changes = one.changes()
            await anext(changes)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(changes), 0.05)
            await asyncio.to_thread(restart, nodes, 3)
            assert [await anext(staying) for _ in range(2)][1].reason == "node down"
            assert (await anext(changes)).lost == (3,)
            after = await three.port("again")
            assert (await anext(after)).peer.session >> 36 != old.session >> 36

    asyncio.run(main())


@pytest.mark.slow
def test_a_close_and_a_fence_report_a_corrald_that_stands_still(
    monkeypatch: pytest.MonkeyPatch, nodes: rigs.Corralds
) -> None:
    async def main() -> None:
        async with corral.connect(nodes.layout.node(1).socket) as one:
            port = await one.port("still")
            (pid,) = corralds(nodes.layout, 1)
            os.kill(pid, signal.SIGSTOP)
            try:
                ends = await asyncio.gather(port.close(), one.fence(99, timeout=0.05), return_exceptions=True)
            finally:
                os.kill(pid, signal.SIGCONT)
            assert [type(each) for each in ends] == [corral.TimedOut] * 2

    monkeypatch.setattr(connection, "CLOSE_SECONDS", 0.05)
    asyncio.run(main())


async def causes(cluster: corral.Cluster) -> list[tuple[int | None, str]]:
    await asyncio.sleep(0.3)
    checks = verdict_of(await take_snapshot(cluster), Thresholds(wait_seconds=0)).checks
    return [(check.node, check.cause) for check in checks if "service" in check.cause]


async def explained(cluster: corral.Cluster, text: str | None) -> list[dict]:
    facts = await ask_cluster(cluster)
    target = find_target(text, facts)
    return Report(facts, target, await Gathering(cluster, facts).explain(target)).steps


@pytest.mark.slow
def test_health_names_a_handler_that_hangs_or_raises_and_locks_go_on(nodes: rigs.Corralds) -> None:
    async def fail(_round: object) -> None:
        raise KeyError("the log")

    async def main() -> None:
        async with (
            corral.connect(nodes.layout.node(1).socket) as one,
            corral.connect(nodes.layout.node(2).socket) as two,
        ):
            faulty = Recorder()
            await two.service("ledger", faulty)
            faulty.work = lambda _: asyncio.Event().wait()
            joining = asyncio.ensure_future(one.service("ledger", Recorder(lambda round: round.barrier("all"))))
            ((node, cause),) = await causes(one)
            assert (node, f"process {os.getpid()} on node 2" in cause, "has not returned" in cause) == (2, True, True)
            async with (await one.lockspace("beside")).lock("free", timeout=10):
                faulty.work = fail
            joining.cancel()
            ((_, cause),) = await causes(one)
            assert "KeyError('the log') in start" in cause

    asyncio.run(main())


@pytest.mark.slow
def test_health_and_explain_name_the_member_that_misses_a_barrier(nodes: rigs.Corralds) -> None:
    async def main() -> None:
        async with (
            corral.connect(nodes.layout.node(1).socket) as one,
            corral.connect(nodes.layout.node(2).socket) as two,
        ):
            await two.service("meeting", Recorder())
            joining = asyncio.ensure_future(one.service("meeting", Recorder(lambda round: round.barrier("all"))))
            ((_, cause),) = await causes(one)
            assert cause.endswith("on node 2 has not reached the barrier all")
            for target in (None, "meeting", "2", str(os.getpid())):
                (step,) = await explained(one, target)
                assert (step["kind"], step["service"], step["node"], step["pid"]) == (
                    "service",
                    "meeting",
                    2,
                    os.getpid(),
                )
                assert step["text"].endswith("has not reached the barrier all")
            assert not await explained(one, "another")
            joining.cancel()

    asyncio.run(main())


@pytest.mark.slow
def test_the_store_of_the_guide_recovers_in_its_turn(nodes: rigs.Corralds) -> None:
    assert STORE.read_text() in programs_of("services.md")
    (watching,) = programs_of("members.md")
    with ExitStack() as stack, corral.sync.connect(nodes.layout.node(1).socket) as cluster:
        one, two, three = (stack.enter_context(program(nodes, node, STORE.read_text())) for node in (1, 2, 3))
        assert [say(each) for each in (one, two, three)] == ["ready"] * 3
        assert (say(three, "put color light blue"), say(one, "get color")) == ("stored", "light blue")

        assert {say(one, f"put key{number} {'x' * 3900}") for number in range(300)} == {"stored"}
        assert say(one, f"put long {'x' * 4000}").startswith("failed: an entry has at most")
        restart(nodes, 2)
        assert (say(two), say(two, "get color")) == ("ready", "light blue")
        watcher = stack.enter_context(program(nodes, 2, watching))
        assert [say(watcher).split()[-1] for _ in range(4)] == ["up", "up", "up", "True"]

        two.send_signal(signal.SIGKILL)
        assert say(one, "put size 7") == "stored"
        earlier = len(cluster.ask("history"))
        cluster.fence(3, "a test", timeout=30)
        assert say(one, "put shape round") == "stored"
        again = stack.enter_context(program(nodes, 2, STORE.read_text()))
        found = [say(again), *(say(again, f"get {key}") for key in ("color", "size", "shape"))]
        assert found == ["ready", "light blue", "7", "round"]

        assert say(watcher) == "joined () lost (3,) quorate True"
        members = cluster.members()
        assert ([node.state for node in members.nodes], members.votes, members.needed) == (["up", "up", "down"], 2, 2)
        told = [text for _, kind, text in cluster.ask("history")[earlier:] if kind == "round"]
        recovered = [text.split()[0] for text in told if "store has recovered" in text]
        assert recovered[:2] == ["dlm:store", "service/store"]
        with pytest.raises(corral.ClusterError, match="no quorum"):
            cluster.fence(2)
