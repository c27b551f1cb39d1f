"""Reads the sizes, times and booleans that people type. Each reader accepts all forms that corral prints, and returns
None for any other text."""

import re
from fractions import Fraction
from typing import Final

TRUE: Final = frozenset(("1", "yes", "true", "on"))
FALSE: Final = frozenset(("0", "no", "false", "off"))

_AMOUNT: Final = re.compile(r"([0-9]{1,30}|[0-9]{1,3}(?:,[0-9]{3}){1,9})(\.[0-9]{1,9})? ?([a-z]*)")
_BYTES: Final = {"byte": 1, "bytes": 1} | {
    prefix + ending: 1 << 10 * power
    for power, prefix in enumerate(("", "k", "m", "g", "t", "p"))
    for ending in ("", "i", "b", "ib")
}
_SECONDS: Final[dict[str, Fraction | int]] = {
    "ms": Fraction(1, 1000),
    **dict.fromkeys(("", "s", "sec", "second", "seconds"), 1),
    **dict.fromkeys(("m", "min", "minute", "minutes"), 60),
    **dict.fromkeys(("h", "hour", "hours"), 3600),
    **dict.fromkeys(("d", "day", "days"), 86400),
}


def _amount(text: str) -> tuple[Fraction, str]:
    found = _AMOUNT.fullmatch(text.strip().lower())
    return (Fraction(found[1].replace(",", "") + (found[2] or "")), found[3]) if found else (Fraction(), "?")


def read_size(text: str) -> int | None:
    """Returns the bytes of 4096, 512M, 1.7 GiB or 1,024 MiB. All units are powers of 1024."""
    number, unit = _amount(text)
    is_known = unit in _BYTES and (_BYTES[unit] > 1 or number.denominator == 1)
    return int(number * _BYTES[unit]) if is_known else None


def read_seconds(text: str) -> float | None:
    """Returns the seconds of 90, 1.5 s, 250ms, 15m, 12 min, 3 h or 2 days."""
    number, unit = _amount(text)
    return float(number * _SECONDS[unit]) if unit in _SECONDS else None


def read_boolean(text: str) -> bool | None:
    word = text.strip().lower()
    return word in TRUE if word in TRUE | FALSE else None
