"""Looks for a file whose absence allows a change, such as a new key or a new filesystem."""

from pathlib import Path


def exists(path: Path) -> bool:
    """Raises OSError if the answer is not known. Since Python 3.14, `Path.exists` returns False then."""
    try:
        path.stat()
    except (FileNotFoundError, NotADirectoryError):
        return False
    return True
