"""Finds out from /proc whether the caller of a READ could change its pages through a mapping."""

from contextlib import suppress
from pathlib import Path

from corral.api.gfs import INO_MASK
from corral.real.proc.lookout import run_unless_stuck


def is_mapped_by(thread: int, node: int) -> bool:
    """Returns whether the process of a thread has a shared, writable mapping of a file, or may have one. That includes
    a process whose list of mappings is locked, because a page fault can keep that lock until its READ is answered."""
    found = [True]

    def look() -> None:
        with suppress(OSError):
            found[0] = _has_mapping(thread, node & INO_MASK)

    run_unless_stuck(look)
    return found[0]


def _has_mapping(thread: int, inode: int) -> bool:
    """A mapping through overlayfs shows the device and the inode number of that layer, which may be any number."""
    mappings = [line.split() for line in Path(f"/proc/{thread}/maps").read_bytes().split(b"\n") if line]
    shared = [(row[3], int(row[4])) for row in mappings if row[1][1:2] == b"w" and row[1][3:] == b"s"]
    if any(number == inode for _, number in shared):
        return True
    mounts = Path(f"/proc/{thread}/mountinfo").read_bytes().split(b"\n") if shared else []
    layers = {b"%02x:%02x" % tuple(map(int, line.split()[2].split(b":"))) for line in mounts if b" - overlay " in line}
    return any(device in layers for device, _ in shared)
