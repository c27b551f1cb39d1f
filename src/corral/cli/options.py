"""Options that many commands have. This file imports nothing of corral, so that it does not delay their start."""

import re
from fractions import Fraction
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

DIRECTORY: Final = Path("corral-local")
dir_option = click.option(
    "--dir",
    "directory",
    type=click.Path(file_okay=False, path_type=Path),
    default=DIRECTORY,
    show_default=True,
    help="Directory of the local cluster.",
)
UNITS = {"": 1, "K": 1 << 10, "M": 1 << 20, "G": 1 << 30, "T": 1 << 40}


if TYPE_CHECKING:
    IntType = click.ParamType[int]
else:
    IntType = click.ParamType  # a generic class only since click 8.4


class Size(IntType):
    """Bytes with an optional unit: 512M, 1.5G."""

    name = "size"

    def convert(self, value: object, param: click.Parameter | None, context: click.Context | None) -> int:
        if isinstance(value, int):
            return value
        match = re.fullmatch(r"(\d{1,30}(?:\.\d{1,9}(?=[KMGT]))?)([KMGT]?)i?B?", str(value), re.IGNORECASE)
        if match is None:
            self.fail(f"{value!r} is not a size such as 512M or 1G", param, context)
        return int(Fraction(match[1]) * UNITS[match[2].upper()])
