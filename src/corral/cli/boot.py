"""The hidden command of corral-datastores.service."""

import click

from corral.cli.options import Time
from corral.cli.output import tell
from corral.deploy.steps import boot


@click.command(hidden=True)
@click.argument("seconds", type=Time(click.IntRange(0)))
def boot_wait(seconds: int) -> None:
    """Keep the guests waiting for their datastores for at most SECONDS, and start those of a late datastore."""
    boot.serve(seconds, tell)
