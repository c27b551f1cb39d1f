"""The command `corral gfs ack` acknowledges that a mount has lost changes."""

from datetime import UTC, datetime
from pathlib import Path

import click

from corral.cli.gfs.signals import killed_by_ctrl_c
from corral.cli.output import json_option, print_result
from corral.fuse.ioctl import acknowledging


@click.command()
@click.argument("path", type=click.Path(readable=False, path_type=Path))
@click.option("--unbar", type=click.IntRange(1, 1 << 22), metavar="PID", help="Let this process use the mount again.")
@json_option
def ack(path: Path, unbar: int | None, as_json: bool) -> None:
    """Acknowledge that the mount on PATH has lost changes in a failure.

    Run it on the node that `corral health` names. It ends the warning CHANGES_LOST until the next loss. A sync still
    reports the loss to programs.

    --unbar spares a daemon its restart if it is barred for the lost change of a helper. It goes on as if that change
    had been made, so check its work first."""
    with killed_by_ctrl_c():
        at, files = acknowledging.acknowledge(path, unbar or 0)
    done = f"the loss at {datetime.fromtimestamp(at, UTC):%Y-%m-%d %H:%M:%S} UTC is acknowledged"
    text = done if at else "the mount of this node has no loss to acknowledge"
    if unbar:
        text = f"the process {unbar} may use the mount again" + f", and {done}" * bool(at)
    print_result(as_json, {"at": at, "files": files}, f"{path}: {text}")
