"""The commands of `corral group` use process groups from the command line."""

import asyncio
import os
import stat
import sys
from collections.abc import AsyncIterator, Callable
from time import perf_counter
from typing import Any, Final

import click

from corral.api.group import MESSAGE_MAX, NAME_MAX, GroupChange, GroupMember, GroupMessage
from corral.base.errors import OutOfRange
from corral.cli.commands import Commands
from corral.cli.options import Size
from corral.cli.output import (
    follow,
    json_lines_option,
    json_option,
    print_json,
    print_json_line,
    print_lines,
    print_payload,
    print_table,
    tell,
    tell_if_pure,
)
from corral.cli.target import (
    acts_through_member_here,
    asks_member_here,
)
from corral.client.groups.group import Group
from corral.cluster import Cluster, connect
from corral.ipc.answers import MEMBERSHIP
from corral.ipc.limits import check_text
from corral.monitor.snapshot import named_nodes

LONG_LINE: Final = f"a line has more than {MESSAGE_MAX} bytes, the limit of a message"

safe_option = click.option("--safe", is_flag=True, help="Deliver the message only when every node has it.")


@click.group(cls=Commands)
def group() -> None:
    """Ordered messages to all members of a named group."""


@group.command("join")
@click.argument("name")
@click.option("--quiet", is_flag=True, help="Print only messages, without joins and departures.")
@json_lines_option
@acts_through_member_here
def join_command(socket: str, name: str, quiet: bool, as_json: bool) -> None:
    """Join the group NAME. Sends each line of standard input, and prints the messages that the group receives.

    Ends with Ctrl-C. After the end of standard input it continues to receive.
    """
    follow(_join(socket, name, quiet, as_json))


async def _join(socket: str, name: str, quiet: bool, as_json: bool) -> None:
    async with connect(socket, reconnect=False) as cluster:
        names = await _names(cluster)
        member = await cluster.group(name)

        def show(item: GroupMessage | GroupChange) -> None:
            if as_json:
                print_json_line(_document(item))
            elif isinstance(item, GroupMessage):
                print_payload(f"{names.get(item.sender.node, item.sender.node)}/{item.sender.pid}", item.data)
            elif not quiet:
                for sentence in _sentences(item, names):
                    tell(sentence)

        receiving = asyncio.create_task(_receive(member, show))
        sending = asyncio.create_task(_send_lines(member))
        try:
            await asyncio.wait((sending, receiving), return_when=asyncio.FIRST_COMPLETED)
            if sending.done():
                sending.result()  # an error ends the command, the end of the lines does not
            await receiving
        finally:
            sending.cancel()
            receiving.cancel()


async def _receive(member: Group, show: Callable[[GroupMessage | GroupChange], None]) -> None:
    async for item in member:
        show(item)


async def _send_lines(member: Group) -> None:
    async for line in _lines():
        await member.send(line)


async def _lines() -> AsyncIterator[bytes]:
    """Lines of standard input, without their ends. A source that cannot be polled (a file, /dev/null) is read at
    once."""
    if sys.stdin is None:
        return
    kind = os.fstat(sys.stdin.fileno()).st_mode
    if not (stat.S_ISFIFO(kind) or stat.S_ISSOCK(kind) or sys.stdin.isatty()):
        while line := sys.stdin.buffer.readline(MESSAGE_MAX + 1):
            if len(line := line.removesuffix(b"\n")) > MESSAGE_MAX:
                raise OutOfRange(LONG_LINE)
            yield line
        return
    reader = asyncio.StreamReader(limit=MESSAGE_MAX + 2)
    # Use a copy of the descriptor: the event loop makes it non-blocking, and the shell shares the original.
    source = os.fdopen(os.dup(sys.stdin.fileno()), "rb", 0)
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), source)
    while True:
        try:
            line = await reader.readline()
        except ValueError:
            raise OutOfRange(LONG_LINE) from None
        if not line:
            return
        yield line.removesuffix(b"\n")


