"""The command `corral explain` shows why a program waits. The reasoning is in monitor/explain."""

import asyncio

import click

from corral.asking import connected
from corral.cli.output import json_option, print_json, print_lines, tell
from corral.monitor.explain.gathering import Gathering, ask_cluster
from corral.monitor.explain.sentences import Report
from corral.monitor.explain.target import check_found, find_target


async def _report(socket: str, text: str | None) -> Report:
    async with connected(socket) as client:
        facts = await ask_cluster(client)
        target = find_target(text, facts)
        report = Report(facts, target, await Gathering(client, facts).explain(target))
    if not report.steps:
        check_found(target)
    return report


@click.command()
@click.argument("target", required=False)
@json_option
@click.pass_context
def explain(context: click.Context, target: str | None, as_json: bool) -> None:
    """Show why a program waits, down to the cause on any node. TARGET is a pid, a path on a mount, the name of a lock,
    or the name of a node. Without it, the waits on all nodes are explained.

    One sentence for each step: the request, the lock that blocks it, and the program that holds it. The last one names
    the cause. Waits of less than 0.1 s are left out. Exit status 1 if no wait is known."""
    report = asyncio.run(_report(context.obj, target))
    if as_json:
        print_json({"target": target, "steps": report.steps, "hidden": report.hidden, "not_known": report.not_known})
    else:
        subject = "" if target is None else f"{target}: "
        print_lines(*report.lines or [subject + ("no wait is known" if report.not_known else "nothing waits here")])
        if report.hidden:
            tell(f"{report.hidden} more requests wait")
    for note in report.not_known:
        tell(note)
    if not report.steps:
        context.exit(1)
