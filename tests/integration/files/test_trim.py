"""The commands of docs/storage/trim.md, with a real mount of a sparse image."""

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.integration.commands import command
from tests.support.real.stories import until

pytestmark = [pytest.mark.fuse, pytest.mark.root]

MIB = 1 << 20


@contextmanager
def mounted(image: Path, options: str) -> Iterator[Path]:
    where = image.with_name("mnt")
    where.mkdir()
    command("gfs", "mkfs", str(image), "--table=home:data", "--size=64M", "--journals=1")
    command("gfs", "mount", "-o", f"lockproto=lock_nolock,{options}", str(image), str(where))
    try:
        yield where
    finally:
        command("gfs", "umount", str(where))


def allocated(image: Path) -> int:
    return image.stat().st_blocks * 512


def fill_and_cut(path: Path, image: Path) -> int:
    """Frees 16 MiB of a file durably, and returns the allocated size of the image before that."""
    with path.open("wb", buffering=0) as file:
        file.write(b"x" * (17 * MIB))
        os.fsync(file.fileno())
        before = allocated(image)
        file.truncate(MIB)
        os.fsync(file.fileno())
    return before


def test_a_trim_shrinks_the_image(tmp_path: Path) -> None:
    image = tmp_path / "disk.img"
    with mounted(image, "nodiscard") as where:
        before = fill_and_cut(where / "file", image)
        (where / "images").mkdir()
        assert json.loads(command("gfs", "trim", str(where / "images"), "--json").stdout)["discarded_bytes"] > 32 * MIB
        assert allocated(image) < before - 15 * MIB
        if shutil.which("fstrim"):
            before = fill_and_cut(where / "file", image)
            subprocess.run(["fstrim", where], check=True)
            assert allocated(image) < before - 15 * MIB
        assert (where / "file").read_bytes() == b"x" * MIB


@pytest.mark.slow
def test_the_option_shrinks_the_image_and_wrong_places_are_refused(tmp_path: Path) -> None:
    image = tmp_path / "disk.img"
    with mounted(image, "discard") as where:
        before = fill_and_cut(where / "file", image)
        until(lambda: allocated(image) < before - 15 * MIB, "the image to shrink", 60)
        assert "ends with its resource group" in command("gfs", "trim", str(where), "--minimum=1G", check=False).stderr
        refused = command("gfs", "mount", "-o", "remount,ro,nodiscard", str(image), str(where), check=False)
        assert (refused.returncode, "cannot apply `nodiscard`" in refused.stderr) == (1, True)
        assert not os.statvfs(where).f_flag & os.ST_RDONLY
        (warning,) = command(
            "gfs", "mount", "-oremount,ro,discard,nokeepnames", str(image), str(where)
        ).stderr.splitlines()
        assert "cannot apply `nokeepnames`" in warning
        warnings = command("gfs", "mount", "-oremount,ro,grace=5,lost=kill", str(image), str(where)).stderr
        assert ("cannot apply `grace=5`" in warnings, "cannot apply `lost=kill`" in warnings) == (True, True)
        assert "read-only" in command("gfs", "trim", str(where), check=False).stderr
    assert "no filesystem of corral" in command("gfs", "trim", str(where), check=False).stderr
    assert json.loads(command("gfs", "fsck", str(image), "--json").stdout)["findings"] == []
