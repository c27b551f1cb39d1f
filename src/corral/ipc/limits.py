"""Checks the arguments of a program before they are sent, because corrald disconnects a program that exceeds a
limit."""

from corral.base.arguments import encoded_length
from corral.base.errors import OutOfRange
from corral.base.text import quoted

ID_MAX = 1 << 53


def check_text(what: str, text: str, limit: int) -> None:
    """Checks that a text is a str of 1 to `limit` bytes in UTF-8."""
    if not isinstance(text, str):
        raise TypeError(f"{what} is a str, not {quoted(text)}")
    length = encoded_length(text, what)
    if not 1 <= length <= limit:
        raise OutOfRange(f"{what} has 1 to {limit} bytes, not {length}")


def check_number(what: str, number: int, low: int, high: int) -> None:
    if not isinstance(number, int) or isinstance(number, bool):
        raise TypeError(f"{what} is an int, not {number!r}")
    if not low <= number <= high:
        raise OutOfRange(f"{what} is {low} to {high}, not {number}")
