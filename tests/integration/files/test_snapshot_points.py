"""Restores from points (`restore --from`), which are not trusted, on a real mount."""

import json
import os
import shutil
import subprocess
import sys
from itertools import count

import pytest
from msgspec.structs import replace

import corral
from corral import ClusterError
from corral.guests import hook
from corral.guests.adapters import guestfiles
from corral.guests.adapters.guestfiles import GuestFiles
from corral.guests.adapters.placing import Placing
from corral.guests.serving import restores
from corral.snapshots import directories, directory_restore, inventory, qcow2, restore_notes, restoring, room
from corral.snapshots.definition import parse
from corral.snapshots.manifest import Owner, encode
from corral.snapshots.replicas import adoption, importing, sender
from corral.snapshots.replicas.messages import CHUNK
from corral.snapshots.replicas.points import NOTE, Point
from corral.snapshots.subject import GUEST, Subject
from tests.integration.commands import command
from tests.support import builds
from tests.support.guests.files import image, io, is_killed_at
from tests.support.guests.replicas import NOISE, UUID, Site, changed, points_of, rewrite
from tests.support.plants import source
from tests.support.plants.beside import caught_by
from tests.support.real.stories import Mounted

pytestmark = [
    pytest.mark.fuse, pytest.mark.root, pytest.mark.slow,
    pytest.mark.skipif(not shutil.which("qemu-img"), reason="needs qemu-img"),
]  # fmt: skip

DISK = "<disk type='file'><driver type='{}'/><source file='{}'/><target dev='{}'/>{}</disk>"
DOMAIN = f"""<domain type='kvm'><name>{{}}</name><uuid>{UUID}</uuid><memory unit='KiB'>1</memory>
<os><nvram>{{}}</nvram></os><devices><tpm><backend type='emulator' persistent_state='yes'/></tpm>
{{}}</devices></domain>"""
STATE = f"{UUID}/tpm2/tpm2-00.permall"
HOSTILE = Owner(666, 666, 0o6777, {"user.planted": b"1"})
RELEASED = """
import os, sys
from corral.snapshots.replicas.sender import Sender
from corral.snapshots.subject import Subject
os.path.ismount = lambda path: True
Sender(Subject(sys.argv[1], {"data": sys.argv[2]}), sys.argv[3], print).send()
"""
numbers = count()


@pytest.fixture(scope="module")
def mounted(tmp_path_factory):
    found = Mounted(tmp_path_factory.mktemp("cluster") / "c", nodes=1, detect=5)
    try:
        found.restore()
        yield found
    finally:
        found.end()


@pytest.fixture
def top(mounted):
    (path := mounted.mount(1) / f"top{next(numbers)}").mkdir()
    return path


def forged(point, **fields):
    """Gives each item of a point a hostile owner, and these fields."""
    manifest = point.note.manifest
    items = tuple(replace(each, owner=HOSTILE, backing_name="/planted", **fields) for each in manifest.items)
    manifest = replace(manifest, items=items, directories=dict.fromkeys(("data", "data/web"), HOSTILE))
    rewrite(point.path / NOTE, encode(replace(point.note, manifest=manifest)))
    return Point(point.path)


