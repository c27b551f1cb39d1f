"""The files of a move and the move of the records, in plain directories that stand for two datastores."""

import asyncio
import os
import shutil
import subprocess
from contextlib import nullcontext, suppress
from itertools import count
from unittest.mock import AsyncMock, MagicMock

import pytest
from msgspec.structs import replace

from corral import ClusterError
from corral.guests import hook
from corral.guests.adapters import images, movefiles, store
from corral.guests.adapters.guestfiles import GuestFiles
from corral.guests.adapters.mirrors import Mirrors
from corral.guests.adapters.movefiles import MoveFiles
from corral.guests.adapters.store import Moved, Store
from corral.guests.operations import Operations
from corral.guests.pure import intent
from corral.guests.pure.records import Guest, Host, MoveOrder, Moving, Records, Stage
from corral.guests.pure.status import GuestStatus, HostStatus, Overview
from corral.snapshots import definition, qcow2
from corral.snapshots.replicas import sites
from corral.snapshots.subject import Subject
from tests.support.plants.beside import caught_by
from tests.unit.guests.domains import UUID, xml_with

needs_qemu = pytest.mark.skipif(not shutil.which("qemu-img"), reason="needs qemu-utils")


@pytest.fixture
def mounts(tmp_path, monkeypatch):
    found = {name: tmp_path / name for name in ("old", "new")}
    for each in found.values():
        each.mkdir()
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((4096, 4096, 1000, 500, 500, 0, 0, 0, 0, 255)))
    monkeypatch.setattr(os.path, "ismount", lambda _: True)
    monkeypatch.setattr(hook, "mount_table", lambda: {str(each): (name, "/") for name, each in found.items()})
    return found


def guest_with(mounts, **disks):
    """Each keyword is the name of an image, with the further XML of its disk."""
    devices = ""
    for name, more in disks.items():
        (path := mounts["old"] / name).write_text(name)
        devices += f"<disk type='file'><source file='{path}'/><target dev='{name}'/>{more}</disk>"
    return Guest(definition.parse(xml_with(devices)), 1)


def planned(mounts, guest, others=(), *, runs=False, bandwidth=0, **more):
    subject = Subject("guest", {name: str(each) for name, each in mounts.items()})
    files = MoveFiles(subject, GuestFiles(subject, {str(each): name for name, each in mounts.items()}))
    plan = files.plan(guest.definition, MoveOrder("new", bandwidth=bandwidth), "id", others, runs=runs, **more)
    return files, Moving("id", Stage.COPYING, plan.files), plan.left


def contents(directory):
    return {each.name: each.read_text() for each in directory.iterdir()}


def test_a_move_removes_only_the_files_that_its_guest_alone_writes(mounts):
    guest = guest_with(mounts, own="", taken="", foreign="", shared="<shareable/>", read="<readonly/>")
    (mounts["new"] / "taken").write_text("other")
    files, moving, left = planned(mounts, guest, [guest_with(mounts, foreign="").definition])
    assert [line.split()[2] for line in left[:-1]] == ["foreign", "shared"]
    for file in moving.files:
        list(files.copy(moving, file))
    new = files.renamed(guest.definition, moving.files)
    done = intent.copied(replace(guest, moving=moving), moving, guest.definition, new)
    for _ in range(2):
        assert files.clean(done.moving, [new]) == []
        assert contents(mounts["old"]).keys() == {"foreign", "shared", "read"}, "MOVE-2"
        assert contents(mounts["new"]) == {"own": "own", "taken": "other", "taken.id-1": "taken", "read": "read"}


