"""The command `corral metrics` serves Prometheus metrics, and prints alert rules and a dashboard."""

import sys
from importlib import resources
from pathlib import Path

import click

from corral.base.errors import ClusterError
from corral.cli.commands import Commands
from corral.cli.output import print_lines, tell
from corral.cli.target import (
    Prefers,
    Target,
    pass_target,
)
from corral.real.net.address import parse


@click.group(cls=Commands, invoke_without_command=True)
@click.option(
    "--listen",
    default="127.0.0.1:9750",
    show_default=True,
    metavar="HOST:PORT",
    help="Where Prometheus finds them. There is no password: beyond this machine, let only Prometheus connect.",
)
@click.option(
    "--textfile",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Write the metrics to this file once, for the textfile collector of node_exporter, and end.",
)
@pass_target(Prefers.SOCKET)
def metrics(target: Target, listen: str, textfile: Path | None) -> None:
    """Serve Prometheus metrics of this node, and the verdict, mounts and waits of the whole cluster."""
    if click.get_current_context().invoked_subcommand is not None:
        return
    try:
        from corral.monitor.metrics import serving
    except ModuleNotFoundError as error:
        if error.name != "prometheus_client":
            raise
        pip = f"{sys.prefix}/bin/pip install prometheus-client"
        raise ClusterError(f"the library prometheus-client is missing; install it with: {pip}") from None
    if textfile is not None:
        serving.write(target.member_here(), str(textfile))
        return
    try:
        host, port = parse(listen)
    except ValueError as error:
        raise click.UsageError(f"--listen: {error}") from None
    with serving.serve(target.member_here(), host, port) as server:
        tell(f"metrics are at http://{listen}/metrics")
        try:
            server.serve_forever()
        except KeyboardInterrupt:
            raise SystemExit(130) from None


@metrics.command()
def rules() -> None:
    """Print alert rules for Prometheus."""
    _print("rules.yml")


@metrics.command()
def dashboard() -> None:
    """Print a dashboard for Grafana."""
    _print("dashboard.json")


def _print(name: str) -> None:
    print_lines(*resources.files("corral.monitor.metrics").joinpath(name).read_text().splitlines())
