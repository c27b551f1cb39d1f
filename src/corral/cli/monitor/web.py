"""The command `corral web` serves a page about the cluster for browsers."""

import asyncio
import ipaddress
import sys
from pathlib import Path
from socket import gethostname

import click

from corral.base.errors import ClusterError
from corral.cli.output import print_lines, tell
from corral.cli.target import (
    asks_member_here,
)
from corral.real.net.address import parse, unparse


@click.command()
@click.option(
    "--listen",
    default="127.0.0.1:9760",
    show_default=True,
    metavar="HOST:PORT",
    help="The address of the dashboard. It is not encrypted, so reach it from other machines through an SSH tunnel.",
)
@click.option(
    "--token-file",
    type=click.Path(dir_okay=False, path_type=Path),
    help="The file that keeps the token; default: web-token beside the socket of corrald.",
)
@asks_member_here
def web(socket: str, listen: str, token_file: Path | None) -> None:
    """Serve a dashboard for browsers: nodes, locks, mounts and recoveries, live and of the last day.

    Prints the address of the dashboard. This has a token, without which the dashboard shows nothing."""
    try:
        from corral.monitor.web import access, serving
    except ModuleNotFoundError as error:
        if error.name not in ("starlette", "uvicorn"):
            raise
        pip = f"{sys.prefix}/bin/pip install starlette uvicorn"
        raise ClusterError(f"the library {error.name} is missing; install it with: {pip}") from None
    try:
        host, port = parse(listen)
    except ValueError as error:
        raise click.UsageError(f"--listen: {error}") from None
    with serving.listen(host, port) as listener:
        token = access.token_in(token_file or Path(socket).with_name("web-token"))
        name = listener.getsockname()
        address = ipaddress.ip_address(name[0])
        if not address.is_loopback:
            tell("other machines can reach this page; token and data are sent to them without encryption")
        if address.is_unspecified:
            name = (gethostname(), name[1])
        tell("open this address in a browser; its token is a secret:")
        print_lines(f"http://{unparse(name)}/?token={token}")
        try:
            asyncio.run(serving.serve(socket, listener, token))
        except KeyboardInterrupt:
            raise SystemExit(130) from None
