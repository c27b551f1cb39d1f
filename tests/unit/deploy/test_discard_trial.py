"""The trial of a discard before `corral init` or `corral datastore add` formats a LUN (GFS-172)."""

import errno
import os
from pathlib import Path

import pytest

from corral.base.errors import ClusterError
from corral.config.datastores import DatastoreConfig
from corral.deploy.disks.judgement import MARK_AT, mark
from corral.deploy.steps import lun
from corral.mount import images
from corral.real.disk.device import RealDisk
from tests.support.gfs.mounted import Mounted

SIZE = 32 << 20


def formatted(image: Path, monkeypatch, discard) -> list[str]:
    with image.open("wb") as file:
        file.truncate(SIZE)
        os.pwrite(file.fileno(), mark("c:vms", b""), MARK_AT * 4096)
    real = RealDisk._discard
    monkeypatch.setattr(RealDisk, "_discard", lambda disk, *span: discard(lambda *each: real(disk, *each), *span))
    monkeypatch.setattr(lun, "local_node_of", lambda _: 1)
    return lun.make_filesystem(f"{image}.sock", DatastoreConfig("vms", str(image)), "c", 2)


def failing(number: int):
    def discard(*_):
        raise OSError(number, "the array refuses")

    return discard


@pytest.mark.slow
@pytest.mark.parametrize(
    ("discard", "words"),
    [
        (lambda real, offset, length: real(offset, length), "is on"),
        (lambda real, offset, length: real(offset - 512, length), "beside its range"),
        (lambda real, offset, length: real(offset, length + 512), "beside its range"),
        (lambda real, offset, length: real(0, SIZE), "beside its range"),
        (lambda *_: False, "does not support discard"),
        (failing(errno.EREMOTEIO), "the array refuses"),
    ],
)
def test_each_lun_gets_a_sound_filesystem_that_has_the_result(tmp_path, monkeypatch, discard, words):
    (line,) = formatted(image := tmp_path / "lun", monkeypatch, discard)
    assert words in line
    m = Mounted()
    m.run(m.fs.destroy())
    m.disk.content[:] = image.read_bytes()
    record = m.run(m.mount().trims.last())
    assert (bool(record.since_ns), words in record.error) == (words == "is on", words != "is on"), "GFS-172"
    m.unmount_clean()


def test_no_filesystem_is_made_while_a_discard_may_still_arrive(tmp_path, monkeypatch):
    with pytest.raises(ClusterError, match="corral gfs mkfs"):
        formatted(tmp_path / "lun", monkeypatch, failing(errno.ETIMEDOUT))


@pytest.mark.slow
def test_the_trial_leaves_no_claim_that_keeps_mkfs_from_a_shared_lun(tmp_path, monkeypatch):
    monkeypatch.setattr(images, "may_be_shared", lambda _: True)
    monkeypatch.setattr(lun.control, "silent", pytest.fail)
    assert "is on" in formatted(tmp_path / "lun", monkeypatch, lambda real, *span: real(*span))[0]
