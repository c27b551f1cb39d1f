"""The files in the snapshot of a guest, the report of all others, and the way back in time."""

import json
import re
import shutil
import subprocess
from itertools import count
from random import Random

import pytest
from msgspec.structs import replace

from corral import ClusterError
from corral.guests import hook
from corral.guests.adapters import images
from corral.guests.adapters.guestfiles import GuestFiles, require_known_disks
from corral.snapshots import history, manifest
from corral.snapshots.definition import Obstacle, Snapshots, pack, parse, unpack
from corral.snapshots.manifest import Item, Manifest, Owner
from corral.snapshots.replicas.sender import SAME_DATASTORE
from corral.snapshots.subject import Subject
from tests.support.forms import sized
from tests.support.guests.replicas import Site
from tests.support.plants import source
from tests.support.plants.beside import caught_by
from tests.unit.guests.domains import UUID, qcow2, xml_with

DISK = "<disk type='file' {}><driver type='{}'/><source file='{}'/><target dev='vd{}'/>{}</disk>"
ROLES = (("", ""), ("", "<readonly/>"), ("", "<shareable/>"), ("snapshot='no'", ""))
OTHERS = (
    "<disk type='file' device='cdrom'><source file='{}'/><target dev='hda'/><readonly/></disk>",
    "<filesystem><source dir='{}'/></filesystem>",
    "<serial type='file'><source path='{}'/></serial>",
    "<memory model='nvdimm'><source><path>{}</path></source></memory>",
    "<future><part where='{}'/></future>",
)
BLOCK = "<disk type='block'><source dev='{}'/><target dev='sda'/></disk>"


class RandomGuest:
    """`needed` has the chain of each file without which the guest cannot run, and `others` has its other files."""

    def __init__(self, rng, top):
        self.rng, self.top, self.numbers, self.needed, self.others = rng, top, count(), [], []
        devices, boot = [self.disk(index) for index in range(rng.randint(1, 3))], ""
        for form in rng.sample(OTHERS, rng.randint(0, 3)):
            self.others.append(self.file())
            devices.append(form.format(self.others[-1]))
        if rng.random() < 0.1:
            devices.append(BLOCK.format(self.single("host")))
        if rng.random() < 0.3:
            (state := self.path()).mkdir()
            self.needed.append([state, qcow2(state / "permall")])
            backend = f"<backend type='emulator' persistent_state='yes'><source path='{state}'/></backend>"
            devices.append(f"<tpm>{backend}</tpm>")
        for tag in rng.sample(("kernel", "initrd", "nvram"), rng.randint(0, 2)):
            boot += f"<{tag}>{self.single()}</{tag}>"
        self.xml = xml_with("".join(devices) + ("<hostdev/>" if rng.random() < 0.2 else ""), boot)

    def path(self, place=None):
        return self.top / (place or self.rng.choice(["data"] * 5 + ["more", "host"])) / f"f{next(self.numbers)}x"

    def file(self, place=None, backing=""):
        return qcow2(self.path(place), backing)

    def single(self, place=None):
        self.needed.append([self.file(place)])
        return self.needed[-1][0]

    def disk(self, index):
        (attribute, element), chain = self.rng.choice(ROLES), []
        if index and self.rng.random() < 0.3 and "readonly" not in element:
            chain = self.needed[0][1:]  # Two disks have one template.
        for _ in range(self.rng.randint(1, 3)):  # A snapshot is refused if only the base of a read-only disk is local.
            below = [self.rng.choice((each, f"../{each.parent.name}/{each.name}")) for each in chain[:1]]
            chain.insert(0, self.file("data" if "readonly" in element and not chain else None, *below))
            if "readonly" in element and chain[0].parent.name == "host":
                break
        if self.rng.random() < 0.2:
            (link := self.path(chain[0].parent.name)).symlink_to(chain[0])
            chain[0] = link
        self.needed.append(chain)
        return DISK.format(attribute, "qcow2", chain[0], index, element)


def plain(report):
    return re.sub(r"\w+/\.\./", "", report)


def test_each_file_of_a_random_guest_is_in_its_snapshot_or_is_named(tmp_path, monkeypatch):
    places = {str(tmp_path / name): name for name in ("data", "more")}
    monkeypatch.setattr(hook, "mount_table", lambda: dict.fromkeys(places, ("0:99", "/")))
    files, outcomes = GuestFiles(Subject("guest", {}), places), set()
    for seed in range(sized(40, 3000)):
        for name in ("data", "more", "host"):
            shutil.rmtree(tmp_path / name, ignore_errors=True)
            (tmp_path / name).mkdir()
        guest = RandomGuest(Random(seed), tmp_path)
        known = images.examine(parse(guest.xml), places, ())
        require_known_disks(known, is_running=False)
        items = tuple(Item(it.path, it.datastore, Owner(0, 0, 0), 0, 0, *it[2:]) for it in files.sources(known))
        made = Manifest("", "", "s", "web", "data", 0, "off", False, items, {}, known)
        cloned, report, is_whole = {tmp_path / each.path for each in items}, plain(" ".join(made.remarks)), True
        for chain in guest.needed:
            if absent := [each for each in chain if each.resolve() not in cloned and not each.is_dir()]:
                is_whole, above = False, chain[: chain.index(absent[0]) + 1]
                assert any(f"({each})" in plain(made.why_no_guest_runs) for each in above), f"SNAP-6: seed {seed}"
                assert absent[0].resolve().is_relative_to(tmp_path / "host"), seed
        assert all(f"({each})" in report for each in guest.others), f"SNAP-6: seed {seed}"
        assert not [each for each in cloned if f"({each})" in report], seed
        released = replace(made, definition=replace(known, on_datastores=()))  # A released receiver drops this field.
        assert (not made.why_no_guest_runs, not released.why_no_guest_runs) == (is_whole, is_whole), seed
        outcomes.add(is_whole)
    assert outcomes == {False, True}


