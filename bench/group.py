"""What ordered messages cost: three nodes as processes, encrypted, with a member of each group on every node.

    rate        one member, or all three, post as fast as their window allows: the rate at the slowest member, from the
                first post until it has taken the last message by `async for`
    latency     one message at a time, from `post` until its own member has taken it
    change      a node is killed while it has members in 1,000 groups: from the view without it until each of these
                groups has had its change at both others
    state       a member joins and takes over a state of 1 GiB from another node, while a third node sends SAFE
                messages; and how long one of these took at most

CPU µs are of all processes together, for one message. Beside it stands Debian's corosync, where it is installed: its
own daemons on three nodes, encrypted, and members written in C (bench/corosync.py). It delivers in the AGREED way, and
has neither SAFE delivery nor a transfer of state, so it stands only beside the rows of AGREED.

    python -m bench.group [--runs 5] [--seconds 2.0] [--json FILE]
"""

import argparse
import contextlib
import json
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from itertools import product
from pathlib import Path
from typing import Any

from bench.common import HEADING, Results, Row, cluster, corral, corralds, cpu_of
from bench.corosync import Corosync, missing

from corral.localcluster.layout import Layout

NODES = (1, 2, 3)
SIZES = {100: "100 B", 1024: "1 KiB", 16384: "16 KiB"}
COUNTS = {100: 100_000.0, 1024: 80_000.0, 16384: 200e6 / 16384}  # by size: the messages for each of --seconds
WAYS = {False: "AGREED", True: "SAFE"}
STATE_MIB = 1024


class Program:
    """A process of bench/group_member.py."""

    def __init__(self, layout: Layout, node: int, task: str) -> None:
        command = [sys.executable, "-m", "bench.group_member", str(layout.node(node).socket), task]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.pid = self._process.pid

    def tell(self, **todo: Any) -> None:
        self.write(json.dumps(todo))

    def write(self, line: str) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(line + "\n")
        self._process.stdin.flush()

    def answer(self) -> Any:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            raise SystemExit("a member of the group ended early")
        return json.loads(line)

    def end(self) -> None:
        self._process.kill()
        self._process.communicate()


@contextlib.contextmanager
def programs(layout: Layout, **tasks: int) -> Iterator[list[Program]]:
    """`tasks`: the node of each."""
    found = [Program(layout, node, task.rstrip("_")) for task, node in tasks.items()]
    try:
        yield found
    finally:
        for program in found:
            program.end()


# --- rate and latency ------------------------------------------------------------------------------------------------


def flood(
    layout: Layout, members: list[Program], turn: str, count: int, size: int, senders: Sequence[int], *, safe: bool
) -> Any:
    """Messages a second at the slowest member, and the CPU µs of a message."""
    for node, member in zip(NODES, members, strict=True):
        sends = count if node in senders else 0
        member.tell(group=turn, count=sends, size=size, safe=safe, senders=len(senders))
    for member in members:
        member.answer()
    pids = [*corralds(layout, *NODES), *(member.pid for member in members)]
    cpu, begun = cpu_of(pids), time.monotonic()
    for member in members:
        member.write("")
    ended = max(member.answer()["ended"] for member in members)
    total = count * len(senders)
    return total / (ended - begun), (cpu_of(pids) - cpu) / total * 1e6


def rates(layout: Layout, peer: Corosync | None, runs: int, seconds: float) -> Iterator[Row]:
    with programs(layout, flood=1, flood_=2, flood__=3) as members:
        for safe, senders in product((False, True), ((2,), (1, 2, 3))):
            for size, words in SIZES.items():
                sending = "one sender" if len(senders) == 1 else "three senders"
                row = Row(f"{WAYS[safe]}, {words}, {sending}", "/s", of="corosync, AGREED")
                count = int(COUNTS[size] * seconds) // len(senders)
                for run in range(runs):
                    rate, cpu = flood(layout, members, f"{row.name} {run}", count, size, senders, safe=safe)
                    beside = None if peer is None or safe else peer.flood(count // 4, size, senders)[0]
                    row.add(rate, cpu_us=cpu, beside=beside)
                yield row


def latencies(layout: Layout, peer: Corosync | None, runs: int) -> Iterator[Row]:
    with programs(layout, latency=1, latency_=2, latency__=3) as members:
        for safe in (False, True):
            for member, place in ((members[0], "on the node that orders"), (members[1], "on another node")):
                name = f"{WAYS[safe]}, one at a time, {place}"
                row = Row(name, "µs", of="corosync, AGREED")
                for _ in range(runs):
                    member.tell(size=100, count=3000, safe=safe)
                    found = member.answer()["us"]
                    row.add(found, beside=None if peer is None or safe else peer.latency(1000, 100))
                yield row


# --- changes and states ----------------------------------------------------------------------------------------------


def change(layout: Layout, runs: int) -> Row:
    row = Row("a node lost, 1,000 groups with members on it", "ms")
    for _ in range(runs):
        with programs(layout, change=1, change_=2, change__=3) as members:
            for member in members:
                member.answer()
            for member in members[:2]:
                member.write("")
            corral("node", "kill", "3", "--dir", str(layout.root))
            found = [member.answer() for member in members[:2]]
            row.add(max(each["ended"] - each["view"] for each in found) * 1e3)
        corral("node", "start", "3", "--dir", str(layout.root))
    return row


def state(layout: Layout, runs: int) -> Iterator[Row]:
    speed = Row("a state of 1 GiB taken over by a new member", "MB/s")
    longest = Row("the longest SAFE message meanwhile", "ms")
    for _ in range(runs):
        with programs(layout, donor=2, witness=3, joiner=1) as (donor, witness, joiner):
            donor.write(str(STATE_MIB))
            donor.answer()
            witness.answer()
            joiner.write("")
            found = joiner.answer()
            assert found["bytes"] == STATE_MIB << 20
            speed.add(found["bytes"] / found["seconds"] / 1e6)
            witness.write("")
            longest.add(witness.answer()["longest"] * 1e3)
    yield speed
    yield longest


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0)
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    absent = missing()
    if absent:
        print(f"without corosync: {absent}")
    results = Results("group")
    print(HEADING)
    with contextlib.ExitStack() as stack:
        layout = stack.enter_context(cluster())
        peer = None if absent else stack.enter_context(Corosync())
        for row in (*rates(layout, peer, options.runs, options.seconds), *latencies(layout, peer, options.runs)):
            results.add(row)
        results.add(change(layout, options.runs))
        results.add(*state(layout, options.runs))
    results.write(options.json)


if __name__ == "__main__":
    main()
