"""`corral gfs tune --label`, and what other programs make of the label."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from corral.cli.main import main
from corral.gfs.disk.format import BLOCK, PROOF_AT, SUPERBLOCK_AT
from corral.gfs.disk.label import LABEL, SIGNED_BLOCK
from corral.gfs.tools import tune
from corral.mount import images
from corral.real.disk import claim
from tests.support.plants.beside import caught_by


def write(image: Path, offset: int, content: bytes) -> None:
    with image.open("r+b") as file:
        os.pwrite(file.fileno(), content, offset)


def label(image: Path, *options: str) -> Result:
    return CliRunner().invoke(main, ["gfs", "tune", "--label", *options, str(image)], catch_exceptions=False)


def labeled(content: bytes) -> bytes:
    return LABEL + content[BLOCK : PROOF_AT * BLOCK] + SIGNED_BLOCK + content[(PROOF_AT + 1) * BLOCK :]


@pytest.fixture
def image(tmp_path: Path) -> Path:
    """A filesystem without the label, as earlier releases make it."""
    (tmp_path / "image").write_bytes((bytes(512) + b"EFI PART").ljust(16 << 20, b"\0"))
    images.mkfs(tmp_path / "image", None, cluster="a", name="b", journals=1, tell=print)
    write(tmp_path / "image", 0, bytes(BLOCK))
    return tmp_path / "image"


@pytest.mark.parametrize("first", [b"", LABEL[:510]], ids=["zeros", "after wipefs"])
def test_only_the_label_is_written_also_beside_a_mount(image: Path, first: bytes) -> None:
    write(image, 0, first)
    before = image.read_bytes()
    with image.open("r+b") as mounted:
        claim.share(mounted.fileno(), str(image))
        assert "has the label now" in label(image).output
    assert image.read_bytes() == labeled(before)
    assert "has the label already" in label(image).output


def test_the_data_of_another_program_is_erased_only_on_request(image: Path) -> None:
    clean = image.read_bytes()
    write(image, 512, b"LABELONE")  # pvcreate leaves the superblock
    before = image.read_bytes()
    done = label(image)
    assert (done.exit_code, "give --yes" in done.output, image.read_bytes() == before) == (1, True, True), "GFS-131"
    assert label(image, "--yes").exit_code == 0
    assert image.read_bytes() == labeled(clean)


@caught_by("GFS-131", test_the_data_of_another_program_is_erased_only_on_request)
def test_plant_the_superblock_proves_the_owner(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tune, "has_other_data", lambda _: False)


@pytest.mark.parametrize(
    ("offset", "content", "reason"),
    [(512, b"EFI PART", "it has a partition table"), (SUPERBLOCK_AT * BLOCK, bytes(BLOCK), "corral gfs fsck")],
    ids=["partitions", "no superblock"],
)
def test_a_device_of_another_program_gets_no_label(image: Path, offset: int, content: bytes, reason: str) -> None:
    write(image, offset, content)
    before = image.read_bytes()
    done = label(image, "--yes")
    assert (done.exit_code, reason in done.output, image.read_bytes() == before) == (1, True, True)


@pytest.mark.skipif(not (shutil.which("blkid") and shutil.which("partx")), reason="needs blkid and partx")
@pytest.mark.parametrize("size", [16 << 20, 3 << 40], ids=["as made", "grown to 3 TiB"])
def test_blkid_reports_the_label_and_finds_no_partition(image: Path, size: int) -> None:
    label(image)
    os.truncate(image, size)
    assert subprocess.check_output(["blkid", "-p", "-o", "value", "-s", "PTTYPE", image], text=True) == "PMBR\n"
    found = subprocess.check_output(["blkid", "-p", "-o", "value", "-s", "TYPE", "-s", "USAGE", image], text=True)
    assert found.split() == ["xfs_external_log", "other"], "DISK-11"
    assert not subprocess.run(["partx", "--noheadings", "-", image], capture_output=True, check=False).stdout
    image.unlink()


@pytest.mark.skipif(not shutil.which("wipefs"), reason="needs wipefs")
def test_a_new_filesystem_has_data_for_wipefs_and_outlives_its_erasure(image: Path) -> None:
    """Proxmox VE makes a volume group on a disk for which wipefs lists only partition tables."""
    for _ in range(2):  # The second mkfs finds the signature of the first.
        assert CliRunner().invoke(main, ["gfs", "mkfs", "--table=a:c", "--yes", str(image)]).exit_code == 0
        types = subprocess.check_output(["wipefs", "--noheadings", "--output=TYPE", image], text=True)
        assert sorted(types.split()) == ["PMBR", "xfs_external_log"], "DISK-11"
    before = image.read_bytes()
    subprocess.run(["wipefs", "--all", "--quiet", "--force", image], check=True)
    assert "has the label now" in label(image).output
    assert image.read_bytes() == before
