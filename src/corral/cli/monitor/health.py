"""The command `corral health` prints the verdict about a cluster, with the output and the exit statuses of a Nagios
plugin."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

import click
import msgspec

from corral.base.errors import ClusterError
from corral.cli.options import Time
from corral.cli.output import json_option, print_result
from corral.cli.target import (
    Target,
    pass_target,
)
from corral.localcluster.layout import Layout
from corral.monitor.health import DEFAULTS, Thresholds, verdict_of
from corral.monitor.snapshot import Snapshot, snapshot_at
from corral.monitor.verdict import Health
lazy from corral.monitor.silent import unreachable


class Plugin(click.Command):
    """Ends with the status for "not known" after wrong usage, because monitoring takes click's 2 for an error."""

    def make_context(self, *arguments: Any, **named: Any) -> click.Context:
        try:
            return super().make_context(*arguments, **named)
        except click.UsageError as error:
            vars(error)["exit_code"] = Health.UNKNOWN.number
            raise


def _threshold(name: str, default: int, most: int, text: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    return click.option(name, type=click.IntRange(1, most), default=default, show_default=True, help=text)


@click.command(cls=Plugin)
@json_option
@click.option(
    "--wait-seconds",
    type=Time(click.IntRange(1, 10**9)),
    default=DEFAULTS.wait_seconds,
    show_default=True,
    help="Warn of a wait that is this long.",
)
@_threshold("--used-percent", DEFAULTS.used_percent, 100, "Warn of a filesystem or a quota that is this full.")
@_threshold("--latency-ms", DEFAULTS.latency_ms, 10**6, "Warn of a LUN whose median latency is this long.")
@_threshold("--certificate-days", DEFAULTS.certificate_days, 10**6, "Warn of a certificate that ends this soon.")
@pass_target()
def health(target: Target, as_json: bool, **thresholds: int) -> None:
    """Check the whole cluster. Prints a verdict, and the cause and the next step of each failed check.

    Exit status: 0 ok, 1 warning, 2 error, 3 not known."""
    layout = None if target.local is None else Layout(target.local.absolute())
    try:
        sockets = [str(layout.node(node).socket) for node in layout.load().node_ids] if layout else [target.member()]
        verdict = verdict_of(asyncio.run(_best_snapshot(sockets)), Thresholds(**thresholds))
    except (ClusterError, OSError) as error:
        socket = target.socket if layout is None else str(layout.node(1).socket)
        verdict = unreachable(socket, error, "" if layout is None else str(layout.root))
    print_result(as_json, msgspec.to_builtins(verdict), *verdict.lines())
    raise SystemExit(verdict.status.number)


async def _best_snapshot(sockets: Sequence[str]) -> Snapshot:
    """Returns that of the first node with a quorum, or of any node. Raises ClusterError if no node answers."""
    found: list[Snapshot] = []
    errors: list[ClusterError] = []
    for socket in sockets:
        try:
            found.append(await snapshot_at(socket))
        except ClusterError as error:
            errors.append(error)
        if found and found[-1].membership.quorate:
            return found[-1]
    if not found:
        raise errors[0]
    return found[0]
