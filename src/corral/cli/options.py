"""The types of options that many commands have."""

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from corral.base.units import read_seconds, read_size

if TYPE_CHECKING:
    ParamType = click.ParamType[Any]
else:
    ParamType = click.ParamType  # a generic class only since click 8.4

Command = Callable[..., None]


def with_options(command: Command, *options: Callable[[Command], Command]) -> Command:
    for option in reversed(options):
        command = option(command)
    return command


class Size(ParamType):
    """Bytes with an optional unit: 512M, 1.5 GiB."""

    name = "size"

    def convert(self, value: object, param: click.Parameter | None, context: click.Context | None) -> int:
        if (size := read_size(str(value))) is None:
            self.fail(f"{value!r} is not a size such as 512M or 1G", param, context)
        return size


class Time(ParamType):
    """Seconds with an optional unit: 90, 1.5s, 15m. `number` is the type that checks them."""

    name = "time"

    def __init__(self, number: ParamType = click.FLOAT) -> None:
        self._number = number

    def convert(self, value: object, param: click.Parameter | None, context: click.Context | None) -> Any:
        if (seconds := read_seconds(str(value))) is not None:
            return self._number.convert(repr(seconds).removesuffix(".0"), param, context)
        try:
            return self._number.convert(value, param, context)
        except click.BadParameter:
            self.fail(f"{value!r} is not a time such as 90, 90s, 15m or 1h", param, context)


dry_run_option = click.option("--dry-run", is_flag=True, help="Have every member check the change, and do not make it.")
via_option = click.option("--via", default="", metavar="[USER@]HOST", help="Reach the cluster by ssh to this member.")
ssh_config_option = click.option(
    "--ssh-config",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="The configuration of ssh, if it is not that of `corral init`.",
)
no_guests_option = click.option(
    "--no-guests", is_flag=True, help="Leave Proxmox VE and libvirt as they are, because no guest uses the filesystem."
)
yes_option = click.option("--yes", is_flag=True, help="Go on without a question.")
