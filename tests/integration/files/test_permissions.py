"""Random owners, modes and ACLs go through each way in which corral makes a file from another one. The kernel judges.

The new files go to directories that hand a generous ACL and another group down to them."""

import errno
import os
import shutil
import subprocess
from collections import defaultdict
from contextlib import closing, contextmanager
from itertools import count
from pathlib import Path
from random import Random

import fsspec
import pytest
from msgspec.structs import replace

import corral
from corral.fuse.ioctl import cloning
from corral.guests import hook
from corral.guests.adapters import movefiles
from corral.guests.adapters.guestfiles import GuestFiles
from corral.guests.pure.records import MoveOrder, Moving, Stage
from corral.snapshots import definition, directories, directory_restore, owners, qcow2, qemuconf, restoring
from corral.snapshots.draft import Draft
from corral.snapshots.manifest import Owner, encode
from corral.snapshots.replicas import adoption, importing, recovery
from corral.snapshots.replicas.points import NOTE, Point
from corral.snapshots.subject import GUEST, Subject
from tests.support.forms import sized
from tests.support.guests.replicas import UUID, Site, rewrite
from tests.support.models.permissions import DEFAULT, PRINCIPALS, Rights, generous_acl, random_rights
from tests.support.plants import source
from tests.support.plants.beside import caught_by
from tests.support.real.stories import Mounted

pytestmark = [pytest.mark.fuse, pytest.mark.root, pytest.mark.slow, pytest.mark.filterwarnings("ignore:.*fork")]

QEMU, SWTPM = 14, 15
FILES = ("a/b/one", "a/b/two", "a/three", "a/c/four")
ROUNDS = range(sized(4, 100))
numbers = count()


@pytest.fixture(scope="module")
def mounted(tmp_path_factory):
    found = Mounted(tmp_path_factory.mktemp("cluster") / "c", nodes=2, detect=5)
    try:
        found.restore()
        found.cluster.mounts.unmount(2)  # The file API takes its journal.
        yield found
    finally:
        found.end()


def access(path, top=None, principals=PRINCIPALS):
    """Returns what the kernel allows each principal to do. Only the directories from `top` down count."""
    descriptor, groups, found = os.open(top or path, os.O_PATH), os.getgroups(), set()
    name = f"/proc/self/fd/{descriptor}" + (f"/{path.relative_to(top)}" if top else "")
    try:
        for uid, gids in principals:
            os.setgroups(gids)
            os.setresgid(99, 0, 0)
            os.setresuid(uid, 0, 0)
            found |= {(uid, gids, bit) for bit in (4, 2, 1) if os.access(name, bit)}
    finally:
        os.setresuid(0, 0, 0)
        os.setresgid(0, 0, 0)
        os.setgroups(groups)
        os.close(descriptor)
    return found


def but(uid, found):
    return {each for each in found if each[0] != uid}


def qemu_reaches(path, top, bit):
    return (QEMU, (), bit) in access(path, top, [(QEMU, ())])


def generous(path):
    path.mkdir()
    Rights(0, 22, 0o2777).put_on(path)
    os.setxattr(path, DEFAULT, generous_acl())
    return path


class Trees:
    """`moments` has all access that each inode has allowed before a change of its attributes."""

    def __init__(self, mount, tmp_path, monkeypatch):
        self.mount, self.random, self.moments = mount, Random(1), defaultdict(set)
        monkeypatch.setattr(qemuconf, "PATH", tmp_path / "qemu.conf")
        qemuconf.PATH.write_text(f'user = "+{QEMU}"\n')
        for name in ("fchown", "fchmod", "setxattr", "removexattr"):
            monkeypatch.setattr(os, name, self._watching(getattr(os, name)))

    def _watching(self, change):
        def watched(file, *arguments):
            if isinstance(file, int) and not os.geteuid():
                status = os.fstat(file)
                self.moments[status.st_dev, status.st_ino] |= but(status.st_uid, access(f"/proc/self/fd/{file}"))
            change(file, *arguments)

        return watched

    def ever(self, path):
        """Returns all access that the mode and the ACL of a new file have allowed at any moment."""
        status = path.stat()
        return access(path) | self.moments.pop((status.st_dev, status.st_ino), set())

    def place(self, below=None):
        return generous((below or self.mount) / f"to{next(numbers)}")

    def tree(self):
        """Returns a new directory with FILES, in which everything has random rights."""
        top = self.mount / f"top{next(numbers)}"
        for name in FILES:
            (top / name).parent.mkdir(parents=True, exist_ok=True)
            (top / name).write_text(name)
        for path in (top, *sorted(top.rglob("*"))):
            random_rights(self.random, is_directory=path.is_dir()).put_on(path)
        self.moments.clear()  # Inode numbers return.
        return top


