"""Checks the arguments of an application at the call: the error names the argument and its limits.

Wherever bytes are accepted, text is accepted too, as its UTF-8.
"""

from operator import index
from typing import SupportsIndex

from corral.base.errors import OutOfRange
from corral.base.text import quoted


def to_bytes(value: object, argument: str, most: int | None = None) -> bytes:
    """Raises TypeError for a value that is neither bytes nor str, ValueError for more than `most` bytes."""
    if isinstance(value, str):
        data = value.encode()
    elif isinstance(value, bytes):
        data = value
    else:
        raise TypeError(f"{argument} is bytes or str, not {type(value).__name__}")
    if most is not None and len(data) > most:
        raise ValueError(f"{argument} has at most {most} bytes, not {len(data)}")
    return data


def to_integer(value: object, argument: str, least: int, most: int) -> int:
    """Raises TypeError for a value that is no whole number, ValueError outside `least` to `most`."""
    if isinstance(value, bool) or not isinstance(value, SupportsIndex):
        raise TypeError(f"{argument} is an int, not {type(value).__name__}")
    number = index(value)
    if not least <= number <= most:
        raise ValueError(f"{argument} is {least} to {most}, not {number}")
    return number


def check_name(name: object, argument: str, most: int) -> None:
    """Raises TypeError or OutOfRange, a ValueError, unless the name is text of 1 to `most` bytes."""
    if not isinstance(name, str):
        raise TypeError(f"{argument} is a str, not {type(name).__name__}")
    length = encoded_length(name, argument)
    if not 0 < length <= most:
        raise OutOfRange(f"{argument} is 1 to {most} bytes, not {length}")


def encoded_length(text: str, argument: str) -> int:
    """Bytes in UTF-8. Raises OutOfRange for a surrogate, as Python makes of a command line that is not UTF-8."""
    try:
        return len(text.encode())
    except UnicodeEncodeError:
        raise OutOfRange(f"{argument} is text, and {quoted(text)} cannot be encoded in UTF-8") from None


def check_seconds(seconds: object, argument: str = "timeout") -> None:
    """Raises TypeError for a value that is no number, ValueError for one that is not above zero (NaN is not)."""
    try:
        above = seconds > 0  # type: ignore[operator]
    except TypeError:
        raise TypeError(f"{argument} is a number of seconds, not {type(seconds).__name__}") from None
    if not above:
        raise ValueError(f"{argument} is above zero, not {seconds}; for no wait at all use wait=False")
