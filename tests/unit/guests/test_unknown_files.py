"""A file that the filesystem cannot look up does not count as missing (SNAP-8)."""

import ast
import errno
import os
from functools import partial
from pathlib import Path, PurePath

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

import corral
from corral.cli.main import main
from corral.guests.adapters import images
from corral.guests.pure.records import Guest, ImageList
from corral.real.paths import exists
from corral.snapshots import definition, directory_restore, paths, restore_notes
from corral.snapshots.manifest import Item, Manifest
from corral.snapshots.replicas import points
from corral.snapshots.subject import MIXED, NOTE, Subject
from tests.support.plants.beside import caught_by
from tests.unit.guests.domains import qcow2, xml_with

SOURCE = Path(corral.__file__).parent
PREDICATES = ("exists", "is_file", "is_dir", "is_symlink")


def fail_at(monkeypatch, path, number=errno.EIO):
    """Lets each lookup and each listing of that path fail."""

    def call(real, asked, *arguments, **options):
        if str(asked) == str(path):
            raise OSError(number, os.strerror(number))
        return real(asked, *arguments, **options)

    for name in ("stat", "lstat", "scandir"):
        monkeypatch.setattr(os, name, partial(call, getattr(os, name)))


@pytest.fixture
def tree(tmp_path):
    (tmp_path / "a/b").mkdir(parents=True)
    for name in ("a/b/.lock", "a/file", "a/[x]", "file"):
        (tmp_path / name).touch()
    for name, target in {"link": "a", "a/broken": "none", "loop": "loop"}.items():
        (tmp_path / name).symlink_to(target)
    return tmp_path


def test_a_working_filesystem_gives_the_answers_of_pathlib(tree):
    assert sorted(paths.all_below(tree)) == sorted(tree.rglob("*"))
    for path in (*tree.rglob("*"), tree / "none", tree / "file/none"):
        assert [getattr(paths, name)(path) for name in PREDICATES] == [getattr(path, name)() for name in PREDICATES]
        assert paths.lexists(path) == os.path.lexists(path)
    for pattern in ("*", "*/f*", "a/*/.lock", "none/*", "?ile"):
        assert paths.matching(tree, pattern) == sorted(tree.glob(pattern))


@pytest.mark.parametrize(
    "look",
    [
        *(getattr(paths, name) for name in (*PREDICATES, "lexists")),
        exists,
        lambda path: paths.matching(path.parent, "*/*"),
        lambda path: [*paths.all_below(path.parent)],
    ],
)
def test_an_error_is_raised(tree, monkeypatch, look):
    fail_at(monkeypatch, tree / "a")
    with pytest.raises(OSError, match="Input/output"):
        look(tree / "a")


def test_a_restore_and_a_doubt_do_not_end_because_of_an_error(tmp_path, monkeypatch):
    monkeypatch.setattr(os.path, "ismount", lambda _: True)
    subject = Subject("key", {"data": str(tmp_path)})
    place = subject.place("data")
    place.parent.mkdir(0o700)
    place.mkdir()
    subject.locked = ("data",)
    looks = [(place / NOTE, restore_notes.notes), (place / MIXED, restore_notes.is_mixed), (place, restore_notes.notes)]
    for path, look in (*looks, (place / points.DOUBTED, lambda _: points.doubts(place))):
        with monkeypatch.context() as patch:
            fail_at(patch, path)
            try:
                answer = look(subject)
            except OSError as error:
                answer = error.errno
        assert answer == errno.EIO, "SNAP-8"


@caught_by("SNAP-8", test_a_restore_and_a_doubt_do_not_end_because_of_an_error)
def test_plant_each_error_means_a_missing_file(monkeypatch):
    monkeypatch.setattr(paths, "MISSING", range(200))


