"""The error of an operation that needs a damaged block, and the stand-in for a file whose dinode is damaged.

The kernel removes or replaces only a name that it has looked up, and `rm` and `mv` ask for its attributes first. So
root's lookup of a damaged file returns a *stand-in*: a node id beyond all blocks, which contains the type and the block
from the directory entry. It has attributes, and every other operation on it gives EIO. The mount keeps no state of it.

Invariant:
  GFS-111  A damaged inode costs only itself. Its directory can be listed, and root can remove or replace its name. That
           frees none of its blocks.
"""

from typing import Final

from corral.api.gfs import INO_MASK, Attributes, Entry
from corral.gfs.cache.inode import KINDS, S_IFREG
from corral.gfs.disk.dirents import Found
from corral.gfs.disk.format import BLOCK

STAND_IN: Final = 1 << 47
_KIND_AT: Final = 43
_NUMBER: Final = (1 << _KIND_AT) - 1


class Damaged(OSError):
    """An EIO that will last until a repair, unlike that of a disk which does not answer."""


def stand_in(found: Found, now_ns: int) -> Entry:
    """Returns the reply to root's lookup of a damaged file. The kernel may keep nothing of it."""
    kind = found.type if found.type << 12 in KINDS else S_IFREG >> 12
    node = STAND_IN | kind << _KIND_AT | found.number & _NUMBER
    return Entry(node, 0, stand_in_attributes(node, now_ns), 0, 0)


def is_stand_in(node: int) -> bool:
    return STAND_IN <= node <= INO_MASK


def stand_in_attributes(node: int, now_ns: int) -> Attributes:
    """The file has no permissions. It is neither empty nor old, so that a program which copies files must open it and
    gets EIO, and one that removes empty or old files leaves it."""
    mode = (node >> _KIND_AT & 0xF) << 12
    return Attributes(node & _NUMBER, mode, 1, 0, 0, 0, BLOCK, BLOCK // 512, now_ns, now_ns, now_ns)
