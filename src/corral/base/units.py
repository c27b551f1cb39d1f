"""Reads the sizes, rates, times and booleans that people type (docs/reference/commands.md). Each reader accepts all
forms that corral prints, and returns None for any other text.

Some units mean something else in other programs. The readers give them their released meaning, because units of systemd
and lines of fstab have them. So a caller also asks for the ambiguity of a text. It refuses the text if it stores a
setting, and otherwise it warns.
"""

import math
import re
from fractions import Fraction
from typing import Final

TRUE: Final = frozenset(("1", "yes", "true", "on"))
FALSE: Final = frozenset(("0", "no", "false", "off"))

PERIODS: Final = {"hourly": "1h", "daily": "1d", "weekly": "1w"}

_AMOUNT: Final = re.compile(r"((?:[0-9]{1,30}|[0-9]{1,3}(?:,[0-9]{3}){1,9})(?:\.[0-9]{1,9})?) ?([A-Za-z]*)")
_BYTES: Final = {"byte": 1, "bytes": 1} | {
    prefix + ending: 1 << 10 * power
    for power, prefix in enumerate(("", "k", "m", "g", "t", "p"))
    for ending in ("", "i", "b", "ib")
}
_BITS: Final = {
    prefix + ending: 1000**power for power, prefix in enumerate(("", "k", "m", "g", "t")) for ending in ("bit", "bits")
}
_SECONDS: Final[dict[str, Fraction | int]] = {
    "ms": Fraction(1, 1000),
    **dict.fromkeys(("", "s", "sec", "second", "seconds"), 1),
    **dict.fromkeys(("m", "min", "minute", "minutes"), 60),
    **dict.fromkeys(("h", "hour", "hours"), 3600),
    **dict.fromkeys(("d", "day", "days"), 86400),
    **dict.fromkeys(("w", "week", "weeks"), 7 * 86400),
}


def _as_typed(text: str) -> tuple[str, str]:
    """Returns the number and the unit."""
    found = _AMOUNT.fullmatch(text.strip())
    return (found[1].replace(",", ""), found[2]) if found else ("0", "?")


def _amount(text: str) -> tuple[Fraction, str]:
    number, unit = _as_typed(text)
    return Fraction(number), unit.lower()


def _without_second(rate: str) -> str:
    return rate.strip().removesuffix("/s")


def is_bare(text: str) -> bool:
    """Returns whether the text is a number without a unit."""
    return not _as_typed(text)[1]


def read_size(text: str) -> int | None:
    """Returns the bytes of 4096, 512M, 1.7 GiB or 1,024 MiB. All units are powers of 1024."""
    number, unit = _amount(text)
    is_known = unit in _BYTES and (_BYTES[unit] > 1 or number.denominator == 1)
    return int(number * _BYTES[unit]) if is_known else None


def read_rate(text: str) -> int | None:
    """Returns the bytes a second of a size, or of bits such as 100Mbit, whose units are powers of 1000. Both may end
    with /s."""
    number, unit = _amount(amount := _without_second(text))
    return math.ceil(number * _BITS[unit] / 8) if unit in _BITS else read_size(amount)


def read_seconds(text: str) -> float | None:
    """Returns the seconds of 90, 1.5 s, 250ms, 15m, 12 min, 3 h, 2 days or 1w."""
    number, unit = _amount(text)
    return float(number * _SECONDS[unit]) if unit in _SECONDS else None


def ambiguity_of_time(text: str) -> str:
    """Returns a sentence with the spellings that are clear, or "" if the text has only one meaning."""
    number, unit = _as_typed(text)
    if unit != "M":
        return ""
    return f"{text.strip()} can mean minutes or months; write {number}min, or {float(number) * 30:g}d"


def ambiguity_of_rate(text: str) -> str:
    """Works like `ambiguity_of_time`. In a network, a small b means bits."""
    number, unit = _as_typed(_without_second(text))
    if not unit.endswith("b") or unit.lower() not in _BYTES:
        return ""
    prefix = unit[:-1][:1].upper()
    return f"{text.strip()} can mean bytes or bits; write {number}{prefix and f'{prefix}i'}B, or {number}{prefix}bit"


def read_boolean(text: str) -> bool | None:
    word = text.strip().lower()
    return word in TRUE if word in TRUE | FALSE else None
