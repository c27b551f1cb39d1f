"""All files behind an image and each form of UEFI variables, for the protection, snapshots, moves and points."""

import shutil
import subprocess
from xml.etree.ElementTree import tostring

import pytest
from msgspec.structs import replace

from corral import ClusterError
from corral.guests import hook
from corral.guests.adapters import images
from corral.guests.adapters.guestfiles import GuestFiles
from corral.guests.adapters.placing import Placing
from corral.snapshots import editing, inventory
from corral.snapshots.definition import Obstacle, parse
from corral.snapshots.manifest import Item, Manifest, Owner
from corral.snapshots.replicas import screening
from corral.snapshots.subject import Subject
from tests.support.guests.files import with_header
from tests.unit.guests.domains import UUID, qcow2, xml_with

pytestmark = pytest.mark.skipif(not shutil.which("qemu-img"), reason="needs qemu-img")

FLASH = "<loader readonly='yes' type='pflash'>/usr/share/OVMF/OVMF_CODE.fd</loader>"
ROM = "<loader type='rom'>/usr/share/edk2/OVMF.qemuvars.fd</loader>"
VARIABLES = {
    "nvram": FLASH + "<nvram>{}</nvram>",
    "source": FLASH + "<nvram type='file'><source file='{}'/></nvram>",
    "varstore": ROM + "<varstore template='/usr/share/edk2/vars.json' path='{}'/>",
    "loader": "<loader readonly='no' type='pflash'>{}</loader>",
    "loader without readonly": "<loader type='pflash'>{}</loader>",
}
# Each has the format of data/top and the arguments of qemu-img for each image. The file x behind it is in the place @.
CHAINS = {
    "data file": ("qcow2", ["-fqcow2 -odata_file=@/x data/top 1M"]),
    "data file of a base": (
        "qcow2", ["-fqcow2 -odata_file=@/x data/base 1M", "-fqcow2 -bbase -Fqcow2 data/top"],
    ),
    "parent of a vmdk": ("vmdk", ["-fvmdk @/x 1M", "-fvmdk -b@/x -Fvmdk data/top"]),
    "parent of a qed": ("qed", ["-fraw @/x 1M", "-fqed -b@/x -Fraw data/top"]),
    "parent of a qcow": ("qcow", ["-fraw @/x 1M", "-fqcow -b@/x -Fraw data/top"]),
    "parent of a vmdk base": (
        "qcow2", ["-fvmdk @/x 1M", "-fvmdk -b@/x -Fvmdk data/base", "-fqcow2 -bbase -Fvmdk data/top"],
    ),
}  # fmt: skip


@pytest.fixture
def places(tmp_path, monkeypatch):
    for name in ("data", "host"):
        (tmp_path / name).mkdir()
    monkeypatch.setattr(hook, "mount_table", lambda: {f"{tmp_path}/data": ("0:99", "/")})
    monkeypatch.setattr("os.path.ismount", lambda _: True)
    return {f"{tmp_path}/data": "data"}


def guest(image, kind="qcow2", os_part="", more="", data="", devices=""):
    source = f"<source file='{image}'>{data}</source>"
    disk = f"<disk type='file'><driver type='{kind}'/>{source}{more}<target dev='vda'/></disk>"
    xml = xml_with(disk + devices, os_part).replace("<domain>", "<domain type='kvm'>")
    return parse(xml.replace("<os>", "<os firmware='efi'>") if os_part else xml)


def store(tag, name, kind="file", form="raw", data=""):
    key = {"file": "file", "block": "dev", "network": "protocol='nbd' name"}[kind]
    return f"<{tag}Store type='{kind}'><format type='{form}'/><source {key}='{name}'>{data}</source></{tag}Store>"


def create(top, words):
    subprocess.run(["qemu-img", "create", "-q", *words.split()], cwd=top, check=True)


def files_of(places):
    return GuestFiles(Subject("guest", {name: place for place, name in places.items()}), places)


def snapshot_of(known, places):
    sources = files_of(places).sources(known)
    items = tuple(Item(it.path, it.datastore, Owner(0, 0, 0o600), 0, 0, *it[2:]) for it in sources)
    return Manifest("", "", "s", "web", "data", 0, "off", False, items, {}, known)


