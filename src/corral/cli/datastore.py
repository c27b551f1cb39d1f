"""The command `corral datastore` adds, lists, grows, stops, starts and removes the filesystems that all hosts mount."""

import os
import shlex
import sys
from functools import partial

import click

from corral.base.errors import ConfigurationError
from corral.base.text import quoted
from corral.cli.commands import Commands
from corral.cli.guest import bandwidth_option, destination_option, move_order
from corral.cli.monitor.datastores import list_datastores
from corral.cli.node.options import Reached, reach_options
from corral.cli.operations import run_operation, working_mounts
from corral.cli.options import no_guests_option, yes_option
from corral.cli.output import confirm_unless, json_option, print_result, tell
from corral.cli.target import acts_through_member_here
from corral.config.datastores import NAME, NAMES, DatastoreConfig, is_plain_path
from corral.deploy import changing
from corral.deploy.commands import sparing
from corral.deploy.commands.datastores import Datastores
from corral.deploy.waiting import steady_snapshot


@click.group(cls=Commands)
def datastore() -> None:
    """Add, list, grow, drain, stop, start and remove the LUNs that all hosts mount."""


datastore.add_command(list_datastores)


def _print(as_json: bool, result: str) -> None:
    print_result(as_json, {"result": result}, result)


@datastore.command()
@click.argument("device")
@click.option("--name", required=True, help="The name of the datastore, and of its storage in Proxmox VE.")
@click.option("--mount", default="", metavar="PATH", help="The mount point on every host; default: /srv/NAME.")
@click.option("-o", "--options", default="", help="Further mount options, such as discard.")
@no_guests_option
@click.option("--yes", is_flag=True, help="Overwrite DEVICE, unless it has this datastore or its remains.")
@json_option
@reach_options
def add(
    reached: Reached, device: str, name: str, mount: str, options: str, *, no_guests: bool, yes: bool, as_json: bool
) -> None:
    """Make a filesystem on the LUN DEVICE, and mount it on all hosts, now and at each boot.

    A LUN that has this datastore already keeps its files. The same command continues after an error. For a cluster of
    `corral up`, DEVICE is an image file, which each node mounts on mnt-NAME in its directory."""
    if not NAME.fullmatch(name):
        raise ConfigurationError(f"--name: a name has {NAMES}; {quoted(name)} does not")
    mount = mount.rstrip("/") or mount
    if reached.local is not None and mount:
        raise click.UsageError("--mount is not for a cluster of `corral up`, whose nodes share this machine")
    for argument, path in (("DEVICE", "" if reached.local else device or "none"), ("--mount", mount)):
        if path and not is_plain_path(path):
            raise ConfigurationError(f"{argument} is an absolute path without spaces or quotes, not {quoted(path)}")
    device = os.path.realpath(device) if reached.local else device
    wanted = DatastoreConfig(name, device, mount, options, not no_guests and reached.local is None)
    overwrite = "" if yes else shlex.join(["corral", *sys.argv[1:], "--yes"])
    with reached.site() as site:
        _print(as_json, Datastores(site, tell, reached.seconds).add(wanted, overwrite))


@datastore.command()
@click.argument("name")
@json_option
@reach_options
def grow(reached: Reached, name: str, as_json: bool) -> None:
    """Let all hosts read the new size of the LUN, and enlarge the datastore NAME to it. Guests go on working."""
    with reached.site() as site:
        _print(as_json, Datastores(site, tell, reached.seconds).grow(name))


@datastore.command()
@click.argument("name")
@click.argument("state", type=click.Choice(["on", "off"]))
@json_option
@reach_options
def trim(reached: Reached, name: str, state: str, as_json: bool) -> None:
    """Turn the nightly trim of the datastore NAME on or off. It returns free space to a thin LUN.

    It is turned on only if a trial shows that a discard leaves other blocks intact. `corral health` shows its state."""
    with reached.site() as site:
        _print(as_json, Datastores(site, tell, reached.seconds).switch_trim(name, on=state == "on"))


@datastore.command()
@click.argument("name")
@click.option("--force", is_flag=True, help="Stop it with the records of the protected guests; none can start then.")
@json_option
@reach_options
def stop(reached: Reached, name: str, force: bool, as_json: bool) -> None:
    """Unmount the datastore NAME on all hosts, for example for a repair.

    It stays unmounted until `corral datastore start`, also over a reboot. The command refuses while files are open."""
    with reached.site() as site:
        _print(as_json, Datastores(site, tell, reached.seconds).stop(name, force=force))


@datastore.command()
@click.argument("name")
@json_option
@reach_options
def start(reached: Reached, name: str, as_json: bool) -> None:
    """Mount the datastore NAME on all hosts that lack it, and add it to Proxmox VE if it is missing there."""
    with reached.site() as site:
        _print(as_json, Datastores(site, tell, reached.seconds).start(name))


@datastore.command()
@click.argument("name")
@destination_option
@bandwidth_option
@click.option("--records-only", is_flag=True, help="Move only the records, for example before a repair.")
@click.option("--lost", is_flag=True, help="Begin with no records, because NAME had them and is removed.")
@json_option
@acts_through_member_here
def drain(
    socket: str, name: str, *, to: str | None, bandwidth: int | None, records_only: bool, lost: bool, as_json: bool
) -> None:
    """Move the files of all protected guests, and their records, away from the datastore NAME. Guests go on working.

    It names what is left, and fails if a protected guest still uses the datastore. Repeat it after an error."""
    if not NAME.fullmatch(name):
        raise ConfigurationError(f"there is no datastore {quoted(name)}; see `corral datastore list`")
    if to is None:
        others = {*working_mounts(socket)} - {name}
        to = others.pop() if len(others) == 1 else None
    order = move_order(to, bandwidth, name)
    if lost:
        is_configured = changing.current(socket).datastore(name) is not None
        sparing.before_giving_up(steady_snapshot(socket), name, is_configured=is_configured)
    if records_only or lost:
        run_operation(socket, as_json, lambda it: it.move_records(order, is_lost=lost))
    else:
        run_operation(socket, as_json, lambda it: it.drain_datastore(order))


@datastore.command()
@click.argument("name")
@click.option("--force", is_flag=True, help="Give up the records of the protected guests, if their LUN is lost.")
@yes_option
@json_option
@reach_options
def remove(reached: Reached, name: str, force: bool, yes: bool, as_json: bool) -> None:
    """Unmount the datastore NAME on all hosts, for good. Its files stay on the LUN. It refuses while files are open."""
    with reached.site() as site:
        datastores = Datastores(site, tell, reached.seconds)
        _print(as_json, datastores.remove(name, partial(confirm_unless, yes), force=force))
