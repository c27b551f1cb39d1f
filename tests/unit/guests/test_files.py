"""The records and the images of protected guests, on real files."""

import asyncio
import errno
import os
import threading
import time

import pytest
from msgspec.structs import replace

from corral.guests.adapters import images, ledger, store, tpm
from corral.guests.adapters.store import Store
from corral.guests.pure import recording
from corral.guests.pure.records import Guest, ImageList
from corral.snapshots import definition, editing
from corral.snapshots.definition import Copy, Obstacle
from tests.unit.guests.domains import UUID, qcow2, xml_with


def disk(path, more=""):
    return f"<disk type='file'><driver type='qcow2'/><source file='{path}'/><target dev='vda'/>{more}</disk>"


@pytest.fixture
def kept(tmp_path, monkeypatch):
    monkeypatch.setattr(os.path, "ismount", lambda _: True)
    made = Store()
    made.use(str(tmp_path), ("data",))
    return made


GUEST = Guest(definition.parse(xml_with(name="it&apos;s &lt;b&gt;")), home=1)


def test_a_record_is_replaced_only_if_it_has_not_changed(kept):
    assert asyncio.run(kept.replace(UUID, None, GUEST))
    first = asyncio.run(kept.read()).guests[UUID]
    assert first.name == "it's <b>"
    assert asyncio.run(kept.replace(UUID, first, first))
    assert not asyncio.run(kept.replace(UUID, first, None)), "the same content is a newer version"
    assert asyncio.run(kept.replace(UUID, asyncio.run(kept.get(UUID)), None))
    assert asyncio.run(kept.read()) == ({}, {})


def test_a_decision_sees_the_last_write_of_another_host(kept):
    other = Store()
    other.use(kept.mountpoint, ("data",))
    asyncio.run(kept.replace(UUID, None, GUEST))
    for host in (kept, other, kept):
        asyncio.run(host.decide(lambda found: replace(found.guests[UUID], priority=found.guests[UUID].priority + 1)))
        time.sleep(0.02)
    assert asyncio.run(kept.read()).guests[UUID] == replace(GUEST, priority=3, version=4)


def test_a_record_that_has_the_inode_of_an_earlier_one_is_read_again(kept, tmp_path):
    asyncio.run(kept.replace(UUID, None, GUEST))
    asyncio.run(kept.read())
    time.sleep(0.02)
    (tmp_path / ".guests" / UUID).write_bytes(store.encode(replace(GUEST, home=2)))
    (tmp_path / ".guests/new").touch()
    assert asyncio.run(kept.read()).guests[UUID].home == 2


def test_every_changed_byte_and_every_cut_of_a_record_is_noticed():
    content = store.encode(GUEST)
    assert store.decode(content, UUID) == GUEST
    assert "another guest" in store.decode(content, UUID.replace("1", "2"))
    for place in range(len(content)):
        flipped = content[:place] + bytes([content[place] ^ 1]) + content[place + 1 :]
        assert isinstance(store.decode(flipped, UUID), str)
        assert isinstance(store.decode(content[:place], UUID), str)


@pytest.mark.parametrize(("needed", "writes"), [(16 << 10, 30), (store.RECORD_MAX, 4)])
def test_a_full_datastore_gives_its_reserve_to_the_records(kept, tmp_path, monkeypatch, needed, writes):
    """After each write, a guest takes all space that is free."""
    asyncio.run(kept.read())
    reserve, fsync = tmp_path / ".guests/reserve", os.fsync
    assert reserve.stat().st_blocks * 512 >= store.RESERVE

    def left():
        return reserve.stat().st_size if reserve.exists() else 0

    def full(descriptor):
        if before - left() < needed:
            raise OSError(errno.ENOSPC, "No space left on device")
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", full)
    for _ in range(writes):
        before = left()
        asyncio.run(kept.decide(lambda _: GUEST))
    needed = 2 * store.RESERVE
    with pytest.raises(OSError, match="No space"):
        asyncio.run(kept.probe_write())


def test_records_that_other_users_could_write_are_refused(kept, tmp_path):
    (tmp_path / ".guests").mkdir()
    (tmp_path / ".guests").chmod(0o777)
    with pytest.raises(PermissionError, match="other users can write"):
        asyncio.run(kept.read())


def test_nothing_is_written_below_a_missing_mount(tmp_path):
    unmounted = Store()
    unmounted.use(str(tmp_path), ("data",))
    with pytest.raises(OSError, match="not mounted"):
        asyncio.run(unmounted.read())
    assert not os.listdir(tmp_path)


