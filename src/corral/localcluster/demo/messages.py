"""Ordered messages in the demo: one program on each node sends messages to a group while a node is killed.

    python -m corral.localcluster.demo.messages SOCKET NAME DIR

A program writes each message that it sent into DIR/NAME.sent once every node has it, and each message that it receives
into DIR/NAME.received, both from the moment when all programs are in the group. It sends until its standard input is
closed.
"""

import asyncio
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final, TextIO, final

from corral.api.group import GroupChange
from corral.base.errors import ClusterError, NotMember
from corral.base.ids import NodeId
from corral.client.groups.group import Group
from corral.cluster import connect
from corral.localcluster.demo.checks import Failed
from corral.localcluster.demo.worker import is_wanted

GROUP: Final = "demo"
TALKERS: Final = 3
PAUSE: Final = 0.002  # between two messages of one program
LAST: Final = b"end"  # Each program sends this message last, and stays until it has that of all others.


async def talk(socket: str, name: str, directory: Path) -> None:
    with (directory / f"{name}.sent").open("w") as sent, (directory / f"{name}.received").open("w") as received:
        async with connect(socket, reconnect=False) as cluster:
            group = await cluster.group(GROUP)
            complete = asyncio.Event()
            reading = asyncio.create_task(_read(group, received, complete))
            await complete.wait()
            (directory / f"{name}.begun").touch()
            await _send(group, name, sent)
            await group.send(LAST)
            await reading


async def _send(group: Group, name: str, sent: TextIO) -> None:
    number = 0
    while is_wanted():
        number += 1
        answer = await group.send(f"{name} {number}", safe=True)
        if answer.certain:
            sent.write(f"{name} {number}\n")
        await asyncio.sleep(PAUSE)


async def _read(group: Group, received: TextIO, complete: asyncio.Event) -> None:
    members = ended = 0
    async for item in group:
        if isinstance(item, GroupChange):
            if (members := len(item.members)) == TALKERS:
                complete.set()
        elif item.data == LAST:
            ended += 1
        elif complete.is_set():
            received.write(item.data.decode() + "\n")
        if ended and ended >= members:
            return


@final
class Talkers:
    """The programs of all nodes. `directory`: the directory for their output."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._processes: dict[NodeId, subprocess.Popen[bytes]] = {}

    def start(self, node: NodeId, socket: str) -> None:
        self._directory.mkdir(exist_ok=True)
        self._processes[node] = subprocess.Popen(
            [sys.executable, "-m", __name__, socket, f"n{node}", str(self._directory)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )

    def waiting(self) -> list[str]:
        """Names the programs that have not seen the whole group yet. After a kill, they would wait for ever."""
        begun = {path.stem for path in self._directory.glob("*.begun")}
        return [f"the sender on node {node}" for node in self._processes if f"n{node}" not in begun]

    def check(self, survivors: Iterable[NodeId], seconds: float) -> str:
        """Ends the programs. Raises Failed unless the survivors have the same messages in the same
        order, including all messages that were confirmed to a sender, also to the one on the killed node."""
        for process in self._processes.values():
            assert process.stdin is not None
            process.stdin.close()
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


def main(socket: str, name: str, directory: str) -> int:
    try:
        asyncio.run(talk(socket, name, Path(directory)))
    except NotMember:
        return 0  # its corrald was killed, as the demo intends
    except ClusterError:
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
