"""The tables of cluster.toml that belong to providers: `[cman.settings]`, `[comm.settings]` and `[lockproto.NAME]`.

The configuration keeps them as plain data, so a machine without the provider's package can still read, write and pass
them on. For the same reason the provider does not decide which values are secrets: each text is one, unless it would be
public as the parameter of a fence agent.
"""

import math
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from corral.base.errors import ProviderError
from corral.config.providers import Kind
from corral.config.redaction import Redactor, is_public, secrets_of
from corral.config.settings import dotted
from corral.config.toml import Path, WrongSetting

SETTINGS_MAX: Final = 8192  # bytes of all these tables as JSON; each participant receives them in one message
_SHOWN_VALUE: Final = re.compile(r""", got ['"\[].*""", re.DOTALL)


class Place(NamedTuple):
    """The place of one value, which is `holder[place]`. `key` is its path in the file."""

    key: tuple[str, ...]
    holder: Any  # a table or an array
    place: str | int


def tables_of_providers(file: Mapping[str, Any]) -> Iterator[tuple[tuple[str, ...], Any]]:
    """Returns each table with its path. `file` need not be a valid configuration."""
    for name in ("cman", "comm"):
        if isinstance(part := file.get(name), dict) and "settings" in part:
            yield (name, "settings"), part["settings"]
    if "lockproto" in file:
        yield ("lockproto",), file["lockproto"]


def secret_places(key: tuple[str, ...], table: object) -> Iterator[Place]:
    for found in _values(key, table):
        value = found.holder[found.place]
        if isinstance(value, str) and value and not is_public(found.key[-1], value):
            yield found


def _values(key: tuple[str, ...], holder: Any) -> Iterator[Place]:
    for index in holder if isinstance(holder, dict) else range(len(holder)) if isinstance(holder, list) else ():
        if isinstance(holder[index], dict | list):
            yield from _values((*key, str(index)), holder[index])
        else:
            yield Place((*key, str(index)), holder, index)


def check_form(file: Mapping[str, Any]) -> None:
    """Refuses values that would not survive the way through a file and a message. Raises WrongSetting."""
    size = 0
    for path, table in tables_of_providers(file):
        for key, holder, index in _values(path, table):
            if not _is_plain(holder[index]):
                sentence = f"{dotted(key)}: expected text, true, false, or a finite number of at most 64 bits"
                raise WrongSetting(key, sentence)
        size += len(msgspec.json.encode(table))
        if size > SETTINGS_MAX:
            raise WrongSetting(
                path,
                f"{dotted(path)}: the settings of all providers have more than {SETTINGS_MAX} bytes; move long values "
                "into files of the nodes",
            )


def _is_plain(value: object) -> bool:
    if isinstance(value, float):
        return math.isfinite(value)
    return isinstance(value, str) or (isinstance(value, int) and -(1 << 63) <= value < 1 << 63)


def check_settings(kind: Kind, name: str, table: Mapping[str, Any], path: tuple[str, ...]) -> None:
    """Has a provider check its table. Raises WrongSetting, without the secrets of the table. The check is left to the
    other machines if this one cannot load the provider."""
    try:
        kind.load(name)
    except ProviderError:
        return
    try:
        kind.settings(name, table, path)
    except (WrongSetting, ProviderError) as error:
        place: Path = error.path if isinstance(error, WrongSetting) else path
        redactor = Redactor(secrets_of(table))
        sentence = _SHOWN_VALUE.sub("", str(error))
        head = dotted(place) if sentence.startswith(dotted(place)) else ""
        raise WrongSetting(place, (head or f"{dotted(place)}: ") + redactor.text(sentence[len(head) :])) from None
