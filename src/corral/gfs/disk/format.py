"""Bytes on the shared disk: the constants and layouts of docs/internals/format/disk.md (normative), and the seal on
every block.

A `StructLayout` names the fields of one structure in order; a unit test compares each with its table in the document.
Everything that is journaled starts with the 32-byte block header: magic, type, checksum, fsid, own address,
generation. `seal` fills it, `check` verifies it and raises `BlockDamaged` with a reason that can be counted and
shown.
"""

import zlib
from struct import Struct, calcsize
from typing import Any, Final, final

import google_crc32c

BLOCK: Final = 4096
SECTOR: Final = 512
MAGIC: Final = 0x4C41524F  # "ORAL", little-endian
VERSION: Final = 1
SUPERBLOCK_AT: Final = 16  # block number
CLAIM_AT: Final = SUPERBLOCK_AT - 1  # tools/claim.py
OWNER_AT: Final = SUPERBLOCK_AT - 2  # owner.py
CANDIDATE_AT: Final = SUPERBLOCK_AT - 3
PROOF_AT: Final = SUPERBLOCK_AT - 4
IDENTITY_AT: Final = SUPERBLOCK_AT - 5  # identity.py

# Block types. Append only; numbers are never reused.
SUPERBLOCK: Final = 1
RGRP: Final = 2
RGRP_BITMAP: Final = 3
DINODE: Final = 4
EXTENT_NODE: Final = 5
LEAF: Final = 6
TABLE: Final = 7
LOG_HEADER: Final = 8
LOG_DESCRIPTOR: Final = 9
XATTR: Final = 10
XATTR_DATA: Final = 11  # reserved
LOG_REVOKES: Final = 12
RINDEX: Final = 13
CLAIM: Final = 14
OWNER: Final = 15
CANDIDATE: Final = 16
PROOF: Final = 17
QUOTA_BLOCK: Final = 18
FAMILY: Final = 20
COUNT_NODE: Final = 21
IDENTITY: Final = 22
HOLD: Final = 23
TYPE_NAMES: Final = {
    SUPERBLOCK: "superblock",
    RGRP: "resource group",
    RGRP_BITMAP: "resource group bitmap",
    DINODE: "dinode",
    EXTENT_NODE: "extent node",
    LEAF: "directory leaf",
    TABLE: "directory table",
    LOG_HEADER: "log header",
    LOG_DESCRIPTOR: "log descriptor",
    XATTR: "extended attributes",
    XATTR_DATA: "extended attribute data",
    LOG_REVOKES: "log revokes",
    RINDEX: "resource group index",
    CLAIM: "claim",
    OWNER: "owner record",
    CANDIDATE: "candidate",
    PROOF: "proof",
    QUOTA_BLOCK: "quota block",
    FAMILY: "family",
    COUNT_NODE: "count node",
    IDENTITY: "identity record",
    HOLD: "hold",
}

# Block states in a resource group's bitmap: two bits, four blocks a byte, lowest bits first.
FREE: Final = 0
USED: Final = 1
UNLINKED: Final = 2
DINODE_STATE: Final = 3
STATE_NAMES: Final = ("FREE", "USED", "UNLINKED", "DINODE")

# The header of a large group records each further bitmap as FREE or USED, if all its blocks have that state, or as:
STORED: Final = 2

# Flags of a dinode.
STUFFED: Final = 0x1
SYSTEM: Final = 0x2
EXHASH: Final = 0x4
TRUNCATING: Final = 0x8
RESERVED: Final = 0x10
IMMUTABLE: Final = 0x20
APPEND_ONLY: Final = 0x40
PROTECTED: Final = IMMUTABLE | APPEND_ONLY
NODUMP: Final = 0x80
NOATIME: Final = 0x100
QUOTA_TOP: Final = 0x200
PARKS: Final = 0x400
ACCESS_ACL: Final = 0x1000
DEFAULT_ACL: Final = 0x2000
CAPABLE: Final = 0x4000
LINKABLE: Final = 0x8000

