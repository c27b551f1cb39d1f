"""The command `corral explain` shows why a program waits. The reasoning is in monitor/explain."""

import asyncio
import os
import time

import click

from corral.asking import connected
from corral.base.errors import ClusterError
from corral.cli.completion import complete_node
from corral.cli.output import json_option, print_json, print_lines, tell
from corral.cli.target import Target, pass_target
from corral.client.host import statuses
from corral.guests import NAME, overview
from corral.monitor.explain.choice import Target as Subject
from corral.monitor.explain.facts import WaitFacts
from corral.monitor.explain.gathering import Gathering, ask_cluster
from corral.monitor.explain.mounts import own_entries
from corral.monitor.explain.network import stories
from corral.monitor.explain.sentences import Report
from corral.monitor.explain.target import check_found, find_target, without_waits
from corral.monitor.guests import explain_guests
from corral.monitor.snapshot import names_in


async def _report(socket: str, text: str | None, *, is_local: bool = False) -> tuple[Subject, Report, WaitFacts]:
    async with connected(socket) as client:
        facts = await ask_cluster(client)
        target = find_target(text, facts)._replace(local=is_local)
        report = Report(facts, target, await Gathering(client, facts).explain(target))
        for step in explain_guests(overview(await statuses(client, NAME)), text):
            report.steps.append(step)
            report.lines.append(step["text"])
    if not report.steps:
        check_found(target)
    return target, report, facts


def own_waits(socket: str) -> list[str]:
    """Returns lines that explain why a thread of this process waits, or none if corrald does not answer."""
    try:
        return asyncio.run(_report(socket, str(os.getpid())))[1].lines
    except ClusterError:
        return []


@click.command()
@click.argument("subject", required=False, metavar="[TARGET]", shell_complete=complete_node)
@json_option
@pass_target()
def explain(target: Target, subject: str | None, as_json: bool) -> None:
    """Show why a program waits, down to the cause on any node. TARGET is a pid, a path on a mount, the name of a lock,
    a protected guest, or a node. Without it, the waits on all nodes are explained. A process is shown with its own
    waits and with those that it blocks.

    One sentence for each step: the request, the lock that blocks it, and the program that holds it. The last one names
    the cause. Waits of less than 0.1 s are left out. Exit status 1 if no wait is known.

    If a node has had a bad network port in the last hour, its story comes first: loss, fences and returns."""
    local = "" if target.local is None else str(target.local.absolute())
    try:
        found, report, facts = asyncio.run(_report(target.member(), subject, is_local=bool(local)))
    except ClusterError as error:
        if not (steps := own_entries("" if local else target.socket, local, subject)):
            raise
        if as_json:
            print_json({"target": subject, "steps": steps, "hidden": 0, "not_known": [str(error)], "stories": []})
        else:
            print_lines(*(step["text"] for step in steps))
        tell(str(error))
        return
    told = list(stories(facts, found, time.time()))
    if as_json:
        present = {"steps": report.steps, "hidden": report.hidden, "not_known": report.not_known}
        print_json({"target": subject, **present, "stories": [story.entry() for story in told]})
    else:
        label = names_in(facts.memberships[facts.asked]).label
        print_lines(*(line for story in told for line in story.lines(label)))
        print_lines(*report.lines or [without_waits(found, complete=not report.not_known)])
        if report.hidden:
            tell(f"{report.hidden} more requests wait")
        if subject and not report.lines:
            tell("the standbys of an election are not shown; `corral dlm query` lists them")
    for note in report.not_known:
        tell(note)
    if not report.steps:
        raise SystemExit(1)
