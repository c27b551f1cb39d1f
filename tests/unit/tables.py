"""The tables of fields in docs/internals/format, as tests compare them with msgspec Structs."""

import re
from collections.abc import Mapping
from pathlib import Path
from types import NoneType
from typing import Annotated, Any, get_args, get_origin

FORMATS = Path(__file__).parents[2] / "docs/internals/format"
PLAIN: Mapping[Any, str] = {int: "int", str: "str", bytes: "bin", bool: "bool", float: "float", Any: "any"}


class Page:
    """`names`: how the page calls types that have no name of their own there."""

    def __init__(self, name: str, names: Mapping[Any, str]) -> None:
        self.text = (FORMATS / name).read_text()
        self.names = {**PLAIN, **names}

    def section(self, heading: str) -> str:
        return re.split(r"^#+ ", self.text.split(f"# {heading}\n", 1)[1], maxsplit=1, flags=re.M)[0]

    def fields(self, heading: str) -> list[tuple[int, str, str]]:
        """Index, name and type."""
        lines = [line for line in self.section(heading).splitlines() if line.startswith("|")]
        rows = [[cell.strip() for cell in line.strip("|").split("|")] for line in lines]
        return [(int(row[0]), row[1], row[2]) for row in rows[2:]]

    def word(self, kind: Any) -> str:
        if kind in self.names:
            return self.names[kind]
        if get_origin(kind) is Annotated:
            return self.word(get_args(kind)[0])
        if get_origin(kind) is list or get_args(kind)[-1:] == (Ellipsis,):
            return f"array of {self.word(get_args(kind)[0])}"
        if NoneType in get_args(kind):
            return f"{self.word(get_args(kind)[0])} or nil"
        return str(kind.__name__).lower()

    def tags(self) -> list[int]:
        return sorted(int(tag) for tag in re.findall(r"^Tag (\d+)\.", self.text, flags=re.M))
