"""The commands that send snapshots to another machine, and that use the points there."""

import asyncio
import os
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import click

from corral.base.errors import ClusterError
from corral.cli.options import Period, Rate
from corral.cli.output import json_option, print_json, print_result, print_table, tell
from corral.cli.snapshot.subjects import consistency_of, local_time, opened, subject_argument, with_slash
from corral.cli.target import Prefers, Target, acts_through_member_here
from corral.guests import EVERY_MAX, EVERY_MIN
from corral.guests.hook import has_record
from corral.monitor.replicas import record, was_sent
from corral.snapshots import Replica, explained, sendable
from corral.snapshots.operations import Subject
from corral.snapshots.replicas import operations
from corral.snapshots.replicas.operations import normalized
lazy from corral.guests.operations import connected

PERIOD: Final = Period(click.IntRange(EVERY_MIN, EVERY_MAX), plausible=300)
HOLDERS_S: Final = 30


def _read_bandwidth(_context: click.Context, _option: click.Parameter, size: int | None) -> int:
    if size is not None and not 64 << 10 <= size <= 1 << 40:
        raise click.BadParameter("the limit is between 64K and 1T")
    return size or 0


bandwidth_option = partial(
    click.option,
    "--bandwidth",
    type=Rate(),
    callback=_read_bandwidth,
    help="Send at most so many bytes a second, such as 10M.",
)


@contextmanager
def _recording_errors(socket: str, subject: str, target: str, every: int = 0) -> Iterator[Subject]:
    """A recorded error also makes the schedule send again."""
    with opened(socket, subject) as found:
        try:
            yield found
        except (ClusterError, OSError) as error:
            record(socket, found, Replica(target, 0, sendable(str(error)), every), tell)
            raise


@click.command()
@subject_argument
@click.argument("destination", metavar="[HOST:]DIRECTORY")
@click.option("--snapshot", "name", default="", metavar="NAME", help="Send this snapshot in place of the newest one.")
@click.option("--every", type=PERIOD, help="Your timer sends this directory so often. Health warns if it is late.")
@click.option("--take-over", is_flag=True, help="Send although the replica belongs to another cluster or LUN.")
@bandwidth_option()
@json_option
@acts_through_member_here
def send(
    socket: str,
    subject: str,
    destination: str,
    *,
    name: str,
    every: int | None,
    take_over: bool,
    bandwidth: int,
    as_json: bool,
) -> None:
    """Copy the newest snapshot to a directory on any machine with corral, through ssh.

    Only the changes since the last copy travel. The same command continues an interrupted transfer."""
    if every and "/" not in subject:
        raise click.UsageError("--every is for a directory; for a guest, use `corral snapshot schedule --send`")
    target = normalized(destination)
    with _recording_errors(socket, subject, target, every or 0) as found:
        if every:
            record(socket, found, Replica(target, every=every), tell)
        is_known = was_sent(socket, found, target)
        sent = operations.sender(found, target, tell, bandwidth, takes_over=take_over, was_sent=is_known).send(name)
        record(socket, found, sent.replica(target, every or 0), tell)
    tell(*(f"warning: {each}" for each in (sent.warning, explained(sent.doubt)) if each))
    line = f"the snapshot {sent.snapshot} of {local_time(sent.time)} is in {sent.point}"
    print_result(as_json, sent, f"{line}; {sent.traffic / (1 << 20):,.1f} MiB have travelled", *sent.remarks)


@click.command()
@click.argument("directory", type=click.Path(path_type=Path))
def receive(directory: Path) -> None:
    """Store the snapshot that `send` brings through ssh. This needs neither root nor a cluster.

    As the forced command of a key in authorized_keys, it lets that key add points, and nothing else."""
    if not all(stat.S_IFMT(os.fstat(each).st_mode) in (stat.S_IFIFO, stat.S_IFSOCK) for each in (0, 1)):
        raise click.UsageError("`corral snapshot send` starts this command; it cannot use a terminal or a file")
    sys.exit(not operations.receive(directory))