# Flags of a log header.
UNMOUNT: Final = 0x1
FROZEN: Final = 0x2  # This flag is set only together with UNMOUNT.

# Flags of the owner record.
OPEN: Final = 0x1

# Flags of an extent.
UNWRITTEN: Final = 0x1
SHARED: Final = 0x2

# Features. A mount refuses unknown INCOMPATIBLE bits, and refuses to write with unknown READ_ONLY_COMPATIBLE bits.
DAMAGED: Final = 0x1  # COMPATIBLE: a mount has found damage, and no repair has followed
LABELED: Final = 0x2  # COMPATIBLE: the device has had the label (label.py)
MAY_PARK: Final = 0x4  # COMPATIBLE: mounts may set PARKED_EXTENTS without an operator
FEATURES_COMPATIBLE: Final = MAY_PARK  # mkfs sets these
FEATURES_READ_ONLY: Final = 0
FEATURES_INCOMPATIBLE: Final = 0x1  # EXTENTS_EXHASH_CLUSTERS: the format of version 1
UNDER_REPAIR: Final = 0x2  # INCOMPATIBLE: fsck changes the filesystem, so only fsck may use it
GROWN: Final = 0x4  # INCOMPATIBLE: resource groups follow those of the rindex (grown.py)
SLOT_DIRECTORIES: Final = 0x8  # INCOMPATIBLE: a chain of directories continues the master directory (cache/system.py)
UNWRITTEN_EXTENTS: Final = 0x10  # INCOMPATIBLE: extents may have the flag UNWRITTEN
LARGE_GROUPS: Final = 0x20  # INCOMPATIBLE: resource groups may have several bitmaps (rgrp.py)
EXTENDED_ATTRIBUTES: Final = 0x40  # INCOMPATIBLE: dinodes may have a chain of attributes (xattrs.py)
PROTECTED_FILES: Final = 0x80  # INCOMPATIBLE: dinodes may be IMMUTABLE or APPEND_ONLY
QUOTAS: Final = 0x200  # INCOMPATIBLE: quotas are on, or have been (cache/quota.py)
CLONES: Final = 0x400  # INCOMPATIBLE: files may share blocks (family.py)
PARKED_EXTENTS: Final = 0x800  # INCOMPATIBLE: files may have parked extents (ops/parking.py)
FEATURES_KNOWN: Final = (
    FEATURES_INCOMPATIBLE
    | GROWN
    | SLOT_DIRECTORIES
    | UNWRITTEN_EXTENTS
    | LARGE_GROUPS
    | EXTENDED_ATTRIBUTES
    | PROTECTED_FILES
    | QUOTAS
    | CLONES
    | PARKED_EXTENTS
)


class BlockDamaged(Exception):
    """The block `number` is invalid: wrong type, address, checksum or content."""

    def __init__(self, number: int, reason: str) -> None:
        super().__init__(f"block {number}: {reason}")
        self.number = number
        self.reason = reason


@final
class StructLayout:
    """One fixed structure: fields (name, struct code) in order, little-endian, no implicit padding.

    A field with a pad code ("8x") is packed as zeros, and is not unpacked.
    """

    def __init__(self, name: str, *fields: tuple[str, str]) -> None:
        form = Struct("<" + "".join(code for _, code in fields))
        self.name = name
        self.size = form.size
        self.pack = form.pack
        self.pack_into = form.pack_into
        self.unpack_from = form.unpack_from
        offset = 0
        table: list[tuple[int, int, str]] = []
        for field, code in fields:
            table.append((offset, calcsize("<" + code), field))
            offset += calcsize("<" + code)
        self.fields: Final = tuple(table)
        self._names: Final = [field for field, code in fields if not code.endswith("x")]

    def names(self) -> list[str]:
        return list(self._names)

    def read(self, block: Any, offset: int = 0) -> dict[str, Any]:
        """Returns the fields by name, for tools and tests. Hot paths use `unpack_from`."""
        return dict(zip(self.names(), self.unpack_from(block, offset), strict=True))


