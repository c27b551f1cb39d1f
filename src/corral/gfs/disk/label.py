"""The label in block 0, by which other programs see that the device is in use.

libblkid does not know corral, so the label is a protective partition table without a GPT. blkid reports it as PMBR, and
the programs that ask libblkid or look for partitions refuse the device. Linux and kpartx make no partition of it.

The label is the same on every device. Its one entry has the largest possible length, which stands for the whole device,
so it depends neither on the size of a sector nor on a later grow. No mount writes the first blocks. The last of them
holds the identity record (identity.py).

Proxmox VE takes a table without partitions for an empty disk. So the label has a second part, the *signature*, which
libblkid reports as data. It is the header of an external log of XFS. Neither udev nor the kernel acts on that type, and
libblkid looks for it in each of the first 512 sectors. So it can lie in the proof block, which mounts write anyway, and
where a version without Capability.SIGNATURE does not take it for an overwritten label.
"""

import struct
from typing import Final

from corral.gfs.disk.format import BLOCK, IDENTITY_AT, LABELED, PROOF_AT, SECTOR, ZERO_BLOCK
from corral.gfs.disk.identity import has_record
from corral.gfs.disk.superblock import Superblock

FIRST_BLOCKS: Final = PROOF_AT  # the number of blocks before the first one that a mount writes

_DISK_ID_AT: Final = 440  # Windows writes a number of its own here when it first sees a disk.
_TABLE_AT: Final = 446
_BOOT_CODE: Final = b"\xcd\x18\xf4\xeb\xfd"  # int 18h makes a BIOS try its next disk; if that returns, halt
_TEXT: Final = b"\nThis disk holds a corral gfs filesystem. Do not format it.\n"
_ENTRY: Final = struct.pack("<B3sB3sII", 0, b"\x00\x02\x00", 0xEE, b"\xff\xff\xff", 1, 0xFFFFFFFF)
_TABLE: Final = _ENTRY.ljust(64, b"\0") + b"\x55\xaa"
LABEL: Final = ((_BOOT_CODE + _TEXT).ljust(_TABLE_AT, b"\0") + _TABLE).ljust(BLOCK, b"\0")

SIGNATURE_TYPE: Final = "xfs_external_log"  # as wipefs lists it
# libblkid checks the magic, the version, the length and the byte order (`probe_xfs_log`). It skips the text.
_LOG_HEADER: Final = struct.pack(">I4xII284sI", 0xFEEDBABE, 2, SECTOR, _TEXT, 1)
SIGNED_BLOCK: Final = (bytes(SECTOR) + _LOG_HEADER).ljust(BLOCK, b"\0")  # the proof block without a proof


def has_signature(head: bytes | bytearray) -> bool:
    """Returns whether the blocks of a device up to its proof block contain the signature."""
    return head.startswith(_LOG_HEADER, PROOF_AT * BLOCK + SECTOR)


def has_label(head: bytes | bytearray) -> bool:
    """Returns whether the first two blocks of a device contain the label, and no program has added partitions to it."""
    same = head[:_DISK_ID_AT] == LABEL[:_DISK_ID_AT] and head[_TABLE_AT:SECTOR] == _TABLE
    return same and not partitions_end(head)


def has_partitions(head: bytes | bytearray) -> bool:
    """Returns whether the first two blocks of a device contain a partition table of another program, GPT or DOS. The
    boot sectors of FAT and NTFS end with the same two bytes as a DOS table."""
    if partitions_end(head):
        return True
    if head[510:512] != b"\x55\xaa" or head[3:8] in (b"NTFS ", b"EXFAT") or b"FAT" in (head[54:57], head[82:85]):
        return False
    entries = [head[at : at + 16] for at in range(_TABLE_AT, 510, 16)]
    valid = not any(entry[0] & 0x7F for entry in entries) and any(entry[4] and any(entry[12:]) for entry in entries)
    return valid and not has_label(head)


def has_other_data(head: bytes | bytearray) -> bool:
    """Returns whether the first blocks contain anything but zeros, the identity record, and the label or what wipefs
    leaves of it."""
    start = SECTOR if head.startswith(LABEL[:_DISK_ID_AT]) else 0
    if has_record(head):
        return any(head[start : IDENTITY_AT * BLOCK]) or any(head[FIRST_BLOCKS * BLOCK :])
    return any(head[start:])


def is_replaced(head: bytes | bytearray, superblock: Superblock) -> bool:
    """Returns whether the first blocks have had the label, and another program has written to them since (GFS-146).
    wipefs alone does not count, because it changes only two bytes."""
    is_changed = not head.startswith(LABEL[:_DISK_ID_AT]) or has_partitions(head) or has_other_data(head)
    return is_changed and bool(superblock.compatible & LABELED)


def first_blocks(head: bytes | bytearray, *, was_labeled: bool = False) -> list[bytes] | None:
    """Returns the blocks that belong at the start of a filesystem: the label, and zeros over the signatures of other
    programs. They end before an identity record. `head` is the present content of FIRST_BLOCKS blocks. Returns None if
    it contains a partition table of another program, which must stay as it is (GFS-130), unless it has replaced the
    label."""
    end = IDENTITY_AT if has_record(head) else FIRST_BLOCKS
    return None if has_partitions(head) and not was_labeled else [LABEL] + [ZERO_BLOCK] * (end - 1)


def has_backup_table(last: bytes | bytearray) -> bool:
    """Returns whether the last block of a device has the header of a GPT, in a sector of either size."""
    return b"EFI PART" in (last[:8], last[-SECTOR:][:8])


def partitions_end(head: bytes | bytearray) -> int:
    """Returns the offset behind the entries of the GPT in the first two blocks of a device, or 0 if there is none."""
    for sector in (SECTOR, BLOCK):  # The header lies in the second sector, whose size depends on the device.
        if head[sector : sector + 8] == b"EFI PART":
            first, count, size = struct.unpack("<QII", head[sector + 72 : sector + 88].ljust(16, b"\0"))
            return int(max(2 * sector, first * sector + count * size))
    return 0
