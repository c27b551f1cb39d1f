"""Removes the data of users from metadata blocks, so that a check still finds the same in them.

GFS-105  A dump contains no byte of the content of a file.
"""

from hashlib import shake_128
from typing import Final, final

import google_crc32c

from corral.gfs.cache.inode import S_IFDIR, S_IFLNK, S_IFMT, S_IFREG
from corral.gfs.disk import acl
from corral.gfs.disk import format as fmt
from corral.gfs.disk.format import BLOCK, DIRENT, HEADER_SIZE, PAYLOAD_AT
from corral.gfs.disk.xattrs import FLAGGED, LINK_REST
from corral.gfs.tools.fsck.lostfound import NAME as LOST_AND_FOUND
from corral.gfs.tools.fsck.remains import crc_before

_LETTERS: Final = bytes(ord("a") + byte % 26 for byte in range(256))


def _ending(prefix: bytes, checksum: int) -> bytes:
    """Returns the four bytes behind a prefix that give the whole this CRC-32C."""
    return int(crc_before(checksum, 4) ^ google_crc32c.value(prefix)).to_bytes(4, "little")


@final
class Disguise:
    """`key` is random, and is not stored. With `keeps_names`, names, link targets and attributes stay as they are."""

    def __init__(self, key: bytes, *, keeps_names: bool) -> None:
        self._key: Final = key
        self._keeps_names: Final = keeps_names

    def _letters(self, name: bytes, attempt: int, length: int) -> bytes:
        return shake_128(self._key + b"%d/" % attempt + name).digest(length).translate(_LETTERS)

    def name(self, name: bytes) -> bytes:
        """Returns another name with the same length and hash, which belongs into the same leaf. For a name of up to
        four bytes there is none."""
        if (
            self._keeps_names
            or len(name) <= 4
            or (name.startswith(LOST_AND_FOUND) and name[10:].lstrip(b".0123456789") == b"")
        ):
            return name
        for attempt in range(100):
            prefix = self._letters(name, attempt, len(name) - 4)
            other = prefix + _ending(prefix, fmt.name_hash(name))
            if other != name and b"/" not in other and b"\0" not in other:
                break
        return other

    def attributes(self, content: bytes) -> bytes:
        """Disguises the sound row of attributes of one inode. An ACL stays, as the owners in a dinode do."""
        out, at = bytearray(), 0
        names: set[bytes] = set()
        while at < len(content) and not self._keeps_names:
            name_length, length = fmt.XATTR_ENTRY.unpack_from(content, at)
            value_at = at + fmt.XATTR_ENTRY.size + name_length
            name = other = content[value_at - name_length : value_at]
            space = name[: name.find(b".") + 1]
            for attempt in range(1000) if name not in FLAGGED and name != LINK_REST else ():
                other = space + self._letters(name, attempt, name_length - len(space))
                if other not in names:
                    break
            names.add(other)
            value = content[value_at : value_at + length] if name in (acl.ACCESS, acl.DEFAULT) else b"x" * length
            out += fmt.XATTR_ENTRY.pack(name_length, length) + other + value
            at = value_at + length
        return bytes(out) or content

    def block(self, block: bytes, attributes: bytes = b"", *, is_system: bool = False) -> bytes:
        """Returns a sound block without data. `attributes` replaces the content of a block of attributes."""
        _, kind, _, number, generation = fmt.HEADER.unpack_from(block)
        out = bytearray(block)
        if kind == fmt.DINODE:
            out[PAYLOAD_AT:] = self._payload(block).ljust(fmt.PAYLOAD, b"\0")
        elif kind == fmt.LEAF and not is_system:
            used = fmt.LEAF_HEAD.read(block, HEADER_SIZE)["used"]
            out[fmt.LEAF_AT :] = self._dirents(block[fmt.LEAF_AT :][:used]).ljust(fmt.LEAF_SIZE, b"\0")
        elif kind == fmt.XATTR:
            out[fmt.XATTR_AT :] = attributes.ljust(fmt.XATTR_SIZE, b"\0")
        elif kind not in fmt.TYPE_NAMES:
            out[HEADER_SIZE:] = bytes(BLOCK - HEADER_SIZE)
        return fmt.seal(out, kind, number, generation, fmt.fsid_of(block))

    def _payload(self, block: bytes) -> bytes:
        head, payload = fmt.DINODE_HEAD.read(block, HEADER_SIZE), block[PAYLOAD_AT:]
        kind, is_stuffed = head["mode"] & S_IFMT, head["flags"] & fmt.STUFFED
        if head["flags"] & fmt.SYSTEM:
            return payload
        if kind == S_IFDIR:
            return self._dirents(payload[: head["items"]]) if is_stuffed else payload[: 8 << min(head["depth"], 8)]
        if kind == S_IFLNK:
            return payload if self._keeps_names else b"x" * min(head["size"], fmt.PAYLOAD)
        return payload[: head["items"] * fmt.EXTENT.size] if kind == S_IFREG and not is_stuffed else b""

    def _dirents(self, row: bytes) -> bytes:
        """Disguises the names up to the first dirent that is wrong, and leaves out those that were removed."""
        out, at = bytearray(), 0
        while at + DIRENT.size <= len(row):
            formal, number, hashed, length, name_length, kind = DIRENT.unpack_from(row, at)
            if length < DIRENT.size + name_length or at + length > len(row):
                break
            name = self.name(row[at + DIRENT.size :][:name_length]) if number else b""
            head = DIRENT.pack(formal, number, hashed if number else 0, length, name_length, kind)
            out += (head + name).ljust(length, b"\0")
            at += length
        return bytes(out)
