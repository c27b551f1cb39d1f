"""The command `corral web` serves a page about the cluster for browsers."""

import asyncio
import ipaddress
import os
import shlex
import sys
from contextlib import suppress
from pathlib import Path
from socket import gethostname
from typing import Final

import click

from corral.base.errors import ClusterError
from corral.cli.output import print_lines, tell
from corral.cli.target import (
    asks_member_here,
)
from corral.real.net.address import parse, unparse

LISTEN: Final = "127.0.0.1:9760"
SERVICE_TOKEN: Final = Path("/var/lib/corral-web/token")


def _prints_to_journal() -> bool:
    """systemd names the stream of a service's journal in this variable (systemd.exec(5))."""
    with suppress(OSError):
        status = os.fstat(sys.stdout.fileno())
        return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"
    return False


def _address(host: str, port: int, token: str) -> str:
    return f"http://{unparse((gethostname() if host in ('0.0.0.0', '::') else host, port))}/?token={token}"


@click.command()
@click.option(
    "--listen",
    default=LISTEN,
    show_default=True,
    metavar="HOST:PORT",
    help="The address of the dashboard. It is not encrypted, so reach it from other machines through an SSH tunnel.",
)
@click.option(
    "--token-file",
    type=click.Path(dir_okay=False, path_type=Path),
    help="The file that keeps the token; default: web-token beside the socket of corrald.",
)
@click.option(
    "--address",
    "only_prints",
    is_flag=True,
    help="Only print the address of the service corral-web with its token, or that for --listen and --token-file.",
)
@asks_member_here
def web(socket: str, listen: str, token_file: Path | None, only_prints: bool) -> None:
    """Serve a dashboard for browsers: nodes, locks, mounts and recoveries, live and of the last day.

    Prints the address of the dashboard. This has a token, without which the dashboard shows nothing. As a service, it
    keeps the token out of the journal, and --address prints it."""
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
    if only_prints:
        print_lines(_address(host, port, access.token_in(token_file or SERVICE_TOKEN, creates=False)))
        return
    with serving.listen(host, port) as listener:
        token_file = token_file or Path(socket).with_name("web-token")
        host, port = listener.getsockname()[:2]
        if not ipaddress.ip_address(host).is_loopback:
            tell("other machines can reach this page; token and data are sent to them without encryption")
        if _prints_to_journal():  # ACCESS-11
            token = access.unlogged_token_in(token_file)
            words = ["--listen", unparse((host, port))] * (listen != LISTEN)
            words += ["--token-file", str(token_file.absolute())] * (token_file != SERVICE_TOKEN)
            print_lines(
                f"this prints the address of the dashboard: {shlex.join(['corral', 'web', '--address', *words])}"
            )
        else:
            token = access.token_in(token_file)
            tell("open this address in a browser; its token is a secret:")
            print_lines(_address(host, port, token))
        try:
            asyncio.run(serving.serve(socket, listener, token))
        except KeyboardInterrupt:
            raise SystemExit(130) from None
