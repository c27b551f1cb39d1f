"""The identity of block devices, in a copy of the structure of sysfs, and the stamps of programs."""

import asyncio
import os

import pytest

from corral.real.disk.hostfiles import RealHostFiles, mounted_disk

# By directory: the minor number, the uuid of a mapped device, and the devices below it.
DEVICES = {
    "sda": (0, "", ()),
    "sda/sda1": (1, "", ()),
    "sdb": (16, "", ()),
    "sdc": (32, "", ()),
    "dm-0": (100, "mpath-3600", ("sdb", "sdc")),
    "dm-1": (101, "part1-mpath-3600", ("dm-0",)),
    "dm-2": (102, "LVM-x", ("sda/sda1", "dm-1")),
}


def make_sysfs(root):
    (root / "dev/block").mkdir(parents=True)
    for name, (minor, uuid, below) in DEVICES.items():
        device = root / "devices" / name
        for directory in ("slaves", "holders", "dm"):
            (device / directory).mkdir(parents=True)
        (device / "dev").write_text(f"8:{minor}\n")
        (root / f"dev/block/8:{minor}").symlink_to(device)
        if "/" in name:
            (device / "partition").write_text("1\n")
        if uuid:
            (device / "dm/uuid").write_text(f"{uuid}\n")
        for slave in (root / "devices" / each for each in below):
            (device / "slaves" / slave.name).symlink_to(slave)
            (slave / "holders" / name).symlink_to(device)


@pytest.mark.parametrize(
    ("minor", "units"),
    [
        (0, {"8:0"}),
        (1, {"8:0"}),
        (16, {"mpath-3600"}),
        (100, {"mpath-3600"}),
        (101, {"mpath-3600"}),
        (102, {"8:0", "mpath-3600"}),
        (200, {"8:200"}),
    ],
)
def test_partitions_paths_and_volumes_lead_to_their_units(tmp_path, minor, units):
    make_sysfs(tmp_path)

    async def ask():
        return await RealHostFiles(tmp_path).units(os.makedev(8, minor))

    assert asyncio.run(ask()) == units


def test_only_a_block_device_has_a_number():
    assert [mounted_disk(path).number for path in (__file__, "/dev/null", "/nonexistent")] == [0, 0, 0]
    assert mounted_disk(os.fsdecode(b"/\xff")).path == "/\ufffd"


def test_the_stamp_of_a_program_changes_with_its_file(tmp_path):
    program = tmp_path / "agent"

    async def stamps():
        files, found = RealHostFiles(), []
        for change in (lambda: None, program.touch, lambda: program.chmod(0o700), lambda: None):
            change()
            found.append(repr(await files.stamps([str(program)])))
        return found

    missing, made, executable, unchanged = asyncio.run(stamps())
    assert missing != made != executable == unchanged
