"""Names locks for people, in logs and in all tools.

A filesystem names each of its glocks by a kind and a number, in 8 and 16 hexadecimal digits (gfs/locking/glock.py).
Programs choose their own names. The results contain foreign text, which `printable` makes safe where it is shown.
"""

import re
from collections.abc import Callable
from typing import Final

KINDS: Final = {
    1: "the filesystem's state",
    2: "a file's contents",
    3: "free space",
    4: "metadata",
    5: "an open file",
    6: "a file lock (flock)",
    7: "a file's record locks",
    8: "the counting for quotas",
    9: "a journal",
    10: "the shared blocks of clones",
    12: "a file's locked ranges",
    13: "a running program",
    14: "a program that is being written",
}
# The number of these kinds is the number of an inode.
OF_FILES: Final = {2: "contents", 5: "open", 6: "flock", 7: "record locks", 12: "ranges", 13: "running", 14: "writing"}

_GLOCK: Final = re.compile(rb"(?=.{24}\Z) {7}([1-9a-f]) *([0-9a-f]+)")
_STATES: Final = {
    3: "the lock for renames between directories",
    16: "the size of the filesystem",
    17: "the lock of `corral gfs grow`",
    18: "the lock of `corral gfs scrub`",
    19: "the lock that shows pending deletions",
}
_NAMES: Final = {
    2: "the contents of {}",
    3: "the free space of the resource group at block {}",
    5: "the open state of {}",
    6: "a file lock (flock) on {}",
    7: "the table of record locks of {}",
    8: "the lock of `corral gfs quota`",
    9: "journal {}",
    10: "the shared blocks of family {} of clones",
    12: "the locked ranges of {}",
    13: "the running state of {}",
    14: "the writing state of {}",
}


def parse(resource: bytes) -> tuple[int, int]:
    """Returns the kind and the number of a glock, or zeros if no filesystem uses such a name."""
    found = _GLOCK.fullmatch(resource)
    return (0, 0) if found is None else (int(found[1], 16), int(found[2], 16))


def inode_of(resource: bytes) -> int:
    """Returns the inode that a glock protects, or 0."""
    kind, number = parse(resource)
    return number if kind in OF_FILES else 0


def name_file(inode: int, path: str = "", *, numbered: bool = False) -> str:
    """Names a file by its path below the mountpoint. A path without a leading slash lacks its upper directories.
    `numbered` adds the inode, for logs, which are read after the file may have been renamed."""
    if not path:
        return f"inode {inode}"
    whole = path.startswith("/")
    return (path if whole else f".../{path}") + (f" (inode {inode})" if numbered or not whole else "")


def name_glock(resource: bytes, file: Callable[[int], str] = name_file) -> str:
    """Names a lock in the lockspace of a filesystem. `file` names an inode."""
    kind, number = parse(resource)
    if kind in _NAMES:
        return _NAMES[kind].format(file(number) if kind in OF_FILES else number)
    if kind == 1 and number in _STATES:
        return _STATES[number]
    return f"{KINDS[kind]} {number}" if kind in KINDS else name_lock(resource)


def name_lock(resource: bytes) -> str:
    """Names the lock of a program."""
    return f"'{resource.decode(errors='backslashreplace')}'"
