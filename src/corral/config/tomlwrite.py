"""Writes plain tables as TOML text, in linear time. tomli-w writes the keys and the values, and this module arranges
them as the manual does: each table has a header, and an array stands within its line.

corrald writes its configuration on the event loop, where tomlkit would take a tenth of a second for a large cluster.
"""

from collections.abc import Mapping
from typing import Any

import tomli_w


def text_of(table: Mapping[str, Any]) -> str:
    """Returns a text from which tomllib reads `table`."""
    sections: list[str] = []
    _add(sections, "", table, "")
    return "\n".join(sections)


def _add(sections: list[str], path: str, table: Mapping[str, Any], header: str) -> None:
    nested = {key: value for key, value in table.items() if _has_headers(value)}
    lines = [f"{_key(key)} = {value_text(value)}\n" for key, value in table.items() if key not in nested]
    if lines or not nested or header.startswith("[["):
        sections.append(header + "".join(lines))
    for key, value in nested.items():
        inner = f"{path}.{_key(key)}" if path else _key(key)
        if isinstance(value, dict):
            _add(sections, inner, value, f"[{inner}]\n")
        else:
            for element in value:
                _add(sections, inner, element, f"[[{inner}]]\n")


def _has_headers(value: object) -> bool:
    if isinstance(value, list | tuple):
        return bool(value) and all(isinstance(element, dict) for element in value)
    return isinstance(value, dict)


def _key(key: str) -> str:
    return tomli_w.dumps({key: 0}).removesuffix(" = 0\n")


def value_text(value: object) -> str:
    """Returns a value as it stands within a line."""
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(value_text, value))}]"
    if isinstance(value, dict):
        return "{" + ", ".join(f"{_key(key)} = {value_text(each)}" for key, each in value.items()) + "}"
    return tomli_w.dumps({"key": value}).removeprefix("key = ").removesuffix("\n")
