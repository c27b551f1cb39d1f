"""The command `corral snapshot` makes, lists, restores and deletes the snapshots of guests and directories."""

import asyncio
import os
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

import click

from corral.asking import answer_to
from corral.base.errors import ClusterError, TimedOut
from corral.cli.commands import Commands
from corral.cli.operations import run_operation
from corral.cli.options import Stored, yes_option
from corral.cli.output import confirm_unless, json_option, print_json, print_lines, print_result, print_table, tell
from corral.cli.snapshot import replicas
from corral.cli.snapshot.restore import restore
from corral.cli.snapshot.subjects import (
    announce,
    change,
    consistency_of,
    local_time,
    mounts_at,
    opened,
    protected_name,
    resume,
    subject_argument,
    with_slash,
    writers_of,
)
from corral.cli.target import acts_through_member_here
from corral.guests import TARGETS_MAX, Schedule
from corral.ipc.answers import NODE_STATE
from corral.monitor.replicas import forget
from corral.snapshots import operations
from corral.snapshots.operations import check_name, directories, retention
from corral.snapshots.replicas.operations import normalized, points_at, warnings_at

KEEP: Final = (
    "Delete the earlier ones of its series that this rule does not keep, such as hourly=24,daily=7 or last=10."
)


@click.group(cls=Commands)
def snapshot() -> None:
    """Make, restore and delete snapshots, which never need a merge, and copy them to another machine.

    SUBJECT is the name or the UUID of a guest, or the path of a directory of images on a datastore. A path has a
    slash."""


for command in (restore, replicas.send, replicas.receive, replicas.verify, replicas.recover):
    snapshot.add_command(command)


def _read_rule(_context: click.Context, _option: click.Parameter, text: str | None) -> dict[str, int] | None:
    try:
        return None if text is None else retention.parse(text)
    except ClusterError as error:
        raise click.BadParameter(str(error)) from None


def _of_directory(
    socket: str, subject: operations.Subject, name: str, rule: dict[str, int] | None, before: str, after: str
) -> list[str]:
    try:
        return directories.create(subject, name, rule, before, after)
    except TimedOut as error:
        hosts = writers_of(socket, subject)
        raise ClusterError(
            f"{error}, so there is no snapshot; run the command on the host of the writers{hosts}, or pause them with "
            "--before and --after"
        ) from None


@snapshot.command()
@subject_argument
@click.argument("name", default="")
@click.option("--keep", "rule", metavar="RULE", callback=_read_rule, help=f"Make an automatic snapshot. {KEEP}")
@click.option("--before", default="", metavar="COMMAND", help="For a directory, run this before the short last step.")
@click.option("--after", default="", metavar="COMMAND", help="Run this after that step, also if something has failed.")
@json_option
@acts_through_member_here
def create(
    socket: str, subject: str, name: str, *, rule: dict[str, int] | None, before: str, after: str, as_json: bool
) -> None:
    """Make a snapshot. Its NAME is the time, unless you give one.

    A running guest is frozen by its agent, if it has one, and pauses for a moment. For a directory, run the command on
    the host that writes its images."""
    check_name(name)
    if "/" in subject:
        change(socket, subject, as_json, lambda it: _of_directory(socket, it, name, rule, before, after))
    elif before or after:
        raise click.UsageError("--before and --after are for a directory; the agent of a guest has hooks of its own")
    else:
        guest = protected_name(socket, subject)
        run_operation(socket, as_json, lambda it: it.take_snapshot(guest, name, rule))


@snapshot.command()
@subject_argument
@click.argument("name")
@yes_option
@json_option
@acts_through_member_here
def delete(socket: str, subject: str, name: str, *, yes: bool, as_json: bool) -> None:
    """Delete a snapshot. The guest goes on meanwhile, and all other snapshots stay as they are."""
    confirm = partial(confirm_unless, yes, f"Delete the snapshot {name} of {subject}?")
    change(socket, subject, as_json, lambda it: operations.delete(it, name, confirm))


@snapshot.command()
@subject_argument
@click.argument("name")
@json_option
@acts_through_member_here
def keep(socket: str, subject: str, name: str, *, as_json: bool) -> None:
    """Take an automatic snapshot out of its series, so that no rule deletes it."""
    change(socket, subject, as_json, lambda it: operations.keep(it, name))


@snapshot.command()
@click.argument("guest", callback=with_slash)
@click.option("--every", cls=Stored, type=replicas.PERIOD, help="The time between snapshots, such as 1h, daily or 30d.")
@click.option("--keep", "rule", metavar="RULE", callback=_read_rule, help=f"With each snapshot: {KEEP.lower()}")
@click.option("--send", multiple=True, metavar="[HOST:]DIRECTORY", help="Send each snapshot there. It may be repeated.")
@replicas.bandwidth_option(cls=Stored)
@click.option(
    "--off", is_flag=True, help="End the schedule, or forget the replicas of a directory. No data is deleted."
)
@json_option
@acts_through_member_here
def schedule(
    socket: str,
    guest: str,
    *,
    every: int | None,
    rule: dict[str, int] | None,
    send: Sequence[str],
    bandwidth: int,
    off: bool,
    as_json: bool,
) -> None:
    """Make snapshots of a protected guest regularly, on whichever host it runs. Without options, show its schedule."""
    if "/" in guest and not off:
        raise click.UsageError("a directory has no schedule; run `corral snapshot create --keep` from a timer")
    if send and not (every or off):
        raise click.UsageError("give --every and --keep with --send too, because they replace the whole schedule")
    if (every is None) != (rule is None) or (off and (every or send)):
        raise click.UsageError("give both --every and --keep, or only --off")
    if off and "/" in guest:
        print_result(as_json, {"result": (line := asyncio.run(forget(socket, guest)))}, line)
        return
    targets = tuple(dict.fromkeys(map(normalized, send)))
    if len(targets) > TARGETS_MAX or (bandwidth and not targets):
        raise click.UsageError(f"name 1 to {TARGETS_MAX} targets with --send")
    wanted = Schedule(every, rule, targets, bandwidth) if every and rule else None
    guest = protected_name(socket, guest)
    run_operation(socket, as_json, lambda it: it.schedule(guest, wanted, changes=off or wanted is not None))


