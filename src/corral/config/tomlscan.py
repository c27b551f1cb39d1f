"""Measures a TOML text in linear time, before a parser sees it.

tomllib needs quadratic time and memory for a key of many parts, a stack frame for each nested value, and about a
kilobyte for each table. So a small file could exhaust a machine. `statements` refuses such a text. It knows only where
strings and comments end; the parser finds every other mistake, and reads nothing behind the first one.
"""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from corral.base.limits import TOML_DEPTH_MAX, TOML_ITEMS_MAX, TOML_TEXT_MAX, TOML_WORD_MAX

_TOKEN: Final = re.compile(
    r"""\#[^\n]* | (?P<quote>\"\"\"|'''|["']) | (?P<word>[^ \t\n\#"'.,=\[\]{}]+) | (?P<end>\n[ \t\n]*) | [.,=\[\]{}]""",
    re.VERBOSE,
)
# Each finds the next escape or the end of a string. Up to two quotes before the closing three belong to the text.
_IN_STRING: Final = {
    '"': re.compile(r'\\.|["\n]'),
    "'": re.compile(r"['\n]"),
    '"""': re.compile(r'\\.|"{3,5}', re.DOTALL),
    "'''": re.compile(r"'{3,5}"),
}


class Excessive(Exception):
    """The text exceeds a limit in this line."""

    def __init__(self, text: str, at: int, cause: str) -> None:
        super().__init__(cause)
        self.line: Final = text.count("\n", 0, at) + 1


class Statement(NamedTuple):
    """A header or an assignment, as positions in the text."""

    begin: int
    end: int


def statements(text: str) -> list[Statement]:
    """Raises Excessive."""
    found: list[Statement] = []
    begin = -1
    depth = items = dots = 0
    for kind, at, length in _tokens(text):
        if kind == "end":
            if begin >= 0 and depth == 0:
                found.append(Statement(begin, at))
                begin = -1
        elif begin < 0:
            begin = at
        dots = dots + (kind == ".") if kind in (".", "word", "quote") else 0
        depth = max(0, depth + (kind in ("[", "{")) - (kind in ("]", "}")))
        items += kind in ("word", "quote", "[", "{")
        if cause := _excess(kind, length, dots + 1, depth, items):
            raise Excessive(text, at, cause)
    return found if begin < 0 else [*found, Statement(begin, len(text))]


def _excess(kind: str, length: int, parts: int, depth: int, items: int) -> str:
    if parts > TOML_DEPTH_MAX:
        return f"a key has more than {TOML_DEPTH_MAX} parts, and no setting has so many"
    if depth > TOML_DEPTH_MAX:
        return f"arrays and tables are nested more than {TOML_DEPTH_MAX} deep: close those that have ended"
    if items > TOML_ITEMS_MAX:
        return f"the file has more than {TOML_ITEMS_MAX} keys and values, the maximum for a configuration"
    if kind == "word" and length > TOML_WORD_MAX:
        return f"a number or key has more than {TOML_WORD_MAX} characters; text stands in double quotes"
    if kind == "quote" and length > TOML_TEXT_MAX:
        return f"a text has more than {TOML_TEXT_MAX} characters: shorten it, or add its closing quote"
    return ""


def _tokens(text: str) -> Iterator[tuple[str, int, int]]:
    """Kind, position and length of all but comments. The length of a string is that without its quotes."""
    at = 0
    while token := _TOKEN.search(text, at):
        at = token.end()
        if token.lastgroup == "quote":
            ends = (found.end() for found in _IN_STRING[token[0]].finditer(text, at) if found[0][0] != "\\")
            at = next(ends, len(text))
            yield "quote", token.start(), at - token.end() - len(token[0])
        elif token[0][0] != "#":
            yield token.lastgroup or token[0], token.start(), at - token.start()
