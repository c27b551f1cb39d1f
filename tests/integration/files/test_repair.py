"""The commands around a repair, on real images: its report, its undo file, a dump, and `corral demo --damage`."""

import asyncio
import gzip
import json
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from corral.base.errors import ClusterError
from corral.gfs.disk.superblock import MountRefused
from corral.gfs.volume import VolumeOptions
from corral.localcluster.demo.damage import find_mkfs
from corral.mount import callers, images, repairs, standalone
from corral.mount.options import MountOptions
from corral.participant.filesystem.localmount import ReadingMount
from corral.real.world import RealWorld
from tests.integration.commands import CORRAL, command
from tests.support.gfs.mounted import Mounted
from tests.support.gfs.wrecks import opened

NAME = "a\x1b[2Jb\nc"


@pytest.fixture
def image(tmp_path: Path) -> Path:
    """An image that has lost a file with a hostile name, and the directory of another one."""
    m = Mounted(4096)
    m.mkdir("directory")
    for name in (NAME, "directory/private"):
        m.write(name, b"words of a user")
    lost = [m.volume.kernel.number_of(m.ino(name)) for name in (NAME, "directory")]
    m.run(m.fs.destroy())
    for number in lost:
        m.ruin(number)
    (tmp_path / "image").write_bytes(m.disk.content)
    return tmp_path / "image"


def test_a_repair_is_previewed_reported_and_taken_back(image: Path) -> None:
    before, undo = image.read_bytes(), image.with_name("undo")
    preview = command("gfs", "fsck", str(image), check=False)
    assert preview.returncode == 1
    assert "/a\\x1b[2Jb\\nc: this file is lost" in preview.stdout
    assert "1 get a name in lost+found; 2 findings are losses" in preview.stdout
    undo.write_text("another file")
    assert "exists" in command("gfs", "fsck", "-y", f"--undo={undo}", str(image), check=False).stderr
    assert (image.read_bytes(), undo.read_text()) == (before, "another file")
    undo.unlink()
    report = json.loads(command("gfs", "fsck", "-y", "--json", f"--undo={undo}", str(image)).stdout)
    assert {each["path"] for each in report["findings"] if each["code"] == "inode"} == {f"/{NAME}", "/directory"}
    assert (report["undo"], undo.stat().st_mode & 0o777) == (str(undo), 0o600)
    again = command("gfs", "fsck", "-y", f"--undo={undo}2", str(image))
    assert again.stdout.startswith("clean")
    assert not Path(f"{undo}2").exists()
    command("gfs", "undo-repair", str(image), str(undo))
    assert image.read_bytes() == before


INTERRUPTED = """
import os, sys
from corral.cli.gfs import fsck
from corral.cli.main import main

signals = [int(sys.argv.pop())] * 3  # An operator is impatient.

def interrupt(_, stage, *__):
    while stage == "directories" and signals:
        os.kill(os.getpid(), signals.pop())

fsck.Stages.__call__ = interrupt
main()
"""


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGHUP, signal.SIGKILL], ids=lambda each: each.name)
def test_an_interrupted_repair_leaves_the_image_as_it_was(image: Path, number: int) -> None:
    before, undo = image.read_bytes(), image.with_name("undo")
    argv = ["env", "--default-signal", sys.executable, "-c", INTERRUPTED, "gfs", "fsck", "-y", f"--undo={undo}", image]
    done = subprocess.run([*argv, str(int(number))], capture_output=True, text=True, check=False)
    assert f"the undo file is {undo}" in done.stderr
    if number == signal.SIGKILL:
        m = opened(image.read_bytes())
        with pytest.raises(MountRefused, match="undo-repair"):
            m.mount()
        m.fs = m.run(ReadingMount(m.world, m.disk, VolumeOptions(read_only=True), exact=False).open(None))
        assert "directory" in m.ls("/")
        command("gfs", "undo-repair", str(image), str(undo))
    else:
        assert (done.returncode, "is as it was" in done.stderr, undo.exists()) == (1, True, False)
    assert image.read_bytes() == before


def test_a_repair_keeps_its_undo_file_from_the_repair_of_another_device(image: Path) -> None:
    undo, other, before = image.with_name("undo"), image.with_name("other"), image.read_bytes()
    other.write_bytes(before)

    def second() -> None:
        with pytest.raises(ClusterError, match=r"may be needed.* is as it was"):
            repairs.check(other, tell=print, repair=True, undo=repairs.UndoPath(undo))

    with ThreadPoolExecutor() as thread:
        first = repairs.UndoPath(undo)
        repairs.check(image, tell=print, repair=True, undo=first, told=lambda _: thread.submit(second).result())
    repairs.undo_repair(image, undo, tell=print)
    assert image.read_bytes() == before, "GFS-101"


def test_an_impossible_undo_file_shows_before_the_search_for_a_superblock(tmp_path: Path) -> None:
    (tmp_path / "image").write_bytes(bytes(1 << 20))
    undo = repairs.UndoPath(tmp_path / "no" / "undo")
    with pytest.raises(ClusterError, match="cannot be created"):
        repairs.check(tmp_path / "image", tell=print, repair=True, undo=undo, choice=repairs.choose(None, "c:n"))


def test_a_check_advises_no_repair_of_a_mounted_filesystem(tmp_path: Path) -> None:
    m = Mounted(4096)
    m.touch("file")
    m.sync()
    (tmp_path / "image").write_bytes(m.disk.content)
    printed = command("gfs", "fsck", str(tmp_path / "image"), check=False).stdout
    assert ("still mounted" in printed, "--repair" in printed) == (True, False)


def test_a_boot_mounts_a_repaired_image_only_after_its_release(image: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def boot(*, read_only: bool = False) -> None:
        world = RealWorld("/nonexistent")
        try:
            mount, _ = await standalone.open_mount(
                world, str(image), MountOptions(), VolumeOptions(read_only=read_only)
            )
            await mount.open(None)
            await mount.close()
        finally:
            await world.close()

    monkeypatch.setattr(callers, "CGROUP", image.with_name("cgroup"))
    repairs.check(image, tell=print, repair=True, undo=repairs.UndoPath(image.with_name("undo")))
    asyncio.run(boot(read_only=True))  # The operator looks at it.
    callers.CGROUP.write_text("0::/system.slice/srv-data.mount\n")
    repaired = image.read_bytes()
    with pytest.raises(ClusterError, match="waits for an operator"):
        asyncio.run(boot())
    assert image.read_bytes() == repaired, "GFS-148"
    images.release(image)
    asyncio.run(boot())


def test_a_dump_is_checked_like_its_device(image: Path) -> None:
    dump = image.with_name("dump")
    command("gfs", "dump", str(image), str(dump))
    assert dump.stat().st_size < 20_000
    assert b"words of a user" not in gzip.decompress(dump.read_bytes())
    reports = [json.loads(command("gfs", "fsck", "--json", str(each), check=False).stdout) for each in (image, dump)]
    found = [[(finding["code"], finding["block"]) for finding in report["findings"]] for report in reports]
    assert found[0] == found[1] != []
    dump.write_bytes(dump.read_bytes()[:-200])
    assert "cut off" in command("gfs", "fsck", str(dump), check=False).stderr


@pytest.mark.slow
@pytest.mark.root
@pytest.mark.rare
def test_the_demo_of_damage() -> None:
    assert find_mkfs() is not None
    done = subprocess.run([*CORRAL, "demo", "--damage", "--quick"], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "bit for bit" in done.stdout
