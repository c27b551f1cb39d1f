"""The images in snapshots and all that a snapshot leaves out, on a real mount and with the released version."""

import asyncio
import fcntl
import os
import shutil
import subprocess
import sys
from contextlib import closing, nullcontext
from itertools import count
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from corral import ClusterError
from corral.guests import hook
from corral.guests.adapters import images
from corral.guests.adapters.guestfiles import FLOCK, GuestFiles
from corral.guests.adapters.placing import Placing
from corral.guests.pure.records import Guest as Record
from corral.guests.pure.records import Restoring
from corral.guests.serving.restores import GuestRestores, _Guest
from corral.snapshots import aside, directories, qcow2, restore_plan, restoring
from corral.snapshots.definition import parse
from corral.snapshots.draft import Draft
from corral.snapshots.replicas.sender import Sender
from corral.snapshots.subject import GUEST, Subject
from tests.support import builds
from tests.support.guests.files import image, io
from tests.support.guests.replicas import UUID, points_of
from tests.support.real.stories import Mounted

pytestmark = [
    pytest.mark.fuse, pytest.mark.root, pytest.mark.slow,
    pytest.mark.skipif(not shutil.which("qemu-img"), reason="needs qemu-img"),
]  # fmt: skip

XML = f"""<domain><name>web</name><uuid>{UUID}</uuid><genid>{UUID}</genid><devices>
<disk type='file'><driver type='qcow2'/><source file='{{}}'/><target dev='vda'/></disk></devices></domain>"""
RELEASED = f"""
import os, sys
from corral.snapshots.replicas.sender import Sender
from corral.snapshots import restoring
from corral.snapshots.subject import Subject
top, target = sys.argv[1:]
os.path.ismount = lambda path: True
subject = Subject("{GUEST}{UUID}", {{name: top + "/" + name for name in ("data", "more")}})
subject.lock()
manifest = subject.find("first")
Sender(subject, target, print).send()
places = {{it.path: it.path for it in manifest.items if it.is_written}}
restoring.stage(subject, manifest, places, "id", check=lambda: None)
restoring.complete(subject)
restoring.forget(subject)
subject.delete("first")
"""
numbers = count()


@pytest.fixture(scope="module")
def mount(tmp_path_factory):
    found = Mounted(tmp_path_factory.mktemp("cluster") / "c", nodes=1, detect=5)
    try:
        found.restore()
        yield found.mount(1)
    finally:
        found.end()


@pytest.fixture
def top(mount):
    (path := mount / f"top{next(numbers)}").mkdir()
    return path


class Guest:
    """Two directories of the mount stand for datastores. The chain of the disk goes from one to the other and back."""

    def __init__(self, top, monkeypatch, *, is_linked=False):
        places = {str(top / name): name for name in ("data", "more")}
        monkeypatch.setattr(hook, "mount_table", lambda: dict.fromkeys(places, ("0:99", "/")))
        monkeypatch.setattr(os.path, "ismount", lambda path: path in places)
        self.base = image(top / "data/base")
        self.middle = image(top / "more/templates/middle", self.base)
        self.disk = self.named = image(top / "data/web/disk", self.middle)
        if is_linked:
            self.named = top / "data/link"
            self.named.symlink_to(self.disk)
        assert io(self.base, "write -P 1 0 4k")
        subprocess.run(["qemu-img", "bitmap", "--add", self.disk, "monday"], check=True)
        self.subject = Subject(GUEST + UUID, {name: place for place, name in places.items()})
        self.files, known = GuestFiles(self.subject, places), parse(XML.format(self.named))
        self.subject.lock(places.values())
        with closing(Draft(self.subject, sources := self.files.sources(known), "first", None)) as draft:
            draft.finish(sources)
            self.lines = draft.commit("web", "off", known)
        self.subject.unlock()
        self.manifest = self.subject.find("first")
        self.clone = self.subject.path_of(self.manifest, self.manifest.items[0])

    def restore(self, manifest, places, moved=None):
        self.subject.lock()
        inodes = restoring.make_clones(
            self.subject, manifest, places, "id", definition=manifest.definition, backing=moved
        )
        restoring.commit(self.subject, inodes)
        note = restoring.complete(self.subject)
        restoring.forget(self.subject)
        self.subject.unlock()
        return note.definition

    def settle(self, intent, others=()):
        """Ends a restore as the next host does, and returns the record then."""

        async def change(_uuid, rule):
            records[UUID] = rule(records[UUID])

        records, service = {UUID: Record(self.manifest.definition, 0, 0, restoring=intent)}, AsyncMock()
        service.record.side_effect, service.change = records.get, change
        service.store.read.return_value.guests = {it.uuid: Record(it, 0, 0) for it in others}
        service.store.replace.side_effect = lambda *_: records.clear()
        service.store.examine.side_effect = images.examine
        service.local.places = lambda: {place: name for name, place in self.subject.mounts.items()}
        service.peers.hosts, service.machine, service.records = {}, Mock(time_of_day=int), Mock(disks_beside=set)
        work = SimpleNamespace(subject=self.subject, files=self.files, in_thread=lambda it: AsyncMock(side_effect=it))
        asyncio.run(GuestRestores(service, None)._settle(work, UUID))
        return records.get(UUID)


