"""Small parts of sentences for people."""

import re


def without_times(sentence: str) -> str:
    """The cause of a wait without its seconds, because a change of the seconds alone is not worth a message."""
    return re.sub(r"\b\d+(\.\d+)? s\b", "", sentence)


def count(number: int, thing: str) -> str:
    """1 node, 3 nodes."""
    return f"{number} {thing}" if number == 1 else f"{number} {thing}s"


def yes(condition: object) -> str:
    return "yes" if condition else "no"
