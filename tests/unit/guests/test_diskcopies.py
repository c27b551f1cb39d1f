"""The image lists, and the search for a copy of a disk that a record lacks, on real files (GUEST-4)."""

import asyncio
import fcntl
import os
import shutil
import subprocess
import time
import zlib

import msgspec
import pytest
from msgspec.structs import replace

from corral.guests.adapters import store
from corral.guests.adapters.qemu import FLOCK
from corral.guests.adapters.store import Store
from corral.guests.pure.records import End, Guest, ImageList, MovedFile, Moving, Stage
from corral.snapshots.definition import Definition
from corral.snapshots.qcow2 import facts
from tests.unit.guests.domains import UUID, xml_with

OTHER = UUID.replace("1", "2")
needs_qemu = pytest.mark.skipif(not shutil.which("qemu-img"), reason="needs qemu-img")


def image(path, kind="qcow2", size="64M", *options):
    path.parent.mkdir(exist_ok=True)
    subprocess.run(["qemu-img", "create", "-q", "-f", kind, *options, str(path), size], check=True)
    return str(path)


def record(uuid, disk, kind="qcow2", more=""):
    xml = xml_with(f"<disk type='file'><driver type='{kind}'/><source file='{disk}'/>{more}<target dev='vda'/></disk>")
    known = Definition(uuid, uuid, xml, 0, {"vda": disk}, ("data",), was_running=True)
    return Guest(known, 1, end=End.LOST, recorded_at=time.time() - 100)


@pytest.fixture
def kept(tmp_path, monkeypatch):
    monkeypatch.setattr(os.path, "ismount", lambda _: True)
    made = Store()
    made.use(str(tmp_path), ("data",))
    return made


def search(kept, guest):
    async def run():
        await kept.read()
        return await kept.late_overlay(guest, await kept.image_list(guest.home), {kept.mountpoint: "data"}, ())

    return asyncio.run(run())


@needs_qemu
@pytest.mark.parametrize("old", ["raw", "qcow2"])
@pytest.mark.parametrize("new", ["raw", "qcow2"])
def test_a_recent_file_with_the_virtual_size_of_the_disk_is_doubted(kept, tmp_path, old, new):
    guest = record(UUID, image(tmp_path / "web", old), old)
    image(tmp_path / "larger", new, "65M")
    os.utime(image(tmp_path / "earlier", new), (0, guest.recorded_at - 1))
    assert search(kept, guest) == ""
    assert image(tmp_path / "other/copy", new) in search(kept, guest)
    stopped = replace(guest, definition=replace(guest.definition, was_running=False))
    assert search(kept, stopped) == search(kept, replace(guest, end=End.CRASHED)) == ""


@needs_qemu
@pytest.mark.parametrize("kind", ["vmdk", "vdi", "qed", "vpc", "qcow", "luks"])
def test_a_copy_from_or_into_another_format_is_doubted(kept, tmp_path, kind):
    if kind == "luks":  # qemu-img needs seconds to make a key.
        (path := tmp_path / "other").write_bytes(b"LUKS\xba\xbe\0\1".ljust(104) + (4040).to_bytes(4))
        os.truncate(other := str(path), 4040 * 512 + (size := 1 << 20))
        guest = record(UUID, other, "raw", "<encryption format='luks'/>")
    else:
        size = facts(other := image(tmp_path / "other", kind), kind)["virtual-size"]
        guest = record(UUID, other, kind)
    image(tmp_path / "larger", "qcow2", str(size + 512))
    assert search(kept, guest) == ""
    assert (plain := image(tmp_path / "plain", "qcow2", str(size))) in search(kept, guest)
    assert f"file {other} " in search(kept, record(UUID, plain))


@needs_qemu
def test_no_file_of_an_unprotected_guest_is_a_copy(kept, tmp_path):
    guest = record(UUID, image(tmp_path / "web"))
    image(tmp_path / "db", "qcow2", "64M", f"-odata_file={tmp_path}/db.raw")
    other = record(OTHER, image(tmp_path / "db.snap", "qcow2", "64M", "-bdb", "-Fqcow2"))
    listed = asyncio.run(kept.all_files(other.definition, {}))
    asyncio.run(kept.write_image_list(1, ImageList(1, unprotected=listed)))
    assert search(kept, guest) == ""