@pytest.mark.parametrize("place", ["data", "host"])
@pytest.mark.parametrize("chain", CHAINS)
def test_a_file_behind_an_image_is_a_tie_on_the_host_and_no_snapshot_lacks_it(tmp_path, places, chain, place):
    kind, commands = CHAINS[chain]
    for words in commands:
        create(tmp_path, words.replace("@", str(tmp_path / place)))
    path, known = str(tmp_path / place / "x"), images.examine(guest(tmp_path / "data/top", kind), places, ())
    if place == "host":
        assert (known.obstacle_kind, path in known.obstacle) == (Obstacle.LOCAL_FILE, True), "GUEST-4"
    else:
        assert (known.obstacle, path in known.on_datastores) == ("", True)
    assert (path in known.backing) == (chain != "data file"), "a write to its own data file is no commit"
    with pytest.raises(ClusterError, match=r"which a snapshot would lack|only raw and qcow2"):
        snapshot_of(known, places)


def test_the_extents_of_a_vmdk_count_and_an_unreadable_one_is_a_tie(tmp_path, places):
    create(tmp_path, "-fvmdk -osubformat=monolithicFlat data/top 1M")
    top, extent = tmp_path / "data/top", tmp_path / "data/top-flat"
    assert images.examine(guest(top, "vmdk"), places, ()).on_datastores == (str(top), str(extent))
    top.write_text(top.read_text().replace("top-flat", local := str(extent.rename(tmp_path / "host/flat"))))
    assert local in images.examine(guest(top, "vmdk"), places, ()).obstacle
    assert images.examine(guest(top, "raw"), places, ()).obstacle == "", "a raw disk may contain any header"
    top.write_text("damaged")
    known = images.examine(guest(top, "vmdk"), places, ())
    assert (known.obstacle_kind, "qemu-img cannot read" in known.obstacle) == (Obstacle.LOCAL_FILE, True)


def test_a_header_that_was_only_probed_adds_no_file(tmp_path, places):
    top, base, foreign = with_header(tmp_path / "data/top", b"", b"base"), tmp_path / "data/base", tmp_path / "data/x"
    base.write_bytes(bytes(512))
    assert len(snapshot_of(images.examine(guest(top), places, ()), places).items) == 2
    qcow2(base, qcow2(foreign))
    known = images.examine(guest(top), places, ())
    assert ([*known.backing], "does not declare its format" in known.obstacle) == ([str(base)], True)
    with pytest.raises(ClusterError, match="does not declare its format"):
        snapshot_of(known, places)
    assert [each.path for each in files_of(places).sources(known, skips_missing=True)] == ["data/top", "data/base"]
    for kind, count in (("raw", 2), ("qcow2", 3)):
        declared = f"<backingStore type='file'><format type='{kind}'/><source file='{base}'/></backingStore>"
        assert len(snapshot_of(images.examine(guest(top, more=declared), places, ()), places).items) == count


def test_a_backing_file_that_only_the_definition_names_is_a_tie(tmp_path, places):
    declared = "<backingStore type='file'><format type='raw'/><source file='/local/base'/></backingStore>"
    assert "/local/base" in images.examine(guest(qcow2(tmp_path / "data/top"), more=declared), places, ()).obstacle


@pytest.mark.parametrize("kind", ["file", "block", "network"])
def test_storage_that_the_definition_names_in_any_layer_is_a_tie(tmp_path, places, kind):
    """The headers name only files on the datastore (GUEST-4)."""
    create(tmp_path, f"-fqcow2 -odata_file={tmp_path}/data/x data/base 1M")
    base, data = tmp_path / "data/base", store("data", "/local/x", kind)
    top, plain = qcow2(tmp_path / "data/top", base), qcow2(tmp_path / "data/plain")
    below = store("backing", base, form="qcow2", data=data)
    cases = [guest(image, more=more) for image in (top, plain) for more in (below, store("backing", "/local/x", kind))]
    for each in cases if kind == "file" else (*cases, guest(base, data=data)):
        known = images.examine(each, places, [str(top)])
        assert (known.obstacle_kind, "/local/x" in known.obstacle) == (Obstacle.LOCAL_FILE, True)
        with pytest.raises(ClusterError):
            snapshot_of(known, places)