def test_an_error_is_no_proof_that_the_images_of_a_guest_were_deleted(tmp_path, monkeypatch):
    """Otherwise the guest would start from the older image (GUEST-4)."""

    def with_disk(path):
        source = f"<driver type='qcow2'/><source file='{path}'/><target dev='vda'/>"
        return definition.parse(xml_with(f"<disk type='file' device='disk'>{source}</disk>"))

    older, newest = qcow2(tmp_path / "older"), qcow2(tmp_path / "newest")
    guest = Guest(with_disk(newest), 1)
    assert not images.is_successor(with_disk(older), guest)
    fail_at(monkeypatch, newest)
    with pytest.raises(OSError, match="Input/output"):
        images.is_successor(with_disk(older), guest)
    with pytest.raises(OSError, match="Input/output"):
        images.late_overlay(guest, ImageList(), str(tmp_path), ())
    fail_at(monkeypatch, tmp_path)
    with pytest.raises(OSError, match="Input/output"):
        images.doubt(guest.definition, ())
    fail_at(monkeypatch, tmp_path, errno.EACCES)  # Only QEMU may enter a private directory on NFS.
    assert not images.doubt(guest.definition, ())


@pytest.mark.parametrize("number", [errno.EIO, errno.ELOOP])
def test_an_error_takes_no_medium_and_no_backup_from_a_record(tmp_path, monkeypatch, number):
    (medium := tmp_path / "cd").touch()
    drive = f"<disk type='file' device='cdrom'><source file='{medium}'/><target dev='sda'/><readonly/></disk>"
    known, places = replace(definition.parse(xml_with(drive)), backups=(str(medium),)), {str(tmp_path): "isos"}
    fail_at(monkeypatch, medium, number)
    found = images.examine(known, places, ())
    assert (found.datastores, found.backups, found.obstacle) == (("isos",), known.backups, "")
    assert os.strerror(number) in images.unshared_medium(known.xml, places)
    with pytest.raises(OSError, match=os.strerror(number)):
        images.doubt(replace(known, backing={str(medium): 0}), ())


def test_a_damaged_directory_does_not_stop_the_plan_for_another_file(tree, monkeypatch):
    monkeypatch.setattr(os.path, "ismount", lambda _: True)
    subject, items = Subject("key", {"data": str(tree)}, PurePath()), ("file", "a/file")
    items = tuple(Item(path, "data", None, 0, 0) for path in items)
    manifest = Manifest("id", "key", "first", "", "data", 0, "crash", False, items, {}, None)
    fail_at(monkeypatch, tree / "a/file")
    assert [*directory_restore._plan(subject, manifest, ["file"], discards=False, is_stored=False).places] == ["file"]


@pytest.mark.parametrize(
    "words",
    [
        "gfs clone FILE DEAD/copy", "gfs clone DEAD FILE", "gfs grow DEAD", "gfs trim DEAD", "gfs quota show DEAD",
        "gfs fsck DEAD", "gfs tune DEAD", "status --dir DEAD", "upgrade DEAD",
        "install-mount-helper --directory DEAD",
    ],
)  # fmt: skip
def test_a_command_names_the_error_of_a_dead_mount(tmp_path, monkeypatch, words):
    (file := tmp_path / "file").touch()
    for path in (dead := tmp_path / "dead", dead / "cluster.toml"):
        fail_at(monkeypatch, path, errno.ENOTCONN)
    result = CliRunner().invoke(
        main, [it.replace("FILE", str(file)).replace("DEAD", str(dead)) for it in words.split()]
    )
    assert (result.exit_code, os.strerror(errno.ENOTCONN) in result.output) == (1, True), result.output


def test_no_module_for_guests_or_keys_asks_pathlib_for_a_file():
    """An `entry` is one of `os.scandir`, whose methods raise their errors."""
    folders = (SOURCE / name for name in ("snapshots", "guests", "real/pki", "deploy/adapters/switch"))
    files = [SOURCE / f"deploy/{name}.py" for name in ("authority", "certificates")]
    found = [
        f"{file}:{call.lineno}"
        for file in (*files, *(each for folder in folders for each in folder.rglob("*.py")))
        for call in ast.walk(ast.parse(file.read_text()))
        if isinstance(call, ast.Call) and isinstance(method := call.func, ast.Attribute)
        if method.attr in ("glob", "rglob") or (method.attr in PREDICATES and not (call.args or call.keywords))
        if ast.unparse(method.value) != "entry"
    ]
    assert not found, "use corral.snapshots.paths or corral.real.paths"