@needs_qemu
def test_a_shallow_copy_is_doubted_although_another_guest_has_the_same_template(kept, tmp_path):
    template = image(tmp_path / "template")
    disk, copy = (image(tmp_path / "web" / it, "qcow2", "64M", "-b../template", "-Fqcow2") for it in ("disk", "copy"))
    guest = record(UUID, disk)
    guest = replace(guest, definition=replace(guest.definition, backing={f"{tmp_path}/web/../template": 0}))
    asyncio.run(kept.write_image_list(1, ImageList(1, unprotected=frozenset([template]))))
    assert copy in search(kept, guest)


@needs_qemu
def test_a_file_with_a_known_purpose_is_no_copy(kept, tmp_path):
    guest, other = record(UUID, image(tmp_path / "web")), record(OTHER, image(tmp_path / "db"))
    moved = MovedFile("", "", str(tmp_path / "db"), image(tmp_path / "moved"), 0, 0)
    os.link(moved.new_name, tmp_path / ".corral-move-1-0")
    asyncio.run(kept.replace(OTHER, None, replace(other, moving=Moving("1", Stage.MIRRORING, (moved,)))))
    image(tmp_path / "overlay", "qcow2", "64M", "-b", "db", "-F", "qcow2")
    for node in 1, 2:
        asyncio.run(kept.write_image_list(node, ImageList(1, unprotected=frozenset([image(tmp_path / f"desk{node}")]))))
    with open(path := image(tmp_path / "in-use"), "rb") as file:
        fcntl.fcntl(file, fcntl.F_OFD_SETLK, FLOCK.pack(fcntl.F_RDLCK, os.SEEK_SET, 100, 1, 0))  # QEMU takes this lock.
        assert search(kept, guest) == ""
    assert path in search(kept, guest)


@needs_qemu
def test_neither_a_linked_disk_nor_a_point_of_a_replica_is_a_copy(kept, tmp_path):
    for name in ("web", "db"):
        (tmp_path / name).symlink_to(image(tmp_path / "images" / name))
    asyncio.run(kept.replace(OTHER, None, record(OTHER, str(tmp_path / "db"))))
    image(tmp_path / f"guest-{OTHER}/disk")
    assert search(kept, guest := record(UUID, str(tmp_path / "web"))) == ""
    assert image(tmp_path / "images/copy") in search(kept, guest)


@needs_qemu
def test_a_copy_stays_in_doubt_if_only_the_image_list_has_it(kept, tmp_path):
    guest, copy = record(UUID, image(tmp_path / "web")), image(tmp_path / "copy")
    asyncio.run(kept.write_image_list(1, ImageList(time.time() + 60, frozenset([copy]), frozenset())))
    assert copy in search(kept, guest)


@needs_qemu
def test_the_image_lists_work_beside_those_of_the_previous_release(kept, tmp_path):
    guest, desk = record(UUID, image(tmp_path / "web")), image(tmp_path / "desk")
    asyncio.run(kept.read())
    (file := tmp_path / ".guests/sighting.1").write_bytes(zlib.compress(b'{"at":5.0,"images":["/a"]}'))
    assert asyncio.run(kept.image_list(1)) == ImageList(5, frozenset(["/a"]))
    assert search(kept, guest) == "", "its unprotected guests are not known"
    asyncio.run(kept.write_image_list(1, ImageList(6, frozenset(["/b"]), frozenset())))
    assert msgspec.json.decode(zlib.decompress(file.read_bytes()))["images"] == ["/b"]
    assert file.resolve().parent.name == "sightings"
    assert desk in search(kept, guest)


def test_a_image_list_that_hangs_delays_neither_the_records_nor_another_image_list(kept, tmp_path, monkeypatch):
    async def run():
        await kept.write_image_list(2, ImageList(5))
        os.mkfifo(pipe := tmp_path / ".guests/sighting.1")
        hanging = asyncio.create_task(kept.image_list(1))
        try:
            await asyncio.sleep(0)
            async with asyncio.timeout(10):
                assert (await kept.get(UUID), await kept.image_list(2)) == (None, ImageList(5))
                assert await hanging == ImageList()
        finally:
            os.close(os.open(pipe, os.O_WRONLY))

    monkeypatch.setattr(store, "IMAGE_LIST_S", 0.5)
    asyncio.run(run())