@click.command()
@click.argument("subject", metavar="SUBJECT|PATH", callback=with_slash)
@click.argument("destination", metavar="[[HOST:]DIRECTORY]", required=False)
@click.option("--snapshot", "name", default="", metavar="NAME", help="Compare this snapshot with its point.")
@json_option
@acts_through_member_here
def verify(socket: str, subject: str, destination: str | None, *, name: str, as_json: bool) -> None:
    """Read all data of the newest point, and compare it with its snapshot.

    On the receiver, give only the PATH of a point, of a subject or of the whole directory. That compares the point, or
    each newest point, with the hashes that came with it."""
    intact, damaged, unchecked = list[str](), dict[str, str](), dict[str, str]()
    if destination is not None:
        with _recording_errors(socket, subject, target := normalized(destination)) as found:
            intact.append((sender := operations.sender(found, target, tell)).verify(name))
        tell(*(f"warning: {each}" for each in [sender.sent.warning] if each))
    elif name:
        raise click.UsageError("--snapshot needs a target; on the receiver, give the path of the point")
    elif "/" not in subject and ":" not in subject and not os.path.exists(subject):
        raise click.UsageError(f"to compare {subject} with its replica, name its target too, as for `send`")
    else:
        intact, damaged, unchecked = operations.verify_points(subject, tell)
        tell(*operations.warnings_at(subject))
    lines = *(f"the point {each} is intact" for each in intact), *damaged.values(), *unchecked.values()
    print_result(as_json, {"intact": intact, "damaged": damaged, "unchecked": unchecked}, *lines)
    sys.exit(bool(damaged or unchecked))


def _holders(socket: str, uuid: str) -> dict[str, str]:
    """Returns the name of a guest on each host that has it. A recovery needs no cluster, so silence only warns."""

    async def ask() -> tuple[dict[str, str], list[str]]:
        async with connected(socket, tell) as cluster:
            return await cluster.holders(uuid)

    found, silent = dict[str, str](), ["another host"] * os.path.exists(socket)
    with suppress(ClusterError, OSError):
        found, silent = asyncio.run(asyncio.wait_for(ask(), HOLDERS_S)) if silent else (found, silent)
    if silent:
        tell(f"warning: it is not known whether {', '.join(silent)} has this guest; check that before you start it")
    return found


@click.command()
@click.argument("point")
@click.option("--to", required=True, metavar="DIRECTORY", help="The new directory for the files.")
@click.option("--as", "new", metavar="NEW", help="For a rehearsal, give the guest a new identity and no network.")
@click.option("--connect", "uri", default="qemu:///system", metavar="URI", help="The libvirt that gets the guest.")
@click.option("--quick", is_flag=True, help="Do not compare the files with their hashes, which reads all data.")
@click.option("--trust", is_flag=True, help="Let the guest use other files and devices of this host.")
@json_option
def recover(point: str, *, to: str, new: str | None, uri: str, quick: bool, trust: bool, as_json: bool) -> None:
    """Define a guest from clones or copies of the files of a point. It does not start the guest.

    POINT is the path of a point, or that of a subject for its newest point. A point of a directory gives only files."""
    holders = partial(_holders, Target(click.get_current_context(), Prefers.SOCKET).socket)
    lines = operations.recover(point, to, new, uri, tell, has_record, is_quick=quick, is_trusted=trust, holders=holders)
    print_result(as_json, {"result": "\n".join(lines)}, *lines)


def _state_of(point: dict[str, Any]) -> str:
    read = f"last read completely {local_time(point['read_at'])}" if point["read_at"] else "not read completely yet"
    faults = ["unusable"] * bool(point["problem"]) + ["doubted"] * point["is_doubted"]
    return ", ".join(faults + ["newest", read] * point["is_newest"])


def list_points(described: dict[str, list[dict[str, Any]]], as_json: bool) -> None:
    if as_json:
        print_json(described)
        return
    points = described["points"]
    rows = [(it, local_time(it["arrived"]), consistency_of(it), _state_of(it)) for it in points]
    for each in described["incoming"]:
        rows.append((each, "not yet", "", f"incoming, {each['bytes'] >> 20:,} MiB at {local_time(each['changed'])}"))
    cells = [(it["subject"] or "?", it["name"] or "?", *rest, it["path"]) for it, *rest in rows]
    print_table("", ("subject", "snapshot", "arrived", "consistency", "state", "point"), cells)
    tell(*(each["problem"] for each in points if each["problem"]))
    tell(*(f"warning: {it['subject']}: {explained(it['doubt'])}" for it in points if it["is_newest"] and it["doubt"]))