class Sites:
    """The guest `known` is on the datastore `top`. A second site has run it with other paths, and sends the points."""

    def __init__(self, top, tmp_path, monkeypatch):
        self.top, self.scratch, self.second = top, tmp_path, Site(tmp_path, monkeypatch)
        monkeypatch.setattr(hook, "mount_table", lambda: {str(top): ("0:99", "/")})
        monkeypatch.setattr(os.path, "ismount", {str(top), str(tmp_path)}.__contains__)
        for module in (adoption, guestfiles, inventory):
            monkeypatch.setattr(module, "TPM_STATE", str(top / "swtpm"))
        self.disk = image(top / "web/disk", image(top / "template"))
        (top / "swtpm" / STATE).parent.mkdir(parents=True)
        for name in ("web/vars", "web/shared", f"swtpm/{STATE}", "neighbour"):
            (top / name).write_bytes(b"first")
        os.chown(self.disk, 12, 13)
        self.disk.chmod(0o640)
        shared = DISK.format("raw", top / "web/shared", "vdb", "<shareable/>")
        self.known = parse(DOMAIN.format("web", top / "web/vars", DISK.format("qcow2", self.disk, "vda", "") + shared))
        self.subject, self.given_up = Subject(GUEST + UUID, {"data": str(top)}), []
        self.files = GuestFiles(self.subject, {str(top): "data"})

    def snapshot(
        self, device="", *, below="/there/base", is_chained=True, base_below=None, more=None, edit=str, chain=None
    ):
        base = image(self.scratch / "base")
        assert io(base, "write -P 7 0 4k")
        files = {
            "there/top": image(self.scratch / "top", below).read_bytes(),
            "there/base": (image(base, base_below) if base_below else base).read_bytes(),
            **dict.fromkeys(("there/vars", "there/shared", f"{self.top}/swtpm/{STATE}"[1:]), b"second"),
            **(more or {}),
        }
        disks = DISK.format("qcow2", "/there/top", "vda", "") + DISK.format("raw", "/there/shared", "vdb", "")
        xml = edit(DOMAIN.format("renamed", "/there/vars", disks + device))
        self.second.snapshot(
            files, replace(self.known, xml=xml), {"there/top": "there/base" * is_chained, **(chain or {})}
        )

    def point(self, *words, **named):
        self.snapshot(*words, **named)
        self.second.sender().send()
        return forged(self.second.points()[-1])

    def plan(self, manifest, asked):
        present = self.files.sources(self.known, skips_missing=True)
        return Placing(self.files).plan(manifest, self.known, present=present, others=(), restore_id="id", asked=asked)

    def store(self, point, *asked, is_trusted=False, discards=False):
        made = Placing(self.files).adopted(point.note.manifest, self.known, restoring.new_id(), is_trusted=is_trusted)
        plan = replace(self.plan(made.manifest, asked), discards=discards)
        importing.Import(self.subject, point, made, plan, print, self.given_up.extend, is_trusted=is_trusted).run()
        self.warnings = made.warnings
        return self.subject.find(made.manifest.id)

    def restore(self, point, *asked, **options):
        """Takes the steps of the service, and returns the file of each disk."""
        plan = self.plan(manifest := self.store(point, *asked, **options), asked)
        self.known = Placing(self.files).restored(manifest, plan, self.known)
        self.subject.lock()
        restoring.commit(
            self.subject, restoring.make_clones(self.subject, manifest, plan.places, "id", backing=plan.moved)
        )
        restoring.complete(self.subject)
        restoring.forget(self.subject)
        self.subject.unlock()
        return {it.target: it.value for it in inventory.references(self.known.xml) if it.target}

    def contents(self):
        files = (each for each in self.top.rglob("*") if each.is_file() and each.name != "lock")
        return {str(each.relative_to(self.top)): each.read_bytes() for each in files}


@pytest.fixture
def sites(top, tmp_path, monkeypatch):
    return Sites(top, tmp_path, monkeypatch)


@pytest.mark.parametrize("is_released", [False, True])
def test_a_guest_comes_back_from_a_site_that_had_other_paths(sites, top, is_released):
    sites.snapshot(DISK.format("raw", "/there/new", "vdc", ""), more={"there/new": b"second"})
    if is_released:
        words = sys.executable, "-c", RELEASED, sites.subject.key, sites.scratch, sites.second.target
        subprocess.run(words, env=os.environ | {"PYTHONPATH": str(builds.release("eb04dbc"))}, timeout=120, check=True)
    else:
        sites.second.sender().send()
    before, disks = sites.contents(), sites.restore(sites.second.points()[-1])
    after = sites.contents()
    assert {name for name in before if before[name] != after[name]} == {"web/disk", "web/vars", f"swtpm/{STATE}"}
    assert (after["web/vars"], after[f"swtpm/{STATE}"], sites.known.name) == (b"second", b"second", "web")
    assert (disks["vda"], disks["vdb"]) == (str(sites.disk), str(top / "web/shared"))
    assert after[os.path.relpath(disks["vdc"], top)] == b"second"
    (made,) = sites.subject.listing().snapshots
    assert all(io(each, "read -P 7 0 4k") for each in (sites.disk, sites.subject.path_of(made, made.items[0])))
    assert (made.is_automatic, made.order, sites.warnings) == (False, 0, ())
    with pytest.raises(ClusterError, match="it has no snapshot"):
        sender.Sender(sites.subject, str(sites.second.target), print).send()