def guest_of_all_roles(mounts):
    def disk(path, target, attributes=""):
        return f"<disk type='file' {attributes}><source file='{path}'/><target dev='{target}'/></disk>"

    old = mounts["old"]
    for name in ("own", "own.snapshots", "excluded", "cd", "common", "table"):
        (old / name).write_text(name)
    media = {old / "cd": "hda", old / "common": "hdb", old / "gone": "hdc", "/host/cd": "hdd"}
    devices = disk(old / "own", "vda") + disk(old / "excluded", "vdb", "snapshot='no'")
    devices += "".join(disk(*each, "device='cdrom'") for each in media.items())
    devices += f"<emulator>/bin/qemu</emulator><later>{old}/table</later><serial><log file='{old}/log'/></serial>"
    other = definition.parse(xml_with(disk(old / "common", "hda", "device='cdrom'")))
    return Guest(definition.parse(xml_with(devices)), 1), [other]


@pytest.mark.parametrize("runs", [False, True])
def test_a_move_treats_each_file_by_its_role_and_names_all_that_it_leaves(mounts, runs):
    guest, others = guest_of_all_roles(mounts)
    files, moving, left = planned(mounts, guest, others, runs=runs)
    moved = {"old/own": True, "old/excluded": True} | ({} if runs else {"old/cd": False, "old/common": False})
    assert {each.old: each.is_written for each in moving.files} == moved
    expected = {
        "new/excluded": "snapshot='no'", "old/gone": "eject", "/host/cd": "on no datastore", "old/log": "virsh edit",
        "old/table": "does not know", "old/own.snapshots": "another tool", "old/cd": "no protected guest uses",
    } | dict.fromkeys(["old/cd", "old/common"] if runs else [], "only while the guest is off")  # fmt: skip
    assert len(left) == len(expected), left
    for name, words in expected.items():
        assert any(name in line and words in line for line in left), (name, left)
    assert (f"{mounts['new']}/cd" in files.renamed(guest.definition, moving.files).xml) == (not runs)


@needs_qemu
def test_a_base_image_is_unused_only_if_no_disk_that_stays_needs_it(mounts):
    top = guest_with_overlay(mounts, "<driver type='qcow2'/>")
    assert planned(mounts, top)[2] == [
        f"no protected guest uses {mounts['old']}/base any more; remove it unless you need it for others"
    ]
    both = guest_with(mounts, top="<driver type='qcow2'/>", base="<readonly/>")
    guest_with_overlay(mounts, "")
    assert ["while the guest is off" in line for line in planned(mounts, both, runs=True)[2]] == [True]


def examined(mounts, *chains):
    """Returns a guest with a disk for each pair of an overlay and its raw backing file."""
    devices = ""
    for target, (top, base) in zip(("vda", "vdb"), chains, strict=False):
        base.parent.mkdir(parents=True, exist_ok=True)
        base.touch()
        subprocess.run(["qemu-img", "create", "-qfqcow2", f"-ub{base}", "-Fraw", top, "3M"], check=True)
        devices += f"<disk type='file'><driver type='qcow2'/><source file='{top}'/><target dev='{target}'/></disk>"
    places = {str(each): name for name, each in mounts.items()}
    return Guest(images.examine(definition.parse(xml_with(devices)), places, ()), 1)


@needs_qemu
def test_the_copy_of_a_base_in_a_snapshot_does_not_go_with_that_snapshot(mounts):
    base = mounts["old"] / ".snapshots/guest-1/20270101T000000Z-00000000@old/old/base"
    _, moving, left = planned(mounts, examined(mounts, (mounts["old"] / "top", base)))
    assert ([each.new for each in moving.files], left) == (["new/base", "new/top"], [])


@needs_qemu
@pytest.mark.parametrize("runs", [False, True])
def test_an_overlay_keeps_its_backing_file_on_the_host(mounts, tmp_path, runs):
    """A block job would otherwise copy that file into the new image, and the check for space does not count it."""
    _, moving, left = planned(mounts, examined(mounts, (mounts["old"] / "top", tmp_path / "base")), runs=runs)
    assert [each.backing for each in moving.files] == [f"{tmp_path}/base"]
    assert left == [f"its backing file stays, because it is on no datastore: {tmp_path}/base"]