HEADER: Final = StructLayout(
    "block header",
    ("magic", "I"),
    ("type", "H"),
    ("reserved", "2x"),
    ("checksum", "I"),
    ("fsid", "4x"),  # `seal` and `fsid_of` access it.
    ("number", "Q"),
    ("generation", "Q"),
)
HEADER_SIZE: Final = 32
_CHECKSUM: Final = Struct("<I")
_CHECKSUM_AT: Final = 8
_FSID_AT: Final = 12
_IDENTITY: Final = Struct("<I4xIIQ")  # magic, checksum, fsid and number

SUPER: Final = StructLayout(
    "superblock",
    ("version", "I"),
    ("block_size", "I"),
    ("compatible", "Q"),
    ("read_only_compatible", "Q"),
    ("incompatible", "Q"),
    ("uuid", "16s"),
    ("created_ns", "Q"),
    ("blocks", "Q"),
    ("master", "Q"),
    ("root", "Q"),
    ("rgrps", "I"),
    ("rgrp_blocks", "I"),
    ("journals", "I"),
    ("cluster_blocks", "I"),
    ("copy_1", "Q"),
    ("copy_2", "Q"),
    ("lock_table", "64s"),
    ("made_blocks", "Q"),
    ("bitmap_blocks", "I"),
    ("reserved", "52x"),
)

RGRP_HEAD: Final = StructLayout(
    "resource group",
    ("flags", "I"),
    ("free", "I"),
    ("dinodes", "I"),
    ("unlinked", "I"),
    ("data0", "Q"),
    ("blocks", "I"),
    ("index", "I"),
    ("clusters", "32s"),
    ("bitmaps", "32s"),
)
BITMAP_HEAD: Final = StructLayout(
    "resource group bitmap", ("group", "Q"), ("reserved", "24x"), ("clusters", "32s"), ("reserved", "32x")
)
BITMAP_AT: Final = 128
BITMAP_SIZE: Final = BLOCK - BITMAP_AT  # 3968
RGRP_BLOCKS_MAX: Final = BITMAP_SIZE * 4  # 15872, for each bitmap of a group
RGRP_BITMAPS_MAX: Final = 32
CLUSTER: Final = 64  # blocks in an inode cluster: 16 bytes of bitmap
CLUSTER_BYTES: Final = CLUSTER // 4

RINDEX_ENTRY: Final = StructLayout("rindex entry", ("address", "Q"), ("data0", "Q"), ("blocks", "I"), ("flags", "I"))
RINDEX_AT: Final = 64
RINDEX_MAX: Final = (BLOCK - RINDEX_AT) // RINDEX_ENTRY.size  # 168
RINDEX_HEAD: Final = StructLayout("rindex block", ("count", "I"), ("index", "I"), ("reserved", "24x"))

DINODE_HEAD: Final = StructLayout(
    "dinode",
    ("formal", "Q"),
    ("mode", "I"),
    ("uid", "I"),
    ("gid", "I"),
    ("nlink", "I"),
    ("size", "Q"),
    ("blocks", "Q"),
    ("atime_ns", "q"),
    ("mtime_ns", "q"),
    ("ctime_ns", "q"),
    ("btime_ns", "q"),
    ("rdev", "I"),
    ("flags", "I"),
    ("height", "B"),
    ("depth", "B"),
    ("items", "H"),
    ("xattr_inline", "H"),
    ("reserved", "2x"),
    ("entries", "Q"),
    ("parent", "Q"),
    ("parent_formal", "Q"),
    ("xattr", "Q"),
    ("goal_data", "Q"),
    ("goal_dinode", "Q"),
    ("quota_directory", "I"),
    ("quota_epoch", "I"),
    ("family", "Q"),
    ("family_formal", "Q"),
    ("quota_blocks", "Q"),
    ("reserved", "56x"),
)
PAYLOAD_AT: Final = 256
PAYLOAD: Final = BLOCK - PAYLOAD_AT  # 3840
TARGET_MAX: Final = 4095  # These are the bytes of the longest symbolic link.

