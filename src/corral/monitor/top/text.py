"""Names and numbers for narrow columns. Widths are numbers of terminal cells: a Chinese character takes two."""

from textwrap import wrap
from unicodedata import normalize

from rich.cells import cell_len

from corral.base.text import escape, printable

_SELECTORS = dict.fromkeys(range(0xFE00, 0xFE10))  # they change the width of the character before, on some terminals


def measurable(text: str) -> str:
    """The printable text, with the same width on all terminals. They differ on joiners and unassigned characters, so
    those are escaped too."""
    text = printable(normalize("NFC", text).translate(_SELECTORS))
    return text if text.isprintable() else "".join(c if c.isprintable() else escape(c) for c in text)


def cut(text: str, width: int) -> str:
    """Cuts a text to at most `width` cells. A longer text loses its middle, because names often differ at both ends."""
    if cell_len(text) <= width:
        return text
    if width < 2:
        return "…"[:width]
    end = (width - 1) // 2
    return f"{_beginning(text, width - 1 - end)}…{_beginning(text[::-1], end)[::-1]}"


def _beginning(text: str, width: int) -> str:
    cells = 0
    for at, character in enumerate(text):
        cells += cell_len(character)
        if cells > width:
            return text[:at]
    return text


def wrapped(text: str, width: int, lines: int) -> list[str]:
    """A sentence on at most `lines` lines."""
    found = wrap(measurable(text), max(1, width), break_on_hyphens=False) or [""]
    return [cut_end(line, width) for line in (*found[: lines - 1], " ".join(found[lines - 1 :])) if line]


def cut_end(text: str, width: int) -> str:
    """Returns at most `width` cells from the beginning of a sentence."""
    return text if cell_len(text) <= width else _beginning(text, width - 1) + "…"[:width]


def fit(text: str, width: int, *, right: bool = False) -> str:
    """Exactly `width` cells."""
    text = cut(text, width)
    room = " " * (width - cell_len(text))
    return room + text if right else text + room


def rate(value: float) -> str:
    """Formats a rate in at most five characters: 0, 0.4, 12, 9999, 12.3k, 4.5M."""
    if value < 9.95:
        return f"{value:.1f}" if value >= 0.05 else "0"
    for unit in ("", "k", "M", "G"):
        if value < (9999.5 if not unit else 999.5):
            return f"{value:.0f}{unit}" if not unit or value >= 99.95 else f"{value:.1f}{unit}"
        value /= 1000
    return f"{value:.0f}T"


def size(value: float) -> str:
    """Bytes, in units of 1024: 0, 200, 4.0K, 1.5M."""
    if value < 0.5:
        return "0"
    for unit in ("", "K", "M", "G"):
        if value < 1023.5:
            return f"{value:.0f}{unit}" if not unit or value >= 99.95 else f"{value:.1f}{unit}"
        value /= 1024
    return f"{value:.0f}T"


def span(seconds: float) -> str:
    """A length of time: 0, 0.4 ms, 12 ms, 1.3 s, 45 s, 12 min, 3 h."""
    if seconds < 0.000_05:
        return "0"
    if seconds < 0.9995:
        return f"{seconds * 1000:.0f} ms" if seconds >= 0.009_95 else f"{seconds * 1000:.1f} ms"
    if seconds < 99.5:
        return f"{seconds:.1f} s" if seconds < 9.95 else f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 5970 else f"{seconds / 3600:.0f} h"