def test_the_definition_replaces_each_name_in_a_header(tmp_path, places):
    create(tmp_path, f"-fqcow2 -odata_file={tmp_path}/host/x data/base 1M")
    moved, top = (tmp_path / "host/x").rename(tmp_path / "data/x"), qcow2(tmp_path / "data/top", "/former/base")
    base, data = tmp_path / "data/base", store("data", moved)
    for each, files in (
        (guest(base, data=data), [base, moved]),
        (guest(top, more=store("backing", base, form="qcow2", data=data)), [base, top, moved]),
        (guest(top, more="<backingStore/>"), [top]),
    ):
        known = images.examine(each, places, ())
        assert (known.obstacle, known.on_datastores) == ("", tuple(map(str, files)))
        assert (str(base) in known.backing) == (len(files) == 3), "a commit into it must be noticed"
    middle = store("backing", qcow2(tmp_path / "data/middle", local := qcow2(tmp_path / "host/base")), form="qcow2")
    known = images.examine(guest(top, more=middle), places, ())
    assert (known.obstacle_kind, str(local) in known.obstacle) == (Obstacle.LOCAL_FILE, True)


def test_a_data_file_without_a_name_is_unknown(tmp_path, places):
    create(tmp_path, "-fqcow2 -odata_file=data/x data/top 1M")
    (top := tmp_path / "data/top").write_bytes(top.read_bytes().replace(b"DATA", b"NONE"))
    assert "has a data file" in images.examine(guest(top), places, ()).obstacle
    assert images.examine(guest(top, data=store("data", tmp_path / "data/x")), places, ()).obstacle == ""


@pytest.mark.parametrize("name", ['json:{"file.filename":"/x"}', "file:/x"])
def test_a_backing_name_with_a_protocol_is_the_cause(tmp_path, places, name):
    known = images.examine(guest(qcow2(tmp_path / "data/top", name)), places, ())
    assert f"begins with `{name[:5]}`" in known.obstacle


@pytest.mark.parametrize(
    ("options", "is_whole"),
    [
        ("-fqed", True), ("-fvmdk", True), ("-fqcow", True), ("-fqed -bx -Fvmdk", False), ("-fvmdk -bx -Fvmdk", False),
        ("-fqcow -bx -Fvmdk", False), ("-fvmdk -osubformat=twoGbMaxExtentSparse", False),
    ],
)  # fmt: skip
def test_a_probed_header_refuses_only_if_it_shows_further_files(tmp_path, places, options, is_whole):
    for words in ("-fvmdk data/x 1M", f"{options} data/base 1M"):
        create(tmp_path, words)
    known = images.examine(guest(top := with_header(tmp_path / "data/top", b"", b"base")), places, ())
    assert (not known.obstacle, known.on_datastores) == (is_whole, (f"{tmp_path}/data/base", str(top)))


@pytest.mark.parametrize(
    "device",
    [
        "<disk type='file' device='floppy'><source file='{}'/><target dev='fda'/></disk>",
        "<pstore backend='acpi-erst'><path>{}</path></pstore>",
    ],
)
def test_a_writable_floppy_and_a_pstore_are_ties_on_the_host(tmp_path, places, device):
    top, local, shared = (qcow2(tmp_path / each) for each in ("data/top", "host/x", "data/x"))
    released = replace(guest(top, devices=device.format(local)), datastores=("data",), on_datastores=(str(top),))
    assert images.look_suspicious([released], (), {}) == {UUID}
    assert images.examine(released, places, ()).obstacle_kind is Obstacle.LOCAL_FILE
    for path in (shared, tmp_path / "data/missing"):
        known = images.examine(guest(top, devices=device.format(path)), places, ())
        assert (known.obstacle, images.look_suspicious([known], (), {})) == ("", set())
        assert [each.path for each in snapshot_of(known, places).items] == ["data/top"]


def test_a_host_with_a_local_data_file_in_place_of_a_link_is_noticed(tmp_path, places):
    """GUEST-4"""
    (link := tmp_path / "link").symlink_to("data")
    create(tmp_path, f"-fqcow2 -odata_file={link}/x data/top 1M")
    known = images.examine(guest(tmp_path / "data/top"), places, ())
    assert images.misplaced(known, places) == ""
    link.unlink()
    link.mkdir()
    (link / "x").touch()
    assert f"{link}/x" in images.misplaced(known, places)


