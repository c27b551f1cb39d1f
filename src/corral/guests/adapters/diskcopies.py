"""Searches a datastore for a copy of a guest's disk that its record lacks (GUEST-4). These functions block.

`virsh blockcopy` lets a guest switch to a file that has no reference to the former image. If the host fails before it
has recorded that, only the size and the time of the file point to the guest.
"""

import fcntl
import os
import re
import struct
from collections.abc import Collection
from contextlib import suppress
from functools import cache, partial
from typing import Final

from corral import ClusterError
from corral.guests.adapters.images import late_files
from corral.guests.adapters.movefiles import HIDDEN
from corral.guests.adapters.qemu import FLOCK
from corral.guests.pure.records import Guest, ImageList
from corral.snapshots import chains
from corral.snapshots.definition import Definition, disk_has, format_of
from corral.snapshots.paths import exists
from corral.snapshots.qcow2 import backing_file

SECTOR: Final = 512  # QEMU rounds the size of a raw image up to this unit.
# Each format has the beginning of its header, the place of its virtual size, and the bytes in a unit of that size.
HEADERS: Final = {
    "qcow2": (rb"QFI\xfb", ">24xQ", 1),  # This is true of qcow too.
    "qed": (rb"QED\0", "<48xQ", 1),
    "vdi": (rb".{64}\x7f\x10\xda\xbe", "<368xQ", 1),
    "vmdk": (rb"KDMV", "<12xQ", SECTOR),
    "vpc": (rb"conectix", ">48xQ", 1),
    "luks": (rb"LUKS\xba\xbe\0\x01", ">104xI", SECTOR),  # This is the start of the data, which fills the rest.
}
POSSIBLE_COPY: Final = "the file {} may be a newer copy of its disk {}, as after `virsh blockcopy`"


def late_copy(guest: Guest, seen: ImageList, mountpoint: str, named: Collection[str]) -> str:
    """Returns a sentence about a file that may have replaced a disk of the guest, or "". Such a file has the virtual
    size of that disk, and was written after the disk was last seen in use. It is not among the images `named` by
    records and image lists, and no QEMU has it open. Raises OSError if a file cannot be read."""
    size_of = cache(partial(_virtual_size, known=guest.definition))
    for path, disks in late_files(guest, seen, mountpoint, named):
        with suppress(FileNotFoundError):
            sizes = _sizes(path).values()  # The format of a copy is not known.
            disk = next((each for each in disks if size_of(each) in sizes), "")
            if disk and not _has_other_purpose(path, guest, named):
                return POSSIBLE_COPY.format(path, disk)
    return ""


def _virtual_size(disk: str, known: Definition) -> int | None:
    """Returns the sectors of a disk, or None without any. It takes the format from the definition, because a guest can
    write any header into a raw disk."""
    target = next(target for target, path in known.disks.items() if path == disk)
    if (kind := format_of(known.xml, target)) == "qcow2":
        return _sizes(disk).get(kind) or None
    if kind in ("", *chains.PLAIN):
        sizes = _sizes(disk)
        return (disk_has(known.xml, target, "encryption") and sizes.get("luks")) or sizes["raw"] or None
    try:
        return chains.facts_of(disk, kind)["virtual-size"] // SECTOR or None
    except ClusterError as error:
        raise OSError(str(error)) from None


def _sizes(path: str) -> dict[str, int]:
    """Returns the sectors of a file as a raw image, and in the format of its header. It does not ask qemu-img, which
    would open the files that an unknown header names."""
    with open(path, "rb", buffering=0) as image:
        start, sizes = image.read(SECTOR).ljust(SECTOR), {"raw": -(-os.fstat(image.fileno()).st_size // SECTOR)}
    for kind, (magic, place, unit) in HEADERS.items():
        if re.match(magic, start, re.DOTALL):
            sectors = struct.unpack_from(place, start)[0] * unit // SECTOR
            sizes[kind] = sizes["raw"] - sectors if kind == "luks" else sectors
    return sizes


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
    is_foreign = below in named and os.path.realpath(below) not in map(os.path.realpath, guest.images)
    if os.path.basename(path).startswith(HIDDEN) or is_foreign:
        return True
    if _is_linked(path, guest.images) or _is_linked(path, named):  # The other directories may hang.
        return True
    with open(path, "rb", buffering=0) as image:
        holder = fcntl.fcntl(image, fcntl.F_OFD_GETLK, FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0))
    return bool(FLOCK.unpack(holder)[0] != fcntl.F_UNLCK)
