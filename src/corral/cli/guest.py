"""The command `corral guest` protects the guests of libvirt, so that they restart when their host fails."""

import asyncio
import os
from collections.abc import Awaitable
from typing import Any, Final

import click
from click.core import ParameterSource

from corral.base.errors import ConfigurationError
from corral.cli import nodenames
from corral.cli.commands import Commands
from corral.cli.completion import complete_node
from corral.cli.operations import run_operation
from corral.cli.options import Rate, Size, Time, yes_option
from corral.cli.output import confirm_unless, json_option, print_json, print_table, tell
from corral.cli.target import acts_on_own_node, acts_through_member_here, asks_member
from corral.guests import (
    EVACUATION_S,
    ISOLATION_S,
    NO_SERVICE,
    PRIORITY_MAX,
    WATCHDOG,
    GuestStatus,
    MoveOrder,
    Unprotected,
)
from corral.monitor.guestlist import guest_list
from corral.monitor.guests import guests_in
from corral.monitor.snapshot import Snapshot, snapshot_at
lazy from corral.config.schema import is_host
lazy from corral.guests.operations import Operations
lazy from corral.real.proc.resident import stay_in_memory
lazy from corral.real.systemd import start_logging
lazy from corral.real.watchdog import open_watchdog

GROUP_MAX: Final = 64
NO_RECORD: Final = "not protected"

name_argument = click.argument("name")
timeout_option = click.option(
    "--timeout", type=Time(click.IntRange(1, 86400)), default=180, show_default=True, help="Seconds to wait for it."
)
destination_option = click.option(
    "--to",
    metavar="DATASTORE",
    callback=lambda _context, _option, to: os.path.abspath(to) if to and "/" in to else to,
    help="The destination: the name of a datastore, or the path of a directory on one.",
)
bandwidth_option = click.option("--bandwidth", type=Rate(), help="Copy at most so many bytes a second, such as 100M.")


@click.group(cls=Commands)
def guest() -> None:
    """Restart the guests of libvirt when their host fails. NAME is the name of a guest in libvirt."""


def _remark(guest: GuestStatus, snapshot: Snapshot) -> str:
    remarks = (
        guest.why or (guest.risk and f"not protected: {guest.risk}"),
        guest.apart and f"apart: {guest.apart}",
        f"only on {', '.join(map(snapshot.name_of, guest.hosts))}" * bool(guest.hosts),
        f"returns to {snapshot.name_of(guest.returns_to)}" * (guest.returns_to not in (0, guest.node)),
    )
    return "; ".join(filter(None, remarks))


def _row(guest: GuestStatus | Unprotected, snapshot: Snapshot) -> tuple[object, ...]:
    host, memory = (
        snapshot.name_of(guest.node) if guest.node else "",
        f"{guest.memory >> 20} MiB" if guest.memory else "",
    )
    if isinstance(guest, Unprotected):
        return guest.name, guest.state, host, memory, "", "; ".join(filter(None, (NO_RECORD, guest.why)))
    return guest.name, guest.state, host, memory, guest.priority if guest.memory else "", _remark(guest, snapshot)


@guest.command("list")
@json_option
@asks_member
def list_guests(socket: str, as_json: bool) -> None:
    """Show the protected guests with their hosts, and why one does not run. It also names each guest that has a disk on
    a datastore and is not protected.

    Exit status 1 if the list may be incomplete, or if the state of a guest is not known."""
    snapshot = asyncio.run(snapshot_at(socket))
    seen, listed = guests_in(snapshot), guest_list(snapshot)
    if not seen.hosts:
        tell(NO_SERVICE)
    if as_json:
        hosts = [status.host for status in seen.hosts.values()]
        print_json({**listed.document(), "hosts": hosts, "silent": seen.silent, "unlisted": seen.unlisted})
    else:
        rows = [_row(each, snapshot) for group in (listed.guests, listed.unprotected) for each, _ in group]
        print_table("", ("guest", "state", "host", "memory", "priority", "remark"), rows)
        for node, status in seen.hosts.items():
            if status.host.problem and not status.host.is_away:
                tell(f"{snapshot.name_of(node)} takes no guests: {status.host.problem}")
    if listed.not_known:
        tell(*listed.not_known)
        raise SystemExit(1)


@guest.command()
@name_argument
@click.option(
    "--priority",
    type=click.IntRange(0, PRIORITY_MAX),
    default=PRIORITY_MAX // 2,
    show_default=True,
    help="Guests with a higher priority start first, and get memory first.",
)
@click.option("--apart", metavar="GROUP", help="Keep the guests of this group on different hosts; '' ends that.")
@click.option("--hosts", metavar="NODE,...", help="Let it run only on these hosts; '' allows all.")
@json_option
@acts_through_member_here
def protect(socket: str, name: str, priority: int, *, apart: str | None, hosts: str | None, as_json: bool) -> None:
    """Restart the guest NAME from now on when it or its host fails. It is refused if another host could not run it.

    Repeat the command to change the priority or a rule. A rule moves no running guest."""
    if apart and not (apart.isprintable() and len(apart) <= GROUP_MAX):
        raise click.BadParameter(f"a group has up to {GROUP_MAX} printable characters", param_hint="--apart")
    is_default = click.get_current_context().get_parameter_source("priority") is ParameterSource.DEFAULT
    wanted = None if is_default and (apart, hosts) != (None, None) else priority

    def operation(operations: Operations) -> Awaitable[list[str]]:
        nodes = [(each.id, each.name) for each in operations.members.nodes]
        allowed = {nodenames.find(each.strip(), nodes) for each in (hosts or "").split(",") if each.strip()}
        return operations.protect(name, wanted, apart, None if hosts is None else tuple(sorted(allowed)))

    run_operation(socket, as_json, operation)


