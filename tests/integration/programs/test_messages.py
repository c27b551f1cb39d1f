"""Groups and channels with real processes: programs and nodes that die, do not read, or ask for too much."""

import asyncio
import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import corral
from corral.api.group import MESSAGE_MAX, NODE_DOWN, PROCESS_DOWN, TOO_SLOW, GroupChange
from corral.ipc import groups as group_wire
from tests.integration import commands
from tests.integration.group_nodes import SECONDS, Nodes, run, until_view

pytestmark = pytest.mark.slow

READS = "async for _ in group: pass"
WAITS = "await asyncio.sleep(1000)"
BLOCKS = "import time; time.sleep(1000)"


def started(root: Path, detect: float, count: int) -> Iterator[Nodes]:
    """`detect` is the time in seconds until a silent node has failed; a slow program has five times as long."""
    nodes = Nodes(root, detect, count)
    try:
        nodes.start()
        yield nodes
    finally:
        nodes.end()


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nodes]:
    yield from started(tmp_path_factory.mktemp("shared") / "c", 0.5, 3)


@pytest.fixture
def nodes(shared: Nodes) -> Iterator[Nodes]:
    """Three nodes that a test may kill. The next test starts them again."""
    shared.start()
    yield shared
    shared.end_programs()


async def later_events(cluster: Any, topic: str) -> Any:
    """Subscribes to the events of corral, without those of earlier tests."""
    channel = await cluster.channel("corral")
    return channel.subscribe(topic, after=await channel.last_id())


@pytest.fixture(scope="module")
def calm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nodes]:
    """The tests that wait for no failure share this node. Each has groups and channels of its own."""
    yield from started(tmp_path_factory.mktemp("calm") / "c", 5, 1)


async def until_left(group: Any, reason: str) -> GroupChange:
    async for item in group:
        if isinstance(item, GroupChange) and any(departure.reason == reason for departure in item.left):
            return item
    raise AssertionError(f"no member has left with the reason {reason!r}")


def test_a_killed_program_and_a_killed_node_leave_at_their_places(nodes: Nodes) -> None:
    async def main() -> None:
        async with nodes.connect(1) as one, nodes.connect(2) as two:
            first, second = await one.group("g"), await two.group("g")
            program = await asyncio.to_thread(nodes.program, 3, "g", READS)
            await asyncio.to_thread(nodes.program, 3, "g", READS)
            program.kill()
            (one_left, two_left) = await asyncio.gather(
                until_left(first, PROCESS_DOWN), until_left(second, PROCESS_DOWN)
            )
            assert one_left.position == two_left.position
            nodes.cluster.kill(3)
            (one_left, two_left) = await asyncio.gather(until_left(first, NODE_DOWN), until_left(second, NODE_DOWN))
            assert one_left.position == two_left.position
            assert one_left.transitional
            assert (await first.send(b"goes on", safe=True, quorum=True)).certain

    run(main())


def test_a_member_learns_that_the_quorum_is_lost_and_back(nodes: Nodes) -> None:
    """Also when the lost nodes have no member of its group."""

    async def main() -> None:
        async with nodes.connect(1) as one, await one.group("alone") as group:
            assert (await anext(group)).quorate
            for node in (2, 3):
                nodes.cluster.kill(node)
            change = await anext(group)
            assert (change.quorate, change.members) == (False, (group.me,))
            assert not group.quorate
            nodes.cluster.start(2)
            assert (await anext(group)).quorate

    run(main())


def test_a_program_that_does_not_read_is_out_after_a_while(nodes: Nodes) -> None:
    """A blocked event loop reads nothing; a program that only forgets to iterate is reported by its own library."""

    async def main() -> None:
        programs = [
            await asyncio.to_thread(nodes.program, node, "slow", then) for node, then in ((2, BLOCKS), (3, WAITS))
        ]
        async with nodes.connect(1) as cluster:
            watching = await later_events(cluster, "group")
            group = await cluster.group("slow")
            out = 0
            flood = asyncio.create_task(send_for_ever(group))
            while out < len(programs):
                change = await until_left(group, TOO_SLOW)
                out += len(change.left)
            flood.cancel()
            event = await anext(watching)
            assert "has not kept up with slow" in json.loads(event.data)["text"]

    run(main())


async def send_for_ever(group: Any) -> None:
    while True:
        await group.post(bytes(100_000))