@pytest.mark.parametrize(
    ("devices", "os_part", "words"),
    [
        ("<disk type='file'><source file='/local/a'/><target dev='sda'/></disk>", "", "disk sda is not on"),
        ("<disk type='file'><source file='/local/a'/><target dev='sda'/><readonly/></disk>", "", ""),
        ("<disk type='file' device='cdrom'><source file='/dev/null'/><target dev='sda'/><readonly/></disk>", "", ""),
        ("<disk type='block' device='cdrom'><source dev='/dev/sr0'/><target dev='sda'/></disk>", "", ""),
        ("<disk type='block'><source dev='/dev/sdb'/><target dev='vdb'/></disk>", "", "has the type block"),
        ("<hostdev type='pci'/>", "", "passed-through device"),
        ("<interface type='hostdev'/>", "", "passed-through device"),
        ("<tpm><backend type='passthrough'/></tpm>", "", "passed-through device of its host (<tpm>)"),
        ("<tpm><backend type='external'/></tpm>", "", "passed-through device of its host (<tpm>)"),
        ("<memory model='virtio-pmem'/>", "", "passed-through device of its host (<memory>)"),
        ("<memory model='virtio-mem'/>", "", ""),
        ("<tpm><backend type='emulator'/></tpm>", "", "persistent_state"),
        ("<tpm><backend type='emulator' persistent_state='yes'/></tpm>", "", "TPM state is not on a datastore"),
        ("", "<nvram>/local/vars.fd</nvram>", "NVRAM is not on a datastore"),
        ("<filesystem><source dir='/local'/></filesystem>", "", "shared directory is not on"),
        ("<disk type='file' device='cdrom'><target dev='sda'/><readonly/></disk>", "", ""),
    ],
)
def test_a_guest_that_could_not_run_elsewhere_has_an_obstacle(tmp_path, devices, os_part, words):
    xml = xml_with(disk(qcow2(tmp_path / "web")) + devices, os_part)
    found = images.examine(definition.parse(xml), {str(tmp_path): "data"}, ())
    assert words in found.obstacle
    assert found.obstacle_kind is not Obstacle.OTHER
    assert (bool(words), found.datastores) == (bool(found.obstacle), ("data",))


def test_a_link_or_a_backing_file_does_not_hide_a_local_disk(tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "data/link").symlink_to(qcow2(tmp_path / "data-local"))
    for path in (tmp_path / "data/link", qcow2(tmp_path / "data/web", qcow2(tmp_path / "base"))):
        found = images.examine(definition.parse(xml_with(disk(path))), {str(tmp_path / "data"): "data"}, ())
        assert "is not on a datastore" in found.obstacle


def test_a_snapshot_and_a_commit_leave_their_signs(tmp_path):
    """GUEST-4"""
    places, base = {str(tmp_path): "data"}, qcow2(tmp_path / "web")
    before = images.examine(definition.parse(xml_with(disk(base))), places, ())
    os.mkfifo(tmp_path / "pipe")
    assert images.doubt(before, ()) == ""
    overlay = qcow2(tmp_path / "web.1", "web")
    assert f"the overlay {overlay}" in images.doubt(before, ())
    after = images.examine(definition.parse(xml_with(disk(overlay))), places, ())
    assert (after.obstacle, images.doubt(after, ())) == ("", "")
    os.utime(base, (0, 0))
    assert "has changed" in images.doubt(after, ())
    assert images.doubt(images.refreshed(after), ()) == ""
    qcow2(overlay)  # The guest has pulled its backing file.
    base.unlink()
    assert images.doubt(images.refreshed(after), ()) == ""


def recorded(tmp_path, path):
    """Returns the record of a guest with this disk. Each file that exists now is older, and each later one newer."""
    for each in tmp_path.rglob("*"):
        os.utime(each, (0, time.time() - 20))
    found = images.examine(definition.parse(xml_with(disk(path))), {str(tmp_path): "data"}, ())
    return Guest(found, 1, recorded_at=time.time() - 10)


