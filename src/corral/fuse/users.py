"""The one search for the users of a mount: processes, loop devices, the NFS server, other mounts and containers.

    users_of             everything that keeps a mount from ending
    openers              the processes that have certain files open
    dependents_of_loops  the processes that cannot go on without the loop devices of a mount

A file is recognised by its device and not by its path, so bind mounts and mount namespaces make no difference. The
search reads /proc, /sys and the kernel's cached attributes, and sends no request to the mount. It does not see the
processes of other users, unless root asks. All functions block, so a server calls them in a thread.
"""

import enum
import os
import re
import stat
import threading
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from corral.api.gfs import INO_MASK
from corral.fuse import statx
from corral.fuse.kernelusers import block_devices, loop_devices, nfs_files
from corral.fuse.mounttable import (
    Attachment,
    MountEntry,
    attachments,
    device_number,
    device_parts,
    mount_of,
    mounts,
    other_namespaces,
    path_inside,
)
from corral.fuse.servername import is_of_mount
from corral.fuse.syncing.program import HOLDER_NAME
from corral.real.proc import procfs

NAMED_MAX: Final = 5  # users that an error message names
OPENERS_MAX: Final = 16  # of one file
OPENERS_S: Final = 1.5  # corrald waits 2 s for the answer of a mount.
PATIENCE_S: Final = 20.0  # This is the limit of all other searches.
_LAYERS: Final = ("lowerdir", "lowerdir+", "upperdir")  # These are options of overlayfs.


class Way(enum.Enum):
    """The way in which a process uses a file."""

    READS = enum.auto()  # It has a descriptor that cannot write.
    WRITES = enum.auto()
    MAPS = enum.auto()  # It has a mapping that cannot change the file. Its program is one.
    CHANGES_PAGES = enum.auto()
    WORKS_IN = enum.auto()
    HAS_AS_ROOT = enum.auto()


class Use(NamedTuple):
    pid: int
    inode: int
    way: Way


class Found(NamedTuple):
    uses: list[Use]
    is_complete: bool
    has_descriptors: bool  # Only mappings can be missing.


def search(devices: Collection[int], limit_s: float) -> Found:
    """Finds the uses of the files on these devices, and of these block devices themselves.

    A process that waits for a mount can hold the lock of its mappings. So the mappings come last, and the search has a
    thread that can be left behind."""
    uses: list[Use] = []
    halfway, complete, abandoned = threading.Event(), threading.Event(), threading.Event()

    def run() -> None:
        pids = procfs.pids()
        for look, done in ((_descriptors, halfway), (_mappings, complete)):
            for pid in pids:
                if abandoned.is_set():
                    return
                with suppress(OSError):  # The process has ended, or belongs to another user.
                    uses.extend(look(pid, devices))
            done.set()

    threading.Thread(target=run, name="search for users", daemon=True).start()
    is_complete, has_descriptors = complete.wait(limit_s), halfway.is_set()
    abandoned.set()
    return Found(list(uses), is_complete, has_descriptors)


def _descriptors(pid: int, devices: Collection[int]) -> Iterator[Use]:
    directory = os.open(f"/proc/{pid}/fd", os.O_RDONLY | os.O_DIRECTORY)
    try:
        for name in ("../root", "../cwd", *os.listdir(directory)):
            if (file := statx.cached(name.encode(), directory)) is None:
                continue
            is_device = stat.S_ISBLK(file[statx.MODE]) and device_number(*file[statx.NAMED_DEVICE]) in devices
            is_device = (
                is_device and procfs.name_of(pid) != HOLDER_NAME.encode()
            )  # A fuseblk has the number of its block.
            if is_device or device_number(*file[statx.DEVICE]) in devices:
                with suppress(FileNotFoundError):  # The descriptor has been closed.
                    yield Use(pid, file[statx.INODE], _way(directory, name))
    finally:
        os.close(directory)


def _way(directory: int, link: str) -> Way:
    if not link.isdecimal():
        return Way.HAS_AS_ROOT if link == "../root" else Way.WORKS_IN
    return Way.WRITES if os.lstat(link, dir_fd=directory).st_mode & stat.S_IWUSR else Way.READS


def _mappings(pid: int, devices: Collection[int]) -> Iterator[Use]:
    with open(f"/proc/{pid}/maps", "rb") as maps:
        text = maps.read()
    for device in (b"%02x:%02x" % device_parts(each) for each in devices):
        for rights, inode in re.findall(rb"(?m)^\S+ (\S+) \S+ %s (\d+)" % device, text) if device in text else ():
            yield Use(pid, int(inode), Way.CHANGES_PAGES if rights[1::2] == b"ws" else Way.MAPS)


# --- the users of a mount --------------------------------------------------------------------------------------------


