"""The command `corral guest` protects the guests of libvirt, so that they restart when their host fails."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

import click

from corral.cli import nodenames
from corral.cli.commands import Commands
from corral.cli.completion import complete_node
from corral.cli.options import Size, Time, yes_option
from corral.cli.output import confirm_unless, json_option, print_json, print_result, print_table, tell
from corral.cli.target import acts_on_own_node, acts_through_member_here, asks_member
from corral.guests.keeper import ISOLATION_S, WATCHDOG
from corral.guests.records import PRIORITY_MAX
from corral.guests.status import NO_SERVICE
from corral.monitor.guests import guests_in
from corral.monitor.snapshot import snapshot_at

if TYPE_CHECKING:
    from corral.guests.operations import Operations

name_argument = click.argument("name")
timeout_option = click.option(
    "--timeout", type=Time(click.IntRange(1, 86400)), default=180, show_default=True, help="Seconds to wait for it."
)


@click.group(cls=Commands)
def guest() -> None:
    """Restart the guests of libvirt when their host fails. NAME is the name of a guest in libvirt."""


def _run(socket: str, as_json: bool, operation: Callable[["Operations"], Awaitable[list[str]]]) -> None:
    from corral.guests.operations import connected

    async def run() -> list[str]:
        async with connected(socket, tell) as operations:
            return await operation(operations)

    lines = asyncio.run(run())
    print_result(as_json, {"result": "\n".join(lines)}, *lines)


@guest.command("list")
@json_option
@asks_member
def list_guests(socket: str, as_json: bool) -> None:
    """Show the protected guests with their hosts, and why one does not run."""
    snapshot = asyncio.run(snapshot_at(socket))
    seen = guests_in(snapshot)
    if not seen.hosts:
        tell(NO_SERVICE)
    if as_json:
        hosts = [status.host for status in seen.hosts.values()]
        print_json({"guests": seen.guests, "hosts": hosts, "silent": seen.silent})
        return
    rows = [
        (
            each.name, each.state, snapshot.name_of(each.node) if each.node else "", f"{each.memory >> 20} MiB",
            each.priority, each.why or (each.risk and f"not protected: {each.risk}"),
        )
        for each in seen.guests
    ]  # fmt: skip
    print_table("", ("guest", "state", "host", "memory", "priority", "remark"), rows)
    tell(*(f"{snapshot.name_of(node)}: its service corral-guests does not report" for node in seen.silent))
    for node, status in seen.hosts.items():
        if status.host.problem and not status.host.is_away:
            tell(f"{snapshot.name_of(node)} takes no guests: {status.host.problem}")


@guest.command()
@name_argument
@click.option(
    "--priority",
    type=click.IntRange(0, PRIORITY_MAX),
    default=PRIORITY_MAX // 2,
    show_default=True,
    help="Guests with a higher priority start first, and get memory first.",
)
@json_option
@acts_through_member_here
def protect(socket: str, name: str, priority: int, as_json: bool) -> None:
    """Restart the guest NAME from now on when it or its host fails. It is refused if another host could not run it.

    Repeat the command to change the priority."""
    _run(socket, as_json, lambda operations: operations.protect(name, priority))


@guest.command()
@name_argument
@json_option
@acts_through_member_here
def unprotect(socket: str, name: str, as_json: bool) -> None:
    """End the protection of the guest NAME. A running guest goes on."""
    _run(socket, as_json, lambda operations: operations.unprotect(name))


@guest.command()
@name_argument
@click.option("--force", is_flag=True, help="Confirm that its absent host is off, and that its definition is right.")
@yes_option
@timeout_option
@json_option
@acts_through_member_here
def start(socket: str, name: str, timeout: int, *, force: bool, yes: bool, as_json: bool) -> None:
    """Start a protected guest on its last host, or else on the one with the most free memory."""
    if force:
        confirm_unless(
            yes, f"corral cannot check this. Is {name} certainly off, and has none of its disks been replaced?"
        )
    _run(socket, as_json, lambda operations: operations.start(name, timeout, force=force))


@guest.command()
@name_argument
@click.option("--force", is_flag=True, help="Switch it off at once, as `virsh destroy` does.")
@timeout_option
@json_option
@acts_through_member_here
def stop(socket: str, name: str, timeout: int, *, force: bool, as_json: bool) -> None:
    """Shut a protected guest down. It stays off, even if its host fails at this moment."""
    _run(socket, as_json, lambda operations: operations.stop(name, timeout, force=force))


@guest.command()
@name_argument
@click.argument("node", required=False, shell_complete=complete_node)
@json_option
@acts_through_member_here
def migrate(socket: str, name: str, node: str | None, as_json: bool) -> None:
    """Migrate a protected guest live to NODE, or to the host with the most free memory."""

    def operation(operations: "Operations") -> Awaitable[list[str]]:
        nodes = ((each.id, each.name) for each in operations.members.nodes)
        return operations.migrate(name, 0 if node is None else nodenames.find(node, nodes))

    _run(socket, as_json, operation)


@guest.command()
@name_argument
@click.option("--merge", is_flag=True, help="Merge the overlays into the images again, and remove them.")
@json_option
@acts_through_member_here
def snapshot(socket: str, name: str, *, merge: bool, as_json: bool) -> None:
    """Send the writes of a running guest to overlays, so that its images can be copied. It prints their paths."""
    _run(socket, as_json, lambda operations: operations.snapshot(name, merge=merge))


@guest.command()
@click.argument("datastore")
@click.option("--watchdog", default="", metavar="DEVICE", help=f"The watchdog of this service; default: {WATCHDOG}.")
@click.option("--memory", type=Size(), help="The memory for guests; default: that of the host less 1 GiB.")
@click.option("--uri", default="", help="The URI of this libvirt for other hosts; default: qemu+ssh://ADDRESS/system.")
@click.option(
    "--isolation",
    type=Time(click.IntRange(12, 600)),
    default=ISOLATION_S,
    show_default=True,
    help="Seconds without the cluster and the disks, after which this host kills its protected guests.",
)
@acts_on_own_node
def serve(socket: str, datastore: str, watchdog: str, memory: int | None, uri: str, isolation: int) -> None:
    """Run the service of this host, as the unit corral-guests@DATASTORE does. All hosts name the same DATASTORE, which
    keeps the records of the guests."""
    from corral.guests.main import Settings, serve
    from corral.real.systemd import start_logging
    from corral.real.watchdog import open_watchdog

    start_logging("corral-guests")
    serve(Settings(socket, datastore, watchdog, memory or 0, uri, isolation), open_watchdog)