def test_one_disk_takes_no_other_data_and_a_missing_one_returns(sites, top):
    sites.restore(point := sites.point(), "vdb")
    assert [each.path for each in sites.subject.listing().snapshots[0].items] == ["data/web/shared"]
    assert ((top / "web/shared").read_bytes(), (top / "web/vars").read_bytes()) == (b"second", b"first")
    shutil.rmtree(top / "web")
    sites.restore(point)
    assert io(sites.disk, "read -P 7 0 4k")


def test_the_state_of_a_tpm_goes_to_the_directory_of_the_guest(sites, top):
    def with_state(xml, path):
        return xml.replace("'yes'/>", f"'yes'><source type='dir' path='{path}'/></backend>")

    (top / "state").mkdir()
    sites.known = parse(with_state(sites.known.xml, top / "state"))
    sites.restore(sites.point(more={"there/tpm/tpm2-00.permall": b"tpm"}, edit=lambda it: with_state(it, "/there/tpm")))
    assert ((top / "state/tpm2-00.permall").read_bytes(), "/there" in sites.known.xml) == (b"tpm", False)


@pytest.mark.parametrize("changed_layer", ["", "middle", "template"])
def test_the_guest_keeps_each_backing_file_that_has_the_content_of_the_point(sites, top, changed_layer):
    template, middle = top / "template", image(top / "middle", top / "template")
    assert io(template, "write -P 7 0 4k")
    assert io(middle, "write -P 8 4k 4k")
    sites.known = replace(sites.known, backing={str(middle): 0, str(template): 0})
    more = {"there/base": middle.read_bytes(), "there/bottom": template.read_bytes()}
    sites.snapshot(more=more, chain={"there/base": "there/bottom"})
    sites.second.sender().send()
    if changed_layer:
        assert io(top / changed_layer, f"write -P 9 {4096 * (changed_layer == 'middle')} 4k")
    before = sites.contents()
    sites.restore(forged(sites.second.points()[-1]))
    chain = [below := qcow2.backing_file(str(sites.disk)), qcow2.backing_file(below)]
    assert [chain[0] == str(middle), chain[1] == str(template)] == [not changed_layer, changed_layer != "template"]
    assert [sites.contents()[each] == before[each] for each in ("middle", "template")] == [True, True], "SNAP-3"
    template.rename(top / "away")
    (made,) = sites.subject.listing().snapshots
    assert all(io(sites.subject.path_of(made, made.items[0]), each) for each in ("read -P 7 0 4k", "read -P 8 4k 4k"))
    (top / "away").rename(template)
    assert all(io(sites.disk, each) for each in ("read -P 7 0 4k", "read -P 8 4k 4k"))


def test_a_point_that_expires_meanwhile_is_named(sites):
    point = sites.point()
    assert point.note
    point.path.rename(point.path.with_name("expired"))
    with pytest.raises(ClusterError, match="has been deleted meanwhile; choose a later point"):
        sites.store(point)


@pytest.fixture
def full(sites, top, monkeypatch):
    """Junk in the disk has filled the datastore. The result is a function that sets the free bytes."""

    def free(_space, with_reserve):
        return size - 512 * sum(each.stat().st_blocks for each in top.rglob("*") if each.stat().st_size >= CHUNK)

    def set_free(count):
        nonlocal size
        size += count - free(None, False)

    with sites.disk.open("ab") as disk:
        disk.write(NOISE * 2)
    size = 0
    set_free(0)
    monkeypatch.setattr(importing, "_free", free)
    monkeypatch.setattr(room, "SPACE_S", 0)
    return set_free