def test_a_late_overlay_is_found_in_any_directory(tmp_path, monkeypatch):
    """GUEST-4"""

    def search(guest, *in_use):
        return asyncio.run(
            Store().late_overlay(guest, ImageList(), {str(tmp_path / "gone"): "gone", str(tmp_path): "data"}, in_use)
        )

    (tmp_path / "a/b").mkdir(parents=True)
    qcow2(tmp_path / "a/b/merged", base := qcow2(tmp_path / "web"))
    guest = recorded(tmp_path, base)
    os.mkfifo(tmp_path / "a/b/pipe")
    (tmp_path / "a/b/loop").symlink_to(tmp_path)
    assert search(guest) == ""
    overlay = str(qcow2(tmp_path / "a/b/snapshot", "../../web"))
    monkeypatch.setattr(
        "corral.guests.adapters.store.SEARCH_S", 0
    )  # The search of its own datastore is never cut short.
    assert overlay in search(guest)
    backup = recording.to_record(guest.definition, Copy(guest.definition, guest.definition, backups=(overlay,)))
    assert search(guest, f"{tmp_path}/a/b/loop/a/b/snapshot") == search(replace(guest, definition=backup)) == ""
    monkeypatch.setattr(images, "SEARCH_MAX", 2)
    assert search(guest) == ""


@pytest.mark.parametrize(("age", "is_harmless"), [(5, False), (120, True), (86400, True)])
def test_an_overlay_is_harmless_if_its_own_disk_was_written_later(tmp_path, age, is_harmless):
    """GUEST-2. A tool has copied an incremental backup, and the second disk of the guest is idle."""
    (tmp_path / "backups").mkdir()
    busy, idle = qcow2(tmp_path / "busy"), qcow2(tmp_path / "idle")
    guest = Guest(replace(GUEST.definition, disks={"vda": str(busy), "vdb": str(idle)}), 1, recorded_at=1000)
    os.utime(idle, (0, 1000))
    os.utime(qcow2(tmp_path / "backups/monday", busy), (0, time.time() - age))
    assert (images.late_overlay(guest, ImageList(), str(tmp_path), ()) == "") == is_harmless


def test_an_overlay_is_harmless_if_its_disk_was_seen_in_use_later(kept, tmp_path):
    """GUEST-2, GUEST-4"""

    def blocks():
        return bool(images.late_overlay(guest, asyncio.run(kept.image_list(1)), str(tmp_path), ()))

    guest = recorded(tmp_path, base := qcow2(tmp_path / "web"))
    qcow2(tmp_path / "monday", base)
    assert blocks()
    for seconds, image, is_doubtful in ((60, f"{base}.another-image", True), (1, base, True), (60, base, False)):
        asyncio.run(kept.write_image_list(1, ImageList(time.time() + seconds, frozenset([str(image)]))))
        assert blocks() == is_doubtful
    os.truncate(tmp_path / ".guests/sighting.1", 20)
    assert blocks()


def test_the_last_disks_of_a_guest_do_not_remove_its_password():
    known = definition.parse(xml_with(disk("/a") + "<graphics passwd='secret'/>"))
    new = editing.with_disks_of(definition.parse(xml_with(disk("/b") + "<graphics/>")), known)
    assert (new.disks, "secret" in new.xml) == ({"vda": "/b"}, True)


def test_the_search_leaves_an_image_alone_that_is_in_use_through_a_link(tmp_path, monkeypatch):
    """A stat would take its lock from the host on which it runs."""
    (tmp_path / "images").symlink_to(tmp_path)
    guest, other = recorded(tmp_path, qcow2(tmp_path / "web")), qcow2(tmp_path / "other")
    asked, stat = [], os.stat
    monkeypatch.setattr(os, "stat", lambda path, **options: asked.append(path) or stat(path, **options))
    images.late_overlay(guest, ImageList(), str(tmp_path), [f"{tmp_path}/images/other"])
    assert str(tmp_path) in asked
    assert str(other) not in asked


def test_only_a_sign_in_the_files_shows_that_other_disks_are_newer(tmp_path):
    """GUEST-4"""

    def follows(path):
        return images.is_successor(definition.parse(xml_with(disk(path))), guest)

    base, top, merged = qcow2(tmp_path / "a"), qcow2(tmp_path / "b", "a"), qcow2(tmp_path / "c", "b")
    guest, copy = recorded(tmp_path, top), qcow2(tmp_path / "copy")
    assert not any(map(follows, (base, merged, copy, tmp_path / "missing")))
    assert not images.is_successor(definition.parse(xml_with(disk(merged))), replace(guest, recorded_at=0))
    assert follows(qcow2(tmp_path / "snapshot", "b"))
    assert follows(qcow2(base))
    copying = definition.parse(xml_with(disk(top, f"<mirror><source file='{copy}'/></mirror>")))
    guest = replace(guest, definition=recording.for_restart(copying, guest.definition))
    assert follows(copy)
    guest = recorded(tmp_path, top)
    top.unlink()
    assert follows(copy)