@pytest.fixture
def trees(mounted, tmp_path, monkeypatch):
    former = os.umask(0)
    yield Trees(mounted.mount(1), tmp_path, monkeypatch)
    os.umask(former)


@pytest.fixture
def site(tmp_path, monkeypatch):
    is_mount, found = os.path.ismount, Site(tmp_path, monkeypatch)
    monkeypatch.setattr(os.path, "ismount", is_mount)
    return found


@pytest.fixture
def without_acls(tmp_path):
    subprocess.run(["mount", "--mkdir", "-t", "ramfs", "-o", "mode=755", "none", tmp_path / "ramfs"], check=True)
    yield tmp_path / "ramfs"
    subprocess.run(["umount", tmp_path / "ramfs"], check=True)


@contextmanager
def as_user(uid):
    os.setegid(99)
    os.seteuid(uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(0)


def test_a_clone_is_as_private_as_its_source(trees, monkeypatch):
    def only_named(path, flags, *more, real=os.open, **named):
        if flags & os.O_TMPFILE == os.O_TMPFILE:
            raise OSError(errno.EOPNOTSUPP, "before Linux 6.1")
        return real(path, flags, *more, **named)

    for _ in ROUNDS:
        top, to = trees.tree(), trees.place()
        for old in map(top.joinpath, FILES):
            allowed, status = access(old), old.stat()
            cloning.clone(old, new := to / old.name)
            assert trees.ever(new) <= allowed, "ACCESS-9"
            if status.st_mode & 0o700 == 0o700 and status.st_mode & 0o070:
                assert but(status.st_uid, access(new)) == but(status.st_uid, allowed)
            with monkeypatch.context() as patch:
                patch.setattr(os, "open", only_named)
                cloning.clone(old, new := to / f"{old.name}.named")
            assert trees.ever(new) <= allowed, "ACCESS-9"
            monkeypatch.chdir(to)
            if (12, (), 4) in allowed:  # This caller cannot keep the group.
                with old.open() as file, as_user(12):
                    cloning.clone(Path(f"/proc/self/fd/{file.fileno()}"), Path(f"{old.name}.user"))
                assert but(12, access(to / f"{old.name}.user")) <= allowed, "ACCESS-9"
    os.umask(0o027)
    Rights(0, 0, 0o666).put_on(old)
    cloning.clone(old, masked := trees.mount / f"masked{next(numbers)}")
    assert masked.stat().st_mode == 0o100640


def test_the_umask_takes_nothing_from_the_users_of_a_default_acl(trees):
    """Such an ACL is the usual way to let QEMU write to each new image."""
    os.umask(0o022)
    (template := trees.place() / "template").write_text("image")
    cloning.clone(template, new := template.with_name("new"))
    assert access(new) == access(template) >= {(11, (), 2)}


@caught_by("ACCESS-9", test_a_clone_is_as_private_as_its_source)
def test_plant_a_clone_begins_with_the_mode_of_its_source(monkeypatch):
    source.rewrite(
        monkeypatch, corral.Clone, "_create", "os.O_EXCL, 0o600", "os.O_EXCL, os.fstat(self._reader).st_mode"
    )


def test_the_copies_of_the_libraries_are_as_private_as_their_sources(trees, mounted, tmp_path):
    socket = mounted.layout.node(2).socket
    files = fsspec.filesystem("corral", device=mounted.layout.disk, socket=socket, auto_mkdir=True)
    with closing(files):
        for _ in ROUNDS[::2]:
            top, to = trees.tree(), trees.place()
            files.copy(top.name, f"{to.name}/all", recursive=True)
            files.get(top.name, str((local := trees.place(tmp_path)) / "all"), recursive=True)
            files.put(str(local / "all"), f"{to.name}/back", recursive=True)
            for name in FILES:
                files.get_file(f"{top.name}/{name}", local / "each" / name)
                files.put_file(local / "each" / name, f"{to.name}/up/{name}")
                files.cp_file(f"{top.name}/{name}", f"{to.name}/each/{name}")
                files._files.clone(f"{top.name}/{name}", f"{to.name}/{Path(name).name}")
            allowed = access(top / FILES[0])
            with files.transaction:
                files.cp_file(f"{top.name}/{FILES[1]}", f"{to.name}/later")
                files.pipe_file(f"{top.name}/{FILES[0]}", b"new")
            assert access(top / FILES[0]) <= allowed, "ACCESS-9"
            assert access(to / "later") <= access(top / FILES[1]), "ACCESS-9"
            for name in FILES:
                assert access(to / Path(name).name) <= access(top / name), "ACCESS-9"
                allowed = access(top / name, top)
                for copy in (*to.iterdir(), *local.iterdir()):
                    if copy.is_dir():
                        assert access(copy / name, copy.parent) <= allowed, "ACCESS-9"
                        assert (copy / name).read_text() == name


@pytest.mark.skipif(not shutil.which("qemu-img"), reason="needs qemu-img")
def test_an_overlay_is_as_private_as_its_image(trees):
    for _ in ROUNDS[::2]:
        top = trees.tree()
        for old in map(top.joinpath, FILES):
            os.setxattr(old.parent, DEFAULT, generous_acl())
            qcow2.create_overlay(str(new := old.with_suffix(".overlay")), str(old), "raw", 1 << 20)
            assert trees.ever(new) == access(old), "ACCESS-9"


def subject_of(trees, top):
    return directories.subject_of(str(top), {"data": str(trees.mount)})


def snapshot(subject):
    directories.create(subject, "first", None, "", "")
    subject.unlock()


def test_a_restore_returns_the_permissions_and_its_snapshots_are_private(trees, site):
    for _ in ROUNDS[::2]:
        top = trees.tree()
        allowed = {path: access(path) for path in top.rglob("*")}
        snapshot(subject := subject_of(trees, top))
        shutil.rmtree(top / "a/b")
        for directory in (top / "a", top / "a/c"):
            os.setxattr(directory, DEFAULT, generous_acl())
        trees.moments.clear()
        directory_restore.restore(subject, "first", lambda _: None)
        subject.unlock()
        assert {path: trees.ever(path) for path in allowed} == allowed, "ACCESS-10"
        assert DEFAULT not in os.listxattr(top / "a/b"), "ACCESS-10"
    site.subject = subject
    site.sender().send()
    for top, stored in ((trees.mount, trees.mount / ".snapshots"), (site.target, site.target / subject.key)):
        assert not any(access(each, top) for each in (stored, *stored.glob(f"**/{Path(FILES[0]).name}"))), "ACCESS-10"


@caught_by("ACCESS-10", test_a_restore_returns_the_permissions_and_its_snapshots_are_private)
def test_plant_the_mode_comes_before_the_acl(monkeypatch):
    early = "os.fchown(descriptor, owner.uid, owner.gid)"
    source.rewrite(monkeypatch, owners, "give", early, f"{early}; os.fchmod(descriptor, owner.mode)")
    monkeypatch.setattr(restoring, "give", owners.give)


def test_a_new_file_from_a_point_is_as_private_as_its_original(trees, site):
    for turn in ROUNDS[:: sized(3, 1)]:
        there, here = trees.tree(), trees.tree()
        site.subject, subject = subject_of(trees, there), subject_of(trees, here)
        Rights(0, 21, 0o750).put_on(here / "a/c")
        if turn % 2:  # Only a snapshot knows the lost directory and the names in it.
            snapshot(subject)
        allowed = {path: access(path) for path in (here / "a/c", here / "a/c/four") if turn % 2}
        shutil.rmtree(here / ("a/c" if turn % 2 else "a/b"))
        snapshot(site.subject)
        point = Point(Path(site.sender().send().point))
        made = adoption.of_directory(subject, point.note.manifest, restoring.new_id())
        importing.Import(
            subject, point, made, directory_restore.preview(subject, made.manifest), print, print, is_trusted=False
        ).run()
        directory_restore.restore(subject, made.manifest.id, lambda _: None)
        subject.unlock()
        added = [*here.glob("from-point-*")]
        assert len(added) == (0 if turn % 2 else 2)
        assert {path: access(path) for path in allowed} == allowed, "ACCESS-10"
        for new in added:
            assert but(new.stat().st_uid, access(new)) <= access(there / new.read_text()), "ACCESS-10"


def guest_in(top, mounts, devices=""):
    """Returns the definition and the files of a guest whose disks are the FILES of a tree."""
    disks = devices + "".join(
        f"<disk type='file'><driver type='raw'/><source file='{top / name}'/><target dev='vd{letter}'/></disk>"
        for letter, name in zip("abcd", FILES, strict=True)
    )
    xml = f"<domain type='kvm'><name>web</name><uuid>{UUID}</uuid><memory>1</memory><devices>{disks}</devices></domain>"
    subject = Subject(GUEST + UUID, {name: str(each) for name, each in mounts.items()})
    return definition.parse(xml), GuestFiles(subject, {str(each): name for name, each in mounts.items()})


def test_recovered_files_and_directories_are_as_private_as_their_originals(trees, site, without_acls, monkeypatch):
    for turn in ROUNDS:
        inner = (top := trees.tree()) / "a"
        if turn % 2:  # The directory of a guest stands for "a", and for the one above it.
            point = point_of_guest(trees, site, top, monkeypatch)
        else:
            site.subject = subject_of(trees, inner)
            snapshot(site.subject)
            point = Point(Path(site.sender().send().point))
        for place in (trees.place(), without_acls):
            trees.moments.clear()
            recovery.Recovery(point, recovery.Order(to := place / f"new{next(numbers)}"), print).run()
            for old in (inner, *inner.rglob("*")):
                new = to / old.relative_to(inner)
                assert access(new, place) <= access(old, top), "REPL-8"
                assert trees.ever(new) <= access(old), "REPL-8"
                assert old.is_file() or (qemu_reaches(new, place, 1) and not any(it[2] == 2 for it in access(new)))


@caught_by("REPL-8", test_recovered_files_and_directories_are_as_private_as_their_originals)
def test_plant_only_the_nearest_original_counts(monkeypatch):
    source.rewrite(monkeypatch, recovery, "_open_directory", ".behind(others)", "")


def test_an_open_directory_returns_open_unless_its_point_lacks_its_permissions(trees, site):
    for path in (top := trees.tree(), *top.rglob("*")):
        Rights(11, 21, 0o755 if path.is_dir() else 0o640).put_on(path)
    site.subject, place = subject_of(trees, top), trees.place()
    snapshot(site.subject)
    point = Point(Path(site.sender().send().point))
    recovery.Recovery(point, recovery.Order(place / "new"), print).run()
    assert access(place / "new" / FILES[0], place) == access(top / FILES[0], top) != set()
    assert not os.listxattr(place / "new")
    rewrite(point.path / NOTE, encode(replace(point.note, manifest=replace(point.note.manifest, above=()))))
    lines = recovery.Recovery(Point(point.path), recovery.Order(place / "old"), print).run()
    assert (access(place / "old"), "is private" in lines[0]) == (set(), True), "REPL-8"
    assert qemu_reaches(place / "old/a/b", place, 1)


def point_of_guest(trees, site, top, monkeypatch, devices=""):
    monkeypatch.setattr(recovery, "virsh", lambda *_: "")
    monkeypatch.setattr(hook, "mount_table", lambda: {str(trees.mount): ("0:99", "/")})
    known, files = guest_in(top, {"data": trees.mount}, devices)
    site.subject = files.subject
    files.subject.lock(["data"])
    with closing(Draft(files.subject, sources := files.sources(known), f"at{next(numbers)}", None)) as draft:
        draft.finish(sources)
        draft.commit("web", "off", known)
    files.subject.unlock()
    return Point(Path(site.sender().send().point))


@pytest.mark.skipif(not shutil.which("qemu-img"), reason="needs qemu-img")
def test_swtpm_reaches_its_state_in_a_private_directory_and_no_image(trees, site, monkeypatch):
    qemuconf.PATH.write_text(f'user = "+{QEMU}"\nswtpm_user = "+{SWTPM}"\n')
    (state := (top := trees.tree()) / "tpm").mkdir(0o700)
    (state / "tpm2-00.permall").write_text("keys")
    for path in (top, *top.glob("a/**/*")):
        Rights(0, 0, 0o755 if path.is_dir() else 0o644).put_on(path)
    Rights(QEMU, 0, 0o700).put_on(top / "a")
    tpm = f"<tpm><backend type='emulator' version='2.0'><source type='dir' path='{state}'/></backend></tpm>"
    base = f"<disk type='file'><driver type='qcow2'/><source file='{top}/a/overlay'/><target dev='sda'/></disk>"
    (top / "a/base").write_text("private")
    qcow2.create_overlay(str(top / "a/overlay"), str(top / "a/base"), "raw", 512)
    point, place = point_of_guest(trees, site, top, monkeypatch, tpm + base), trees.place()
    recovery.Recovery(point, recovery.Order(to := place / "new"), print).run()
    shutil.chown(to / "tpm-state-0", SWTPM)  # libvirt does this at each start.
    assert (SWTPM, (), 2) in access(to / "tpm-state-0", place, [(SWTPM, ())])
    assert qemu_reaches(to / "base", place, 4)
    assert not any(access(to / name, place, [(SWTPM, ())]) for name in ("base", "three")), "REPL-8"


def test_a_point_with_the_longest_acls_and_many_directories_above_is_recovered(trees, site, tmp_path):
    for path in (top := trees.tree(), *top.rglob("*")):
        Rights(11, 21, 0o750, generous_acl(range(1000, 1254), range(1000, 1253))).put_on(path)
    site.subject = subject_of(trees, top)
    snapshot(site.subject)
    point = Point(Path(site.sender().send().point))
    forged = (*point.note.manifest.above, *200 * point.note.manifest.above[:1], Owner(-2, 1 << 40, -1))
    rewrite(point.path / NOTE, encode(replace(point.note, manifest=replace(point.note.manifest, above=forged))))
    for place in (trees.place(), trees.place(tmp_path)):
        recovery.Recovery(Point(point.path), recovery.Order(to := place / "new"), print).run()
        assert access(to / FILES[0], place) <= access(top / FILES[0], top), "REPL-8"
        assert qemu_reaches(to / "a/b", place, 1)


def test_a_moved_file_is_as_private_as_before(trees, tmp_path, monkeypatch):
    monkeypatch.setattr(os.path, "ismount", lambda _: True)
    for turn in ROUNDS:
        top, mounts = trees.tree(), {"old": trees.mount, "new": trees.place(tmp_path)}
        monkeypatch.setattr(
            hook, "mount_table", lambda them=mounts: {str(it): (name, "/") for name, it in them.items()}
        )
        if has_directories := turn % 2:
            generous(generous(mounts["new"] / top.name) / "a")
        known, files = guest_in(top, mounts)
        mover = movefiles.MoveFiles(files.subject, files)
        moving = Moving("id", Stage.COPYING, mover.plan(known, MoveOrder("new"), "id", (), runs=False).files)
        for file in moving.files:
            list(mover.copy(moving, file))
        for old in map(top.joinpath, FILES):
            new, owner = mounts["new"] / old.relative_to(trees.mount), old.stat().st_uid
            assert trees.ever(new) <= access(old), "MOVE-5"
            assert but(owner, access(new, mounts["new"])) <= access(old, top), "MOVE-5"
            assert has_directories or access(new, mounts["new"]) == access(old, top)
            assert qemu_reaches(new, mounts["new"], 4) or not qemu_reaches(old, top, 4)


@caught_by("MOVE-5", test_a_moved_file_is_as_private_as_before)
def test_plant_a_move_trusts_the_directories_of_its_destination(monkeypatch):
    monkeypatch.setattr(movefiles, "owner_at", lambda old, _: owners.owner_of(old))