def test_the_state_comes_from_another_member_when_the_donor_dies(nodes: Nodes) -> None:
    async def main() -> None:
        async with nodes.connect(1) as one, nodes.connect(2) as two:
            state = [b"x" * (1 << 20)] * 8
            taken = asyncio.get_running_loop().create_future()
            snapshots = iter((state, slowly(state)))  # for the keeper, and for the joiner
            donor = await two.group("state", snapshot=lambda: next(snapshots), restore=nothing)
            tasks = [asyncio.create_task(read(donor))]
            keeper = await one.group("state", snapshot=lambda: state, restore=nothing)
            await keeper.send(b"comes after the state")
            while isinstance(await anext(keeper), GroupChange):
                pass
            tasks.append(asyncio.create_task(read(keeper)))
            async with nodes.connect(1) as three:
                joiner = await three.group(
                    "state", snapshot=lambda: state, restore=lambda data: taken.set_result(len(data))
                )
                tasks.append(asyncio.create_task(read(joiner)))
                await asyncio.sleep(0.3)
                assert not taken.done(), "the state has come before its donor was lost"
                nodes.cluster.kill(2)
                assert await taken == 8 << 20
            for task in tasks:
                task.cancel()

    run(main())


def test_the_log_names_a_donor_that_does_not_take_its_messages(nodes: Nodes) -> None:
    async def main() -> None:
        async with nodes.connect(1) as one, nodes.connect(2) as two:
            watching = await later_events(one, "group")
            donor = await one.group("unread", snapshot=lambda: b"x", restore=lambda state: None)
            joiner = await two.group("unread", snapshot=lambda: b"", restore=lambda state: None)
            text = json.loads((await anext(watching)).data)["text"]
            assert f"waits for the state of the group: process {donor.me.pid}" in text
            reading = asyncio.create_task(read(donor))
            assert isinstance(await anext(joiner), GroupChange)
            reading.cancel()

    run(main())


async def slowly(parts: list[bytes]) -> Any:
    for part in parts:
        yield part
        await asyncio.sleep(5)


async def nothing(parts: Any) -> None:
    async for _ in parts:
        pass


async def read(group: Any) -> None:
    async for _ in group:
        pass


def test_limits_are_named_and_cost_only_the_caller(calm: Nodes) -> None:
    async def main() -> None:
        async with calm.connect(1) as cluster, calm.connect(1) as greedy:
            group = await cluster.group("limits")
            with pytest.raises(corral.ClusterError, match="64 bytes"):
                await cluster.group("g" * 65)
            member = await greedy.group("limits")
            # Past its library: more than may be unconfirmed at a time, while a member holds the group up.
            group._connection.transmit(group_wire.Behind(group.number, True))
            await asyncio.sleep(0.5)
            for batch in range(1000, 1020):
                member._connection.transmit(group_wire.SendBatches([(member.number, batch, 0, None, bytes(1 << 20))]))
            with pytest.raises(corral.NotMember, match="not confirmed"):
                await read(member)
            group._connection.transmit(group_wire.Behind(group.number, False))
            await group.send(b"others go on")

    run(main())


def test_a_subscriber_goes_on_at_its_place_when_its_node_starts_again(nodes: Nodes) -> None:
    """The subscriber is back before the node has the events of the others, of which there are 9 MB."""

    async def main() -> None:
        async with nodes.connect(1) as one:
            channel = await one.channel("log")
            ids = [await channel.publish("line", bytes(1_000_000), retain=60) for _ in range(9)]
            nodes.cluster.kill(3)
            nodes.cluster.start(3)
            three = await connected(nodes, 3)
            resumed = (await three.channel("log")).subscribe(after=ids[-1])
            await until_view(three, 3)
            next_id = await channel.publish("line", "new")
            event = await anext(resumed)
            assert (event.id, event.data) == (next_id, b"new")
            retained = (await three.channel("log")).subscribe()
            assert [(await anext(retained)).id for _ in range(9)] == ids
            await three.close()

    run(main())


async def connected(nodes: Nodes, node: int) -> Any:
    """As soon as the node opens its sockets."""
    while True:
        cluster = None
        try:
            cluster = await nodes.connect(node)
            await cluster.channel("log")
        except corral.ClusterError:
            if cluster is not None:
                await cluster.close()
            await asyncio.sleep(0.01)
        else:
            return cluster