@needs_qemu
@pytest.mark.parametrize("other", ["base", "other"])
def test_the_base_of_a_disk_on_the_host_is_named_and_is_not_unused(mounts, tmp_path, other):
    old = mounts["old"]
    left = planned(mounts, examined(mounts, (old / "top", old / other), (tmp_path / "local", old / "base")))[2]
    assert [line for line in left if f"{old}/base" in line] == [f"its disk vdb stays, and goes on using {old}/base"]


@needs_qemu
@pytest.mark.parametrize(
    ("kind", "commands", "needs"),
    [
        ("qcow2", "qemu-img create -fqcow2 -opreallocation=metadata $0 64M", 0),
        ("qcow2", "qemu-img create -fqcow2 $0 64M; qemu-io -fqcow2 -c 'write -c 0 8M' $0", 8),
        ("raw", "truncate -s 64M $0; qemu-io -fraw -c 'write 8M 4k' -c 'write 8800k 4k' -c 'write 20M 4k' $0", 0),
    ],
)
def test_the_check_for_space_counts_what_a_block_job_stores(mounts, monkeypatch, kind, commands, needs):
    """`needs` is in MiB."""
    guest, found = guest_with(mounts, disk=f"<driver type='{kind}'/>"), []
    subprocess.run(["sh", "-ec", commands, mounts["old"] / "disk"], check=True, capture_output=True)
    monkeypatch.setattr(movefiles, "_require_space", lambda size, _: found.append(size >> 20))
    planned(mounts, guest, runs=True)
    planned(mounts, guest)
    assert found == [needs, 0]


@needs_qemu
@pytest.mark.parametrize(("preallocation", "is_marked"), [("metadata", True), ("falloc", False)])
def test_only_the_target_of_a_thin_image_drops_zeros(mounts, monkeypatch, preallocation, is_marked):
    guest, old = guest_with(mounts, disk="<driver type='qcow2'/>"), mounts["old"] / "disk"
    subprocess.run(["qemu-img", "create", "-qfqcow2", f"-opreallocation={preallocation}", old, "8M"], check=True)
    monkeypatch.setattr(movefiles, "_require_space", lambda *_: None)
    files, moving, _ = planned(mounts, guest, runs=True)
    monkeypatch.setattr(movefiles, "drop_zeros", lambda _: None)
    with files.create_empty(moving, moving.files[0], guest.definition) or nullcontext() as mark:
        assert bool(mark and os.path.samestat(os.fstat(mark.fileno()), (mounts["new"] / "disk").stat())) == is_marked


def test_an_aborted_move_keeps_a_file_that_has_taken_its_place(mounts):
    files, moving, _ = planned(mounts, guest := guest_with(mounts, first="", second=""))
    list(files.copy(moving, moving.files[0]))
    (mounts["new"] / "second").write_text("other")
    with pytest.raises(FileExistsError):
        list(files.copy(moving, moving.files[1]))
    files.clean(intent.started(replace(guest, moving=moving)).moving, [])
    assert (len(contents(mounts["old"])), contents(mounts["new"])) == (2, {"second": "other"}), "MOVE-2"


@pytest.mark.parametrize("others", [[], ["other"]])
def test_a_move_uses_the_directory_that_another_move_has_just_made(mounts, monkeypatch, others):
    def overtake(*_):
        if not inodes:
            directory.joinpath(*others).mkdir(parents=True)
            inodes.append(directory.stat().st_ino)

    directory, inodes = mounts["new"] / "vms", []
    (mounts["old"] / "vms").mkdir()
    files, moving, _ = planned(mounts, guest_with(mounts, **{"vms/disk": ""}))
    monkeypatch.setattr(os, "fchown", overtake)
    list(files.copy(moving, moving.files[0]))
    files.clean(moving, [])
    assert [each.stat().st_ino for each in mounts["new"].iterdir()] == inodes
    assert sorted(os.listdir(directory)) == ["disk", *others]


def test_both_images_of_a_disk_stay_that_was_detached(mounts):
    files, moving, _ = planned(mounts, guest_with(mounts, disk=""))
    list(files.copy(moving, moving.files[0]))
    assert "both" in files.clean(intent.decided(replace(guest_with(mounts), moving=moving)).moving, [])[0]
    assert contents(mounts["old"]) == contents(mounts["new"]) == {"disk": "disk"}


