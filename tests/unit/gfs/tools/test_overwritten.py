"""A replaced label shows that another program has written to the device, until a repair (GFS-146)."""

import msgspec
import pytest

from corral.gfs.disk import format as fmt
from corral.gfs.disk import label
from corral.gfs.disk.superblock import MountRefused
from corral.gfs.tools import tune
from tests.support.engines.gfs.scrubs import scrub
from tests.support.gfs.mounted import Mounted
from tests.support.plants.beside import caught_by

GPT = {512: b"EFI PART", -512: b"EFI PART"}
VOLUME = {512: b"LABELONE"}


def overwrite(m: Mounted, signatures: dict[int, bytes]) -> None:
    for at, content in signatures.items():
        m.disk.content[at : at + len(content)] = content


def is_reported(m: Mounted) -> bool:
    m.run(m.fs.destroy())
    return "overwritten" in {each.code for each in m.check().findings}


def of_a_release() -> Mounted:
    m = Mounted(4096)
    m.run(m.fs.superblocks.publish(msgspec.structs.replace(m.volume.superblock, compatible=0)))
    return m


@pytest.mark.parametrize("signatures", [GPT, VOLUME, {0: bytes(512)}], ids=["partitions", "volume", "zeros"])
def test_only_a_repair_removes_the_evidence(signatures: dict[int, bytes]) -> None:
    m = Mounted(4096)
    overwrite(m, signatures)
    m.run(scrub(m.fs))
    m.world.settle()
    assert m.volume.superblock.is_damaged, "GFS-146"
    m.remount()
    with pytest.raises(MountRefused, match="overwritten its label"):
        m.run(tune.add_label(m.world, m.disk, overwrite=True))
    assert all(m.disk.content.startswith(content, at) for at, content in signatures.items()), "GFS-146"
    assert is_reported(m), "GFS-146"
    assert m.check(repair=True).unnamed
    assert m.check().clean
    assert m.disk.content.startswith(label.LABEL)


@pytest.mark.parametrize("is_scrubbed", [False, True])
def test_the_label_of_an_earlier_version_is_a_witness_after_a_scrub(is_scrubbed: bool) -> None:
    m = of_a_release()
    if is_scrubbed:
        m.run(scrub(m.fs))
    overwrite(m, VOLUME)
    assert is_reported(m) == is_scrubbed


def test_a_new_partition_table_shows_without_a_label() -> None:
    m = of_a_release()
    overwrite(m, GPT)
    m.run(scrub(m.fs))
    assert is_reported(m)


def test_wipefs_and_the_disk_number_of_windows_are_no_damage() -> None:
    m = Mounted(4096)
    overwrite(m, {fmt.SECTOR - 2: bytes(2), 440: b"1234"})
    assert not is_reported(m)


@caught_by("GFS-146", lambda: test_only_a_repair_removes_the_evidence(VOLUME))
def test_plant_the_label_is_no_witness(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(label, "is_replaced", lambda *_: False)