def has_bitmaps(path):
    return "bitmaps" in qcow2.facts(str(path))["format-specific"]["data"]


def test_an_overlay_reads_the_base_in_its_snapshot_and_gets_its_own_name_back(top, monkeypatch, tmp_path):
    guest = Guest(top, monkeypatch)
    assert io(guest.base, "write -P 2 0 4k")
    assert (io(guest.clone, "read -P 1 0 4k"), guest.lines) == (True, ["the snapshot first is made"])
    Sender(guest.subject, str(tmp_path), print).send()
    assert io(points_of(tmp_path)[0].file(guest.manifest.items[0]), "read -P 1 0 4k")
    manifest, places = Placing(guest.files).second_guest(guest.manifest, "second", UUID[::-1])
    second = guest.restore(manifest, places, restore_plan.of_second_guest(manifest, places).moved)
    assert io(second.disks["vda"], "read -P 1 0 4k")
    known = Placing(guest.files).restored(guest.manifest, restore_plan.Plan("first", ()), None)
    restored = guest.restore(replace(guest.manifest, definition=known), {"data/web/disk": "data/web/disk"})
    assert restored == known  # The report has shown its generation ID.
    assert qcow2.backing_name(str(guest.disk)) == str(guest.middle)
    assert [*map(has_bitmaps, (guest.clone, guest.disk, second.disks["vda"]))] == [True, False, False], "SNAP-7"
    assert f"<genid>{UUID}" not in restored.xml + second.xml, "SNAP-7"


@pytest.mark.parametrize("is_new", [True, False])
def test_a_file_that_appears_during_an_interrupted_restore_is_not_replaced(top, monkeypatch, is_new):
    guest, places = Guest(top, monkeypatch), {"data/web/disk": "data/web/disk"}
    subject, manifest, intent = guest.subject, guest.manifest, Restoring("id", ("data",), is_new=is_new)
    guest.disk.unlink()
    subject.lock()
    restoring.commit(subject, restoring.make_clones(subject, manifest, places, "id", definition=manifest.definition))
    guest.disk.write_text("the image of another guest")
    if is_new:
        assert (guest.settle(intent), os.listdir(guest.disk.parent)) == (None, ["disk"]), "SNAP-3"
    else:
        with pytest.raises(ClusterError, match=f"another program has made {guest.disk}"):
            guest.settle(intent)
    assert guest.disk.read_text() == "the image of another guest", "SNAP-3"
    guest.disk.unlink()
    assert is_new or (guest.settle(intent).restoring is None and io(guest.disk, "read -P 1 0 4k"))
    subject.unlock()


@pytest.mark.parametrize("user", ["", "sharer", "other guest"])
def test_a_kept_disk_loses_its_bitmaps_and_no_doubt_about_its_base(top, monkeypatch, user):
    guest, kept = Guest(top, monkeypatch), image(top / "data/kept", base := image(top / "data/kept-base"))
    subprocess.run(["qemu-img", "bitmap", "--add", kept, "monday"], check=True)
    subject, manifest, placing, written = guest.subject, guest.manifest, Placing(guest.files), kept.stat().st_mtime_ns
    disk = f"<disk type='file'><driver type='qcow2'/><source file='{kept}'/><target dev='vdb'/>"
    xml = manifest.definition.xml.replace("</devices>", f"{disk}{'<shareable/>' * (user == 'sharer')}</disk></devices>")
    known = images.examine(parse(xml), {place: name for name, place in subject.mounts.items()}, ())
    os.utime(base, (1, 1))
    guest.middle.unlink()  # This one returns, so its new time is no doubt.
    present = guest.files.sources(known, skips_missing=True)
    plan = placing.plan(manifest, known, present=present, others=[], restore_id="id", asked=["vda"])
    subject.lock()
    new = placing.restored(manifest, plan, known, "id")
    restoring.commit(subject, restoring.make_clones(subject, manifest, plan.places, "id", definition=new))
    others = [parse(XML.replace(UUID, UUID[::-1]).format(kept))] * (user == "other guest")
    record = guest.settle(Restoring("id", ("data", "more")), others)
    subject.unlock()
    assert (has_bitmaps(kept), kept.stat().st_mtime_ns) == (bool(user), written), "SNAP-7"
    assert f"{base} has changed" in images.doubt(record.definition, ()), "GUEST-4"