def test_a_long_wait_for_a_lock_is_an_event(nodes: Nodes) -> None:
    async def main() -> None:
        async with nodes.connect(1) as one, nodes.connect(2) as two:
            watching = await later_events(one, "lock")
            holder, waiter = await one.lockspace("waits"), await two.lockspace("waits")
            async with holder.lock("busy"):
                waiting = asyncio.ensure_future(waiter.lock("busy", timeout=60))
                event = await anext(watching)
            await (await waiting).unlock()
            found = json.loads(event.data)
            assert found["node"] == 2
            assert "has waited" in found["text"]
            assert "for 'busy' EX; blocked by: node 1" in found["text"]

    run(main())


def test_the_command_line(calm: Nodes) -> None:
    socket = "--socket", str(calm.layout.node(1).socket)
    command = [*commands.CORRAL, *socket]

    def call(*arguments: str, text: str | None = None) -> str:
        if text is None:
            return commands.command(*socket, *arguments).stdout
        done = subprocess.run([*command, *arguments], input=text, capture_output=True, text=True, timeout=SECONDS)
        assert done.returncode == 0, done.stderr
        return done.stdout

    options = [*command, "group", "join", "cli", "--json"]
    with subprocess.Popen(options, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as join:
        assert join.stdin is not None
        assert join.stdout is not None
        assert len(json.loads(join.stdout.readline())["members"]) == 1
        call("group", "send", "cli", text="one\ntwo\n")
        join.stdin.write(b"three\n")
        join.stdin.flush()
        found: list[str] = []
        while len(found) < 3:
            item = json.loads(join.stdout.readline())
            found += [item["message"]] if "message" in item else []
        assert found == ["one", "two", "three"]
        assert json.loads(call("group", "members", "cli", "--json"))["groups"][0]["members"] == 1
        join.send_signal(signal.SIGINT)
        assert join.wait(SECONDS) == 130
        assert join.stdout.read() == b""
    assert call("event", "publish", "news", "a.b", "text", "--retain", "60").strip().isdecimal()
    assert "news" in call("event", "channels")


def test_the_command_line_names_what_is_wrong(calm: Nodes) -> None:
    socket = "--socket", str(calm.layout.node(1).socket)
    command = [*commands.CORRAL, *socket]

    def refusal(*arguments: Any, text: str | None = None) -> str:
        if text is None:
            done = commands.command(*socket, *arguments, check=False)
        else:
            done = subprocess.run([*command, *arguments], input=text, capture_output=True, text=True, timeout=SECONDS)
        assert done.returncode == 1, done
        (sentence,) = done.stderr.splitlines()
        return sentence

    long, large = "n" * 65, "x" * (MESSAGE_MAX + 1)
    assert "has 1 to 64 bytes, not 65" in refusal("group", "send", long, "x")
    assert "has 1 to 64 bytes, not 65" in refusal("group", "members", long)
    assert "has 1 to 64 bytes, not 65" in refusal("event", "publish", long, "t", "x")
    assert "has 1 to 256 bytes, not 0" in refusal("event", "subscribe", "c", "")
    assert "cannot be encoded in UTF-8" in refusal("event", "publish", "c", b"\xff", "x", text="")
    assert f"is 0 to {1 << 53}, not {1 << 64}" in refusal("event", "subscribe", "c", "--after", str(1 << 64))
    assert "at most 1000000 bytes" in refusal("event", "publish", "c", "t", text=large)
    assert f"at most {MESSAGE_MAX} bytes" in refusal("group", "send", "g", text=large)
    assert f"more than {MESSAGE_MAX} bytes" in refusal("group", "join", "g", "--quiet", text=large + "xx")


def test_the_command_line_sends_bytes_and_reads_any_standard_input(calm: Nodes, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "corral.cli.main", "--socket", str(calm.layout.node(1).socket), "group", "send"]
    lines = tmp_path / "lines"
    lines.write_bytes(b"from a file")

    def send(source: str | Path, *message: bytes) -> None:
        with open(source, "rb") as stdin:
            subprocess.run([*command, "bytes", *message], stdin=stdin, check=True, timeout=SECONDS)

    async def main() -> None:
        async with calm.connect(1) as one, await one.group("bytes") as group:
            await asyncio.to_thread(send, "/dev/null", b"\xff")
            for source in ("/dev/null", lines):
                await asyncio.to_thread(send, source)
            await group.send("last")
            found = []
            while "last" not in found:
                item = await anext(group)
                found += [] if isinstance(item, GroupChange) else [item.data.decode(errors="backslashreplace")]
            assert found == ["\\xff", "from a file", "last"]

    run(main())
