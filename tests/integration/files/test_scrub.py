"""`corral gfs scrub` on a real cluster."""

import json
import os
from pathlib import Path

import pytest

from tests.integration.commands import command
from tests.support.real.stories import give_up, until

pytestmark = [pytest.mark.fuse, pytest.mark.root, pytest.mark.slow]

ODD = os.fsdecode(b"a\n\x1b[2J\xff")


def test_a_scrub_names_damage_has_a_held_file_rewritten_and_informs_health(tmp_path: Path) -> None:
    here = f"--dir={tmp_path / 'cluster'}"
    disk, one, two = (tmp_path / "cluster" / name for name in ("disk.img", "node1/mnt", "node2/mnt"))

    def destroy(block: int) -> None:
        with disk.open("r+b") as file:
            os.pwrite(file.fileno(), bytes(4096), block * 4096)
            os.fsync(file)

    def health() -> str:
        return command("health", here, check=False).stdout

    try:
        command("up", "--nodes=2", "--detect=2", "--mount", "--size=128M", here)
        until(lambda: "was never scrubbed" in health(), "the state of the scrub")
        assert "SCRUB" not in health()
        for name in ("image", ODD):
            (one / name).write_bytes(b"x" * 8192)
        held, lost = ((one / name).stat().st_ino for name in ("image", ODD))
        command("gfs", "umount", str(one))
        command("up", "--mount", here)
        assert (one / "image").read_bytes() == b"x" * 8192
        destroy(held)
        destroy(lost)
        done = command("gfs", "scrub", str(two), "--rate=100000", check=False)
        assert done.returncode == 4, done.stderr
        assert f"rewritten: {two}/image: block {held}: " in done.stdout
        assert f"damaged: {two}/a\\n\\x1b[2J\\xff: block {lost}: " in done.stdout
        until(lambda: "1 damaged block, 1 rewritten block" in health(), "the result in health")
        until(lambda: "FILESYSTEM_DAMAGED" in health(), "the damage in health")
        (finding,) = json.loads(command("gfs", "scrub", str(one), "--json", check=False).stdout)["findings"]
        assert (finding["path"], finding["block"], finding["verdict"]) == (str(one / ODD), lost, "damaged")
        assert "is skipped" in command("gfs", "scrub", "--due", str(two)).stdout
        assert "no mountpoint of corral" in command("gfs", "scrub", str(tmp_path), check=False).stderr
    finally:
        give_up(tmp_path / "cluster")
