"""The command `corral node` changes the nodes of any cluster, and causes the faults of a local one."""

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from corral.base.errors import ClusterError, ConfigurationError
from corral.base.ids import NodeId
from corral.cli import nodenames
from corral.cli.commands import Commands
from corral.cli.completion import complete_node
from corral.cli.lists import list_nodes
from corral.cli.node.join import token
from corral.cli.node.options import Reached, force_option, machine_options, new_node_options, reach_options, ssh_option
from corral.cli.output import json_option, print_result, tell
from corral.cli.setup.local import existing, refuse_lost
from corral.cli.target import (
    Prefers,
    Target,
    pass_target,
)
from corral.deploy.nodelist import Wanted
from corral.deploy.steps.member import note_of
from corral.deploy.steps.requests import Restart
from corral.localcluster.cluster import LocalCluster
from corral.monitor.guests import guests_in
from corral.monitor.snapshot import snapshot_at


@click.group(cls=Commands)
def node() -> None:
    """List, add, remove, replace, restart and maintain nodes while the cluster runs.

    kill, stop, start and pause cause and repair the faults of a node of `corral up`."""


node.add_command(list_nodes)
node.add_command(token)


def _chosen(directory: Path, node: str) -> tuple[LocalCluster, NodeId]:
    """Returns the local cluster and the id of a node, which is given by its number or its name."""
    cluster = existing(directory)
    try:
        return cluster, nodenames.find(node, ((entry.id, entry.name) for entry in cluster.config.nodes))
    except ClusterError as error:
        raise ConfigurationError(str(error)) from None  # exit status 3, as for every other setting


node_argument = click.argument("node", shell_complete=complete_node)


def _report_if_none(found: bool, number: int, only: str | None) -> None:
    if not found:
        tell(f"node {number} has no running {only or 'process'}; nothing was done")


def _print(as_json: bool, *lines: str) -> None:
    print_result(as_json, {"result": "\n".join(lines)}, *lines)


only_option = click.option("--only", type=click.Choice(["corrald", "mount"]), help="Only this process of the node.")


@node.command()
@node_argument
@pass_target(Prefers.DIRECTORY)
@only_option
def kill(node: str, target: Target, only: str | None) -> None:
    """Crash the node, as a power failure does. Sends SIGKILL to all its processes.

    With --only, the mount point stays, and works again when the node is back."""
    cluster, number = _chosen(target.local_directory(), node)
    _report_if_none(cluster.kill(number, only), number, only)


@node.command()
@node_argument
@pass_target(Prefers.DIRECTORY)
def stop(node: str, target: Target) -> None:
    """Unmount and leave the cluster cleanly."""
    cluster, number = _chosen(target.local_directory(), node)
    cluster.stop(number)
    refuse_lost(cluster)


@node.command()
@node_argument
@pass_target(Prefers.DIRECTORY)
@click.option("--mount/--no-mount", default=None, help="Also mount the filesystem; default: if it was mounted before.")
def start(node: str, target: Target, mount: bool | None) -> None:
    """Start the node again. First removes the remains of an earlier crash. Returns when the node is a member, and
    mounted."""
    cluster, number = _chosen(target.local_directory(), node)
    cluster.start(number)
    cluster.wait_ready([number])
    if cluster.mounts.were_there(number) and not cluster.config.node(number).standby if mount is None else mount:
        cluster.mounts.mount(number)
    if mount is not False:
        cluster.config = cluster.layout.load()
        cluster.mount_datastores(number)


@node.command()
@node_argument
@pass_target(Prefers.DIRECTORY)
@only_option
def pause(node: str, target: Target, only: str | None) -> None:
    """Send SIGSTOP to the node's processes. Its corrald (or its mount) hangs until `corral node resume`."""
    cluster, number = _chosen(target.local_directory(), node)
    _report_if_none(cluster.pause(number, only), number, only or "corrald")


# --- every cluster ---------------------------------------------------------------------------------------------------


