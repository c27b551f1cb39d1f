"""The command `corral explain` shows why a program waits. The reasoning is in monitor/explain."""

import asyncio
import os
from pathlib import Path

import click
from click.core import ParameterSource

from corral.asking import ask, connected, silence
from corral.base.errors import ClusterError
from corral.cli.options import dir_option
from corral.cli.output import json_option, print_json, print_lines, tell
from corral.ipc.answers import MEMBERSHIP
from corral.localcluster.layout import Layout
from corral.monitor.explain.choice import Target
from corral.monitor.explain.gathering import LIMIT_S, Gathering, ask_cluster
from corral.monitor.explain.mounts import own_entries
from corral.monitor.explain.sentences import Report
from corral.monitor.explain.target import check_found, find_target, without_waits


def local_cluster(context: click.Context, directory: Path) -> Layout | None:
    """Returns the cluster of `corral up` that is to be asked instead of the node on this machine, if any."""
    layout = Layout(directory.absolute())
    named_socket = context.find_root().get_parameter_source("socket") is not ParameterSource.DEFAULT
    named_directory = context.get_parameter_source("directory") is not ParameterSource.DEFAULT
    return layout if named_directory or (not named_socket and os.path.exists(layout.config)) else None


async def best_socket(layout: Layout) -> str:
    """Returns that of the first node with a quorum, or of any node. Raises ClusterError if no node answers."""
    answering: list[str] = []
    errors: list[ClusterError] = []
    for socket in (str(layout.node(node).socket) for node in layout.load().node_ids):
        try:
            async with asyncio.timeout(LIMIT_S):
                if MEMBERSHIP.read(await ask(socket, MEMBERSHIP.what)).quorate:
                    return socket
            answering.append(socket)
        except ClusterError as error:
            errors.append(error)
        except TimeoutError:
            errors.append(silence(LIMIT_S))
    if not answering:
        raise errors[0]
    return answering[0]


async def _report(socket: str, local: Layout | None, text: str | None) -> tuple[Target, Report]:
    async with connected(socket if local is None else await best_socket(local)) as client:
        facts = await ask_cluster(client)
        target = find_target(text, facts)._replace(local=local is not None)
        report = Report(facts, target, await Gathering(client, facts).explain(target))
    if not report.steps:
        check_found(target)
    return target, report


def own_waits(socket: str) -> list[str]:
    """Returns lines that explain why a thread of this process waits, or none if corrald does not answer."""
    try:
        return asyncio.run(_report(socket, None, str(os.getpid())))[1].lines
    except ClusterError:
        return []


@click.command()
@click.argument("target", required=False)
@dir_option
@json_option
@click.pass_context
def explain(context: click.Context, target: str | None, directory: Path, as_json: bool) -> None:
    """Show why a program waits, down to the cause on any node. TARGET is a pid, a path on a mount, the name of a lock,
    or the name or number of a node. Without it, the waits on all nodes are explained. A process is shown with its own
    waits and with those that it blocks.

    It asks a cluster of `corral up` (--dir, or ./corral-local), and otherwise the node on this machine.

    One sentence for each step: the request, the lock that blocks it, and the program that holds it. The last one names
    the cause. Waits of less than 0.1 s are left out. Exit status 1 if no wait is known."""
    local = local_cluster(context, directory)
    try:
        found, report = asyncio.run(_report(context.obj, local, target))
    except ClusterError as error:
        if not (steps := own_entries("" if local else context.obj, str(local.root) if local else "", target)):
            raise
        if as_json:
            print_json({"target": target, "steps": steps, "hidden": 0, "not_known": [str(error)]})
        else:
            print_lines(*(step["text"] for step in steps))
        tell(str(error))
        return
    if as_json:
        print_json({"target": target, "steps": report.steps, "hidden": report.hidden, "not_known": report.not_known})
    else:
        print_lines(*report.lines or [without_waits(found, complete=not report.not_known)])
        if report.hidden:
            tell(f"{report.hidden} more requests wait")
    for note in report.not_known:
        tell(note)
    if not report.steps:
        context.exit(1)
