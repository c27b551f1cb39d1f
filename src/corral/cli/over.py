"""The option `--over` of `corral up` and `corral demo`."""

from typing import Final

import click

from corral.localcluster.underlay import KINDS

over_option: Final = click.option(
    "--over",
    type=click.Choice(["native", *KINDS]),
    default="native",
    show_default=True,
    help="Take the membership from another cluster, which is started below this one.",
)
