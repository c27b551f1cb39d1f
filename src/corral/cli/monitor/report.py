"""The command `corral report` writes an archive for a bug report. monitor/report.py collects it."""

import asyncio
import os
import time
from pathlib import Path

import click
from click.core import ParameterSource

from corral.base.errors import ClusterError
from corral.base.ids import NodeId
from corral.cli.options import dir_option
from corral.cli.output import print_lines, tell
from corral.localcluster.layout import Layout
from corral.monitor.report import CONTENTS, HERE, BugReport, NodePlace, new_archive
from corral.real.installation import local_node_of


def places_in(layout: Layout) -> dict[NodeId, NodePlace]:
    """Finds the nodes of a local cluster by their directories, because its configuration may be the fault."""
    found = (local_node_of(str(path / "corrald.sock")) for path in layout.root.glob("node*"))
    nodes = sorted(each.node for each in found if each is not None)
    if not nodes:
        layout.load()  # its error names the cause
        raise ClusterError(f"{layout.root} has no directory of a node; name the directory of `corral up`")
    return {node: NodePlace(str(layout.node(node).socket), layout.config, layout.node(node).state) for node in nodes}


@click.command()
@dir_option
@click.option(
    "-o",
    "--output",
    type=click.Path(path_type=Path, readable=False),
    help="The archive; it must not exist.  [default: corral-report-DATE-TIME.tar.gz]",
)
@click.option(
    "--config",
    type=click.Path(path_type=Path, readable=False),
    default="/etc/corral/cluster.toml",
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
@click.pass_context
def report(context: click.Context, directory: Path, output: Path | None, config: Path, state: Path) -> None:
    """Collect the state, configuration and logs of all nodes into one archive for a bug report, without secrets.

    It asks a cluster of `corral up` (--dir, or ./corral-local), and otherwise the node on this machine. Only root and
    the user of corrald get the answers. Parts that are missing are listed; the exit status is 0 even then."""
    layout = Layout(directory.absolute())
    named_socket = context.find_root().get_parameter_source("socket") is ParameterSource.COMMANDLINE
    named_directory = context.get_parameter_source("directory") is not ParameterSource.DEFAULT
    if named_directory or (not named_socket and os.path.exists(layout.config)):
        places = places_in(layout)
    elif local := local_node_of(context.obj):
        nodes = places_in(Layout(local.cluster))
        places = dict(sorted(nodes.items(), key=lambda entry: entry[0] != local.node))
    else:
        places = {HERE: NodePlace(context.obj, config, state)}
    path = output or Path(time.strftime("corral-report-%Y%m%d-%H%M%S.tar.gz"))
    found = BugReport(places)
    with new_archive(path) as file:
        asyncio.run(found.collect())
        found.write(file)
    for line in (*found.gaps, CONTENTS):
        tell(line)
    print_lines(str(path))
