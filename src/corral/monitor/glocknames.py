"""The names of the locks that a filesystem takes for itself: a kind and a number, in 8 and 16 hexadecimal digits."""

from typing import Final

KINDS: Final = {
    1: "the filesystem's state",
    2: "a file's contents",
    3: "free space",
    4: "metadata",
    5: "an open file",
    6: "a file lock (flock)",
    7: "a file's record locks",
    9: "a journal",
}
OF_FILES: Final = {2: "contents", 5: "open", 6: "flock", 7: "record locks"}  # kinds whose number is that of a file


def parse(resource: bytes) -> tuple[int, int]:
    """Returns kind and number, or zeros if no filesystem uses such a name."""
    try:
        return (int(resource[:8], 16), int(resource[8:], 16)) if len(resource) == 24 else (0, 0)
    except ValueError:
        return 0, 0
