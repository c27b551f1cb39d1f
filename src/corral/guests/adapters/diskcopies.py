"""Searches a datastore for a copy of a guest's disk that its record lacks (GUEST-4). These functions block.

`virsh blockcopy` lets a guest switch to a file that has no reference to the former image. If the host fails before it
has recorded that, only the size and the time of the file point to the guest.
"""

import fcntl
import os
import struct
from collections.abc import Collection
from contextlib import suppress
from typing import Final

from corral.guests.adapters.images import late_files
from corral.guests.adapters.movefiles import HIDDEN
from corral.guests.adapters.qemu import FLOCK
from corral.guests.pure.records import Guest, ImageList
from corral.snapshots.definition import Definition, format_of
from corral.snapshots.paths import exists
from corral.snapshots.qcow2 import MAGIC, backing_file

HEADER: Final = struct.Struct(">4s20xQ")  # A qcow2 image begins with its magic, and has its virtual size here.
SECTOR: Final = 512  # QEMU rounds the size of a raw image up to this unit.
POSSIBLE_COPY: Final = "the file {} may be a newer copy of its disk {}, as after `virsh blockcopy`"


def late_copy(guest: Guest, seen: ImageList, mountpoint: str, named: Collection[str]) -> str:
    """Returns a sentence about a file that may have replaced a disk of the guest, or "". Such a file has the virtual
    size of that disk, and was written after the disk was last seen in use. It is not among the images `named` by
    records and image lists, and no QEMU has it open. Raises OSError if a file cannot be read."""
    for path, disks in late_files(guest, seen, mountpoint, named):
        with suppress(FileNotFoundError):
            sizes = _sizes(path)  # The format of a copy is not known.
            disk = next((each for each in disks if _virtual_size(each, guest.definition) in sizes), "")
            if disk and not _has_other_purpose(path, guest, named):
                return POSSIBLE_COPY.format(path, disk)
    return ""


def _virtual_size(disk: str, known: Definition) -> int | None:
    """Takes the format from the definition, because a guest can write any header into a raw disk."""
    raw, declared = _sizes(disk)
    is_qcow2 = any(format_of(known.xml, target) == "qcow2" for target, path in known.disks.items() if path == disk)
    return (declared if is_qcow2 else raw) or None


def _sizes(path: str) -> tuple[int, int]:
    """Returns the sectors of a file as a raw image, and as a qcow2 image. The latter is 0 without such a header."""
    with open(path, "rb", buffering=0) as image:
        magic, declared = HEADER.unpack(image.read(HEADER.size).ljust(HEADER.size))
        return -(-os.fstat(image.fileno()).st_size // SECTOR), declared // SECTOR if magic == MAGIC else 0


def _is_linked(path: str, images: Collection[str]) -> bool:
    """Finds the links by listing directories, because the lookup of an image takes its lock from its host."""
    for directory in {*map(os.path.dirname, images)}:
        with suppress(FileNotFoundError, NotADirectoryError, PermissionError), os.scandir(directory) as entries:
            links = [entry.path for entry in entries if entry.path in images and entry.is_symlink()]
            if any(exists(each) and os.path.samefile(each, path) for each in links):
                return True
    return False


def _has_other_purpose(path: str, guest: Guest, named: Collection[str]) -> bool:
    """Returns whether a file belongs to a move, is an overlay of another guest's image, is a named image behind a link,
    or is locked on any host."""
    below = os.path.normpath(backing_file(path))
    if os.path.basename(path).startswith(HIDDEN) or (below in named and below not in guest.images):
        return True
    if _is_linked(path, guest.images) or _is_linked(path, named):  # The other directories may hang.
        return True
    with open(path, "rb", buffering=0) as image:
        holder = fcntl.fcntl(image, fcntl.F_OFD_GETLK, FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0))
    return bool(FLOCK.unpack(holder)[0] != fcntl.F_UNLCK)