def test_a_file_is_emptied_only_for_a_good_point_that_then_fits(sites, top, full):
    def refused(point, error, **options):
        with pytest.raises(ClusterError, match=f"{error}.*No file is replaced"):
            sites.restore(point, **options)
        assert (sites.contents(), sites.given_up) == (before, []), "SNAP-2"

    before = sites.contents()
    refused(point := sites.point(), "give up the present content with --discard")
    refused(sites.point(base_below="../neighbour"), "access to this host", discards=True)
    refused(sites.point(more={"there/vars": NOISE * 3}), "even without the replaced files", discards=True)
    rewrite((rotten := sites.point()).path / "files/there/vars", b"rotten")
    refused(rotten, "differs from the hashes", discards=True)
    os.link(sites.disk, top / "web/lock")
    refused(point, "even without the replaced files", discards=True)
    (top / "web/lock").unlink()
    full(len(NOISE))
    made = sites.store(point, discards=True)
    assert not sites.given_up
    sites.subject.lock()
    sites.subject.delete(made.id)
    full(0)
    sites.restore(point, discards=True)
    assert (sites.given_up, io(sites.disk, "read -P 7 0 4k"), sites.disk.stat().st_uid) == (["data/web/disk"], True, 12)


def test_a_guest_gives_up_only_disks(sites, top, monkeypatch):
    (top / "web/vars").write_bytes(NOISE)
    monkeypatch.setattr(importing, "_free", lambda _space, with_reserve: 0 if with_reserve else 1 << 30)
    sites.store(sites.point(), discards=True)
    assert (sites.given_up, (top / "web/vars").read_bytes()) == (["data/web/disk"], NOISE), "SNAP-2"


@pytest.mark.filterwarnings("ignore:.*fork")
def test_a_repetition_completes_an_import_that_has_emptied_a_file(sites, full):
    point, size = sites.point(), sites.disk.stat().st_size
    for step in count():
        assert is_killed_at(step, lambda: sites.store(point, "vda", discards=True))
        if sites.disk.stat().st_size != size:
            break
    assert restore_notes.last_restore(sites.subject, ())["state"] == "mixed", "SNAP-2"
    other = sites.store(point, "vdb", discards=True)  # It fits into the space of the emptied file.
    prepared = restores.Prepared(sites.plan(other, ["vdb"]), other, sites.known, sites.files.sources(sites.known))
    with pytest.raises(ClusterError, match="web/disk is missing or empty"):
        restores._require_all_present(sites.subject, prepared)
    sites.restore(point, "vda", discards=True)
    assert (io(sites.disk, "read -P 7 0 4k"), sites.disk.stat().st_uid) == (True, 12)


@pytest.mark.parametrize(("removed", "named"), [("web/vars", "web/vars"), (f"swtpm/{STATE}", "swtpm")])
@pytest.mark.parametrize("is_listed", [True, False])
def test_single_disks_end_no_restore_that_has_removed_another_file(sites, top, removed, named, is_listed):
    """A shared directory is in no snapshot, so it is never missed. A snapshot of 0.4.0 has no list `on_datastores`."""
    stored, share = sites.store(sites.point()), top / "share"
    share.mkdir()
    device = f"<filesystem type='mount'><source dir='{share}'/><target dir='share'/></filesystem>"
    sites.known = parse(sites.known.xml.replace("</devices>", f"{device}</devices>"))
    shared = (*stored.definition.on_datastores, str(share)) * is_listed
    stored = replace(stored, definition=replace(stored.definition, on_datastores=shared))

    def require_all_present():
        prepared = restores.Prepared(sites.plan(stored, ["vda"]), stored, sites.known, sites.files.sources(sites.known))
        restores._require_all_present(sites.subject, prepared)

    require_all_present()
    (top / removed).unlink()
    with pytest.raises(ClusterError, match=f"{named} is missing or empty; restore without --disk"):
        require_all_present()