@snapshot.command("list")
@click.argument("subject", required=False, callback=with_slash)
@click.option("--quick", is_flag=True, help="Show the space as it was last counted, and read no extents.")
@json_option
@acts_through_member_here
def list_snapshots(socket: str, subject: str | None, *, quick: bool, as_json: bool) -> None:
    """Show the snapshots of a subject, with the space that they hold and the places of their files. Without SUBJECT,
    show all subjects that have snapshots. For a directory that receives snapshots, show its points.

    Deleting the oldest snapshots frees up to the sum of their column `holds`. Deleting one alone frees its `own
    space`."""
    if subject and "/" in subject and (points := points_at(subject)) is not None:
        replicas.list_points(points, as_json)
        tell(*warnings_at(subject))
        return
    if subject and "/" in subject and not os.path.exists(socket):
        raise ClusterError(f"{subject} has no points, and no corrald runs here; name a directory of this receiver")
    if subject is None:
        _list_subjects(socket, as_json)
        return
    with opened(socket, subject, only_shows=True) as found:
        resume(socket, found)
        listing = operations.listing(found, counts=not quick)
        if not quick:
            announce(socket, found)
    if as_json:
        print_json(listing)
        return
    described, damaged = listing["snapshots"], listing["damaged"]
    columns = "snapshot", "time", "consistency", "made", "holds", "own space", "files in"
    print_table("", columns, [*map(_row, described)])
    print_lines(*_totals(listing, is_stored=quick))
    tell(*(f"the manifest of the snapshot {name} cannot be used: {error}" for name, error in damaged.items()))
    tell(*(f"the snapshot {each['name']}: {each['problem']}" for each in described if each["problem"]))
    tell(*(each["text"] for each in [listing["last_restore"]] if each))


def _mebibytes(size: int | None) -> str:
    return "?" if size is None else f"{size >> 20:,} MiB"


def _row(described: dict[str, Any]) -> tuple[str, ...]:
    made, places = "automatic" if described["is_automatic"] else "by hand", " ".join(described["directories"])
    made += f" ({described['series']})" * bool(described["series"]) + ", base of a replica" * described["is_base"]
    made += ", of an earlier directory" * described["is_of_earlier_directory"]
    spaces = _mebibytes(described["held_bytes"]), _mebibytes(described["exclusive_bytes"])
    return described["name"], local_time(described["time"]), consistency_of(described), made, *spaces, places


def _totals(listing: dict[str, Any], *, is_stored: bool) -> list[str]:
    described, damaged = listing["snapshots"], listing["damaged"]
    sizes, times = [it["held_bytes"] for it in described], [it["counted"] for it in described if it["counted"]]
    if not described and not damaged:
        return ["it has no snapshot on the mounted datastores"]
    if None in sizes or damaged:
        lines = ["the space that they hold is not known" + "; count it without --quick" * (is_stored and not damaged)]
    else:
        when = f", as counted at {local_time(min(times))}" if is_stored and times else ""
        lines = [f"together they hold up to {_mebibytes(sum(sizes))}{when}"]
    by_hand = [it for it in described if not it["is_automatic"]][:1]
    return lines + [f"the oldest one made by hand is from {local_time(it['time'])}: {it['name']}" for it in by_hand]


def _list_subjects(socket: str, as_json: bool) -> None:
    def row(it: dict[str, Any]) -> tuple[object, ...]:
        is_known, oldest = it["held_bytes"] is not None, it["oldest_by_hand"]
        by_hand = f"{local_time(oldest.time)[:10]} {oldest.name}" if oldest else "-" if is_known else "?"
        held = _mebibytes(it["held_bytes"])
        return it["subject"], it["snapshots"], local_time(it["newest"]), held, by_hand, it["uuid"] or "-"

    found, condition = operations.subjects_on(mounts := mounts_at(socket)), answer_to(NODE_STATE, socket).condition
    absent = [each for each in condition.datastores if each.name not in mounts]
    for each in absent:
        cause = "is stopped" if each.stopped else "does not work on this host"
        tell(f"the subjects on the datastore {each.name} are left out, because it {cause}")
    if as_json:
        print_json({"subjects": found, "left_out": [each.name for each in absent]})
    else:
        columns = "subject", "snapshots", "newest", "hold up to", "oldest by hand", "UUID"
        print_table("", columns, [*map(row, found)])
        if times := [it["counted"] for it in found if it["counted"]]:
            tell(f"writes after {local_time(min(times))} may be missing; `corral snapshot list SUBJECT` counts now")
