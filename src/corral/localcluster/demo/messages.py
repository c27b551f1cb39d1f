"""Ordered messages in the demo: one program on each node sends messages to a group while a node is killed.

    python -m corral.localcluster.demo.messages SOCKET NAME DIR SECONDS

A program writes each message that it sent into DIR/NAME.sent once every node has it, and each message that it receives
into DIR/NAME.received, both from the moment when all programs are in the group.
"""

import asyncio
import subprocess
import sys
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final, TextIO, final

from corral.api.group import GroupChange
from corral.base.errors import ClusterError, NotMember
from corral.base.ids import NodeId
from corral.client.groups.group import Group
from corral.cluster import connect
from corral.localcluster.demo.checks import Failed

GROUP: Final = "demo"
TALKERS: Final = 3
PAUSE: Final = 0.002  # between two messages of one program
QUIET_SECONDS: Final = 1.0  # at the end, for messages that are still in transit


async def talk(socket: str, name: str, directory: Path, seconds: float) -> None:
    with (directory / f"{name}.sent").open("w") as sent, (directory / f"{name}.received").open("w") as received:
        async with connect(socket, reconnect=False) as cluster:
            group = await cluster.group(GROUP)
            complete = asyncio.Event()
            reading = asyncio.create_task(_read(group, received, complete))
            await complete.wait()
            (directory / f"{name}.begun").touch()
            await _send(group, name, sent, time.monotonic() + seconds)
            await asyncio.sleep(QUIET_SECONDS)
            reading.cancel()


async def _send(group: Group, name: str, sent: TextIO, end: float) -> None:
    number = 0
    while time.monotonic() < end:
        number += 1
        answer = await group.send(f"{name} {number}", safe=True)
        if answer.certain:
            sent.write(f"{name} {number}\n")
        await asyncio.sleep(PAUSE)


async def _read(group: Group, received: TextIO, complete: asyncio.Event) -> None:
    async for item in group:
        if isinstance(item, GroupChange):
            if len(item.members) == TALKERS:
                complete.set()
        elif complete.is_set():
            received.write(item.data.decode() + "\n")


@final
class Talkers:
    """The programs of all nodes. `directory`: the directory for their output."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._processes: dict[NodeId, subprocess.Popen[bytes]] = {}

    def start(self, node: NodeId, socket: str, seconds: float) -> None:
        self._directory.mkdir(exist_ok=True)
        self._processes[node] = subprocess.Popen(
            [sys.executable, "-m", __name__, socket, f"n{node}", str(self._directory), str(seconds)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )

    def waiting(self) -> list[str]:
        """Names the programs that have not seen the whole group yet. After a kill, they would wait for ever."""
        begun = {path.stem for path in self._directory.glob("*.begun")}
        return [f"the sender on node {node}" for node in self._processes if f"n{node}" not in begun]

    def check(self, survivors: Iterable[NodeId], seconds: float) -> str:
        """Waits until the programs have ended. Raises Failed unless the survivors have the same messages in the same
        order, including all messages that were confirmed to a sender, also to the one on the killed node."""
        for node, process in self._processes.items():
            try:
                process.wait(seconds)
            except subprocess.TimeoutExpired:
                raise Failed(f"the sender on node {node} has not ended after {seconds:g} s") from None
        histories = {node: self._lines(f"n{node}.received") for node in survivors}
        (first, expected), *others = histories.items()
        for node, history in others:
            if history != expected:
                raise Failed(
                    f"nodes {first} and {node} have received different messages: {_difference(expected, history)}"
                )
        sent = [line for node in self._processes for line in self._lines(f"n{node}.sent")]
        missing = set(sent) - set(expected)
        if missing or not sent:
            raise Failed(f"{len(missing)} of {len(sent)} messages that were confirmed on every node are missing")
        return f"{len(expected)} messages, in one order on all survivors; including all {len(sent)} confirmed ones"

    def _lines(self, name: str) -> list[str]:
        return (self._directory / name).read_text().splitlines()


def _difference(one: list[str], two: list[str]) -> str:
    place = next((n for n, (a, b) in enumerate(zip(one, two, strict=False)) if a != b), min(len(one), len(two)))
    return f"after {place} messages {one[place : place + 1]} and {two[place : place + 1]}"


def main(socket: str, name: str, directory: str, seconds: str) -> int:
    try:
        asyncio.run(talk(socket, name, Path(directory), float(seconds)))
    except NotMember:
        return 0  # its corrald was killed, as the demo intends
    except ClusterError:
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