def test_no_path_and_no_owner_comes_from_a_point(sites, top):
    """The point names the file of a neighbour, with data for it and without."""
    neighbour, planted = top / "neighbour", f"{top}/swtpm/{UUID}/planted"[1:]
    devices = DISK.format("raw", neighbour, "vdc", "") + DISK.format("raw", top / "template", "vdd", "")
    disks = sites.restore(sites.point(devices, more={str(neighbour)[1:]: b"second", planted: b"second"}))
    assert (neighbour.read_bytes(), os.path.exists(f"/{planted}"), "vdd" in disks) == (b"first", False, False), "REPL-3"
    files = [*disks.values(), qcow2.backing_name(str(sites.disk))]
    assert {os.path.dirname(each) for each in files} == {str(top / "web")}, "REPL-3"
    for path in (each for each in files if not each.endswith("shared")):
        status = os.stat(path)
        assert (status.st_uid, status.st_gid, status.st_mode, os.listxattr(path)) == (12, 13, 0o100640, []), "REPL-3"
    assert ["disk vdd" in sites.warnings[0], "planted" in sites.warnings[1]] == [True, True]


@caught_by("REPL-3", test_no_path_and_no_owner_comes_from_a_point)
def test_plant_a_file_gets_the_owner_in_its_point(monkeypatch):
    source.rewrite(monkeypatch, adoption._Items, "add", "self.owner(like)", "offered.owner")


def test_a_hostile_point_leaves_nothing(sites, top):
    def replacing(old, new):
        return {"edit": lambda xml: xml.replace(old, new, 1)}

    access, before = "access to this host", sites.contents()
    for error, way in (
        (access, {"is_chained": False, "below": str(top / "neighbour")}),
        (access, {"is_chained": False, "below": "./disk"}),
        (access, {"base_below": "../neighbour"}),
        (access, {"device": "<hostdev/>"}),
        (access, replacing("<os>", f"<os><kernel>{top}/neighbour</kernel>")),
        (access, replacing("qcow2", "vmdk") | {"is_chained": False}),
        ("not the overlay", replacing("qcow2", "raw")),
        ("not as libvirt", replacing("<target", f"<source file='{sites.disk}'/><target")),
        ("not as libvirt", replacing("vdb", "vda")),
        ("another guest", replacing(UUID, UUID.replace("1", "2"))),
    ):
        refusal = ""
        try:
            sites.restore(sites.point(**way))
        except ClusterError as raised:
            refusal = str(raised)
        assert (error in refusal, sites.contents()) == (True, before), f"REPL-3: {way}"
    with pytest.raises(ClusterError, match="too many files"):
        sites.restore(forged(sites.point(), backing="there/top"))
    rewrite((point := sites.point()).path / "files/there/vars", b"rotten")
    with pytest.raises(ClusterError, match="differs from the hashes"):
        sites.restore(point)
    assert sites.contents() == before
    sites.restore(sites.point("<hostdev/>"), is_trusted=True)
    assert "<hostdev" in sites.known.xml


@caught_by("REPL-3", test_a_hostile_point_leaves_nothing)
def test_plant_an_image_keeps_the_backing_file_in_its_header(monkeypatch):
    monkeypatch.setattr(importing, "_objections_to_chains", lambda *_: ())


@pytest.mark.filterwarnings("ignore:.*fork")
def test_an_import_is_killed_at_each_step(sites):
    point, before = sites.point(), sites.contents()
    for step in count():
        was_killed = is_killed_at(step, lambda: sites.store(point, "vda"))
        sites.subject.lock()
        for made in sites.subject.listing().snapshots:
            assert io(sites.subject.path_of(made, made.items[0]), "read -P 7 0 4k"), "SNAP-1"
            sites.subject.delete(made.id)
        sites.subject.unlock()
        assert {name: it for name, it in sites.contents().items() if it and not name.endswith("/new")} == before, (
            "SNAP-1"
        )
        if not was_killed:
            break
    assert step > 8


# --- directories


class Directory:
    def __init__(self, mounted, top, target):
        self.socket, self.top, self.target = str(mounted.layout.node(1).socket), top, target
        self.subject = directories.subject_of(str(top), {"home": str(mounted.mount(1))})

    def send(self, files):
        """Another directory is sent, as from a second site. Returns the directory of its points."""
        (other := self.top.with_name(f"other{next(numbers)}")).mkdir()
        for name, data in files.items():
            (other / name).write_bytes(data)
        directories.create(subject := directories.subject_of(str(other), self.subject.mounts), "", None, "", "")
        subject.unlock()
        return forged(Point(self.target / sender.Sender(subject, str(self.target), print).send().point)).subject

    def restore(self, point, *words):
        return command("--socket", self.socket, "snapshot", "restore", self.top, "--from", point, *words, check=False)