def test_a_file_that_has_left_does_not_give_way_to_another_one(top, monkeypatch):
    guest, places = Guest(top, monkeypatch), {"data/web/disk": "data/web/disk"}
    subject, known, intent = guest.subject, guest.manifest.definition, Restoring("id", ("data",), is_replacing=True)
    assert io(guest.disk, "write -P 3 4k 4k")
    subject.lock()
    former = aside.describe(subject, guest.files.sources(known), "former", "web", "off", known)
    restoring.announce(subject, guest.manifest, places, "id", former, was_mixed=False)
    restoring.leave(subject, lambda _: None)
    guest.disk.write_text("the image of another guest")
    with pytest.raises(ClusterError, match=f"another program has made {guest.disk}.*move the new file away"):
        guest.settle(intent)
    assert guest.disk.read_text() == "the image of another guest"
    guest.disk.unlink()
    assert (guest.settle(intent).restoring, io(guest.disk, "read -P 3 4k 4k")) == (None, True), "SNAP-2"
    subject.unlock()


@pytest.mark.parametrize("is_locked", [False, True])
def test_a_guest_keeps_a_write_that_comes_while_its_disk_leaves(top, monkeypatch, is_locked):
    async def replacing(*_):
        assert io(guest.disk, "write -P 3 4k 4k")
        if is_locked:
            fcntl.fcntl(disk, fcntl.F_OFD_SETLK, FLOCK.pack(fcntl.F_RDLCK, os.SEEK_SET, 100, 1, 0))

    guest = Guest(top, monkeypatch)
    subject, known, present = guest.subject, guest.manifest.definition, guest.files.sources(guest.manifest.definition)
    plan = Placing(guest.files).plan(guest.manifest, known, present=present, others=(), restore_id="id")
    work = SimpleNamespace(subject=subject, files=guest.files, in_thread=lambda it: AsyncMock(side_effect=it))
    procedure = _Guest(Mock(change=replacing), work, Record(known, 0, 0), present)
    subject.lock()
    refusal = pytest.raises(ClusterError, match=f"a program uses {guest.disk};") if is_locked else nullcontext()
    with guest.disk.open("rb") as disk, refusal:
        asyncio.run(procedure.stage(guest.manifest, plan, "id", "former", was_mixed=False, definition=known))
    assert guest.settle(Restoring("id", ("data", "more"), is_replacing=True)).restoring is None
    subject.unlock()
    files = [guest.disk, *(subject.path_of(it, it.items[0]) for it in subject.listing().snapshots[1:])]
    assert [io(each, "read -P 3 4k 4k") for each in files] == ([True] if is_locked else [False, True]), "SNAP-9"


def test_the_files_that_leave_for_a_lack_of_room_make_a_snapshot_like_any_other(top, monkeypatch):
    guest, places = Guest(top, monkeypatch), {"data/web/disk": "data/web/disk"}
    subject, known = guest.subject, guest.manifest.definition
    assert io(guest.disk, "write -P 3 4k 4k")
    subject.lock()
    (subject.place("data") / "tally").unlink()
    former = aside.describe(subject, guest.files.sources(known), "former", "web", "off", known)
    restoring.announce(subject, guest.manifest, places, "id", former, was_mixed=False)
    restoring.leave(subject, lambda _: None)
    guest.restore(guest.manifest, places)
    assert io(guest.base, "write -P 2 0 4k")
    assert (subject.place("data") / "tally").exists()
    assert io(subject.path_of(former, former.items[0]), "read -P 1 0 4k")
    assert not io(guest.disk, "read -P 3 4k 4k")
    present = guest.files.sources(known)
    plan = Placing(guest.files).plan(
        former := subject.find("former"), known, present=present, others=(), restore_id="id"
    )
    guest.restore(former, plan.places, plan.moved)
    assert [io(guest.disk, "read -P 1 0 4k"), io(guest.disk, "read -P 3 4k 4k")] == [True, True]
    assert io(guest.base, "read -P 2 0 4k"), "SNAP-3"


