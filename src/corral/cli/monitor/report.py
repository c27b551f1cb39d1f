"""The command `corral report` writes an archive for a bug report. monitor/report.py collects it."""

import asyncio
import time
from pathlib import Path

import click

from corral.base.errors import ClusterError
from corral.base.ids import NodeId
from corral.cli.output import json_option, print_result, tell
from corral.cli.target import (
    Target,
    pass_target,
)
from corral.localcluster.layout import Layout
from corral.monitor.report import CONTENTS, HERE, BugReport, NodePlace, new_archive
from corral.real.installation import CONFIGURATION, local_node_of


def places_in(layout: Layout) -> dict[NodeId, NodePlace]:
    """Finds the nodes of a local cluster by their directories, because its configuration may be the fault."""
    nodes = layout.node_directories()
    if not nodes:
        layout.load()  # its error names the cause
        raise ClusterError(f"{layout.root} has no directory of a node; name the directory of `corral up`")
    return {node: NodePlace(str(layout.node(node).socket), layout.config, layout.node(node).state) for node in nodes}


@click.command()
@click.option(
    "-o",
    "--output",
    type=click.Path(path_type=Path, readable=False),
    help="The archive; it must not exist.  [default: corral-report-DATE-TIME.tar.gz]",
)
@click.option(
    "--config",
    type=click.Path(path_type=Path, readable=False),
    default=CONFIGURATION,
    show_default=True,
    help="The configuration of this machine, for the case that corrald does not answer.",
)
@click.option(
    "--state",
    type=click.Path(path_type=Path, readable=False),
    default="/var/lib/corral",
    show_default=True,
    help="The state directory of this machine, for the same case.",
)
@json_option
@pass_target()
def report(target: Target, as_json: bool, output: Path | None, config: Path, state: Path) -> None:
    """Collect the state, configuration and logs of all nodes into one archive for a bug report, without secrets.

    Only root and the user of corrald get the answers. Parts that are missing are listed; the exit
    status is 0 even then."""
    if target.local is not None:
        places = places_in(Layout(target.local.absolute()))
    elif local := local_node_of(target.socket):
        nodes = places_in(Layout(local.cluster))
        places = dict(sorted(nodes.items(), key=lambda entry: entry[0] != local.node))
    else:
        places = {HERE: NodePlace(target.member(), config, state)}
    path = output or Path(time.strftime("corral-report-%Y%m%d-%H%M%S.tar.gz"))
    found = BugReport(places)
    with new_archive(path) as file:
        asyncio.run(found.collect())
        found.write(file)
    for line in (*found.gaps, CONTENTS):
        tell(line)
    print_result(as_json, {"path": str(path), "missing": list(found.gaps)}, str(path))
