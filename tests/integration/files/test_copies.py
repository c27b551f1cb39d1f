"""The commands of docs/storage/backup.md, with real mounts."""

import fcntl
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import corral.sync
from corral.base.errors import ClusterError
from corral.fuse.mounttable import mounted_at
from corral.mount import servers
from corral.mount.processes import kill
from tests.integration.commands import command
from tests.integration.localdisk import cluster_with_disk, local_cluster

pytestmark = [pytest.mark.fuse, pytest.mark.root]

Mount = Callable[..., str]
LOCAL, READING = "lockproto=lock_nolock", "ro,norecovery"


@pytest.fixture
def mount(tmp_path: Path) -> Iterator[Mount]:
    """`mount(device, name, options)` mounts on `tmp_path / name`, and returns the error message or an empty text."""
    used: set[Path] = set()

    def mount(device: Path, name: str, options: str = "rw") -> str:
        where = tmp_path / name
        if where not in used:
            where.mkdir()
        used.add(where)
        done = command("gfs", "mount", "-o", options, str(device), str(where), check=False)
        return done.stderr if done.returncode else ""

    yield mount
    for where in used:
        if mounted_at(str(where)) is not None:
            command("gfs", "umount", "--lazy", str(where), check=False)


def write_synced(path: Path, text: str) -> None:
    with path.open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.write(text)
        file.flush()
        os.fsync(file.fileno())


@pytest.fixture
def loop() -> Iterator[Callable[..., Path]]:
    devices: list[str] = []

    def attach(image: Path, *options: str) -> Path:
        done = subprocess.run(
            ["losetup", "--find", "--show", *options, image], capture_output=True, text=True, check=False
        )
        if done.returncode:
            pytest.skip(f"no loop device to be had: {done.stderr.strip()}")
        devices.append(done.stdout.strip())
        return Path(devices[-1])

    yield attach
    for device in devices:
        subprocess.run(["losetup", "--detach", device], check=False)


def test_the_image_of_a_crashed_local_mount_is_read_and_mounted_again(tmp_path: Path, mount: Mount) -> None:
    image = tmp_path / "disk.img"
    command("gfs", "mkfs", str(image), "--table=home:data", "--size=32M")
    assert not mount(image, "local", LOCAL)
    write_synced(tmp_path / "local/a", "synced")
    kill([servers.server_of(mounted_at(str(tmp_path / "local")))])
    before = image.read_bytes()
    assert not mount(image, "reading", READING)
    assert (tmp_path / "reading/a").read_text() == "synced"
    command("gfs", "umount", str(tmp_path / "reading"))
    assert image.read_bytes() == before
    assert not mount(image, "local", LOCAL)
    assert (tmp_path / "local/a").read_text() == "synced"


@pytest.mark.slow
def test_a_snapshot_beside_its_original(tmp_path: Path, mount: Mount) -> None:
    with cluster_with_disk(tmp_path / "c", nodes=2) as layout:
        disk, copy = tmp_path / "c/disk.img", tmp_path / "copy.img"
        one, two = (f"socket={layout.node(node).socket}" for node in (1, 2))
        assert not mount(disk, "original", one)
        write_synced(tmp_path / "original/a", "old")
        shutil.copyfile(disk, copy)
        write_synced(tmp_path / "original/a", "new")
        assert "snapshot or copy" in mount(copy, "copy", f"ro,{two}")
        with (
            pytest.raises(ClusterError, match="snapshot or copy"),
            corral.sync.open_filesystem(copy, layout.node(2).socket),
        ):
            pass
        assert "in use by another cluster" in mount(copy, "copy", LOCAL)
        assert "in use on this machine" in command("gfs", "tune", "--new-identity", str(disk), check=False).stderr
        assert "is now local:test" in command("gfs", "tune", "--new-identity", "--table=local:test", str(copy)).stdout
        assert not mount(copy, "copy", two)
        assert [(tmp_path / name / "a").read_text() for name in ("copy", "original")] == ["old", "new"]


@pytest.mark.slow
def test_a_second_cluster_of_the_same_name(tmp_path: Path, mount: Mount) -> None:
    with local_cluster(tmp_path / "b", "--detect=5", nodes=1) as other:
        second = f"socket={other.node(1).socket}"
        with cluster_with_disk(tmp_path / "a") as layout:
            disk = tmp_path / "a/disk.img"
            assert not mount(disk, "first", f"socket={layout.node(1).socket}")
            write_synced(tmp_path / "first/a", "synced")
            for options in ("rw", "ro"):
                assert "in use by another cluster" in mount(disk, "second", f"{options},{second}")
            kill([servers.server_of(mounted_at(str(tmp_path / "first")))])
        assert "--owner-is-off" in mount(disk, "second", second)
        assert "has no owner now" in command("gfs", "tune", "--owner-is-off", str(disk)).stdout
        assert not mount(disk, "second", second)
        assert (tmp_path / "second/a").read_text() == "synced"


@pytest.mark.slow
def test_a_read_only_block_device(tmp_path: Path, loop: Callable[..., Path], mount: Mount) -> None:
    image = tmp_path / "disk.img"
    command("gfs", "mkfs", str(image), "--table=home:data", "--size=32M")
    device = loop(image, "--read-only")
    assert "clean" in command("gfs", "fsck", str(device)).stdout
    assert "cannot be written" in command("gfs", "fsck", "--repair", str(device), check=False).stderr
    assert "mount it with `-o ro`" in mount(device, "reading")
    assert not mount(device, "reading", "ro")
    assert not list((tmp_path / "reading").iterdir())


@pytest.mark.slow
def test_no_command_changes_an_image_that_is_mounted_through_a_loop_device(
    tmp_path: Path, mount: Mount, loop: Callable[..., Path]
) -> None:
    image = tmp_path / "disk.img"
    command("gfs", "mkfs", str(image), "--table", "local:loop", "--size", "64M", "--yes")
    assert mount(loop(image), "mnt", LOCAL) == ""
    write_synced(tmp_path / "mnt/before", "one")
    refused = command("gfs", "tune", "--new-identity", str(image), check=False)
    assert refused.returncode
    assert "has it mounted" in refused.stderr
    write_synced(tmp_path / "mnt/after", "two")
    assert (tmp_path / "mnt/before").read_text() == "one"