def test_a_change_of_an_image_during_its_copy_is_noticed(mounts):
    files, moving, _ = planned(mounts, guest_with(mounts, disk=""))
    (mounts["old"] / "disk").write_text("resized")
    with pytest.raises(ClusterError, match="has changed"):
        files.verify(moving.files)


def test_a_move_takes_the_id_for_replicas_along_unless_it_is_that_of_another_site(mounts, monkeypatch):
    monkeypatch.setattr(sites, "_site_of", os.fsencode)
    (ids := mounts["old"] / ".snapshots").mkdir(0o700)
    (ids / f"cluster-{'a' * 32}").write_text(str(mounts["old"]))
    (ids / f"cluster-{'b' * 32}").write_text("the original of a copy")
    files, moving, _ = planned(mounts, guest_with(mounts, disk=""))
    list(files.copy(moving, *moving.files))
    assert contents(mounts["new"] / ".snapshots") == {f"cluster-{'a' * 32}": str(mounts["new"])}, "REPL-10"


def test_a_running_guest_keeps_the_files_that_no_block_job_can_move(mounts):
    _, moving, left = planned(mounts, guest_with(mounts, a="", b="<encryption/>", c="<readonly/>"), runs=True)
    assert ([each.disk for each in moving.files], "".join(left).count("only while the guest is off")) == (["a"], 2)


def test_a_move_leaves_room_for_the_other_guests(mounts, monkeypatch):
    files, moving, _ = planned(mounts, guest_with(mounts, disk=""))
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((4096, 4096, 1000, 9, 9, 0, 0, 0, 0, 255)))
    with pytest.raises(ClusterError, match="nearly full"):
        files.require_room(moving)
    with pytest.raises(ClusterError, match="has room for only 0 MiB"):
        planned(mounts, guest_with(mounts, disk=""))


def test_a_link_on_the_old_datastore_is_named(mounts):
    (mounts["old"] / "vms").symlink_to(mounts["new"])
    files, _, left = planned(mounts, guest := guest_with(mounts, **{"vms/disk": ""}))
    assert ("leads through a link" in left[0], files.remains("old")) == (True, [f"{mounts['old']}/vms is left"])
    places = {str(each): name for name, each in mounts.items()}
    assert images.examine(guest.definition, places, ()).datastores == ("new", "old")


def test_an_equal_copy_is_used_unless_a_guest_writes_it(mounts):
    guest, other = guest_with(mounts, base="<readonly/>"), guest_with({"old": mounts["new"]}, base="")
    shutil.copy2(mounts["old"] / "base", mounts["new"])
    assert planned(mounts, guest)[1].files[0].new == "new/base"
    assert planned(mounts, guest, [other.definition])[1].files[0].new == "new/base.id-0"


def test_a_thick_image_gets_the_blocks_back_that_its_job_has_punched(mounts):
    files, moving, _ = planned(mounts, guest := guest_with(mounts, disk=""), runs=True)
    (new := mounts["new"] / "disk").touch()
    files.complete(moving.files, guest.definition)
    assert new.stat().st_blocks


@needs_qemu
@pytest.mark.parametrize("version", ["0.10", "1.1"])
def test_a_raw_backing_file_has_no_header_and_a_late_snapshot_ends_a_move(mounts, version):
    guest, top = guest_with(mounts, top="<driver type='qcow2'/>"), mounts["old"] / "top"
    for path, below in ((top, "base"), (top.with_name("base"), "secret")):
        options = f"-ocompat={version}", f"-ub{below}", "-Fraw"
        subprocess.run(["qemu-img", "create", "-qfqcow2", *options, path, "3M"], check=True)
    files, moving, _ = planned(mounts, guest)
    assert [(each.new, each.backing) for each in moving.files] == [
        ("new/base", ""),
        ("new/top", f"{mounts['new']}/base"),
    ]
    assert [*images.examine(guest.definition, {}, ()).backing] == [f"{mounts['old']}/base"]
    subprocess.run(["qemu-img", "snapshot", "-clate", top], check=True)
    with pytest.raises(ClusterError, match="snapshots would be lost"):
        files.complete([replace(moving.files[1], disk="top")], guest.definition)