@guest.command()
@name_argument
@json_option
@acts_through_member_here
def unprotect(socket: str, name: str, as_json: bool) -> None:
    """End the protection of the guest NAME. A running guest goes on, and it gets its autostart back."""
    run_operation(socket, as_json, lambda operations: operations.unprotect(name))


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
            yes, f"corral cannot check this. Is {name} certainly off, and are its recorded disks the newest?"
        )
    run_operation(socket, as_json, lambda operations: operations.start(name, timeout, force=force))


@guest.command()
@name_argument
@click.option("--force", is_flag=True, help="Switch it off at once, as `virsh destroy` does.")
@timeout_option
@json_option
@acts_through_member_here
def stop(socket: str, name: str, timeout: int, *, force: bool, as_json: bool) -> None:
    """Shut a protected guest down. It stays off, even if its host fails at this moment."""
    run_operation(socket, as_json, lambda operations: operations.stop(name, timeout, force=force))


@guest.command()
@name_argument
@click.argument("node", required=False, shell_complete=complete_node)
@json_option
@acts_through_member_here
def migrate(socket: str, name: str, node: str | None, as_json: bool) -> None:
    """Migrate a protected guest live to NODE, or to the host with the most free memory."""

    def operation(operations: Operations) -> Awaitable[list[str]]:
        nodes = ((each.id, each.name) for each in operations.members.nodes)
        return operations.migrate(name, 0 if node is None else nodenames.find(node, nodes))

    run_operation(socket, as_json, operation)


def move_order(to: str | None, bandwidth: int | None, source: str = "") -> MoveOrder:
    if not to or not to.isprintable():
        raise click.UsageError("name the destination with --to")
    if bandwidth is not None and not 1 << 20 <= bandwidth <= 1 << 40:
        raise click.BadParameter("the limit is between 1M and 1T", param_hint="--bandwidth")
    return MoveOrder(to, source, bandwidth or 0)


@guest.command()
@name_argument
@destination_option
@bandwidth_option
@click.option("--abort", is_flag=True, help="End the move that is under way. The guest keeps its files.")
@json_option
@acts_through_member_here
def move(socket: str, name: str, *, to: str | None, bandwidth: int | None, abort: bool, as_json: bool) -> None:
    """Move the disks of a protected guest to another datastore, while it runs or is off.

    It names each file that stays. The move goes on if this command ends, and the same command shows it again."""
    if abort and (to or bandwidth):
        raise click.UsageError("--abort takes no other option")
    order = None if abort else move_order(to, bandwidth)
    run_operation(socket, as_json, lambda it: it.abort_move(name) if order is None else it.move(name, order))


@guest.command()
@name_argument
@click.option("--merge", is_flag=True, help="Merge the overlays into the images again, and remove them.")
@json_option
@acts_through_member_here
def snapshot(socket: str, name: str, *, merge: bool, as_json: bool) -> None:
    """Send the writes of a running guest to overlays, so that its images can be copied. It prints their paths."""
    run_operation(socket, as_json, lambda operations: operations.snapshot(name, merge=merge))


@guest.command()
@click.argument("datastore")
@click.option("--watchdog", default="", metavar="DEVICE", help=f"The watchdog of this service; default: {WATCHDOG}.")
@click.option(
    "--memory", type=Size(plausible=128 << 20), help="The memory for guests; default: that of the host less 1 GiB."
)
@click.option("--uri", default="", help="The URI of this libvirt for other hosts; default: qemu+ssh://ADDRESS/system.")
@click.option(
    "--isolation",
    type=Time(click.IntRange(12, 600)),
    default=ISOLATION_S,
    show_default=True,
    help="Seconds without the cluster and the disks, after which this host halts its protected guests.",
)
@click.option(
    "--evacuation",
    type=Time(click.IntRange(10, 840)),
    default=EVACUATION_S,
    show_default=True,
    help="Seconds for the guests to migrate or shut down when this host shuts down.",
)
@click.option(
    "--migration-address",
    "address",
    default="",
    metavar="HOST",
    help="Receive migrations at this address; default: that of the node.",
)
@click.option(
    "--migration-bandwidth",
    "bandwidth",
    type=Rate(),
    help="Send at most so many bytes a second in a migration, such as 500M.",
)
@click.option(
    "--migration-unencrypted",
    "is_direct",
    is_flag=True,
    help="Send the memory without ssh, to the TCP ports 49152 to 49215.",
)
@acts_on_own_node
def serve(socket: str, datastore: str, memory: int | None, bandwidth: int | None, address: str, **options: Any) -> None:
    """Run the service of this host, as the unit corral-guests@DATASTORE does. All hosts name the same DATASTORE, which
    keeps the records of the guests."""
    from corral.guests.main import Settings, serve

    if address and not is_host(address):
        raise ConfigurationError("--migration-address needs a name, an IPv4 address, or an IPv6 address in []")
    if bandwidth and bandwidth < 1 << 20:
        tell("warning: --migration-bandwidth is raised to 1 MiB/s, at which a busy guest never finishes its migration")
    start_logging("corral-guests")
    if problem := stay_in_memory():  # The keeper must not wait for a root disk on the SAN.
        tell(problem)
    settings = Settings(socket, datastore, memory=memory or 0, bandwidth=bandwidth or 0, address=address, **options)
    serve(settings, open_watchdog)
