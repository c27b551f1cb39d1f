"""Writes plain tables as TOML text, in linear time.

corrald writes its configuration on the event loop, where tomlkit would take a tenth of a second for a large cluster.
Each table gets a header, unless it stands in an array beside other values or has nothing but tables.
"""

import re
from collections.abc import Mapping
from typing import Any, Final

_BARE: Final = re.compile(r"[A-Za-z0-9_-]+")
_ESCAPES: Final = {code: f"\\u{code:04x}" for code in (*range(0x20), 0x7F)} | {
    ord(character): f"\\{letter}" for character, letter in zip('"\\\b\t\n\f\r', '"\\btnfr', strict=True)
}


def text_of(table: Mapping[str, Any]) -> str:
    """Returns a text from which tomllib reads `table`. Dates and times are not supported."""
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
    return key if _BARE.fullmatch(key) else value_text(key)


def value_text(value: object) -> str:
    """Returns a value as it stands within a line."""
    if isinstance(value, str):
        return f'"{value.translate(_ESCAPES)}"'
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int | float):
        return repr(value)
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(value_text, value))}]"
    if isinstance(value, dict):
        return "{" + ", ".join(f"{_key(key)} = {value_text(each)}" for key, each in value.items()) + "}"
    raise TypeError(f"TOML has no value of the type {type(value).__name__}")
