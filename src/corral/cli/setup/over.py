"""The options with which `corral up`, `demo` and `init` choose providers."""

from collections.abc import Collection
from typing import TYPE_CHECKING, Final, final

import click

from corral.base.errors import ProviderError
from corral.base.text import quoted
from corral.config.providers import LOCK_MANAGERS, MEMBERSHIPS, TRANSPORTS, Kind
from corral.config.schema import TCP
from corral.localcluster.underlay import KINDS

if TYPE_CHECKING:
    Choice = click.Choice[str]
else:
    Choice = click.Choice  # An upgrade with a wheel alone may leave a click in which it is not generic.


@final
class Installed(Choice):
    """One of the names `own`, or that of a provider which can be loaded."""

    def __init__(self, kind: Kind, own: Collection[str]) -> None:
        super().__init__(list(own))
        self._kind: Final = kind

    def convert(self, value: object, param: click.Parameter | None, context: click.Context | None) -> str:
        name = str(value)
        if name in self.choices:
            return name
        if not self._kind.is_installed(name):
            names = ", ".join(dict.fromkeys([*self.choices, *sorted(self._kind.places())]))
            self.fail(
                f"{quoted(name)} is not one of {names}; another {self._kind.noun} needs a package", param, context
            )
        try:
            self._kind.load(name)
        except ProviderError as error:
            self.fail(str(error), param, context)
        return name


def _assignments(_context: click.Context, _option: click.Parameter, words: tuple[str, ...]) -> list[tuple[str, str]]:
    if any("=" not in word for word in words):
        raise click.BadParameter("expected KEY=VALUE, without spaces around the =")
    return [word.partition("=")[::2] for word in words]


over_option: Final = click.option(
    "--over",
    metavar="NAME",
    type=Installed(MEMBERSHIPS, ["native", *KINDS]),
    default="native",
    show_default=True,
    help=f"Take the membership from an installed package, or from another cluster, which is started below this one: "
    f"{', '.join(KINDS)}.",
)
transport_option: Final = click.option(
    "--transport",
    metavar="NAME",
    type=Installed(TRANSPORTS, [TCP]),
    default=TCP,
    show_default=True,
    help="The transport between the nodes; `corral providers` lists them.",
)
lockproto_option: Final = click.option(
    "--lockproto",
    metavar="NAME",
    type=Installed(LOCK_MANAGERS, []),
    help="The lock manager of the mounts; `corral providers` lists them.",
)
set_option: Final = click.option(
    "--set",
    "assignments",
    multiple=True,
    metavar="KEY=VALUE",
    callback=_assignments,
    help="A value for the new cluster.toml, as in `corral config set`, such as comm.settings.NAME=VALUE for a setting "
    "of the transport; may be repeated.",
)
