"""Masks the secrets of a configuration for history and output, and puts them back for a change.

`config/redaction.py` decides which parameters of a fence agent are public. The arguments of a membership program
are secrets, because corral does not know their meaning, and so are the texts in the settings of providers.
A secret is identified by its key, so it survives a change of the order of devices or methods.
"""

import copy
from collections import Counter
from collections.abc import Iterator
from typing import Any, Final

from corral.config.fence import RESERVATIONS, WATCHDOG
from corral.config.providertables import Place, secret_places, tables_of_providers
from corral.config.redaction import HIDDEN, SHORT_NUMBER, Redactor, is_public
from corral.config.tables import Key, Table, dotted
from corral.config.toml import WrongSetting

# corral itself reads these parameters, so it knows that they are no passwords.
BUILT_IN: Final = {RESERVATIONS: ("disk", "reset"), WATCHDOG: ("device", "seconds")}


def secrets_of(table: Table) -> dict[Key, str]:
    return {key: holder[index] for key, holder, index in _places(table)}


def masked(table: Table) -> Table:
    table = copy.deepcopy(table)
    for _, holder, index in _places(table):
        holder[index] = HIDDEN
    return table


def unmasked(table: Table, *sources: Table) -> Table:
    """Returns a copy in which each mask is replaced by the secret with the same key in `sources`. `table` need not be a
    valid configuration. Raises WrongSetting if there is no such secret."""
    table = copy.deepcopy(table)
    secrets = {key: secret for source in sources for key, secret in secrets_of(source).items()}
    for key, holder, index in _places(table):
        if holder[index] == HIDDEN:
            if key not in secrets:
                raise WrongSetting(
                    key,
                    f"{dotted(key)} is a secret that the present configuration does not have, and the history keeps "
                    f"none; give its value in place of {HIDDEN}",
                )
            holder[index] = secrets[key]
    return table


def redactor_for(*tables: Table) -> Redactor:
    """A short number stays in a text, because it may be the id of a node."""
    secrets = (secret for table in tables for secret in secrets_of(table).values())
    return Redactor(secret for secret in secrets if not SHORT_NUMBER.fullmatch(secret))


def _places(table: Table) -> Iterator[Place]:
    for path, settings in tables_of_providers(table):
        yield from secret_places(path, settings)
    program = _part(_part(table, "cman", dict), "program", list)
    yield from (Place(("cman", "program", str(at)), program, at) for at in range(1, len(program)))
    fence, agents = _part(table, "fence", dict), {}
    for device in _part(fence, "devices", list):
        name = _part(device, "name", str)
        agents[name] = _part(device, "agent", str)
        yield from _parameters(("fence", "devices", name), device, agents[name])
    for node, fencing in _part(fence, "nodes", dict).items():
        for method in _part(fencing, "methods", list):
            key = ("fence", "nodes", node, "methods", _part(method, "name", str), "devices")
            seen: Counter[str] = Counter()  # A method may use one device twice, for two power supplies.
            for entry in _part(method, "devices", list):
                for use in entry if isinstance(entry, list) else [entry]:
                    name = _part(use, "device", str)
                    seen[name] += 1
                    label = name if seen[name] == 1 else f"{name}#{seen[name]}"
                    yield from _parameters((*key, label), use, agents.get(name, ""))


def _parameters(key: Key, owner: object, agent: str) -> Iterator[Place]:
    parameters = _part(owner, "parameters", dict)
    for name, value in parameters.items():
        if isinstance(value, str) and not is_public(name, value) and name not in BUILT_IN.get(agent, ()):
            yield Place((*key, "parameters", name), parameters, name)


def _part(table: object, name: str, kind: type) -> Any:
    """Returns an empty value for a part that is missing or has another type. The parser reports such a mistake."""
    value = table.get(name) if isinstance(table, dict) else None
    return value if isinstance(value, kind) else kind()
