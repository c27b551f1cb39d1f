"""The earlier content of a device after mkfs."""

import pytest
from tests.support.gfs.mounted import Mounted
from tests.support.gfs.world import BLOCK, MemoryDisk, World

from corral.gfs.disk.format import SUPERBLOCK_AT
from corral.gfs.tools import mkfs

DOS = bytes(446) + b"\x00\x20\x21\x00\x83\x15\x50\x05" + b"\x00\x08\x00\x00\x00\x00\x02\x00" + bytes(48) + b"\x55\xaa"
FAT = b"\xeb\x3c\x90mkfs.fat".ljust(54, b"\0") + b"FAT16   " + DOS[62:]


def formatted(head: bytes) -> tuple[mkfs.Made, bytes]:
    """`head`: the first bytes of the device before mkfs. Returns also the blocks before the superblock after it."""
    world = World()
    disk = MemoryDisk(world, 8192)
    disk.content[: len(head)] = head
    made = world.run(mkfs.format(world, disk, cluster="c", name="n", journals=1))  # type: ignore[arg-type]
    return made, bytes(disk.content[: SUPERBLOCK_AT * BLOCK])


@pytest.mark.parametrize("head", [bytes(1080) + b"\x53\xef", b"\xff" * 17 * BLOCK, FAT], ids=["ext4", "any", "FAT"])
def test_no_signature_of_an_earlier_filesystem_stays(head: bytes) -> None:
    """Otherwise another node, whose fstab names the earlier filesystem, repairs it inside the new one."""
    made, left = formatted(head)
    assert not made.partitions
    assert not any(left)


@pytest.mark.parametrize("head", [DOS, bytes(512) + b"EFI PART", bytes(BLOCK) + b"EFI PART"], ids=["DOS", "GPT", "4K"])
def test_a_partition_table_stays_and_is_reported(head: bytes) -> None:
    made, left = formatted(head)
    assert made.partitions
    assert left == head.ljust(len(left), b"\0")


def test_the_signature_stays_until_the_superblock_is_written() -> None:
    """`corral init` marks the disk there, and continues with it after an interrupted mkfs."""
    m = Mounted()
    m.disk.log = []
    m.run(mkfs.format(m.world, m.disk, cluster="c", name="n"))  # type: ignore[arg-type]
    last = [offset // BLOCK for kind, offset, _ in m.disk.log if kind == "write"][-4:]
    assert last[0] == 0
    assert last[3] == SUPERBLOCK_AT
