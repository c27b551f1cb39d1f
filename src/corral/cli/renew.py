"""The command `corral renew` extends the certificates of a cluster."""

from pathlib import Path

import click

from corral.cli.output import print_lines
from corral.node.config import load


@click.command()
@click.argument("directory", type=click.Path(file_okay=False, path_type=Path))
def renew(directory: Path) -> None:
    """Extend the certificates of a cluster. DIRECTORY is that of `corral init` or `corral up`.

    All keys stay, so old and new certificates accept each other, and nodes can restart one at a time."""
    from corral.deploy import authority  # it loads a large library

    pki = directory / "pki"
    authority.renew(pki, load(directory / "cluster.toml").node_ids)
    print_lines(
        f"the certificates in {pki} are renewed; give each node ca.crt and its node-N.crt, and restart its corrald"
    )