@pytest.fixture
def directory(mounted, top, tmp_path):
    (top / "disk.raw").write_bytes(NOISE * 2)
    return Directory(mounted, top, tmp_path)


def test_a_directory_takes_only_the_names_that_it_knows(directory, top):
    (top / "disk.raw").chmod(0o4640)
    point = directory.send({"disk.raw": (new := changed(NOISE, CHUNK)), "hook.sh": b"planted"})
    plan = json.loads(directory.restore(point, "--dry-run", "--json").stdout)["plan"]
    assert ([each["action"] for each in plan["files"]], "'hook.sh'" in plan["warnings"][0]) == (
        ["replace", "create"],
        True,
    )
    assert not [*directory.subject.places()], "GUEST-10"
    assert "is restored" in directory.restore(point).stdout
    found = [
        (each.name[:10], each.read_bytes(), each.stat().st_mode, each.stat().st_uid) for each in sorted(top.iterdir())
    ]
    assert found == [("disk.raw", new, 0o100640, 0), ("from-point", b"planted", 0o100640, 0)], "REPL-3"
    imported, former = directory.subject.listing().snapshots
    assert directory.subject.path_of(former, former.items[0]).read_bytes() == NOISE * 2
    (top / "disk.raw").unlink()
    assert not directory.restore(point, "--disk=disk.raw", "--discard", "--yes").returncode
    assert ((top / "disk.raw").read_bytes(), imported.is_imported) == (new, True)


def test_an_image_of_a_directory_leads_to_no_other_file(directory, top, tmp_path_factory):
    point = directory.send({"disk.raw": image(tmp_path_factory.mktemp("image") / "it", "../template").read_bytes()})
    assert "access to this host" in directory.restore(point).stderr
    assert ((top / "disk.raw").read_bytes(), directory.subject.manifests()) == (NOISE * 2, {}), "REPL-3"
    assert "template, which is missing" in directory.restore(point, "--trust").stdout


def test_only_the_differences_need_space(directory, top, monkeypatch):
    def store(new):
        (point,) = points_of(directory.send({"disk.raw": new}))
        made = adoption.of_directory(directory.subject, point.note.manifest, restoring.new_id())
        plan = directory_restore.preview(directory.subject, made.manifest)
        importing.Import(directory.subject, point, made, plan, print, None, is_trusted=False).run()
        return directory.subject.path_of(made.manifest, made.manifest.items[0])

    new = changed(changed(NOISE * 2, CHUNK), 4 * CHUNK, bytes(3 * CHUNK))[:-5]
    assert (copy := store(new)).read_bytes() == new
    assert corral.exclusive_bytes(copy) < len(new) // 4
    monkeypatch.setattr(importing, "RESERVE", 1)
    monkeypatch.setattr(importing, "RESERVE_MAX", 1 << 60)
    with pytest.raises(ClusterError, match="no room for the data of the point"):
        store(new)
    assert len([*directory.subject.place("home").glob("*@*")]) == 1, "SNAP-1"


def test_a_full_directory_takes_a_point_with_discard(directory, top, monkeypatch):
    (point,) = points_of(directory.send({"disk.raw": (new := NOISE[::-1])}))
    made, subject = adoption.of_directory(directory.subject, point.note.manifest, restoring.new_id()), directory.subject
    plan, given_up = directory_restore.preview(subject, made.manifest, discards=True), []
    monkeypatch.setattr(importing, "_free", lambda *_, **__: 2 * len(NOISE) - (top / "disk.raw").stat().st_size)
    importing.Import(subject, point, made, plan, print, given_up.extend, is_trusted=False).run()
    assert (given_up, restore_notes.last_restore(subject, ())["state"]) == (["disk.raw"], "mixed")
    with pytest.raises(ClusterError, match="has not ended"):
        subject.delete(made.manifest.id)
    directory_restore.restore(subject, made.manifest.id, lambda _: None, discarded=plan.replaced)
    subject.unlock()
    assert ((top / "disk.raw").read_bytes(), restore_notes.last_restore(subject, ())["state"]) == (new, "done")
