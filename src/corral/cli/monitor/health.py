"""The command `corral health` prints the verdict about a cluster, with the output and the exit statuses of a Nagios
plugin."""

import asyncio
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import click
import msgspec
from click.core import ParameterSource

from corral.base.errors import ClusterError
from corral.cli.options import dir_option
from corral.cli.output import json_option, print_json, print_lines
from corral.localcluster.layout import Layout
from corral.monitor.health import DEFAULTS, Thresholds, unreachable, verdict_of
from corral.monitor.snapshot import Snapshot, snapshot_at
from corral.monitor.verdict import Health, Verdict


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
@dir_option
@json_option
@_threshold("--wait-seconds", DEFAULTS.wait_seconds, 10**9, "Warn of a wait that is this long.")
@_threshold("--used-percent", DEFAULTS.used_percent, 100, "Warn of a filesystem that is this full.")
@_threshold("--certificate-days", DEFAULTS.certificate_days, 10**6, "Warn of a certificate that ends this soon.")
@click.pass_context
def health(context: click.Context, /, directory: Path, as_json: bool, **thresholds: int) -> None:
    """Check the whole cluster. Prints a verdict, and the cause and the next step of each failed check.

    It asks a cluster of `corral up` (--dir, or ./corral-local), and otherwise the node on this machine.
    Exit status: 0 ok, 1 warning, 2 error, 3 not known."""
    layout = Layout(directory.absolute())
    named_socket = context.find_root().get_parameter_source("socket") is ParameterSource.COMMANDLINE
    named_directory = context.get_parameter_source("directory") is not ParameterSource.DEFAULT
    is_local = named_directory or (not named_socket and os.path.exists(layout.config))
    socket = str(layout.node(1).socket) if is_local else context.obj
    try:
        sockets = [str(layout.node(node).socket) for node in layout.load().node_ids] if is_local else [socket]
        verdict = verdict_of(asyncio.run(_best_snapshot(sockets)), Thresholds(**thresholds))
    except (ClusterError, OSError) as error:
        verdict = unreachable(socket, error, str(layout.root) if is_local else "")
    _print(verdict, as_json=as_json)
    raise SystemExit(verdict.status.number)


def _print(verdict: Verdict, *, as_json: bool) -> None:
    if as_json:
        print_json(msgspec.to_builtins(verdict))
    else:
        print_lines(*verdict.lines())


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
