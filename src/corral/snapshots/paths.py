"""Checks for files and listings of directories that raise OSError if the lookup fails (SNAP-8). They block.

The checks of `os.path` report a missing file after any error, and since Python 3.14 so do the methods of `Path`. On a
failing datastore, a restore would then count as ended, or a file would be left out of a snapshot.
"""

import errno
import os
import stat
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

MISSING: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)

AnyPath = str | os.PathLike[str]


def _mode(path: AnyPath, *, follows_links: bool = True) -> int:
    """Returns the `st_mode` of a file, or 0 if the file does not exist."""
    try:
        return os.stat(path, follow_symlinks=follows_links).st_mode
    except OSError as error:
        if error.errno not in MISSING:
            raise
    return 0


def exists(path: AnyPath) -> bool:
    return bool(_mode(path))


def is_missing(path: AnyPath) -> bool:
    """Returns whether the lookup of a file ends with ENOENT. Unlike `exists`, it raises each other error, also that of
    a link or of a directory on the way. The files of a guest need this, because such a file may return."""
    try:
        os.stat(path)
    except FileNotFoundError:
        return True
    return False


def lexists(path: AnyPath) -> bool:
    return bool(_mode(path, follows_links=False))


def is_file(path: AnyPath) -> bool:
    return stat.S_ISREG(_mode(path))


def is_dir(path: AnyPath) -> bool:
    return stat.S_ISDIR(_mode(path))


def is_symlink(path: AnyPath) -> bool:
    return stat.S_ISLNK(_mode(path, follows_links=False))


def _entries(directory: Path) -> list[os.DirEntry[str]]:
    try:
        with os.scandir(directory) as entries:
            return sorted(entries, key=lambda entry: entry.name)
    except OSError as error:
        if error.errno not in MISSING:
            raise
    return []


def matching(directory: Path, pattern: str) -> list[Path]:
    """Returns the paths below a directory that match a glob pattern, in sorted order."""
    first, _, rest = pattern.partition("/")
    found = [directory / entry.name for entry in _entries(directory) if fnmatchcase(entry.name, first)]
    return [path for each in found for path in matching(each, rest)] if rest else found


def all_below(top: Path) -> Iterator[Path]:
    """Yields each path below a directory, without following symbolic links to other directories."""
    waiting = [top]
    while waiting:
        for entry in _entries(waiting.pop()):
            yield Path(entry.path)
            if entry.is_dir(follow_symlinks=False):
                waiting.append(Path(entry.path))