def users_of(mountpoint: str, ignored: Collection[str] = ()) -> dict[int, str]:
    """Returns the names of all users that would make an unmount at this absolute path fail, or would keep its
    filesystem alive. The key is the pid, or a negative number for a user that is no process. The result leaves out
    umount(8), the processes of mounts, and the bind mounts on the paths `ignored`."""
    table = attachments()
    own = next((each for each in reversed(table) if each.entry.path == mountpoint), None)
    if own is None:
        return {}
    device, found = own.entry.device, search({own.entry.device}, PATIENCE_S)
    names = {pid: _name(pid) for pid in sorted({use.pid for use in found.uses}) if not is_of_mount(pid)}
    users = {pid: name for pid, name in names.items() if name not in ("umount", "")}
    others = [f"the loop device {loop.name} of {loop.inside}" for loop in loop_devices(device)]
    others += ["the NFS server"] * any(nfs_files(device))
    for pid, mount in _remaining(own, {0: table} | other_namespaces()):
        if mount.path in ignored:
            continue
        if pid:
            users.setdefault(pid, f"the mount namespace of {_name(pid)}")
        else:
            others.append(f"the mount {mount.path}")
    if not found.is_complete:
        others.append(f"unknown programs, because the search for them has not finished in {PATIENCE_S:g} s")
    return users | {-number: name for number, name in enumerate(others, 1)}


def _name(pid: int) -> str:
    return procfs.name_of(pid).decode(errors="replace")


def _remaining(own: Attachment, tables: dict[int, list[Attachment]]) -> Iterator[tuple[int, MountEntry]]:
    """Yields the mounts that need the filesystem of `own` and do not end with it, each with the key of its table.
    `tables[0]` is this namespace. Each service with a sandbox has a copy of the mount, to which an unmount
    propagates."""
    by_id = {each.id: each for table in tables.values() for each in table}
    parent = by_id.get(own.parent)
    groups, size = {parent.group} if parent else set(), 0
    while len(groups) > size:
        size = len(groups)
        groups |= {each.group for each in by_id.values() if each.sources & groups}

    def ends_too(mount: Attachment) -> bool:
        above = by_id.get(mount.parent)
        if above is None or parent is None or not above.sources & groups:
            return mount is own
        return path_inside(above.entry, mount.entry.path) == path_inside(parent.entry, own.entry.path)

    here = [each.entry for each in tables[0]]
    for pid, table in tables.items():
        for mount in table:
            is_below = mount.parent == own.id and not mount.entry.is_corral  # A command unmounts those itself.
            is_same = mount.entry.device == own.entry.device and not ends_too(mount)
            if is_below or is_same or (not pid and own.entry.device in _layers(mount, here)):
                yield pid, mount.entry


def _layers(mount: Attachment, table: list[MountEntry]) -> Iterator[int]:
    """Yields the devices of the layers of an overlayfs."""
    for name, _, paths in (option.partition("=") for option in mount.options):
        if mount.entry.type == "overlay" and name in _LAYERS:
            yield from (below.device for path in paths.split(":") if (below := mount_of(path, table)))


def named(users: dict[int, str]) -> str:
    """Returns a text such as "bash (123), the loop device /dev/loop0 of /a.raw and 7 more"."""
    first = [f"{name} ({pid})" if pid > 0 else name for pid, name in list(users.items())[:NAMED_MAX]]
    return ", ".join(first) + (f" and {len(users) - NAMED_MAX} more" if len(users) > NAMED_MAX else "")


# --- the users of files ----------------------------------------------------------------------------------------------


def openers(device: int, inodes: Sequence[int], limit_s: float = OPENERS_S) -> dict[int, list[int]]:
    """Returns the processes that have these files open or mapped, by inode number or node id. If the time suffices
    only for the descriptors, the result lacks the files without a known opener. With less time, it is empty.

    An `flock` belongs to an open file. The process that took it may have passed the descriptor on and ended, as `flock
    9` in a shell script does, and the kernel does not notify the mount."""
    found = search({device}, limit_s)
    pids: dict[int, set[int]] = {inode & INO_MASK: set() for inode in inodes}
    for use in found.uses:
        if use.inode in pids and use.way not in (Way.WORKS_IN, Way.HAS_AS_ROOT):
            pids[use.inode].add(use.pid)
    known = [inode for inode in inodes if found.is_complete or (found.has_descriptors and pids[inode & INO_MASK])]
    return {inode: sorted(pids[inode & INO_MASK])[:OPENERS_MAX] for inode in known}


def dependents_of_loops(connection: int) -> set[int]:
    """Returns the processes that depend on a loop device that can write to a file of this mount. They write to the
    device or to a file on it, have their root directory there, or are the first process of a container that has mounted
    it. That last rule leaves out a device that this namespace has mounted too, because a new namespace inherits all
    mounts."""
    devices = {number for loop in loop_devices(connection) if loop.is_writable for number in block_devices(loop)}
    if not devices:
        return set()
    ways = (Way.WRITES, Way.CHANGES_PAGES, Way.HAS_AS_ROOT)
    found = {use.pid for use in search(devices, PATIENCE_S).uses if use.way in ways}
    devices -= {mount.device for mount in mounts()}
    for pid in procfs.pids() if devices else ():
        with suppress(OSError):  # The process has ended.
            is_first = procfs.status_of(pid).get("NSpid", [])[1:][-1:] == ["1"]
            if is_first and any(mount.device in devices for mount in mounts(f"/proc/{pid}/mountinfo")):
                found.add(pid)
    return found