XATTR_HEAD: Final = StructLayout("attribute block", ("inode", "Q"), ("next", "Q"), ("used", "H"), ("reserved", "14x"))
XATTR_ENTRY: Final = StructLayout("attribute", ("name_length", "B"), ("reserved", "3x"), ("value_length", "I"))
XATTR_AT: Final = 64
XATTR_SIZE: Final = BLOCK - XATTR_AT  # 4032
XATTR_BLOCKS_MAX: Final = 32

EXTENT: Final = StructLayout("extent", ("logical", "Q"), ("physical", "Q"), ("count", "I"), ("flags", "I"))
INDEX: Final = StructLayout("index entry", ("logical", "Q"), ("child", "Q"), ("reserved", "8x"))
NODE_HEAD: Final = StructLayout(
    "extent node",
    ("level", "H"),
    ("items", "H"),
    ("reserved", "4x"),
    ("inode", "Q"),
    ("formal", "Q"),
    ("btime_ns", "q"),
)
NODE_AT: Final = 64
ROOT_ITEMS: Final = PAYLOAD // EXTENT.size  # 160
NODE_ITEMS: Final = (BLOCK - NODE_AT) // EXTENT.size  # 168
HEIGHT_MAX: Final = 3

FAMILY_HEAD: Final = StructLayout(
    "family", ("formal", "Q"), ("files", "Q"), ("height", "H"), ("items", "H"), ("reserved", "204x")
)
COUNTED_RUN: Final = StructLayout("counted run", ("physical", "Q"), ("references", "Q"), ("count", "I"), ("flags", "I"))

DIRENT: Final = StructLayout(
    "dirent",
    ("formal", "Q"),
    ("number", "Q"),
    ("hash", "I"),
    ("length", "H"),
    ("name_length", "B"),
    ("type", "B"),
)
NAME_MAX: Final = 255
LEAF_HEAD: Final = StructLayout(
    "directory leaf",
    ("depth", "H"),
    ("used", "H"),
    ("entries", "H"),
    ("reserved", "2x"),
    ("next", "Q"),
    ("directory", "Q"),
    ("reserved", "8x"),
)
LEAF_AT: Final = 64
LEAF_SIZE: Final = BLOCK - LEAF_AT  # 4032
TABLE_HEAD: Final = StructLayout(
    "directory table", ("index", "I"), ("reserved", "4x"), ("directory", "Q"), ("reserved", "16x")
)
TABLE_AT: Final = 64
TABLE_POINTERS: Final = 256  # in one table block
INLINE_DEPTH: Final = 8  # up to 2^8 pointers lie in the dinode
DEPTH_MAX: Final = 16  # 2^8 table blocks; beyond it leaves are chained

LOG_HEAD: Final = StructLayout(
    "log header",
    ("sequence", "Q"),
    ("flags", "I"),
    ("slot", "I"),
    ("position", "Q"),
    ("tail", "Q"),
    ("tail_sequence", "Q"),
    ("length", "I"),
    ("descriptors", "I"),
    ("revoke_blocks", "I"),
    ("tags", "I"),
    ("revokes", "I"),
    ("reserved", "4x"),
    ("wall_ns", "Q"),
    ("uuid", "16s"),
)
LOG_LIST: Final = StructLayout("log list", ("sequence", "Q"), ("count", "I"), ("reserved", "20x"))
LOG_TAG: Final = StructLayout("log tag", ("number", "Q"), ("checksum", "I"), ("flags", "I"))
LOG_REVOKE: Final = StructLayout("log revoke", ("number", "Q"))
LOG_AT: Final = 64
LOG_TAGS_MAX: Final = (BLOCK - LOG_AT) // LOG_TAG.size  # 252
LOG_REVOKES_MAX: Final = (BLOCK - LOG_AT) // LOG_REVOKE.size  # 504