@group.command("send")
@click.argument("name")
@click.argument("message", nargs=-1)
@safe_option
@click.option("--quorum", is_flag=True, help="Send the message only if the present nodes are a quorum.")
@json_option
@acts_through_member_here
def send_command(socket: str, name: str, message: tuple[str, ...], safe: bool, quorum: bool, as_json: bool) -> None:
    """Send MESSAGE to the group NAME. Without MESSAGE, sends each line of standard input."""

    async def send() -> int:
        count = 0
        async with connect(socket, reconnect=False) as cluster:
            member = await cluster.group(name, receive=False)
            if message:
                await member.send(os.fsencode(" ".join(message)), safe=safe, quorum=quorum)
                return 1
            send = member.send if quorum else member.post  # no line may follow one that was refused
            async for line in _lines():
                await send(line, safe=safe, quorum=quorum)
                count += 1
            await member.leave()  # returns after all messages have been delivered
        return count

    sent = asyncio.run(send())
    if as_json:
        print_json({"sent": sent})


@group.command("members")
@click.argument("name", required=False)
@json_option
@asks_member_here
def members_command(socket: str, name: str | None, as_json: bool) -> None:
    """List all groups, or the members of one. The members of the group NAME are listed by age, the oldest first."""

    async def ask() -> tuple[dict[str, Any], dict[int, str]]:
        if name is not None:
            check_text("the name of a group", name, NAME_MAX)
        async with connect(socket, reconnect=False) as cluster:
            answer: dict[str, Any] = await cluster.ask("group.members", **({} if name is None else {"group": name}))
            return answer, await _names(cluster)

    answer, names = asyncio.run(ask())
    if as_json:
        print_json(answer)
    elif name is None:
        groups = [(entry["group"], entry["members"]) for entry in answer["groups"]]
        print_table("", ("group", "members"), groups) if groups else print_lines("there is no group")
    else:
        rows = [
            (names.get(member["node"], member["node"]), member["pid"], member["number"])
            for member in answer["groups"][0]["list"]
        ]
        print_table("", ("node", "process", "member"), rows)


@group.command("bench")
@click.option(
    "--size",
    default=100,
    show_default=True,
    type=Size(click.IntRange(0, MESSAGE_MAX), plausible=0),
    help="Bytes in a message.",
)
@click.option("--count", default=20_000, show_default=True, type=click.IntRange(1), help="Number of messages.")
@safe_option
@json_option
@acts_through_member_here
def bench_command(socket: str, size: int, count: int, safe: bool, as_json: bool) -> None:
    """Measure the speed of messages. Sends from this node to all nodes and itself, first one at a time, then as many as
    the window allows."""

    async def measure() -> dict[str, Any]:
        async with connect(socket, reconnect=False) as cluster:
            member = await cluster.group(f"bench-{os.getpid()}", receive=False)
            data, times = bytes(size), []
            for _ in range(min(count, 2000)):
                began = perf_counter()
                await member.send(data, safe=safe)
                times.append(perf_counter() - began)
            began = perf_counter()
            for _ in range(count):
                await member.post(data, safe=safe)
            await member.send(data, safe=safe)
            seconds = perf_counter() - began
            return {
                "size": size,
                "safe": safe,
                "median_us": round(sorted(times)[len(times) // 2] * 1e6, 1),
                "messages_per_second": round(count / seconds),
                "megabytes_per_second": round(count * size / seconds / 1e6, 1),
            }

    found = asyncio.run(measure())
    if as_json:
        print_json(found)
    else:
        print_lines(
            f"one at a time {found['median_us']} µs; {found['messages_per_second']} messages/s, "
            f"{found['megabytes_per_second']} MB/s"
        )
        tell_if_pure()


# --- how items are shown ---------------------------------------------------------------------------------------------


async def _names(cluster: Cluster) -> dict[int, str]:
    return dict(named_nodes(await MEMBERSHIP.ask(cluster)))


def _member(member: GroupMember) -> dict[str, int]:
    return {"node": member.node, "pid": member.pid, "number": member.number}


def _document(item: GroupMessage | GroupChange) -> dict[str, Any]:
    if isinstance(item, GroupMessage):
        text = item.data.decode(errors="backslashreplace")
        return {"message": text, "sender": _member(item.sender), "position": item.position, "quorate": item.quorate}
    return {
        "members": [_member(member) for member in item.members],
        "joined": [_member(member) for member in item.joined],
        "left": [{**_member(departure.member), "reason": departure.reason} for departure in item.left],
        "position": item.position,
        "quorate": item.quorate,
        "transitional": item.transitional,
    }


def _sentences(change: GroupChange, names: dict[int, str]) -> list[str]:
    sentences = [f"{names.get(member.node, member.node)}/{member.pid} has joined" for member in change.joined]
    sentences += [
        f"{names.get(entry.member.node, entry.member.node)}/{entry.member.pid} is out: {entry.reason}"
        for entry in change.left
    ]
    return sentences