def test_a_record_that_lacks_a_file_is_examined_again(tmp_path, places, monkeypatch):
    """Version 0.5.0 has protected these guests."""
    create(tmp_path, f"-fqcow2 -odata_file={tmp_path}/host/x data/top 1M")
    top, plain = tmp_path / "data/top", qcow2(tmp_path / "data/plain")
    for each in (guest(top), guest(plain, os_part=VARIABLES["loader"].format(qcow2(tmp_path / "host/fd")))):
        released, earlier = replace(each, datastores=("data",), on_datastores=(*each.disks.values(),)), {}
        for _ in range(2):
            assert images.look_suspicious([released], each.disks.values(), earlier) == {UUID}
        assert (known := images.examine(released, places, ())).obstacle_kind is Obstacle.LOCAL_FILE
        assert not images.look_suspicious([known], each.disks.values(), earlier)
    sound = images.examine(guest(plain), places, ())
    monkeypatch.setattr(images, "behind", pytest.fail)
    assert not images.look_suspicious([sound], sound.disks.values(), earlier), "it reads the headers only once"


@pytest.mark.parametrize("form", VARIABLES)
def test_each_form_of_variables_is_protected_cloned_and_restored(tmp_path, places, form):
    disk, local, shared = (qcow2(tmp_path / each) for each in ("data/top", "host/vars", "data/vars"))
    assert str(local) in images.examine(guest(disk, os_part=VARIABLES[form].format(local)), places, ()).obstacle
    known = images.examine(guest(disk, os_part=VARIABLES[form].format(shared)), places, ())
    manifest, placing = snapshot_of(known, places), Placing(files_of(places))
    assert (known.obstacle, [each.path for each in manifest.items]) == ("", ["data/top", "data/vars"])

    def written(xml):
        return [each.value for each in inventory.files(xml) if each.is_written and not each.target]

    second = placing.second_guest(manifest, "second", "12345678")[0].definition
    assert written(second.xml) == [f"{tmp_path}/data/second.12345678.vars"], "SNAP-3"
    moved = editing.with_paths(known, lambda path: path.replace("data/vars", "data/moved"))
    restored = placing.adopted(manifest, moved, "mark", is_trusted="loader" in form).manifest
    assert written(restored.definition.xml) == [f"{tmp_path}/data/moved"]
    assert [each.path for each in restored.items] == ["data/top", "data/moved"]
    assert any(str(shared) in each for each in screening.objections(inventory.root_of(known.xml), [str(disk)])), (
        "REPL-3"
    )


@pytest.mark.parametrize(
    ("os_part", "path"),
    [
        (FLASH, inventory.NVRAM),
        ("<nvram template='/usr/share/vars.fd'/>", inventory.NVRAM),
        (ROM + "<varstore template='/usr/share/vars.json'/>", inventory.VARSTORE),
        (ROM, ""),
        ("<loader stateless='yes'/>", ""),
    ],
)
def test_the_variables_that_libvirt_would_create_are_known(os_part, path):
    xml = guest("/top", os_part=os_part).xml
    root = editing.renamed(xml, str)
    for each in (xml, tostring(root, "unicode").replace(">web<", ">other<")):
        assert inventory.values_of(each, inventory.Kind.NVRAM) == {path.format("web")} - {""}
    assert len(inventory.variable_stores(root)) == bool(path)


@pytest.mark.parametrize(
    ("kind", "source", "name"), [("block", "dev='/dev/a'", "/dev/a"), ("network", "protocol='rbd' name='a'", "rbd/a")]
)
def test_an_nvram_that_is_no_file_is_a_tie(tmp_path, places, kind, source, name):
    known = guest(qcow2(tmp_path / "data/top"), os_part=f"<nvram type='{kind}'><source {source}/></nvram>")
    known = images.examine(known, places, ())
    assert (known.obstacle_kind, snapshot_of(known, places).lacks) == (Obstacle.LOCAL_FILE, [f"NVRAM ({name})"])


def test_a_released_snapshot_names_the_varstore_that_it_lacks(tmp_path, places):
    known = guest(top := qcow2(tmp_path / "data/top"), os_part=f"<varstore path='{tmp_path}/data/vars'/>")
    released = snapshot_of(replace(known, on_datastores=(str(top),)), places)
    assert released.left_out == [f"UEFI variable store ({tmp_path}/data/vars)"], "SNAP-6"


def test_the_backing_file_of_an_nvram_counts_once_libvirt_has_made_it(tmp_path, places):
    known = guest(qcow2(tmp_path / "data/top"), os_part=f"<nvram format='qcow2'>{tmp_path}/data/vars</nvram>")
    assert images.examine(known, places, ()).obstacle == ""
    qcow2(tmp_path / "data/vars", base := qcow2(tmp_path / "host/base"))
    assert str(base) in images.examine(known, places, ()).obstacle