# The mount that has written a log header or the owner record.
WRITER: Final = StructLayout(
    "writer", ("cluster", "16s"), ("incarnation", "Q"), ("node", "I"), ("reserved", "4x"), ("host", "64s")
)
WRITER_AT: Final = 128
OWNER_HEAD: Final = StructLayout(
    "owner record", ("uuid", "16s"), ("flags", "I"), ("reserved", "12x"), ("lockproto", "64s")
)
IDENTITY_HEAD: Final = StructLayout("identity record", ("uuid", "16s"), ("cluster", "16s"))

STATFS: Final = StructLayout("statfs", ("total", "q"), ("free", "q"), ("dinodes", "q"))
SCRUB: Final = StructLayout(
    "scrub record",
    ("finished_ns", "q"),
    ("damaged", "Q"),
    ("rewritten", "Q"),
    ("unchecked", "Q"),
    ("position", "Q"),
    ("position_files", "Q"),
    ("position_rewritten", "Q"),
    ("suspects", "I"),
    ("reserved", "4x"),
)
INUM: Final = StructLayout("inum", ("next", "Q"))
INUM_RANGE: Final = StructLayout("inum range", ("next", "Q"), ("end", "Q"))
INUM_RANGE_LENGTH: Final = 1 << 20
QUOTA_HEAD: Final = StructLayout(
    "quota head",
    ("state", "I"),
    ("epoch", "I"),
    ("last_directory", "I"),
    ("walk", "I"),
    ("walk_directory", "I"),
    ("reserved", "44x"),
)
QUOTA_BLOCK_HEAD: Final = StructLayout(
    "quota block", ("count", "H"), ("bucket", "H"), ("epoch", "I"), ("next", "Q"), ("reserved", "16x")
)
QUOTA: Final = StructLayout(
    "quota",
    ("kind", "I"),
    ("id", "I"),
    ("limit_blocks", "Q"),
    ("limit_files", "Q"),
    ("blocks", "q"),
    ("files", "q"),
    ("promised_blocks", "Q"),
    ("promised_files", "Q"),
    ("slots", "16s"),
    ("top", "Q"),
    ("top_formal", "Q"),
)
QUOTA_TALLY: Final = StructLayout(
    "quota tally",
    ("count", "I"),
    ("state", "I"),
    ("epoch", "I"),
    ("watched", "I"),
    ("moved", "I"),
    ("reserved", "20x"),
)
QUOTA_CHANGE: Final = StructLayout(
    "quota change",
    ("kind", "I"),
    ("id", "I"),
    ("blocks", "q"),
    ("files", "q"),
    ("room_blocks", "q"),
    ("room_files", "q"),
)

# The value block of a file's record locks: holders with their spans, up to a node of 0 or the end.
LOCK_HOLDER: Final = StructLayout(
    "record lock holder",
    ("node", "H"),
    ("reads", "H"),
    ("writes", "H"),
    ("reserved", "2x"),
    ("serial", "Q"),
    ("incarnation", "Q"),
)
LOCK_SPAN: Final = StructLayout("record lock span", ("first", "Q"), ("last", "Q"))
LOCKS_MAX: Final = 4096  # bytes of a value block

LAYOUTS: Final = (
    HEADER,
    SUPER,
    RGRP_HEAD,
    BITMAP_HEAD,
    RINDEX_HEAD,
    RINDEX_ENTRY,
    DINODE_HEAD,
    EXTENT,
    INDEX,
    NODE_HEAD,
    XATTR_HEAD,
    XATTR_ENTRY,
    FAMILY_HEAD,
    COUNTED_RUN,
    DIRENT,
    LEAF_HEAD,
    TABLE_HEAD,
    LOG_HEAD,
    LOG_LIST,
    LOG_TAG,
    LOG_REVOKE,
    WRITER,
    OWNER_HEAD,
    IDENTITY_HEAD,
    STATFS,
    SCRUB,
    INUM,
    INUM_RANGE,
    QUOTA_HEAD,
    QUOTA_BLOCK_HEAD,
    QUOTA,
    QUOTA_TALLY,
    QUOTA_CHANGE,
    LOCK_HOLDER,
    LOCK_SPAN,
)

