"""The command `corral gfs trim` discards the free blocks of a mounted filesystem."""

import signal
from pathlib import Path

import click

from corral.base.errors import ClusterError
from corral.cli.local import Size
from corral.cli.output import json_option, print_json, print_lines
from corral.fuse import trimming
from corral.fuse.mounttable import SUBTYPE, mounted_at


@click.command()
@click.argument("mountpoint", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--minimum", type=Size(), help="Leave out free ranges below this size, such as 1M. Default: none.")
@json_option
def trim(mountpoint: Path, minimum: int | None, as_json: bool) -> None:
    """Discard the free blocks of the filesystem on MOUNTPOINT, so that a thin disk gets their space back.

    Run it on one node. All nodes go on working."""
    mounted = mounted_at(str(mountpoint.resolve()))
    if mounted is None or mounted.type != SUBTYPE:
        raise ClusterError(f"no filesystem of corral is mounted on {mountpoint}; `findmnt -t {SUBTYPE}` lists them")
    # The ioctl ends early only for a signal that kills its caller.
    handler = signal.signal(signal.SIGINT, signal.SIG_DFL)
    try:
        discarded = trimming.trim(mountpoint, minimum or 0)
    finally:
        signal.signal(signal.SIGINT, handler)
    if as_json:
        print_json({"discarded_bytes": discarded})
    else:
        print_lines(f"{mountpoint}: {discarded >> 20:,} MiB of free space were discarded")