@pytest.mark.parametrize("is_linked", [False, True])
def test_the_released_version_sends_restores_and_deletes_such_a_snapshot(top, monkeypatch, tmp_path, is_linked):
    guest = Guest(top, monkeypatch, is_linked=is_linked)
    assert io(guest.subject.path_of(guest.manifest, guest.manifest.items[0]), "read -P 1 0 4k")
    assert "still reads the original" not in guest.lines[-1]
    assert io(guest.named, "write -P 2 0 4k")
    environment = os.environ | {"PYTHONPATH": str(builds.release("eb04dbc"))}
    subprocess.run([sys.executable, "-c", RELEASED, top, tmp_path], env=environment, timeout=120, check=True)
    assert {each.name.partition("-")[0] for each in top.glob("*/.snapshots/*/*")} == {"lock", "offered", "tally"}
    assert io(guest.named, "read -P 1 0 4k")
    assert io(points_of(tmp_path)[0].file(guest.manifest.items[0]), "read -P 1 0 4k")


# --- directories


def snapshot(mount, path):
    subject = directories.subject_of(str(path), {"home": str(mount)})
    try:
        return subject, directories.create(subject, "", None, "", "")
    finally:
        subject.unlock()


def test_a_snapshot_names_each_entry_of_a_directory_that_it_leaves_out(mount, top):
    (top / "empty").mkdir()
    (top / "link\n").symlink_to(image(top / "base"))
    os.mkfifo(top / "pipe")
    (top / "disk.vmdk").write_bytes(b"KDMV")
    before = image(top / "overlay", top / "base").read_bytes()
    subject, lines = snapshot(mount, top)
    assert lines[1].endswith("leaves out the empty directory empty, the link 'link\\n', the special file pipe")
    assert ("vmdk image disk.vmdk" in lines[2], "overlay still reads the original" in lines[3]) == (True, True)
    (made,) = subject.listing().snapshots
    assert (subject.path_of(made, made.items[-1]).read_bytes(), made.lacks) == (before, [])
    for number in range(directories.OMITTED_MAX):
        (top / f"z{number}").symlink_to("base")
    assert snapshot(mount, top)[1][1].endswith("the 3 further entries")


def test_a_snapshot_leaves_out_another_filesystem(mount, top):
    (top / "other").mkdir()
    (top / "file").touch()
    program = f"""from corral.snapshots import aside, directories as it
print(*it.create(it.subject_of({str(top)!r}, {{"home": {str(mount)!r}}}), "", None, "", ""))"""
    script = 'mount -t tmpfs none "$0" && echo 1 > "$0/file" && exec "$@"'
    words = ["unshare", "--mount", "sh", "-c", script, top / "other", sys.executable, "-c", program]
    assert "leaves out the mount other" in subprocess.check_output(words, text=True, timeout=120)


def test_a_linked_clone_has_a_warning_until_its_target_has_all_templates(mount, top, tmp_path):
    def send(name, target=str(tmp_path / "replicas")):
        return Sender(subjects[name], target, print).send().warning

    for name in ("replicas", "other"):
        (tmp_path / name).mkdir()
    image(top / "8000/base")
    image(top / "9000/images/base", "../../8000/base")
    image(top / "100/disk.img", "../9000/images/base")
    subjects = {name: snapshot(mount, top / name)[0] for name in ("100", "9000", "8000")}
    send("9000", str(tmp_path / "other"))
    assert f"({top}/9000/images/base)" in send("100")
    assert points_of(tmp_path / "replicas")[0].note.manifest.why_no_guest_runs
    send("9000")
    assert f"({top}/8000/base)" in send("100")
    assert (send("8000"), send("100")) == ("", "")
    for point in (each for each in points_of(tmp_path / "replicas") if each.note.manifest.subject.endswith("8000")):
        (point.path / "files/base").unlink()
    assert f"({top}/8000/base)" in send("100")
    assert (send("8000"), send("100")) == ("", "")
