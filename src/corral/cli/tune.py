"""The command `corral gfs tune` changes the owner or the identity of a filesystem that no node has mounted."""

from pathlib import Path
from uuid import UUID

import click

from corral.cli.output import print_lines, tell
from corral.gfs.disk.superblock import lock_table


@click.command()
@click.argument("device", type=click.Path(exists=True, path_type=Path))
@click.option("--new-identity", is_flag=True, help="Give a copy a new uuid and a new name.")
@click.option(
    "--table",
    metavar="CLUSTER:NAME",
    help="The new name, for --new-identity. Default: the old name with a random ending.",
)
@click.option(
    "--owner-is-off", is_flag=True, help="Confirm that the cluster or host that did not unmount it is switched off."
)
def tune(device: Path, new_identity: bool, table: str | None, owner_is_off: bool) -> None:
    """Make a copy a filesystem of its own, or release a disk that its owner did not unmount.

    Both replay the journals of DEVICE, which must be mounted on NO node."""
    from corral.mount import images

    if not new_identity and (table is not None or not owner_is_off):
        raise click.UsageError("give --new-identity, with or without --table, or give --owner-is-off")
    if table is not None:
        lock_table(table)  # raises an error before the disk is opened
    superblock, replayed = images.tune(device, new_identity=new_identity, table=table, tell=tell)
    journals = f"; {len(replayed)} of its journals were replayed" if replayed else ""
    if new_identity:
        print_lines(f"{device} is now {superblock.table}, with the uuid {UUID(bytes=superblock.uuid)}{journals}")
    else:
        print_lines(f"{device} ({superblock.table}) has no owner now{journals}")
