"""The kernel's table of mounts. It is read without access to a mount, which may hang."""

import contextlib
import os
import re
from collections.abc import Sequence
from pathlib import PurePath
from typing import Final, NamedTuple

from corral.real.proc import procfs

SUBTYPE: Final = "fuse.corral"
BLOCK_SUBTYPE: Final = "fuseblk.corral"  # Such a mount lies on its dirty block (syncing/block.py).
TYPES: Final = (SUBTYPE, BLOCK_SUBTYPE)
LISTING: Final = f"findmnt -t {BLOCK_SUBTYPE},{SUBTYPE}"
_MINOR_BITS: Final = 20


class MountEntry(NamedTuple):
    """A line of /proc/self/mountinfo."""

    device: int  # the kernel's number of the device, which for FUSE is also that of its connection
    path: str
    type: str
    source: str  # For both types of corral, this is the LUN.
    read_only: bool = False  # for all mounts of this filesystem on the node
    root: str = "/"  # the directory of the filesystem that a bind mount shows

    @property
    def is_corral(self) -> bool:
        return self.type in TYPES

    @property
    def has_device(self) -> bool:
        """Returns whether the filesystem lies on a block device."""
        return device_parts(self.device)[0] != 0


def own_entry(connection: int, path: str, source: str) -> MountEntry:
    """Returns the entry of a mount of corral without the table, in which it may be missing."""
    entry = MountEntry(connection, path, SUBTYPE, source)
    return entry._replace(type=BLOCK_SUBTYPE) if entry.has_device else entry


def is_of_corral(st_dev: int) -> bool:
    """Returns whether a file with this device lies on a mount of corral."""
    return any(each.is_corral and each.device == number_of(st_dev) for each in mounts())


def mounts(table: str = "/proc/self/mountinfo") -> list[MountEntry]:
    """All mounts of this namespace, or of the process whose table is given. Later ones are on top."""
    with open(table, encoding="utf-8", errors="surrogateescape", newline="\n") as file:
        return [mounted for line in file if (mounted := _mountinfo(line)) is not None]


class Attachment(NamedTuple):
    """A mount with its place in the tree of its namespace."""

    entry: MountEntry
    id: int
    parent: int
    group: str  # Its peer group, or "" if the mount is not shared.
    sources: set[str]  # The peer groups from which mounts and unmounts propagate to it.
    options: list[str]  # These are the options of its filesystem.


def attachments(process: int | str = "self") -> list[Attachment]:
    with open(f"/proc/{process}/mountinfo", encoding="utf-8", errors="surrogateescape", newline="\n") as file:
        return [_attachment(entry, line) for line in file if (entry := _mountinfo(line)) is not None]


def _attachment(entry: MountEntry, line: str) -> Attachment:
    left, _, right = line.rstrip("\n").partition(" - ")
    fields = left.split(" ")
    groups = dict(each.split(":", 1) for each in fields[6:] if ":" in each)
    options = [unescape(each) for each in right.split(" ")[-1].split(",")]
    return Attachment(entry, int(fields[0]), int(fields[1]), groups.get("shared", ""), set(groups.values()), options)


def _mountinfo(line: str) -> MountEntry | None:
    """The kernel escapes only space, tab, newline and backslash in a name. Other white space (a carriage return, a
    no-break space) belongs to the name, so `str.split()` without an argument would cut it."""
    left, separator, right = line.rstrip("\n").partition(" - ")
    fields, rest = left.split(" "), right.split(" ")
    if not separator or len(fields) < 5 or len(rest) < 2:
        return None
    read_only = len(rest) > 2 and "ro" in rest[2].split(",")
    major, minor = map(int, fields[2].split(":"))
    device, root, path = device_number(major, minor), unescape(fields[3]), unescape(fields[4])
    return MountEntry(device, path, rest[0], unescape(rest[1]), read_only, root)


def unescape(text: str) -> str:
    """Each octal escape stands for one byte, so a character of UTF-8 may have several."""
    if text.isascii() and "\\" not in text:
        return text
    data = text.encode(errors="surrogateescape")
    data = re.sub(rb"\\([0-7]{3})", lambda match: bytes([int(match[1], 8) & 0xFF]), data)
    return data.decode(errors="surrogateescape")


def mounted_at(path: str) -> MountEntry | None:
    """The topmost mount at this path, found without access to the path."""
    path = absolute(path)
    found = None
    for mounted in mounts():
        if mounted.path == path:
            found = mounted
    return found


def flags_at(path: str) -> list[str]:
    """Returns the flags of the topmost mount at this path and of its filesystem, such as ro and nosuid."""
    flags = []
    with open("/proc/self/mountinfo", encoding="utf-8", errors="surrogateescape", newline="\n") as file:
        for line in file:
            if (mounted := _mountinfo(line)) is not None and mounted.path == path:
                flags = line.split(" ")[5].split(",") + ["ro"] * mounted.read_only
    return flags


def is_mounted(mounted: MountEntry) -> bool:
    """True if the filesystem is still mounted, and no other one covers it."""
    now = mounted_at(mounted.path)
    return now is not None and now.device == mounted.device


def mount_of(file: str, table: Sequence[MountEntry]) -> MountEntry | None:
    """Returns the mount in which an absolute path lies. The path has no symbolic links."""
    above = [mount for mount in reversed(table) if PurePath(file).is_relative_to(mount.path)]
    return max(above, key=lambda mount: len(mount.path), default=None)


def path_inside(mount: MountEntry, path: str) -> str:
    """Converts a path in a mount to the path from the root of its filesystem."""
    return os.path.normpath(os.path.join(mount.root, os.path.relpath(path, mount.path)))


def other_namespaces() -> dict[int, list[Attachment]]:
    """Returns the mounts of each other mount namespace, by the lowest pid in it."""
    seen = {os.readlink("/proc/self/ns/mnt")}
    found = {}
    for pid in procfs.pids():
        with contextlib.suppress(OSError):  # the process has ended, or belongs to another user
            if (namespace := os.readlink(f"/proc/{pid}/ns/mnt")) not in seen:
                found[pid] = attachments(pid)
                seen.add(namespace)
    return found


def namespaces_with(device: int) -> list[int]:
    """One process of each other mount namespace that has this mount, such as a container's."""
    return [pid for pid, table in other_namespaces().items() if any(each.entry.device == device for each in table)]


def device_number(major: int, minor: int) -> int:
    return major << _MINOR_BITS | minor


def number_of(st_dev: int) -> int:
    """Converts the number of a device from the form of stat(2) to that of the kernel."""
    return device_number(os.major(st_dev), os.minor(st_dev))


def device_parts(number: int) -> tuple[int, int]:
    return divmod(number, 1 << _MINOR_BITS)


def absolute(path: str) -> str:
    """Resolves symbolic links in the parents. The last component, perhaps a dead mount, is not accessed."""
    head, tail = os.path.split(os.path.abspath(path))
    return os.path.join(os.path.realpath(head), tail)