def test_a_datastore_that_hangs_delays_no_examination_on_another_one(monkeypatch):
    is_back, kept, places = threading.Event(), Store(), {"/hangs": "hangs", "/works": "works"}
    monkeypatch.setattr(images, "examine", lambda found, *_: "/works" in found.xml or is_back.wait(10))

    async def examine_all():
        guests = (definition.parse(xml_with(disk(path))) for path in (*["/hangs/a"] * 20, "/works/a"))
        tasks = [asyncio.ensure_future(kept.examine(each, places, ())) for each in guests]
        done, _ = await asyncio.wait(tasks[-1:], timeout=5)
        is_back.set()
        await asyncio.gather(*tasks)
        return done

    assert asyncio.run(examine_all())


def test_the_stored_definition_counts_only_with_the_disks_in_use():
    """GUEST-4"""
    live, edited = definition.parse(xml_with(disk("/a"))), definition.parse(xml_with(disk("/a") + "<sound/>"))
    assert recording.for_restart(live, edited) == edited
    assert recording.for_restart(live, definition.parse(xml_with(disk("/b") + "<sound/>"))).disks == live.disks
    copying = definition.parse(xml_with(disk("/a", "<mirror ready='yes'/>")))
    assert "block job" in recording.for_restart(copying, edited).obstacle
    assert definition.is_ready(copying.xml, "vda")


def test_the_ledger_sees_each_change_by_the_other_process(tmp_path):
    service, keeper = ledger.Ledger(tmp_path, tmp_path), ledger.Ledger(tmp_path, tmp_path)
    os.utime(tmp_path, (0, 0))
    for since in range(20):
        assert [each.since for each in keeper.entries().values()] == ([since - 1] if since else [])
        service.put(UUID, ledger.Entry("web", "boot", since))


def test_the_files_of_a_backup_and_a_missing_medium_keep_no_guest_off(tmp_path):
    medium = f"<disk type='file' device='cdrom'><source file='{tmp_path}/cd'/><target dev='sda'/><readonly/></disk>"
    places, guest = {str(tmp_path): "data"}, definition.parse(xml_with(disk(qcow2(tmp_path / "web")) + medium))
    scratch = str(qcow2(tmp_path / "web.1700000000", "web"))
    assert images.look_suspicious([guest], (), {}) == {UUID}
    backup = f"<domainbackup><disks><disk name='vda'><scratch file='{scratch}'/></disk></disks></domainbackup>"
    recorded = recording.to_record(guest, Copy(guest, guest, backups=definition.backup_files(backup)))
    assert images.examine(recorded, places, ()).obstacle == ""
    assert images.doubt(images.confirmed(guest, ()), ()) == ""
    assert not images.look_suspicious([recorded], (), {})
    assert [each.value for each in editing.optional_media(guest.xml)] == [f"{tmp_path}/cd"]
    assert f"{tmp_path}/cd is missing" in images.unshared_medium(guest.xml, places)
    os.unlink(scratch)
    assert images.examine(recorded, places, ()).backups == ()
    (tmp_path / "web").unlink()
    assert images.look_suspicious([recorded], (), {}) == {UUID}


def test_the_repeated_check_finds_any_new_overlay_and_opens_no_known_file(tmp_path, monkeypatch):
    guest, earlier = definition.parse(xml_with(disk(qcow2(tmp_path / "web.qcow2")))), {}
    qcow2(tmp_path / "unprotected.qcow2")
    assert not images.look_suspicious([guest], guest.disks.values(), earlier)
    with monkeypatch.context() as patch:
        patch.setattr(images, "backing_file", pytest.fail)
        assert not images.look_suspicious([guest], guest.disks.values(), earlier)
    qcow2(tmp_path / "trial.qcow2", "web.qcow2")
    assert images.look_suspicious([guest], guest.disks.values(), earlier) == {UUID}