ZERO_BLOCK: Final = bytes(BLOCK)


def seal(block: bytearray, kind: int, number: int, generation: int, fsid: int = 0) -> bytes:
    """Fills the header and returns the finished image, which is logged and later written in place."""
    HEADER.pack_into(block, 0, MAGIC, kind, 0, number, generation)
    _CHECKSUM.pack_into(block, _FSID_AT, fsid)
    _CHECKSUM.pack_into(block, _CHECKSUM_AT, google_crc32c.value(bytes(block)))
    return bytes(block)


def checksum_of(image: bytes) -> int:
    """The checksum an image carries (not recomputed)."""
    return int(_CHECKSUM.unpack_from(image, _CHECKSUM_AT)[0])


def fsid_at(created_ns: int) -> int:
    """Returns the fsid of the filesystem that mkfs has made at this time. It is never 0."""
    return int(google_crc32c.value(created_ns.to_bytes(8, "little"))) or 1


def fsid_of(image: bytes | bytearray) -> int:
    """Returns the fsid of a block. Versions up to 0.2.0 write 0, which is valid in every filesystem."""
    return int(_CHECKSUM.unpack_from(image, _FSID_AT)[0])


def verified(image: bytes) -> bool:
    """Returns whether the magic and the checksum of an image are right, whatever its type and its place."""
    if len(image) != BLOCK or HEADER.unpack_from(image)[0] != MAGIC:
        return False
    plain = bytearray(image)
    _CHECKSUM.pack_into(plain, _CHECKSUM_AT, 0)
    return bool(google_crc32c.value(bytes(plain)) == checksum_of(image))


def belongs(block: bytearray, number: int, fsid: int) -> bool:
    """Returns whether a block has a right checksum, and was written to this place by this filesystem."""
    magic, checksum, found, address = _IDENTITY.unpack_from(block)
    if magic != MAGIC or address != number or (found and found != fsid):
        return False
    plain = bytearray(block)
    _CHECKSUM.pack_into(plain, _CHECKSUM_AT, 0)
    return bool(google_crc32c.value(bytes(plain)) == checksum)


def check(block: bytes | bytearray, kind: int, number: int) -> int:
    """Verifies a block read from address `number`; returns its generation. Raises BlockDamaged."""
    magic, found, checksum, address, generation = HEADER.unpack_from(block)
    if magic != MAGIC:
        raise BlockDamaged(number, "is not a metadata block (wrong magic)")
    plain = bytearray(block)
    _CHECKSUM.pack_into(plain, _CHECKSUM_AT, 0)
    if google_crc32c.value(bytes(plain)) != checksum:
        raise BlockDamaged(number, "checksum does not match")
    if found != kind:
        raise BlockDamaged(number, f"is a {TYPE_NAMES.get(found, found)} instead of a {TYPE_NAMES[kind]}")
    if address != number:
        raise BlockDamaged(number, f"says it is block {address}")
    return int(generation)


_crc32c: Final = google_crc32c.value


def name_hash(name: bytes) -> int:
    """The 32-bit hash that places a name in its directory."""
    hashed: int = _crc32c(name)
    return hashed


def name_cookie(name: bytes, hashed: int) -> int:
    """Returns the position of a name for readdir. Positions are ordered by hash, then by a second hash of 20 bits; 0, 1
    and 2 belong to "." and ".."."""
    return (hashed << 20 | zlib.crc32(name) & 0xFFFFF) + 3
