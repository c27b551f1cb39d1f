"""The earlier content of a device after mkfs."""

import pytest

from corral.gfs.disk import label
from corral.gfs.disk.format import SUPERBLOCK_AT
from corral.gfs.tools import mkfs
from tests.support.gfs.mounted import Mounted
from tests.support.gfs.world import BLOCK, MemoryDisk, World
from tests.support.plants.beside import caught_by

DOS = bytes(446) + b"\x00\x20\x21\x00\x83\x15\x50\x05" + b"\x00\x08\x00\x00\x00\x00\x02\x00" + bytes(48) + b"\x55\xaa"
FAT = b"\xeb\x3c\x90mkfs.fat".ljust(54, b"\0") + b"FAT16   " + DOS[62:]
SIGNED = label.LABEL[:440] + b"\x01\x02\x03\x04" + label.LABEL[444:]  # by Windows
TABLES = {
    "DOS": DOS,
    "GPT": bytes(512) + b"EFI PART",
    "4K": bytes(BLOCK) + b"EFI PART",
    "a GPT behind the label": label.LABEL[:512] + b"EFI PART",
    "a 4K GPT behind the label": label.LABEL + b"EFI PART",
    "a partition in the label": label.LABEL[:462] + DOS[446:462] + label.LABEL[478:],
    "a GPT that has only its copy": bytes(446) + label.LABEL[446:],
}


def formatted(head: bytes) -> tuple[mkfs.Made, bytes]:
    """`head`: the first bytes of the device before mkfs. Returns also the blocks before the superblock after it."""
    world = World()
    disk = MemoryDisk(world, 8192)
    disk.content[: len(head)] = head
    made = world.run(mkfs.format(world, disk, cluster="c", name="n", journals=1))  # type: ignore[arg-type]
    return made, bytes(disk.content[: SUPERBLOCK_AT * BLOCK])


@pytest.mark.parametrize(
    "head",
    [bytes(1080) + b"\x53\xef", b"\xff" * 17 * BLOCK, FAT, label.LABEL, SIGNED],
    ids=["ext4", "any", "FAT", "label", "signed"],
)
def test_no_signature_of_an_earlier_filesystem_stays(head: bytes) -> None:
    """Otherwise another node, whose fstab names the earlier filesystem, repairs it inside the new one."""
    made, left = formatted(head)
    assert not made.partitions
    assert left == label.LABEL.ljust(len(left), b"\0")


@pytest.mark.parametrize("head", TABLES.values(), ids=TABLES)
def test_a_partition_table_stays_and_is_reported(head: bytes) -> None:
    made, left = formatted(head)
    assert (made.partitions, left) == (True, head.ljust(len(left), b"\0")), "GFS-130"


@caught_by("GFS-130", lambda: test_a_partition_table_stays_and_is_reported(TABLES["a partition in the label"]))
def test_plant_the_text_alone_makes_the_label(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(label, "has_label", lambda head: b"corral" in head)


def test_the_signature_stays_until_the_superblock_is_written() -> None:
    """`corral init` marks the disk there, and continues with it after an interrupted mkfs."""
    m = Mounted()
    m.disk.log = []
    m.run(mkfs.format(m.world, m.disk, cluster="c", name="n"))  # type: ignore[arg-type]
    last = [offset // BLOCK for kind, offset, _ in m.disk.log if kind == "write"][-4:]
    assert last[0] == 0
    assert last[3] == SUPERBLOCK_AT
