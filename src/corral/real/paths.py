"""Tells whether a file exists, for callers that would otherwise replace a key or format a disk after an I/O error."""

from pathlib import Path


def exists(path: Path) -> bool:
    """Raises OSError if the answer is not known. Since Python 3.14, `Path.exists` returns False then."""
    try:
        path.stat()
    except (FileNotFoundError, NotADirectoryError):
        return False
    return True