@node.command()
@machine_options
@new_node_options
@json_option
@reach_options
def add(reached: Reached, as_json: bool, wanted: Wanted, **machine: Any) -> None:
    """Add a node. It gets its certificate, its journals, its key on the disk and the mounts of the other nodes.

    A machine needs only sshd, and is checked before anything changes. A cluster of `corral up` needs no option. The
    same command continues after an interruption."""
    with reached.nodes() as cluster:
        _print(as_json, cluster.add(reached.newcomer(wanted, **machine)))


@node.command()
@node_argument
@force_option
@ssh_option
@json_option
@reach_options
def remove(reached: Reached, as_json: bool, node: str, force: bool, ssh: str | None) -> None:
    """Remove a node for good. A running node gives up its vote, unmounts and stops. A dead one must be fenced."""
    with reached.nodes(node, ssh) as cluster:
        _print(as_json, cluster.remove(node, force=force))


@node.command()
@node_argument
@machine_options
@new_node_options
@force_option
@json_option
@reach_options
def replace(reached: Reached, as_json: bool, node: str, wanted: Wanted, force: bool, **machine: Any) -> None:
    """Remove a node, and add another machine with its votes and its fence methods. The new node gets a new number."""
    with reached.nodes() as cluster:
        _print(as_json, cluster.replace(node, reached.newcomer(wanted, **machine), force=force))


@node.command()
@node_argument
@force_option
@ssh_option
@json_option
@reach_options
def standby(reached: Reached, as_json: bool, node: str, force: bool, ssh: str | None) -> None:
    """Begin the maintenance of a node. It unmounts, keeps its vote, and mounts nothing until `corral node resume`.

    Its protected guests migrate live to the other hosts first."""
    with reached.nodes(node, ssh) as cluster:
        _print(as_json, cluster.standby(node, force=force))


@node.command()
@click.argument("node", required=False, shell_complete=complete_node)
@click.option("--force", is_flag=True, help="Also restart if a mount cannot be kept. Its programs get errors.")
@ssh_option
@json_option
@reach_options
def restart(reached: Reached, as_json: bool, node: str | None, force: bool, ssh: str | None) -> None:
    """Restart corrald with the installed version. The mounts stay, and their programs only pause.

    It returns when the node is healthy and serves its mounts again. Without NODE it restarts the node of this
    machine."""
    if node is None:
        _print(as_json, *reached.here(Restart(force, reached.seconds)))
        return
    with reached.nodes(node, ssh) as cluster:
        _print(as_json, cluster.restart(node, force=force))


@node.command()
@node_argument
@only_option
@click.option("--no-return", is_flag=True, help="Leave the protected guests on the hosts where they are.")
@ssh_option
@json_option
@reach_options
def resume(reached: Reached, as_json: bool, node: str, *, only: str | None, no_return: bool, ssh: str | None) -> None:
    """End the maintenance of a node, which mounts again. A paused node of `corral up` gets SIGCONT instead.

    The protected guests that have left it for a standby or a reboot migrate back."""
    if reached.local is None and only is not None:
        raise click.UsageError("--only is for a paused process of `corral up`")
    if reached.local is not None:
        local, number = _chosen(reached.local, node)
        if only is not None or local.is_paused(number) or not _is_in_maintenance(local, number):
            _report_if_none(local.resume(number, only), number, only or "corrald")
            _print(as_json)
            return
    with reached.nodes(node, ssh) as cluster:
        _print(as_json, cluster.resume(node, with_guests=not no_return))


def _is_in_maintenance(local: LocalCluster, number: NodeId) -> bool:
    """Returns whether a node of a local cluster is on standby, or still lacks its mounts or guests after a standby."""
    socket = str(local.files(number).socket)
    if local.config.node(number).standby or note_of(socket).exists():
        return True
    with suppress(ClusterError):
        return any(guest.returns_to == number for guest in guests_in(asyncio.run(snapshot_at(socket))).guests)
    return False
