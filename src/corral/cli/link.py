"""The commands of `corral link` change the networks between the nodes while the cluster runs."""

from typing import Final

import click

from corral.base.errors import ClusterError
from corral.cli.commands import Commands
from corral.cli.lists import list_links
from corral.cli.options import dry_run_option
from corral.cli.output import json_option, print_json, print_lines, print_table
from corral.cli.target import changes_settings
from corral.config import linkedits
from corral.config.schema import PRIORITY_MAX, ClusterConfig
from corral.deploy import changing

PRIORITY: Final = click.IntRange(0, PRIORITY_MAX)
PRIORITY_HELP: Final = "Traffic uses the working link with the highest priority, and among equals the lowest number."


@click.group(cls=Commands)
def link() -> None:
    """The networks between the nodes: list, add, change and remove links."""


link.add_command(list_links)


@link.command()
@click.argument("hosts", nargs=-1, required=True, metavar="NODE=HOST...")
@click.option("--priority", type=PRIORITY, default=0, show_default=True, help=PRIORITY_HELP)
@dry_run_option
@json_option
@changes_settings
def add(hosts: tuple[str, ...], priority: int, dry_run: bool, as_json: bool, socket: str) -> None:
    """Add a link, with the host name or IP address of each node on it.

    The machines must have these addresses already. A node that is not named is not on the link."""

    def edit(config: ClusterConfig) -> ClusterConfig:
        return linkedits.with_link(config, linkedits.hosts_in(config, hosts), priority)

    _change(socket, edit, f"link add {' '.join(hosts)}", dry_run=dry_run, as_json=as_json)


@link.command(name="set")
@click.argument("number", type=int)
@click.argument("hosts", nargs=-1, metavar="[NODE=HOST]...")
@click.option("--priority", type=PRIORITY, help=PRIORITY_HELP)
@dry_run_option
@json_option
@changes_settings
def set_link(
    number: int, hosts: tuple[str, ...], priority: int | None, dry_run: bool, as_json: bool, socket: str
) -> None:
    """Change the priority of a link, or the hosts of nodes on it. `NODE=` takes a node off the link."""
    if not hosts and priority is None:
        raise click.UsageError("name what to change: NODE=HOST, or --priority")

    def edit(config: ClusterConfig) -> ClusterConfig:
        return linkedits.with_changed_link(config, number, linkedits.hosts_in(config, hosts), priority)

    words = [str(number), *hosts, *([] if priority is None else [f"--priority {priority}"])]
    _change(socket, edit, f"link set {' '.join(words)}", dry_run=dry_run, as_json=as_json)


@link.command()
@click.argument("number", type=int)
@dry_run_option
@json_option
@changes_settings
def remove(number: int, dry_run: bool, as_json: bool, socket: str) -> None:
    """Remove a link. The later links move up by one number.

    The members refuse this if two of them would be left without a link that works."""
    meant = [node.hosts for node in changing.current(socket).nodes]

    def edit(config: ClusterConfig) -> ClusterConfig:
        if [node.hosts for node in config.nodes] != meant:
            raise ClusterError(
                "nothing was changed, because another operator has just changed the links or the nodes; see "
                "`corral link list`, and repeat the command"
            )
        return linkedits.without_link(config, number)

    _change(socket, edit, f"link remove {number}", dry_run=dry_run, as_json=as_json)


def _change(socket: str, edit: changing.Edit, summary: str, *, dry_run: bool, as_json: bool) -> None:
    config = changing.change(socket, edit, summary, dry_run=dry_run)
    rows = []
    for number in range(linkedits.link_count(config)):
        hosts = ["".join(node.hosts[number : number + 1]) or "-" for node in config.nodes]
        rows.append((number, config.priority_of(number), *hosts))
    if as_json:
        links = [
            {"link": row[0], "priority": row[1], "hosts": dict(zip(config.node_ids, row[2:], strict=True))}
            for row in rows
        ]
        print_json({"version": config.version, "dry_run": dry_run, "links": links})
        return
    print_table("", ("link", "priority", *(node.name or f"node {node.id}" for node in config.nodes)), rows)
    if dry_run:
        print_lines("every member accepts this change; nothing was changed")
    else:
        print_lines(f"version {config.version} is in effect; `corral link list` shows how the links work")
