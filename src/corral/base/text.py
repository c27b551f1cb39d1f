r"""Makes foreign text safe to show. Names, reasons, paths and the output of other programs may have any character.

A terminal obeys control characters, a line break begins a forged line in a log, and a bidirectional control reorders
what the reader sees. `printable` replaces such characters with the escapes of Python, such as `\n` and `\x1b`.
It is called where text leaves the process: in cli/output.py, and in the formatter of logs in real/systemd.py.

A backslash stays as it is. So text that passes twice, such as a line of a log in an error, does not change again. The
result is for people; programs get the exact text with --json.
"""

import re
import shlex
from collections.abc import Iterable
from typing import Final

from corral.base.limits import QUOTED_MAX

_UNSAFE: Final = re.compile(
    r"[\x00-\x1f\x7f-\x9f"  # C0, DEL and C1
    r"\u2028\u2029"  # the separators of lines and paragraphs
    r"\u061c\u200e\u200f\u202a-\u202e\u2066-\u206f"  # bidirectional controls
    r"\u200b\u2060-\u2064\ufeff\ufff9-\ufffb"  # invisible ones; the joiners of Persian and of emoji stay
    r"\ud800-\udfff]"  # surrogates, which no encoding can write
)


def printable(text: str) -> str:
    """The text as one line that a terminal shows and does not obey. Ordinary text of every language is unchanged."""
    return _UNSAFE.sub(lambda found: escape(found[0]), text)


def escape(character: str) -> str:
    """The visible form of one character. The surrogate for a byte of a path that is not UTF-8 appears as that byte."""
    if "\udc80" <= character <= "\udcff":
        return f"\\x{ord(character) - 0xDC00:02x}"
    return character.encode("unicode_escape").decode("ascii")


def shell_word(word: str) -> str:
    """Quotes a word of a command that is shown to an operator. A word that `printable` would change gets the form
    $'...' of bash, ksh and zsh, in which the shell turns the escapes back into the bytes."""
    if not _UNSAFE.search(word):
        return shlex.quote(word)

    def octal(found: re.Match[str]) -> str:
        errors = "surrogateescape" if "\udc80" <= found[0] <= "\udcff" else "replace"
        return "".join(f"\\{byte:03o}" for byte in found[0].encode(errors=errors))

    return "$'" + _UNSAFE.sub(octal, word.replace("\\", "\\\\").replace("'", "\\'")) + "'"


def shell_words(words: Iterable[str]) -> str:
    return " ".join(map(shell_word, words))


def encodable(text: str) -> str:
    """A path or an argument for a format that needs UTF-8, as messages do. Other bytes become U+FFFD."""
    return text.encode(errors="surrogateescape").decode(errors="replace")


def shortened(text: str, most: int) -> str:
    """Cuts a text to at most `most` characters. A longer text ends with three dots."""
    return text if len(text) <= most else f"{text[: most - 3]}..."


def excerpt(text: str, most: int) -> str:
    """The beginning of a foreign text that is kept or passed on: printable, and at most `most` characters."""
    return printable(text[:most])[:most]


def quoted(value: object) -> str:
    """A wrong value as an error repeats it."""
    return shortened(repr(value), QUOTED_MAX)
