"""ACLs in the format of Linux, written without the code of corral."""

import struct

ACCESS, DEFAULT = b"system.posix_acl_access", b"system.posix_acl_default"
NO_ID = 0xFFFFFFFF


def encode(*entries: tuple[int, int, int]) -> bytes:
    """Each entry has a tag, permissions and an id."""
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in entries)


def acl_of(mode: int, users: dict[int, int] | None = None) -> bytes:
    """Returns the ACL of a file with these permission bits. `users` has the rights of the named users; by default, user
    7 has all. The owning group may read."""
    named = [(2, rights, user) for user, rights in sorted((users or {7: 7}).items())]
    return encode((1, mode >> 6 & 7, NO_ID), *named, (4, 4, NO_ID), (16, mode >> 3 & 7, NO_ID), (32, mode & 7, NO_ID))


def minimal(mode: int) -> bytes:
    return encode((1, mode >> 6 & 7, NO_ID), (4, mode >> 3 & 7, NO_ID), (32, mode & 7, NO_ID))
