"""Replaces small files, so that a crash leaves the old or the new content. These functions block."""

import os
from pathlib import Path


def write_whole(path: Path, content: bytes) -> None:
    """Replaces a file through the name `new` beside it, so its directory may have only one writer at a time."""
    with path.with_name("new").open("wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
    path.with_name("new").replace(path)


def sync_directory(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def write_durably(path: Path, content: bytes) -> None:
    write_whole(path, content)
    sync_directory(path.parent)
