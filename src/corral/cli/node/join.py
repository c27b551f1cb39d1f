"""The commands `corral node token` and `corral join` add a node without ssh."""

import re
import sys
from pathlib import Path
from typing import Final

import click

from corral.asking import answer_to
from corral.base.endpoints import port_of
from corral.base.errors import ConfigurationError
from corral.base.words import count
from corral.cli.cert import Place, place_options
from corral.cli.node.options import new_node_options
from corral.cli.output import ask_secret, json_option, print_json, print_lines, tell
from corral.cli.setup.local import existing
from corral.deploy import tokens
from corral.deploy.nodelist import Wanted
from corral.ipc.answers import MEMBERSHIP
from corral.ipc.joining import LIFE_MAX_S, WITHDRAW
from corral.localcluster.layout import free_port
from corral.monitor.snapshot import names_in
from corral.real.clock import local_time, timestamp

UNITS: Final = {"": 1, "s": 1, "m": 60, "h": 3600, "d": 86400}


def _seconds(_context: click.Context, _parameter: click.Parameter, text: str) -> int:
    found = re.fullmatch(r"([0-9]{1,7}) ?([smhd]?)", text.strip().lower())
    if found is None or not 1 <= (seconds := int(found[1]) * UNITS[found[2]]) <= LIFE_MAX_S:
        raise click.BadParameter("expected a time of at most 7 days, such as 90s, 15m, 1h or 2d")
    return seconds


@click.command()
@click.argument("name")
@click.option(
    "--address",
    default="",
    metavar="HOST[:PORT]",
    help="The address at which other nodes reach it; default: the one from which it calls.",
)
@click.option("--valid", "seconds", default="1h", show_default=True, callback=_seconds, help="The life of the token.")
@click.option("--withdraw", is_flag=True, help="Make the token for NAME useless, instead of making one.")
@new_node_options
@place_options
@json_option
def token(name: str, address: str, seconds: int, withdraw: bool, wanted: Wanted, place: Place, as_json: bool) -> None:
    """Print a token with which a machine joins as the node NAME, by `corral join`.

    The token works once, and is as secret as a key. The cluster does not change until it is used. A new token for the
    same NAME on the same node replaces the earlier one."""
    from corral.cli.setup.init import is_name  # they load large libraries
    from corral.deploy.admission import invite

    if not is_name(name) or name.isdecimal() or name.startswith("-"):
        raise ConfigurationError(f"{name}: a name has letters, digits, -, _ and ., and is no number")
    with place.socket() as socket:
        status = answer_to(MEMBERSHIP, socket)
        maker = names_in(status).label(status.node)
        if withdraw:
            gone = answer_to(WITHDRAW, socket, name=name)
            print_lines(f"node {maker} has withdrawn {count(gone, 'unused token')} for {name}")
            return
        ports = [port_of(entry.address) for entry in status.nodes]
        usual = f"127.0.0.1:{free_port(set(ports))}" if place.is_local else f":{ports[0]}" * bool(address)
        made, expires = invite(socket, wanted._replace(name=name, address=address).completed(usual, None), seconds)
    if as_json:
        print_json({"token": made.text(), "name": name, "expires": timestamp(expires), "node": status.node})
        return
    tell(f"Run `corral join` on {name} before {local_time(expires)[:-4]}, while node {maker} runs, and paste this:")
    print_lines(made.text())


@click.command()
@click.argument("words", nargs=-1, metavar="[TOKEN]")
@click.option("--no-mount", is_flag=True, help="Mount nothing here.")
@click.option(
    "--dir",
    "directory",
    type=click.Path(file_okay=False, path_type=Path),
    help="Start the node in this cluster of `corral up`, instead of installing it on this machine.",
)
def join(words: tuple[str, ...], no_mount: bool, directory: Path | None) -> None:
    """Make this machine a node, with a token of `corral node token`. The same command continues after an error.

    Without TOKEN, or with -, the token is read from standard input. So it stays out of the history of the shell, and
    other users do not see it in the list of processes."""
    from corral.deploy import join as joining  # they load a large library
    from corral.localcluster.join import LocalDestination

    given = tokens.parse(" ".join(words) if words not in ((), ("-",)) else _read_token())
    if directory is None:
        print_lines(joining.join(given, joining.ThisMachine(tell, mount=not no_mount), tell))
    else:
        print_lines(joining.join(given, LocalDestination(existing(directory), mount=not no_mount), tell))


def _read_token() -> str:
    if sys.stdin.isatty():
        return ask_secret("Token")
    return tokens.decoded(sys.stdin.buffer.read(4 * tokens.TEXT_MAX))