@needs_qemu
@pytest.mark.parametrize("options", ["compat=0.10,cluster_size=512", "extended_l2=on,compression_type=zstd"])
def test_a_new_image_has_the_options_of_the_old_one_and_any_backing_file(tmp_path, options):
    old, new = str(tmp_path / "old"), str(tmp_path / "new")
    subprocess.run(["qemu-img", "create", "-qfqcow2", f"-o{options}", "-ubfirst", "-Fraw", old, "3M"], check=True)
    qcow2.create_like(new, old, "second")
    for name in ("/a, longer/name" * 9, "x"):
        with open(new, "r+b") as image:
            qcow2.set_backing_file(image.fileno(), name)
            with pytest.raises(ClusterError, match="no room"):
                qcow2.set_backing_file(image.fileno(), "x" * 1024)
        assert qcow2.facts(new)["backing-filename"] == name
    for key in ("format-specific", "cluster-size", "virtual-size", "backing-filename-format"):
        assert qcow2.facts(new)[key] == qcow2.facts(old)[key]


def guest_with_overlay(mounts, more, version="1.1"):
    guest, top = guest_with(mounts, top=more), mounts["old"] / "top"
    top.with_name("base").touch()
    subprocess.run(["qemu-img", "create", "-qfqcow2", f"-ocompat={version}", "-ubbase", "-Fraw", top, "3M"], check=True)
    return guest


@needs_qemu
@pytest.mark.parametrize(("option", "version"), [("copy_on_read", "1.1"), ("detect_zeroes", "0.10")])
def test_a_disk_that_a_block_job_would_damage_moves_only_while_its_guest_is_off(mounts, option, version):
    guest = guest_with_overlay(mounts, f"<driver type='qcow2' {option}='on'/>", version)
    assert [len(planned(mounts, guest, runs=runs)[1].files) for runs in (True, False)] == [0, 2]
    assert bool(planned(mounts, guest, runs=True, moves_filter=True)[1].files) == (option == "copy_on_read")


@needs_qemu
def test_the_definition_and_the_image_must_name_the_same_backing_file(mounts):
    more = "<driver type='qcow2'/><backingStore type='file'><source file='{}'/><backingStore/></backingStore>"
    assert planned(mounts, guest_with_overlay(mounts, more.format(mounts["old"] / "base")), runs=True)[1].files
    with pytest.raises(ClusterError, match="different backing files"):
        planned(mounts, guest_with_overlay(mounts, more.format(mounts["old"] / "other")), runs=True)


def test_a_block_job_respects_the_driver_of_the_running_disk(mounts):
    cache = "<metadata_cache><max_size>99</max_size></metadata_cache>"
    file, hypervisor = planned(mounts, guest_with(mounts, disk=""), runs=True)[1].files[0], MagicMock()
    with hypervisor.domain() as domain:
        domain.XMLDesc.return_value = guest_with(mounts, disk=f"<driver type='qcow2'>{cache}</driver>").definition.xml
    Mirrors(hypervisor, UUID).begin(file, 0)
    assert f'<driver type="qcow2">{cache}' in domain.blockCopy.call_args.args[1]
    domain.XMLDesc.return_value = guest_with(mounts, disk="<driver copy_on_read='on'/>").definition.xml
    domain.connect().getLibVersion.return_value = 11_001_000
    with pytest.raises(ClusterError, match="copy_on_read"):
        Mirrors(hypervisor, UUID).begin(file, 0)
    domain.connect().getLibVersion.return_value = 11_002_000
    Mirrors(hypervisor, UUID).begin(file, 0)
    assert (domain.blockCopy.call_count, Mirrors(hypervisor, UUID).moves_filter()) == (2, True)