@pytest.mark.parametrize(("below", "looks_before"), [("web", 0), ("./web", 1), ("link/web", 1)])
def test_the_repeated_check_finds_each_overlay_that_would_block_a_start(tmp_path, below, looks_before):
    guest, earlier = definition.parse(xml_with(disk(qcow2(tmp_path / "web")))), {}
    (tmp_path / "link").symlink_to(tmp_path)
    for _ in range(looks_before):
        assert not images.look_suspicious([guest], guest.disks.values(), earlier)
    qcow2(tmp_path / "trial", below)
    assert images.doubt(guest, ())
    for _ in range(2):  # The caller may lose a result, for example by a timeout.
        assert images.look_suspicious([guest], guest.disks.values(), earlier) == {UUID}


@pytest.mark.parametrize(("tag", "is_needed"), [("kernel", True), ("initrd", True), ("nvram", False)])
def test_a_missing_file_is_found_before_a_start_needs_it(tmp_path, tag, is_needed):
    guest = definition.parse(xml_with(disk(qcow2(tmp_path / "web")), f"<{tag}>{tmp_path}/gone</{tag}>"))
    assert bool(images.look_suspicious([guest], (), {})) == is_needed
    assert ("gone: No such file" in images.examine(guest, {str(tmp_path): "data"}, ()).obstacle) == is_needed


def test_a_host_without_the_link_to_a_datastore_is_noticed(tmp_path):
    (tmp_path / "data").mkdir()
    guest = definition.parse(xml_with(disk(tmp_path / "data/web"), f"<nvram>{tmp_path}/vars/web.fd</nvram>"))
    assert "NVRAM is not on a datastore" in images.misplaced(guest, {f"{tmp_path}/data": "data"})
    (tmp_path / "vars").symlink_to("data")
    assert images.misplaced(guest, {f"{tmp_path}/data": "data"}) == ""


@pytest.mark.parametrize(
    ("is_aided", "passes_lock", "source", "versions", "words"),
    [
        (False, False, "", (9_000_000, 7_002_000), ""),
        (False, False, "", (11_003_000, 10_000_000), ""),
        (False, False, "", (8_000_000, 6_002_000), "QEMU 7.2"),
        (False, False, "<source path='/srv/data/tpm'/>", (11_003_000, 10_000_000), "swtpm 0.8"),
        (False, True, "", (10_000_000, 8_002_000), "shared_filesystems"),
        (False, True, "", (11_003_000, 10_000_000), "restart libvirt"),
        (True, True, "", (11_003_000, 10_000_000), ""),
    ],
)
def test_a_tpm_migrates_only_if_its_lock_is_passed_on(monkeypatch, is_aided, passes_lock, source, versions, words):
    monkeypatch.setattr(tpm, "_can_pass_lock", lambda: passes_lock)
    monkeypatch.setattr(tpm, "status_of", lambda _: b"<swtpm can_migrate_shared_storage='yes'/>" if is_aided else b"")
    found = tpm.obstacle(
        definition.parse(xml_with(f"<tpm><backend type='emulator'>{source}</backend></tpm>")), *versions
    )
    assert (words in found, bool(found)) == (True, bool(words))
    assert tpm.obstacle(definition.parse(xml_with()), *versions) == ""


def test_an_upgrade_of_swtpm_is_noticed(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(tpm, "status_of", lambda _: b"")
    guest, program = definition.parse(xml_with("<tpm><backend type='emulator'/></tpm>")), tmp_path / "swtpm"
    for modified, feature in enumerate(("", "cmdarg-migration")):
        program.write_text(f"#!/bin/sh\necho {feature}\n")
        program.chmod(0o755)
        os.utime(program, (0, modified))
        assert bool(tpm.obstacle(guest, 9_000_000, 7_002_000)) == bool(feature)


def test_the_text_of_an_obstacle_shows_its_kind():
    def kind_of(text):
        return definition.Definition("", "", "", 0, {}, obstacle=text).obstacle_kind

    for part in ("vda", "/data/a (b), {c}\n.qcow2", ""):
        assert [kind_of(each.format(*[part] * 3) or "later") for each in Obstacle] == [*Obstacle]
    released = {
        "": None,
        "its new disks are not examined yet": Obstacle.UNEXAMINED,
        "its host has reported a change of its disks, and could not record it": Obstacle.UNRECORDED,
        "its record and its stored definition name different disks: the record has /a, /b, and libvirt has /c": (
            Obstacle.DISPUTED
        ),
        "a block job is about to replace its disk vda with /a": Obstacle.BLOCK_JOB,
    }
    assert {text: kind_of(text) for text in released} == released
