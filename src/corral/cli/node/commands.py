"""The command `corral node` changes the nodes of any cluster, and causes the faults of a local one."""

from pathlib import Path
from typing import Any

import click

from corral.base.errors import ClusterError, ConfigurationError
from corral.base.ids import NodeId
from corral.cli import nodenames
from corral.cli.commands import Commands
from corral.cli.node.join import token
from corral.cli.node.options import Reached, force_option, machine_options, new_node_options, reach_options, ssh_option
from corral.cli.options import DIRECTORY, dir_option
from corral.cli.output import print_lines, tell
from corral.cli.setup.local import existing, refuse_lost
from corral.deploy.member import Task, note_of
from corral.deploy.nodelist import Wanted
from corral.localcluster.cluster import LocalCluster
from corral.localcluster.layout import Layout


@click.group(cls=Commands)
def node() -> None:
    """Add, remove, replace, restart and maintain nodes while the cluster runs.

    kill, stop, start and pause cause and repair the faults of a node of `corral up`."""


node.add_command(token)


def _chosen(directory: Path, node: str) -> tuple[LocalCluster, NodeId]:
    """Returns the local cluster and the id of a node, which is given by its number or its name."""
    cluster = existing(directory)
    try:
        return cluster, nodenames.find(node, ((entry.id, entry.name) for entry in cluster.config.nodes))
    except ClusterError as error:
        raise ConfigurationError(str(error)) from None  # exit status 3, as for every other setting


def _complete(context: click.Context, _parameter: click.Parameter, beginning: str) -> list[str]:
    """Returns the nodes to which the shell can complete a word."""
    try:
        config = Layout(context.params.get("directory") or DIRECTORY).load()
    except ClusterError:
        return []
    return nodenames.matching(((entry.id, entry.name) for entry in config.nodes), beginning)


node_argument = click.argument("node", shell_complete=_complete)


def _report_if_none(found: bool, number: int, only: str | None) -> None:
    if not found:
        tell(f"node {number} has no running {only or 'process'}; nothing was done")


only_option = click.option("--only", type=click.Choice(["corrald", "mount"]), help="Only this process of the node.")


@node.command()
@node_argument
@dir_option
@only_option
def kill(node: str, directory: Path, only: str | None) -> None:
    """Crash the node, as a power failure does. Sends SIGKILL to all its processes.

    With --only, the mount point stays, and works again when the node is back."""
    cluster, number = _chosen(directory, node)
    _report_if_none(cluster.kill(number, only), number, only)


@node.command()
@node_argument
@dir_option
def stop(node: str, directory: Path) -> None:
    """Unmount and leave the cluster cleanly."""
    cluster, number = _chosen(directory, node)
    cluster.stop(number)
    refuse_lost(cluster)


@node.command()
@node_argument
@dir_option
@click.option("--mount/--no-mount", default=None, help="Also mount the filesystem; default: if it was mounted before.")
def start(node: str, directory: Path, mount: bool | None) -> None:
    """Start the node again. First removes the remains of an earlier crash. Returns when the node is a member, and
    mounted."""
    cluster, number = _chosen(directory, node)
    cluster.start(number)
    cluster.wait_ready([number])
    if cluster.mounts.were_there(number) and not cluster.config.node(number).standby if mount is None else mount:
        cluster.mounts.mount(number)


@node.command()
@node_argument
@dir_option
@only_option
def pause(node: str, directory: Path, only: str | None) -> None:
    """Send SIGSTOP to the node's processes. Its corrald (or its mount) hangs until `corral node resume`."""
    cluster, number = _chosen(directory, node)
    _report_if_none(cluster.pause(number, only), number, only or "corrald")


# --- every cluster ---------------------------------------------------------------------------------------------------


@node.command()
@machine_options
@new_node_options
@reach_options
def add(reached: Reached, wanted: Wanted, **machine: Any) -> None:
    """Add a node. It gets its certificate, its journals, its key on the disk and the mounts of the other nodes.

    A machine needs only sshd, and is checked before anything changes. A cluster of `corral up` needs no option. The
    same command continues after an interruption."""
    with reached.nodes() as cluster:
        print_lines(cluster.add(reached.newcomer(wanted, **machine)))


@node.command()
@node_argument
@force_option
@ssh_option
@reach_options
def remove(reached: Reached, node: str, force: bool, ssh: str | None) -> None:
    """Remove a node for good. A running node gives up its vote, unmounts and stops. A dead one must be fenced."""
    with reached.nodes(node, ssh) as cluster:
        print_lines(cluster.remove(node, force=force))


@node.command()
@node_argument
@machine_options
@new_node_options
@force_option
@reach_options
def replace(reached: Reached, node: str, wanted: Wanted, force: bool, **machine: Any) -> None:
    """Remove a node, and add another machine with its votes and its fence methods. The new node gets a new number."""
    with reached.nodes() as cluster:
        print_lines(cluster.replace(node, reached.newcomer(wanted, **machine), force=force))


@node.command()
@node_argument
@force_option
@ssh_option
@reach_options
def standby(reached: Reached, node: str, force: bool, ssh: str | None) -> None:
    """Begin the maintenance of a node. It unmounts, keeps its vote, and mounts nothing until `corral node resume`."""
    with reached.nodes(node, ssh) as cluster:
        print_lines(cluster.standby(node, force=force))


@node.command()
@click.argument("node", required=False, shell_complete=_complete)
@click.option("--force", is_flag=True, help="Also restart if a mount cannot be kept. Its programs get errors.")
@ssh_option
@reach_options
def restart(reached: Reached, node: str | None, force: bool, ssh: str | None) -> None:
    """Restart corrald with the installed version. The mounts stay, and their programs only pause.

    It returns when the node is healthy and serves its mounts again. Without NODE it restarts the node of this
    machine."""
    if node is None:
        print_lines(*reached.here(Task("restart", force)))
        return
    with reached.nodes(node, ssh) as cluster:
        print_lines(cluster.restart(node, force=force))


@node.command()
@node_argument
@only_option
@ssh_option
@reach_options
def resume(reached: Reached, node: str, only: str | None, ssh: str | None) -> None:
    """End the maintenance of a node, which mounts again. A paused node of `corral up` gets SIGCONT instead."""
    if reached.local is None and only is not None:
        raise click.UsageError("--only is for a paused process of `corral up`")
    if reached.local is not None:
        local, number = _chosen(reached.local, node)
        waits = local.config.node(number).standby or note_of(str(local.files(number).socket)).exists()
        if only is not None or not waits or local.is_paused(number):
            _report_if_none(local.resume(number, only), number, only or "corrald")
            return
    with reached.nodes(node, ssh) as cluster:
        print_lines(cluster.resume(node))