@pytest.mark.parametrize("runs", [False, True])
def test_no_guest_switches_to_a_file_that_has_replaced_its_new_image(mounts, runs):
    files, moving, _ = planned(mounts, guest := guest_with(mounts, disk=""), runs=runs)
    if runs:
        files.create_empty(moving, moving.files[0], guest.definition)
    else:
        list(files.copy(moving, moving.files[0]))
    (last_check := files.sync if runs else files.verify)(moving.files)
    os.replace(shutil.copy2(mounts["old"] / "disk", mounts["new"] / "rsync"), mounts["new"] / "disk")
    with pytest.raises(ClusterError, match="a program has replaced"):
        last_check(moving.files)


def test_a_new_image_keeps_the_security_label_of_its_disk(mounts):
    label, guest = '<seclabel model="dac" relabel="no" /></source>', guest_with(mounts, disk="")
    with (hypervisor := MagicMock()).domain() as domain:
        domain.XMLDesc.return_value = guest.definition.xml.replace("/disk'/>", f"/disk'>{label}")
    Mirrors(hypervisor, UUID).begin(planned(mounts, guest, runs=True)[1].files[0], 0)
    assert f'/new/disk">{label}' in domain.blockCopy.call_args.args[1]


def test_a_disk_that_the_running_guest_lacks_stays(mounts):
    guest = guest_with(mounts, a="", b="")
    with (hypervisor := MagicMock()).domain() as domain:
        domain.XMLDesc.return_value = guest_with(mounts, a="").definition.xml
    _, moving, left = planned(mounts, guest, runs=True, absent=Mirrors(hypervisor, UUID).absent(guest.definition))
    assert ([each.disk for each in moving.files], "next start" in left[0]) == (["a"], True)


def test_a_crash_leaves_no_directory_without_its_permissions(mounts, monkeypatch):
    (mounts["old"] / "vms").mkdir(0o755)
    files, moving, _ = planned(mounts, guest := guest_with(mounts, **{"vms/disk": ""}))
    with monkeypatch.context() as patch, suppress(SystemExit):
        patch.setattr(os, "fchown", MagicMock(side_effect=SystemExit))
        list(files.copy(moving, moving.files[0]))
    files.clean(intent.started(replace(guest, moving=moving)).moving, [])
    list(files.copy(replace(moving, id="next"), moving.files[0]))
    assert [each.stat().st_mode for each in mounts["new"].iterdir()] == [(mounts["old"] / "vms").stat().st_mode]


def test_the_comparison_of_a_template_obeys_the_order_and_sees_data_in_a_hole(mounts, monkeypatch):
    guest, old = guest_with(mounts, base="<readonly/>"), mounts["old"] / "base"
    new = shutil.copy2(old, mounts["new"])
    monkeypatch.setattr("time.sleep", sleep := MagicMock())
    planned(mounts, guest, bandwidth=2)
    sleep.assert_called_once_with(2)
    with pytest.raises(ClusterError):
        planned(mounts, guest, check=MagicMock(side_effect=ClusterError("aborted")))
    for size in (0, 4):
        os.truncate(old, size)
    shutil.copystat(old, new)
    assert planned(mounts, guest)[1].files[0].new == "new/base.id-0"


@pytest.mark.parametrize(
    ("has_records", "guests", "silent", "words"),
    [
        (True, [], [4], ""),
        (True, [GuestStatus("web", "running")], [1], ""),
        (True, [GuestStatus(UUID, "damaged")], [], "is damaged"),
        (False, [], [], "no host reports"),
        (True, [], [1, 2], "no host reports"),
    ],
)
def test_an_unknown_guest_may_need_a_working_datastore(has_records, guests, silent, words):
    seen = Overview({3: HostStatus(Host(3, "", 1, records="new", has_records=has_records), 1, ())}, guests, silent)
    with pytest.raises(ClusterError, match=words) if words else nullcontext():
        operations = AsyncMock(_overview=AsyncMock(return_value=seen))
        asyncio.run(Operations.drain_datastore(operations, MoveOrder("new", source="old")))


# --- the records


