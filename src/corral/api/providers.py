"""The rules that all kinds of providers share: how they are found, configured and blamed (docs/guide/providers.md).

A provider is a class that a package names in an entry point. Two attributes are optional:

    Settings     a msgspec Struct with the keys of its table in cluster.toml. Without it, the table must be empty
    guarantees   one sentence for `corral providers`
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pkgutil import resolve_name
from typing import Any, Final, NamedTuple

import msgspec

from corral.base.errors import ProviderError
from corral.base.limits import NOTICE_MAX
from corral.base.settings import convert, dotted
from corral.base.text import excerpt, quoted
from corral.base.toml import Path, WrongSetting


class NoSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The settings of a provider that has none."""


class Kind(NamedTuple):
    """One contract that packages can provide. `group` is that of their entry points. `built_in` has the places of
    corral's own providers, which no package can replace."""

    noun: str
    group: str
    built_in: Mapping[str, str]

    def places(self) -> dict[str, str]:
        """Returns `module:attribute` for each installed provider, without loading any."""
        from importlib.metadata import entry_points  # Every command would load it, and hardly one needs it.

        return {entry.name: entry.value for entry in entry_points(group=self.group)} | dict(self.built_in)

    def is_installed(self, name: str) -> bool:
        return name in self.built_in or name in self.places()

    def load(self, name: str) -> Any:
        """Returns the class of a provider. Raises ProviderError."""
        place = self.built_in.get(name) or self.places().get(name)
        if place is None:
            raise ProviderError(
                f"no installed package provides the {self.noun} {quoted(name)}; install it where corral runs, or "
                "choose one that `corral providers` lists"
            )
        with self.blaming(name, f"be loaded from {place}"):
            return resolve_name(place.partition("[")[0].replace(" ", ""))

    def settings(self, name: str, table: Mapping[str, Any], path: Path) -> Any:
        """Returns the checked settings of a provider, whose table lies at `path` in cluster.toml. Raises WrongSetting,
        and ProviderError if the provider cannot be loaded."""
        declared = getattr(self.load(name), "Settings", NoSettings)
        if declared is NoSettings and table:
            raise WrongSetting(path, f"{dotted(path)}: the {self.noun} {name} has no settings; remove this table")
        try:
            return convert(dict(table), declared, path)
        except WrongSetting:
            raise
        except Exception as error:
            raise self.blame(name, "check its settings", error) from error

    @contextmanager
    def blaming(self, name: str, task: str) -> Iterator[None]:
        """Changes any exception of a provider's code to a ProviderError. `task` continues "cannot"."""
        try:
            yield
        except ProviderError:
            raise
        except (Exception, SystemExit) as error:
            raise self.blame(name, task, error) from error

    def blame(self, name: str, task: str, error: BaseException) -> ProviderError:
        cause = excerpt(f"{type(error).__name__}: {error}".removesuffix(": "), NOTICE_MAX)
        return ProviderError(f"the {self.noun} {name} cannot {task} ({cause})")


MEMBERSHIPS: Final = Kind("membership", "corral.membership", {})
FENCE_AGENTS: Final = Kind("fence agent", "corral.fence", {})

TRANSPORTS: Final = Kind(
    "transport",
    "corral.transport",
    {"tcp": "corral.real.transports.tcp:TcpTransport", "tipc": "corral.real.transports.tipc:TipcTransport"},
)

LOCK_MANAGERS: Final = Kind(
    "lock manager",
    "corral.lockproto",
    {
        "lock_dlm": "corral.participant.lockprotos:LockDlm",
        "lock_libdlm": "corral.libdlm.provider:LockLibdlm",
        "lock_nolock": "corral.participant.lockprotos:LockNolock",
    },
)
