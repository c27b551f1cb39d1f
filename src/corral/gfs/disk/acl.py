"""POSIX access control lists, in the form that Linux gives to their extended attributes (acl(5)).

A list has entries for the owner, the group class and all others, and these are also the permission bits of the file.
The bits are the only record of them (`with_mode`), so chmod does not rewrite a list.
"""

import re
from errno import E2BIG, EINVAL
from struct import Struct
from typing import Final

ACCESS: Final = b"system.posix_acl_access"
DEFAULT: Final = b"system.posix_acl_default"
VERSION: Final = b"\2\0\0\0"
ENTRY: Final = Struct("<HHI")  # tag, permissions, id
SIZE_MAX: Final = 4096  # The kernel reads a list from a FUSE server into one page.

OWNER: Final = 0x01
USER: Final = 0x02
OWNING_GROUP: Final = 0x04
GROUP: Final = 0x08
MASK: Final = 0x10
OTHER: Final = 0x20
# The tags of a valid list have this order. It needs a mask if it names a user or a group.
_ORDER: Final = re.compile(b"\x01(\x04|\x02*\x04\x08*\x10)\x20")


def is_empty(acl: bytes) -> bool:
    """Returns whether a value stands for the removal of a list."""
    return acl in (b"", VERSION)


def check(acl: bytes) -> None:
    """Raises OSError unless the value is a list with entries."""
    if len(acl) > SIZE_MAX:
        raise OSError(E2BIG, f"an ACL has at most {(SIZE_MAX - len(VERSION)) // ENTRY.size} entries")
    if not acl.startswith(VERSION) or len(acl) % ENTRY.size != len(VERSION):
        raise OSError(EINVAL, "the value is not an ACL of version 2")
    entries = entries_of(acl)
    if any(tag > OTHER or bits > 7 for tag, bits, _ in entries):
        raise OSError(EINVAL, "the ACL has an unknown tag or permission")
    if not _ORDER.fullmatch(bytes(tag for tag, _, _ in entries)):
        raise OSError(EINVAL, "the ACL lacks an entry, or its entries are not in the order of acl(5)")


def is_minimal(acl: bytes) -> bool:
    """Returns whether the permission bits express the whole list."""
    return len(acl) == len(VERSION) + 3 * ENTRY.size


def mode_of(acl: bytes) -> int:
    """Returns the permission bits of a list. The entry before the last is the group class: the mask, if it exists."""
    entries = entries_of(acl)
    return entries[0][1] << 6 | entries[-2][1] << 3 | entries[-1][1]


def with_mode(acl: bytes, mode: int) -> bytes:
    """Returns `acl` with the entries of the owner, the group class and all others taken from `mode`."""
    entries = entries_of(acl)
    for index, shift in ((0, 6), (-2, 3), (-1, 0)):
        entries[index] = entries[index][0], mode >> shift & 7, entries[index][2]
    return VERSION + b"".join(ENTRY.pack(*entry) for entry in entries)


def entries_of(acl: bytes) -> list[tuple[int, int, int]]:
    return list(ENTRY.iter_unpack(acl[len(VERSION) :]))
