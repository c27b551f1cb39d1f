"""Small parts of sentences for people."""


def count(number: int, thing: str) -> str:
    """1 node, 3 nodes."""
    return f"{number} {thing}" if number == 1 else f"{number} {thing}s"


def yes(condition: object) -> str:
    return "yes" if condition else "no"
