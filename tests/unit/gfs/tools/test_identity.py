"""The identity record: how it is written, and which commands keep it."""

import errno
import struct
import threading
from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import CliRunner

from corral.base.errors import ClusterError
from corral.cli.main import main
from corral.gfs.disk import format as fmt
from corral.gfs.disk.format import BLOCK, IDENTITY_AT, SECTOR, SUPERBLOCK_AT
from corral.gfs.disk.identity import cluster_in, record
from corral.gfs.disk.label import LABEL
from corral.mount import images
from corral.real.disk import claim
from corral.real.disk.device import RealDisk

OURS, THEIRS = "7d0a2f6e-3c41-4b0e-9d3b-6a1f0c5e8b27", "00000000-0000-4000-8000-000000000001"
AT = IDENTITY_AT * BLOCK


def write(image: Path, offset: int, content: bytes) -> None:
    with image.open("r+b") as file:
        file.seek(offset)
        file.write(content)


def named(image: Path) -> str:
    with image.open("rb") as file:
        head = file.read((SUPERBLOCK_AT + 1) * BLOCK)
    return cluster_in(head, fmt.SUPER.read(head, SUPERBLOCK_AT * BLOCK + fmt.HEADER_SIZE)["uuid"])


def gfs(*arguments: object) -> str:
    return CliRunner().invoke(main, ["gfs", *map(str, arguments)], catch_exceptions=False).output


def gpt(sector: int, entries: int) -> bytes:
    return bytes(sector) + b"EFI PART".ljust(72, b"\0") + struct.pack("<QII", 2, entries, 128)


@pytest.fixture
def image(tmp_path: Path) -> Path:
    images.mkfs(tmp_path / "image", 16 << 20, cluster="a", name="b", journals=1, tell=print)
    return tmp_path / "image"


@pytest.mark.parametrize(
    "first", [LABEL, bytes(BLOCK), gpt(SECTOR, 128), gpt(BLOCK, 128)], ids=["label", "zeros", "GPT", "GPT of 4 KiB"]
)
def test_only_one_sector_is_written_also_beside_a_mount(image: Path, first: bytes) -> None:
    write(image, 0, first)
    before = image.read_bytes()
    with image.open("r+b") as mounted:
        claim.share(mounted.fileno(), str(image))
        for cluster in (THEIRS, OURS.upper(), OURS):
            images.set_cluster(image, cluster)
            assert named(image) == cluster.lower()
        after = image.read_bytes()
        assert (after[:AT], after[AT + SECTOR :]) == (before[:AT], before[AT + SECTOR :])
        images.set_cluster(image, "")
    assert image.read_bytes() == before


def test_a_damaged_or_short_record_names_no_cluster() -> None:
    head = bytes(AT) + record(bytes(16), OURS)
    assert (cluster_in(head, bytes(16)), cluster_in(head[:-1], bytes(16)), cluster_in(b"", b"")) == (OURS, "", "")
    for at in range(AT, AT + 64):
        assert not cluster_in(head[:at] + bytes([head[at] ^ 1]) + head[at + 1 :], bytes(16))


@pytest.mark.parametrize(
    ("offset", "content", "reason"),
    [
        (0, gpt(SECTOR, 1024), "remove it with wipefs"),
        (AT, b"data", "tune --label --yes"),
        (SUPERBLOCK_AT * BLOCK, bytes(BLOCK), "run `corral gfs fsck` first"),
        (0, bytes(16 << 20), "is this a corral filesystem"),
    ],
    ids=["large GPT", "other data", "no first superblock", "no filesystem"],
)
def test_the_blocks_of_another_program_get_no_record(image: Path, offset: int, content: bytes, reason: str) -> None:
    write(image, offset, content)
    before = image.read_bytes()
    with pytest.raises(ClusterError, match=reason):
        images.set_cluster(image, OURS)
    assert image.read_bytes() == before


@pytest.mark.parametrize(
    ("code", "reason"), [(errno.EBADE, "corral fence keys"), (errno.EIO, "check the connection"), (0, "not return")]
)
def test_a_failed_or_lost_write_is_reported(
    image: Path, monkeypatch: pytest.MonkeyPatch, code: int, reason: str
) -> None:
    async def fail(*_: object, **__: object) -> None:
        if code:
            raise OSError(code, "failed")

    monkeypatch.setattr(RealDisk, "write", fail)
    with pytest.raises(ClusterError, match=reason):
        images.set_cluster(image, OURS)


def test_a_write_that_hangs_ends_the_command(image: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    answered = threading.Event()
    monkeypatch.setattr(images, "IDENTITY_SECONDS", 0.2)
    monkeypatch.setattr(RealDisk, "write", lambda disk, *_, **__: disk._submit_write(answered.wait))
    try:
        with pytest.raises(ClusterError, match="has not answered"):
            images.set_cluster(image, OURS)
    finally:
        answered.set()


@pytest.mark.slow
def test_tune_a_repair_and_its_undo_keep_the_record(image: Path, tmp_path: Path) -> None:
    images.add_label(image, overwrite=False)  # `corral gfs mkfs` adds the signature in this way.
    images.set_cluster(image, OURS)
    assert f"a datastore of the cluster {OURS}" in gfs("fsck", image)
    assert "has the label already" in gfs("tune", "--label", image)
    write(image, SECTOR - 2, bytes(2))  # as wipefs does
    assert "has the label now" in gfs("tune", "--owner-is-off", "--label", "--yes", image)
    assert named(image) == OURS
    write(image, SECTOR, b"LABELONE")
    write(image, SUPERBLOCK_AT * BLOCK, b"other" * 800)
    before = image.read_bytes()[: SUPERBLOCK_AT * BLOCK]
    gfs("fsck", "--repair", "--undo", tmp_path / "undo", image)
    assert (named(image), image.read_bytes()[:BLOCK]) == (OURS, LABEL)
    gfs("undo-repair", image, tmp_path / "undo")
    assert image.read_bytes()[: SUPERBLOCK_AT * BLOCK] == before


@pytest.mark.parametrize(
    "change",
    [
        lambda image: images.tune(image, new_identity=True, table="a:b", tell=print),
        lambda image: images.mkfs(image, None, cluster="a", name="b", journals=1, tell=print),
    ],
    ids=["new identity", "mkfs"],
)
@pytest.mark.parametrize("first", [LABEL, gpt(SECTOR, 128)], ids=["label", "GPT"])
def test_a_new_uuid_voids_the_record(image: Path, first: bytes, change: Callable[[Path], object]) -> None:
    write(image, 0, first)
    images.set_cluster(image, THEIRS)
    change(image)
    assert not named(image)
    images.set_cluster(image, OURS)
    assert named(image) == OURS
