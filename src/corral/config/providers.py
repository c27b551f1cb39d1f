"""The rules that all kinds of providers share: how they are found, configured and blamed (docs/python/providers.md).

A provider is a class that a package names in an entry point. Two attributes are optional:

    Settings     a msgspec Struct with the keys of its table in cluster.toml. Without it, the table must be empty
    guarantees   one sentence for `corral providers`
"""

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext, redirect_stdout, suppress
from pkgutil import resolve_name
from typing import Any, Final, NamedTuple

import msgspec

from corral.base.errors import ProviderError
from corral.base.limits import NOTICE_MAX
from corral.base.text import excerpt, quoted
from corral.config.redaction import Redactor, secrets_of
from corral.config.settings import convert, dotted
from corral.config.toml import Path, WrongSetting

FAULTS: Final = (Exception, SystemExit)  # The code of a provider may raise these, and corral goes on.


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
        return {name: " and ".join(places) for name, places in self._claims().items()} | dict(self.built_in)

    def _claims(self) -> dict[str, list[str]]:
        """Returns the different places that packages give for each name."""
        from importlib.metadata import distributions  # Every command would load it, and hardly one needs it.

        by_package = {}
        for package in reversed(list(distributions())):  # Of two copies of a package, Python imports the first.
            with suppress(Exception):  # Damaged metadata of another package must not stop a fence.
                if entries := package.entry_points.select(group=self.group):
                    by_package[package.name] = entries
        claims: dict[str, list[str]] = {}
        for name, place in sorted({(each.name, each.value) for entries in by_package.values() for each in entries}):
            claims.setdefault(name, []).append(place)
        return claims

    def is_installed(self, name: str) -> bool:
        return name in self.built_in or name in self.places()

    def load(self, name: str) -> Any:
        """Returns the class of a provider. Raises ProviderError."""
        places = [self.built_in[name]] if name in self.built_in else self._claims().get(name, [])
        if len(places) > 1:
            raise ProviderError(f"{' and '.join(places)} both provide the {self.noun} {name}; remove one package")
        if not places:
            raise ProviderError(
                f"no installed package provides the {self.noun} {quoted(name)}; install it where corral runs, or "
                "choose one that `corral providers` lists"
            )
        # A banner that a package prints would spoil the output of a command.
        quiet = nullcontext() if name in self.built_in else redirect_stdout(sys.stderr)
        with self.blaming(name, f"be loaded from {places[0]}"), quiet:
            return resolve_name(places[0].partition("[")[0].replace(" ", ""))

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
        except FAULTS as error:
            raise self.blame(name, "check its settings", error) from error

    @contextmanager
    def blaming(self, name: str, task: str, table: object = None) -> Iterator[None]:
        """Changes any exception of a provider's code to a ProviderError. `task` continues "cannot". The sentence has no
        secret of the provider's `table`."""
        try:
            yield
        except ProviderError:
            raise
        except FAULTS as error:
            raise self.blame(name, task, error, table) from error

    def blame(self, name: str, task: str, error: BaseException, table: object = None) -> ProviderError:
        text = Redactor(secrets_of(table)).text(str(error))
        cause = excerpt(f"{type(error).__name__}: {text}".removesuffix(": "), NOTICE_MAX)
        return ProviderError(f"the {self.noun} {name} cannot {task} ({cause})")


MEMBERSHIPS: Final = Kind("membership", "corral.membership", {})
FENCE_AGENTS: Final = Kind("fence agent", "corral.fence", {})

TRANSPORTS: Final = Kind(
    "transport",
    "corral.transport",
    {"tcp": "corral.real.net.transports.tcp:TcpTransport", "tipc": "corral.real.net.transports.tipc:TipcTransport"},
)

LOCK_MANAGERS: Final = Kind(
    "lock manager",
    "corral.lockproto",
    {
        "lock_dlm": "corral.participant.filesystem.lockprotos:LockDlm",
        "lock_libdlm": "corral.libdlm.provider:LockLibdlm",
        "lock_nolock": "corral.participant.filesystem.lockprotos:LockNolock",
    },
)