@caught_by("SNAP-6", test_each_file_of_a_random_guest_is_in_its_snapshot_or_is_named)
def test_plant_only_the_known_kinds_of_files_are_named(monkeypatch):
    monkeypatch.setattr(manifest, "SETTINGS", (*manifest.SETTINGS, manifest.Kind.PATH))


@pytest.mark.parametrize(
    ("obstacle", "allowed"),
    [
        (Obstacle.DEVICE, {False, True}),
        (Obstacle.UNSHARED, {False, True}),
        (Obstacle.NEWER_OVERLAY, {True}),
        (Obstacle.DISPUTED, set()),
        (Obstacle.OTHER, set()),
    ],
)
def test_only_a_doubt_about_the_disks_prevents_a_snapshot(obstacle, allowed):
    known = replace(parse(xml_with()), obstacle=obstacle.format("a", "b"))
    for is_running in allowed:
        require_known_disks(known, is_running=is_running)
    for is_running in {False, True} - allowed:
        with pytest.raises(ClusterError, match="remove that cause"):
            require_known_disks(known, is_running=is_running)


def test_each_transfer_of_a_partial_snapshot_warns(tmp_path, monkeypatch):
    site, disk = Site(tmp_path, monkeypatch), DISK.format("", "raw", "/data/a", 0, "")
    for device, is_partial in ((OTHERS[0], False), (BLOCK, True)):
        site.snapshot({"data/a": b"a"}, parse(xml_with(disk + device.format("/other"))))
        for sent in (site.sender().send(), site.sender().send()):
            assert ("no guest could run" in sent.warning, "(/other)" in sent.remarks[-1]) == (is_partial, True)
            replica = sent.replica("target")  # Only an error makes a schedule try again.
            assert (replica.error, replica.may_be_partial) == (SAME_DATASTORE, is_partial)


# --- back in time


def test_a_guest_gets_a_new_generation_each_time_and_loses_its_checkpoints():
    for element in ("<genid/>", f"<genid>{UUID}</genid>"):
        known = parse(xml_with().replace("<os>", f"{element}<os>"))
        known = replace(known, is_saved=True, snapshots=pack(Snapshots({"a": "<a/>"}, {"b": "<b/>"})))
        first, second = history.rewind(known), history.rewind(known)
        generations = {each.xml.partition("<genid>")[2].partition("<")[0] for each in (first, second)} - {UUID}
        assert [*map(len, generations)] == [36, 36], "SNAP-7"
        assert (unpack(first.snapshots), first.is_saved) == (Snapshots({"a": "<a/>"}), False), "SNAP-7"
        assert history.rewind(known, "one") == history.rewind(known, "one") != history.rewind(known, "two")
    assert history.rewind(plain := parse(xml_with())) == plain


@caught_by("SNAP-7", test_a_guest_gets_a_new_generation_each_time_and_loses_its_checkpoints)
def test_plant_libvirt_chooses_the_generation(monkeypatch):
    source.rewrite(monkeypatch, history, "rewind", "element.text = ", "element.text = None and ")


@pytest.mark.skipif(not shutil.which("qemu-img"), reason="needs qemu-img")
@pytest.mark.parametrize("is_encrypted", [False, True])
def test_an_image_loses_its_bitmaps_without_its_key_and_a_raw_disk_stays_as_it_is(tmp_path, is_encrypted):
    """The image has the old kind of encryption, because the key of LUKS takes seconds."""

    def run(program, *words):
        options = f"driver=qcow2,file.filename={image}" + (",encrypt.key-secret=key" if is_encrypted else "")
        *first, last = words
        return subprocess.check_output(
            [program, *first, secret, "--image-opts", options, *last], stderr=subprocess.DEVNULL
        )

    image, secret = tmp_path / "image", "--object=secret,id=key,data=1"
    encryption = ["-oencrypt.format=aes,encrypt.key-secret=key"] if is_encrypted else []
    subprocess.run(["qemu-img", "create", "-qfqcow2", secret, *encryption, image, "1M"], check=True)
    run("qemu-img", "bitmap", "--add", ["monday"])
    run("qemu-io", "-c", "write -P 7 0 4k", [])
    before = image.read_bytes()
    history.rewind_images(xml_with(DISK.format("", "raw", "/disk", 0, "")), {"/disk": str(image)})
    assert image.read_bytes() == before
    history.rewind_images(xml_with(DISK.format("", "qcow2", "/disk", 0, "")), {"/disk": str(image)})
    run("qemu-img", "bitmap", "--add", ["tuesday"])
    run("qemu-io", "-c", "read -P 7 0 4k", [])
    facts = json.loads(run("qemu-img", "info", "--output=json", []))["format-specific"]["data"]
    assert [each["name"] for each in facts["bitmaps"]] == ["tuesday"], "SNAP-7"
