"""Random owners, modes and ACLs, and the check of access that Linux makes. This shares no code with corral."""

import os
import struct
from itertools import combinations
from typing import NamedTuple

USERS, GROUPS = (11, 12, 13), (0, 21, 22)
PRINCIPALS = [(uid, gids) for uid in USERS for count in range(4) for gids in combinations(GROUPS, count)]
ACCESS, DEFAULT = "system.posix_acl_access", "system.posix_acl_default"
OWNER, USER, OWNING_GROUP, GROUP, MASK, OTHER = 1, 2, 4, 8, 16, 32
NO_ID = 0xFFFFFFFF


class Rights(NamedTuple):
    uid: int
    gid: int
    mode: int
    acl: bytes = b""

    @staticmethod
    def of(path):
        status, acl = os.stat(path), os.getxattr(path, ACCESS) if ACCESS in os.listxattr(path) else b""
        return Rights(status.st_uid, status.st_gid, status.st_mode & 0o777, acl)

    def allows(self, uid, gids, bit):
        """Follows acl_permission_check of Linux, which skips an ACL whose mask is empty."""
        mask = self.mode >> 3
        if uid == self.uid:
            return bool(self.mode >> 6 & bit)
        if not (self.acl and mask & 7):
            return bool((mask if self.gid in gids else self.mode) & bit)
        entries = list(struct.iter_unpack("<HHI", self.acl[4:]))
        mask = next((bits for tag, bits, _ in entries if tag == MASK), 7)
        matches = [bits for tag, bits, number in entries if (tag, number) == (USER, uid)] or [
            bits
            for tag, bits, number in entries
            if (tag == GROUP and number in gids) or (tag == OWNING_GROUP and self.gid in gids)
        ]
        return any(bits & mask & bit for bits in matches) if matches else bool(self.mode & bit)

    def access(self):
        return {(*each, bit) for each in PRINCIPALS for bit in (4, 2, 1) if self.allows(*each, bit)}

    def put_on(self, path):
        os.chown(path, self.uid, self.gid)
        os.setxattr(path, ACCESS, self.acl or b"\2\0\0\0")
        os.chmod(path, self.mode)


def random_rights(random, *, is_directory=False):
    """Half of them have an ACL. Most directories can be passed, so that the files in them matter."""

    def bits():
        return random.choice((0, 1, 5, 5, 5, 7, 7) if is_directory else (0, 0, 4, 4, 6, 6, 7, random.randrange(8)))

    owner, group, other, acl = random.choice((7, 7, 7, bits())), bits(), bits(), b""
    if random.random() < 0.5:
        entries = [(OWNER, owner, NO_ID), (OWNING_GROUP, bits(), NO_ID), (MASK, group, NO_ID), (OTHER, other, NO_ID)]
        entries += ((USER, bits(), uid) for uid in USERS if random.random() < 0.4)
        entries += ((GROUP, bits(), gid) for gid in GROUPS if random.random() < 0.4)
        entries.sort(key=lambda each: each[::2])
        acl = b"\2\0\0\0" + b"".join(struct.pack("<HHI", *each) for each in entries)
    return Rights(random.choice((0, *USERS)), random.choice(GROUPS), owner << 6 | group << 3 | other, acl)


def generous_acl(users=USERS, groups=GROUPS):
    """Returns an ACL that gives everything to each of these."""
    entries = [(OWNER, NO_ID), *((USER, each) for each in users), (OWNING_GROUP, NO_ID)]
    entries += [*((GROUP, each) for each in groups), (MASK, NO_ID), (OTHER, NO_ID)]
    return b"\2\0\0\0" + b"".join(struct.pack("<HHI", tag, 7, number) for tag, number in entries)