def follow(mounts, locations, call):
    """Uses the records as a service does that knows this location history. Returns the result, and their datastore."""
    kept = Store()
    while True:
        kept.use(str(mounts[locations[-1]]), locations)
        try:
            return asyncio.run(call(kept)), locations[-1]
        except Moved as moved:
            locations = moved.locations


@pytest.mark.slow
def test_all_hosts_use_the_same_records_after_a_move_that_ends_at_any_write(mounts, monkeypatch):
    def raised(records):
        assert UUID in records.guests, "MOVE-4"
        return replace(records.guests[UUID], destination=records.guests[UUID].destination + 1)

    def write_until_the_end(path, content):
        write(path, content)
        if next(writes) == last:
            raise OSError("the host has died")

    write, changes = store._write, count(1)
    _, place = follow(mounts, ("old",), lambda it: it.replace(UUID, None, guest_with(mounts)))
    for last in (0, 1, 2, 3, 4, 1, 4, 2, 2):
        (other,), writes = mounts.keys() - {place}, count()
        with monkeypatch.context() as patch, suppress(OSError):
            patch.setattr(store, "_write", write_until_the_end)
            follow(mounts, (place,), lambda it, other=other: it.move_to(other, str(mounts[other])))
        for name in mounts:
            record, place = follow(mounts, (name,), lambda it: it.decide(raised))
            assert record.destination == next(changes), "MOVE-4"
            assert follow(mounts, (name,), lambda it: it.get(UUID))[0].destination == record.destination, "MOVE-4"
        assert (place == other) == (last >= 2)


@caught_by("MOVE-4", test_all_hosts_use_the_same_records_after_a_move_that_ends_at_any_write)
def test_plant_the_locations_are_not_read(patch):
    patch.setattr(store, "_require_present", lambda *_: None)


def test_a_move_replaces_no_other_records(mounts):
    follow(mounts, ("new",), lambda it: it.replace(UUID, None, guest_with(mounts)))
    with pytest.raises(ClusterError, match="has other records"):
        follow(mounts, ("old",), lambda it: it.move_to("new", str(mounts["new"])))
    with pytest.raises(ClusterError, match="has other records"):
        asyncio.run(Store().begin_on("new", str(mounts["new"]), ("old",)))


def test_new_records_do_not_replace_the_copies_of_an_interrupted_move(mounts):
    follow(mounts, ("new",), lambda it: it.replace(UUID, None, guest_with(mounts)))
    store._write_locations(mounts["new"] / hook.DIRECTORY, ("old", "old"))
    with pytest.raises(ClusterError, match="rename that directory"):
        asyncio.run(Store().begin_on("new", str(mounts["new"]), ("old",)))
    assert (mounts["new"] / hook.DIRECTORY / UUID).read_bytes()


@pytest.mark.parametrize("last", [0, 1, None])
def test_new_records_begin_on_the_datastore_that_the_lost_ones_had_left(mounts, monkeypatch, last):
    """MOVE-4: neither the former records nor the lost ones return, also if the first attempt ends at some write."""

    def write_until_the_end(path, content):
        write(path, content)
        if next(writes) == last:
            raise OSError("the host has died")

    def begin():
        return asyncio.run(Store().begin_on("old", str(mounts["old"]), lost))

    write, writes, lost = store._write, count(), ("old", "old", "new")
    follow(mounts, ("old",), lambda it: it.replace(UUID, None, guest_with(mounts)))
    follow(mounts, ("old",), lambda it: it.move_to("new", str(mounts["new"])))
    with monkeypatch.context() as patch, suppress(OSError):
        patch.setattr(store, "_write", write_until_the_end)
        begin()
    locations = begin()
    assert len(locations) > len(lost)
    assert follow(mounts, ("old",), lambda it: it.read()) == (Records({}, {}), "old")
    follow(mounts, locations, lambda it: it.replace(UUID, None, guest_with(mounts)))
    assert begin() == locations
    assert follow(mounts, locations, lambda it: it.get(UUID))[0] is not None
