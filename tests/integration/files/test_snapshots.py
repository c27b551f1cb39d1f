"""The snapshots of directories (docs/workloads/snapshots.md), on real mounts of a cluster."""

import asyncio
import errno
import json
import os
import shutil
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from functools import partial
from itertools import count, product
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest

import corral
from corral.cli.snapshot.subjects import require_unused
from corral.ipc.waits import LISTED_MAX
from corral.monitor.explain import openers
from corral.monitor.snapshot import snapshot_at
from corral.snapshots import (
    aside,
    directories,
    directory_restore,
    draft,
    holding_on,
    operations,
    restore_notes,
    restoring,
    room,
    space,
)
from corral.snapshots.draft import Draft
from corral.snapshots.manifest import with_fields
from corral.snapshots.replicas import adoption, importing, incoming
from corral.snapshots.replicas.content import punch
from corral.snapshots.replicas.receiver import COPIES
from corral.snapshots.replicas.sender import Sender
from corral.snapshots.subject import Subject
from tests.integration.commands import command
from tests.integration.files.programs import Programs, state_in
from tests.support.forms import sized
from tests.support.guests.files import is_killed_at
from tests.support.guests.replicas import files_of, points_of
from tests.support.plants import source
from tests.support.plants.beside import caught_by
from tests.support.real.directio import MIB, PAGE, opened, write_direct
from tests.support.real.stories import Mounted

pytestmark = [pytest.mark.fuse, pytest.mark.root, pytest.mark.slow, pytest.mark.filterwarnings("ignore:.*fork")]

FILES = ("a.raw", "below/b.raw", "small")
COMMAND = "$(cut -d ' ' -f 4 /proc/$PPID/stat)"  # Within --before, this is the pid of corral.
numbers = count()


@pytest.fixture(scope="module")
def mounted(tmp_path_factory):
    """The snapshots of all tests stay on its disk. At the end, fsck must find nothing."""
    found = Mounted(tmp_path_factory.mktemp("cluster") / "c", nodes=2, size=384 * MIB, detect=5)
    try:
        found.restore()
        yield found
        for node in (1, 2):
            found.cluster.mounts.unmount(node)
        found.cluster.fsck()
    finally:
        found.end()


class Images:
    """A new directory, whose files all have one byte as their content."""

    def __init__(self, mounted):
        self.mounted, self.name = mounted, f"it's <{next(numbers)}> [red]"
        (self.path() / "below").mkdir(parents=True)
        self.fill(b"1")

    def path(self, node=1):
        return self.mounted.mount(node) / self.name

    def fill(self, byte):
        for name in FILES:
            (self.path() / name).write_bytes(byte * (MIB if name.endswith("raw") else 10))

    def bytes(self):
        contents = [(self.path(2) / name).read_text() for name in FILES]
        return {byte for each in contents for byte in (each[:1] if each == each[:1] * len(each) else each)}

    def run(self, verb, *words, node=1, check=True):
        socket = str(self.mounted.layout.node(node).socket)
        return command("--socket", socket, "snapshot", verb, str(self.path(node)), *words, check=check)

    def refused(self, *words, node=1):
        done = self.run(*words, node=node, check=False)
        assert done.returncode
        return done.stderr

    def listed(self):
        return {each["name"]: each for each in json.loads(self.run("list", "--json", node=2).stdout)["snapshots"]}

    def subject(self, node=1):
        return directories.subject_of(str(self.path(node)), {"home": str(self.mounted.mount(node))})


@pytest.fixture
def images(mounted):
    yield (found := Images(mounted))
    shutil.rmtree(found.path(), ignore_errors=True)  # The disk has no room for the files of all tests.


@pytest.fixture
def lost_host(monkeypatch):
    """No process of an interrupted restore remains."""

    @contextmanager
    def ending(end):
        try:
            yield
        finally:
            end()

    monkeypatch.setattr(directory_restore, "_ending", ending)


def test_a_directory_is_restored_from_another_node_and_that_can_be_taken_back(images):
    os.chown(images.path() / "a.raw", 12, 13)
    os.chmod(images.path() / "below", 0o710)
    os.setxattr(images.path() / "a.raw", "user.note", b"kept")
    with opened(images.path() / "a.raw", os.O_DIRECT) as guest:
        write_direct(guest, 0, b"1" * PAGE)
        images.run("create", "first <one>")
        write_direct(guest, 0, b"2" * PAGE)
        assert "on node 1 has" in images.refused("restore", "first <one>", node=2)
    assert "already" in images.refused("create", "first <one>")
    first = images.listed()["first <one>"]
    assert (first["consistency"], first["exclusive_bytes"]) == ("crash", 16 * PAGE)
    with pytest.raises(PermissionError):
        Path(first["files"][str(images.path(2) / "a.raw")]).unlink()
    subprocess.run(["rm", "-r", images.path() / "below"], check=True)
    (images.path() / "newer").touch()
    assert "newer is newer than the snapshot, and stays" in images.run("restore", "first <one>", node=2).stdout
    assert images.bytes() == {"1"}
    assert ((images.path() / "a.raw").stat()[4:6], (images.path() / "below").stat().st_mode) == ((12, 13), 0o40710)
    assert os.getxattr(images.path() / "a.raw", "user.note") == b"kept"
    (safety,) = images.listed().keys() - {"first <one>"}
    images.run("restore", safety)
    assert images.bytes() == {"1", "2"}
    overview = command("--socket", str(images.mounted.layout.node(1).socket), "snapshot", "list").stdout
    assert images.name in overview
    assert "first <one>" in images.run("list").stdout
    for name in images.listed():
        images.run("delete", "--yes", name)
    assert os.listdir(images.subject().place("home")) == ["lock"]


def test_the_commands_surround_the_last_step_and_a_failure_leaves_no_snapshot(images, tmp_path):
    small, mark = f'"{images.path()}/small"', tmp_path / "after"
    images.run("create", "good", "--before", f"rm {small}; echo -n 2 > {small}", "--after", f"echo -n 3 > {small}")
    assert Path(images.listed()["good"]["files"][str(images.path(2) / "small")]).read_bytes() == b"2"
    assert "--before has failed" in images.refused("create", "--before", "false", "--after", f"touch {mark}")
    mark.unlink()
    late = f"(until rm {mark} 2>&-; do sleep 0.1; done) & kill {COMMAND}; wait"
    images.refused("create", "--before", late, "--after", f"kill $PPID; touch {mark}; sleep 1")
    assert mark.exists()
    killed = ["--before", f"kill -9 {COMMAND}; sleep 1; echo before", "--after", "echo after"]
    words = ["--socket", images.mounted.layout.node(1).socket, "snapshot", "create", images.path(), *killed]
    done = subprocess.run([Path(sys.executable).with_name("corral"), *words], capture_output=True, timeout=120)
    assert (done.returncode, done.stderr.split()) == (-9, [b"before", b"after"])
    assert "--after has failed" in images.refused("create", "--after", "false")
    assert [*images.listed()] == ["good"]
    assert len(os.listdir(images.subject().place("home"))) == 4


@pytest.mark.parametrize("when", ["--before", "just before", "just after"])
def test_the_owners_are_those_of_the_moment(images, monkeypatch, when):
    def finish_together(*arguments, finish=corral.Clone.finish_together):
        holds.append(when)
        if holds == ["just before"]:
            subprocess.run(hide, shell=True, check=True)
        times = finish(*arguments)
        if holds == ["just after"]:
            subprocess.run(hide, shell=True, check=True)
        (images.path(2) / "a.raw").rename(images.path(2) / f"renamed{len(holds)}")  # This causes no repetition.
        (images.path(2) / "a.raw").touch()
        return times

    holds, hide = [], f'cd "{images.path(2)}"; chmod 700 . below small; echo secret > small'
    monkeypatch.setattr(corral.Clone, "finish_together", finish_together)
    before, after = hide if when == "--before" else "", f'rm -r "{images.path()}"'
    directories.create(subject := images.subject(), "first", None, before, after)
    subject.unlock()
    small = (made := subject.find("first")).items[-1]
    modes = {small.owner.mode, made.directories["below"].mode, made.above[0].mode}
    assert (subject.path_of(made, small).read_text(), modes, len(holds)) == ("secret\n", {0o700}, 1 if before else 2)


def test_a_single_clone_has_the_owners_of_its_last_step(images):
    (subject := images.subject()).lock(["home"])
    with closing(Draft(subject, sources := directories.sources_of(subject), "first", None)) as made:
        made.prepare(sources)
        for name in ("below", "below/b.raw"):
            (images.path(2) / name).chmod(0o700)
        made.finish(sources)
        shutil.rmtree(images.path() / "below")
        made.commit(images.name, "each file")
    subject.unlock()
    first = subject.find("first")
    assert (first.items[1].owner.mode, first.directories["below"].mode) == (0o700, 0o700)


def test_retention_a_full_datastore_and_two_operators(images, monkeypatch):
    images.run("create", "mine")
    for _ in range(3):
        images.run("create", "--keep", "last=2")
    assert [each["is_automatic"] for each in images.listed().values()] == [False, True, True], "SNAP-4"
    monkeypatch.setattr("corral.snapshots.subject.FREE_MIN", 1)
    first, second = images.subject(1), images.subject(2)
    try:
        with pytest.raises(corral.ClusterError, match="is skipped"):
            directories.create(first, "", {"last": 1}, "", "")
        with pytest.raises(corral.Busy):
            second.lock(seconds=0)
    finally:
        first.unlock()
        second.unlock()


def test_each_rule_and_each_directory_with_this_path_has_a_series_of_its_own(images):
    for name, node in (("mon", 1), ("tue", 2), ("wed", 1)):
        images.run("create", name, "--keep", "last=2", node=node)
    images.run("keep", "tue")
    assert "leaves the snapshots of the series last=2" in images.run("create", "sent", "--keep", "last=1").stdout
    shutil.rmtree(images.path())
    images.path().mkdir()
    (images.path() / "small").touch()
    assert "leaves the snapshots of the series last=1" in images.run("create", "new", "--keep", "last=1").stdout
    images.run("create", "newer", "--keep", "last=1", node=2)
    found = {name: each["is_automatic"] for name, each in images.listed().items()}
    assert found == {"tue": False, "wed": True, "sent": True, "newer": True}, "SNAP-4"


def test_the_snapshots_of_an_earlier_directory_with_this_path_are_marked(images):
    images.run("create", "released")
    (path,) = images.subject().manifests().values()
    path.write_bytes(with_fields(path.read_bytes(), generation=""))
    images.run("create", "old")
    assert "earlier directory" not in images.run("restore", "old", "--dry-run", node=2).stdout
    shutil.rmtree(images.path())
    images.path().mkdir()
    (images.path() / "small").touch()
    assert "belong to an earlier directory (2)" in images.run("create", "new").stdout
    assert "of an earlier directory" in images.run("list").stdout
    assert "warning: the snapshot old is of an earlier directory" in images.run("restore", "old").stdout
    assert [each["is_of_earlier_directory"] for each in images.listed().values()] == [True, True, False, False]


def test_the_sum_of_the_shares_is_what_a_deletion_of_the_oldest_snapshots_frees(images):
    def held(*words):
        found = json.loads(images.run("list", "--json", *words, node=2).stdout)["snapshots"]
        return [each["held_bytes"] // MIB for each in found]

    def write():
        while not ended.is_set():
            write_direct(guest, 0, b"3" * PAGE)

    socket, ended = str(images.mounted.layout.node(2).socket), threading.Event()
    (images.path() / "a.raw").write_bytes(b"1" * 8 * MIB)
    with opened(images.path() / "a.raw", os.O_DIRECT) as guest, ThreadPoolExecutor(1) as pool:
        images.run("create", "one")
        write_direct(guest, 0, b"2" * 2 * MIB)
        images.run("create", "two", "--keep", "last=9")
        images.run("create", "three", "--keep", "last=9")
        assert held("--quick") == [2, 0, 0]
        write_direct(guest, 0, b"3" * 5 * MIB)
        writing = pool.submit(write)
        try:
            assert held() == held("--quick") == [2, 0, 5]
        finally:
            ended.set()
        writing.result()
    assert [each["exclusive_bytes"] // MIB for each in images.listed().values()] == [2, 0, 0]
    subjects = json.loads(command("--socket", socket, "snapshot", "list", "--json").stdout)["subjects"]
    (own,) = (each for each in subjects if each["subject"] == str(images.path(2)))
    assert (own["held_bytes"] // MIB, own["oldest_by_hand"]["name"]) == (7, "one")
    assert holding_on("home", asyncio.run(snapshot_at(socket)).permanent).subjects
    images.run("delete", "--yes", "three")
    assert images.listed()["two"]["exclusive_bytes"] // MIB == 2  # The oldest one has the other three too.
    assert held() == [2, 5]


def test_the_first_count_needs_no_new_file(images):
    """A full datastore refuses new files as this immutable directory does."""
    directories.create(subject := images.subject(), "first", None, "", "")
    subject.unlock()
    subprocess.run(["chattr", "+i", subject.place("home")], check=True)
    space.count(subject, 0)
    assert space.stored_shares(subject, subject.listing().snapshots)


def test_a_damaged_manifest_keeps_its_files_until_it_is_deleted(images):
    images.run("create", "damaged")
    ((identity, path),) = images.subject().manifests().items()
    path.write_bytes(path.read_bytes().replace(b"a.raw", b"x.raw"))
    images.run("create", "sound")
    assert identity in images.run("list").stderr
    assert "cannot be used" in images.refused("restore", identity)
    assert len(os.listdir(path.parent)) == 6
    images.run("delete", "--yes", identity)
    assert len(os.listdir(path.parent)) == 4


def test_a_snapshot_that_could_not_be_read_is_not_made(images, monkeypatch):
    directories.create(subject := images.subject(), "first", None, "", "")
    images.fill(b"2")
    os.setxattr(images.path() / "small", "user.large", bytes(3000))
    monkeypatch.setattr(draft, "MANIFEST_MAX", 3000)
    with pytest.raises(corral.ClusterError, match=r"extended attributes .* of small"):
        directories.create(subject, "second", None, "", "")
    with pytest.raises(corral.ClusterError, match=r"cannot be kept.*extended attributes"):
        directory_restore.restore(subject, "first", lambda _: None)
    assert (images.bytes(), len(subject.manifests())) == ({"2"}, 1), "SNAP-1"
    monkeypatch.undo()
    monkeypatch.setattr(draft, "write_durably", lambda path, content: path.write_bytes(content[:-2]))
    with pytest.raises(corral.ClusterError, match="cannot be read back"):
        directory_restore.restore(subject, "first", lambda _: None)
    with pytest.raises(corral.ClusterError, match="cannot be read back"):
        directories.create(subject, "second", None, "", "")
    subject.unlock()
    assert (images.bytes(), len(subject.manifests())) == ({"2"}, 1), "SNAP-1"


def test_each_name_is_in_the_snapshot_or_is_refused(images):
    (images.path() / ".corral-restore-mine").touch()
    (deep := images.path().joinpath(*"d" * (incoming.DEPTH_MAX - 1))).mkdir(parents=True)
    (deep / "file").touch()
    directories.create(subject := images.subject(), "first", None, "", "")
    paths = {each.path for each in subject.find("first").items}
    assert paths == {*FILES, ".corral-restore-mine", str((deep / "file").relative_to(images.path()))}
    (deep / "d/d").mkdir(parents=True)
    with pytest.raises(corral.ClusterError, match="more than 256 levels below 'd'"):
        directories.create(subject, "second", None, "", "")
    subject.unlock()
    with pytest.raises(corral.ClusterError, match="is no UTF-8"):
        directories.subject_of(os.fsdecode(bytes(images.path()) + b"/b\xfcro"), subject.mounts)


def test_no_link_of_a_user_leads_to_other_files(images, monkeypatch):
    def redirect():
        (images.path() / "below").rename(images.path() / "moved")
        (images.path() / "below").symlink_to(other.path())

    def clone(*paths, private):
        if "below" in str(paths[1]):
            redirect()
        return corral.Clone(*paths, private=private)

    (images.path() / "below/deep").mkdir()
    (images.path() / "below/deep/file").touch()
    other, subject = Images(images.mounted), images.subject()
    before = sorted(other.path().rglob("*"))
    os.setxattr(images.path() / "small", b"user.\xe9", b"")
    directories.create(subject, "first", None, "", "")
    monkeypatch.setattr(restoring, "Clone", clone)
    with pytest.raises(corral.ClusterError, match="is a link or a file"):
        directory_restore.restore(subject, "first", lambda _: None)
    assert sorted(other.path().rglob("*")) == before
    (images.path() / "link").symlink_to(other.path() / "small")
    for path, error in (("below/small", corral.ClusterError), ("link", OSError)):
        with pytest.raises(error):
            Draft(subject, sources := [draft.Source(path, "home")], "", None).prepare(sources)
    subject.unlock()


@pytest.mark.parametrize("can_finish", [True, False])
def test_a_repeated_restore_keeps_later_writes_and_never_hides_a_mix(images, lost_host, monkeypatch, can_finish):
    subject = lose_the_host_after_a_rename(images, monkeypatch)
    images.fill(b"3")
    if not can_finish:
        next(images.path().glob(".corral-*")).unlink()
        for discarded in (None, FILES):
            with pytest.raises(corral.ClusterError, match="without --disk"):
                directory_restore.restore(subject, "first", lambda _: None, FILES[:1], discarded)
        with monkeypatch.context() as patch, suppress(KeyboardInterrupt):
            patch.setattr(restoring, "make_clones", Mock(side_effect=KeyboardInterrupt))
            directory_restore.restore(subject, "first", lambda _: None)
    assert directories.is_being_restored(subject)
    directory_restore.restore(subject, "first", lambda _: None)
    subject.unlock()
    safeties = subject.listing().snapshots[1:]
    kept = {(it.path, subject.path_of(each, it).read_bytes()[:1]) for each in safeties for it in each.items}
    assert kept >= set(product(FILES, (b"2", b"3"))), "SNAP-9"
    assert (images.bytes(), directories.is_being_restored(subject)) == ({"1"}, False)


def listed_state(images):
    found = operations.listing(images.subject(2), counts=False)
    state = found["last_restore"]["state"] if found["last_restore"] else "undone"
    assert found["is_being_restored"] == (state not in ("done", "undone"))
    return state


def state_by_content(images):
    if not all((images.path() / name).exists() for name in FILES) or len(images.bytes()) > 1:
        return "mixed"
    return "done" if images.bytes() == {"1"} else "undone"


def start_over(subject):
    for each in subject.listing().snapshots[1:]:
        subject.delete(each.id)
    for marker in subject.place("home").glob("*.restore-*"):
        marker.unlink()
    subject.unlock()


def check_snapshots(subject):
    """Each snapshot has all its files, and the next command removes all others."""
    snapshots = subject.listing().snapshots
    for manifest in snapshots:
        sizes = [subject.path_of(manifest, item).stat().st_size for item in manifest.items]
        assert sizes == [MIB, MIB, 10], "SNAP-1"
    subject.lock()
    subject.unlock()
    parts = [name for name in os.listdir(subject.place("home")) if "@" in name]
    assert len(parts) == len(snapshots), "SNAP-1"


def test_a_command_that_creates_and_deletes_is_killed_at_each_step(images):
    directories.create(subject := images.subject(), "", {"last": 1}, "", "")
    subject.unlock()
    for step in count():
        was_killed = is_killed_at(step, lambda: directories.create(images.subject(), "", {"last": 1}, "", ""))
        check_snapshots(subject)
        if not was_killed:
            break
    assert (step > 15, len(subject.manifests())) == (True, 1)


@caught_by("SNAP-1", test_a_command_that_creates_and_deletes_is_killed_at_each_step)
def test_plant_the_files_get_their_names_after_the_manifest(monkeypatch):
    def commit(self, *arguments, commit=Draft.commit):
        late = []
        monkeypatch.setattr(Draft, "_keep", lambda it, each: late.append(each) or item_of(it, each))
        lines = commit(self, *arguments)
        for each in late:
            self._clones[each].keep()
        return lines

    def item_of(self, each):
        return draft.Item(
            each.path, each.datastore, draft.Owner(0, 0, 0), self._clones[each].source_status().st_size, 0
        )

    monkeypatch.setattr(Draft, "commit", commit)


def test_a_restore_is_killed_at_each_step(images, lost_host):
    directories.create(subject := images.subject(), "first", None, "", "")
    subject.unlock()
    mixed = 0
    for step in count(0, sized(2, 1)):
        images.fill(b"2")
        was_killed = is_killed_at(step, lambda: directory_restore.restore(images.subject(), "first", lambda _: None))
        state = listed_state(images)
        assert state == state_by_content(images), "SNAP-2"
        if state == "mixed":
            ended = "done" if restore_notes.pending(subject).inodes else "undone"
            if (mixed := mixed + 1) == 1:
                images.run("list", node=2)
            else:
                directory_restore.resume(images.subject(2), lambda _: None, print)
            assert listed_state(images) == state_by_content(images) == ended, "SNAP-2"
            subject.lock()
        else:
            directories.create(subject, "", None, "", "")
            assert listed_state(images) == state_by_content(images) == state, "SNAP-2"
        start_over(subject)
        assert images.bytes() in ({"1"}, {"2"}), "SNAP-2"
        assert not [*images.path().rglob(".*")]
        if not was_killed:
            break
    assert (mixed > 5, images.bytes()) == (True, {"1"})


@caught_by("SNAP-2", test_a_restore_is_killed_at_each_step)
def test_plant_an_interrupted_restore_is_dropped(monkeypatch):
    begun = "restore.inodes is None or not subject.original(restore.hidden(0)).exists()"
    source.rewrite(monkeypatch, restoring, "complete", "restore.inodes is None", begun)


def lose_the_host_after_a_rename(images, monkeypatch, discarded=None, *, is_released=False):
    """Version 0.5.0 has made a snapshot of clones first, and has left the files in their places."""
    directories.create(subject := images.subject(), "first", None, "", "")
    images.fill(b"2")
    if is_released:
        restore_notes.begin(subject, manifest := subject.find("first"), restore_id := restoring.new_id())
        directories.take(subject, restoring.safety_name(restore_id), None)
        restoring.commit(subject, restoring.make_clones(subject, manifest, {it: it for it in FILES}, restore_id))
        os.link(subject.place("home") / "lock", subject.place("home") / "staged")
    else:
        with monkeypatch.context() as patch, suppress(KeyboardInterrupt):
            patch.setattr(restoring, "complete", Mock(side_effect=KeyboardInterrupt))
            directory_restore.restore(subject, "first", lambda _: None, (), discarded)
    subject.unlock()
    next(images.path().glob(".corral-*-0")).rename(images.path() / FILES[0])
    return subject


@pytest.mark.parametrize("is_written", [False, True])
def test_a_restore_of_the_previous_release_is_finished(images, monkeypatch, is_written):
    subject = lose_the_host_after_a_rename(images, monkeypatch, is_released=True)
    if is_written:
        (images.path() / "small").write_bytes(b"3")
        directory_restore.restore(subject, "first", lambda _: None)
        subject.unlock()
        safety = subject.listing().snapshots[-1]
        assert (safety.name[-6:], content_of(subject, safety)) == ("-mixed", {b"1", b"2", b"3"}), "SNAP-9"
    else:
        directory_restore.resume(subject, lambda _: None, print)
    assert (images.bytes(), listed_state(images)) == ({"1"}, "done"), "SNAP-2"
    assert not (subject.place("home") / "staged").exists()


@pytest.mark.parametrize("discarded", [None, FILES[:2]])
def test_a_repetition_loses_no_file_that_appears_while_it_ends_the_restore(images, lost_host, monkeypatch, discarded):
    def forget(subject, forget=restoring.forget):
        forget(subject)
        if not small.exists():
            small.write_text("3")

    subject = lose_the_host_after_a_rename(images, monkeypatch, is_released=True)
    for each in (small := images.path() / FILES[2], *images.path().glob(".corral-*-2")):
        each.unlink()
    monkeypatch.setattr(restoring, "forget", forget)
    with pytest.raises(corral.ClusterError, match="small has appeared") if discarded else nullcontext():
        directory_restore.restore(subject, "first", lambda _: None, (), discarded)
    subject.unlock()
    kept = (subject.path_of(each, it) for each in subject.listing().snapshots for it in each.items)
    assert "3" in [each.read_text() for each in (small, *kept) if each.name == small.name], "SNAP-3"


@pytest.mark.parametrize("verb", ["list", "restore"])
def test_the_next_command_says_how_it_ends_a_restore_without_markers(images, lost_host, monkeypatch, verb):
    """Version 0.4.0 leaves only its note."""
    subject = lose_the_host_after_a_rename(images, monkeypatch)
    for marker in subject.restore_markers():
        marker.unlink()
    assert "that restore is complete" in images.run(verb, *["first"] * (verb == "restore"), node=2).stderr
    assert listed_state(images) == state_by_content(images) == "done", "SNAP-2"


@pytest.mark.parametrize("use", ["open", "written", "shortened", "discarded"])
def test_the_next_command_replaces_no_file_that_a_guest_has_used_since(images, lost_host, monkeypatch, use):
    lose_the_host_after_a_rename(images, monkeypatch, FILES, is_released=use != "discarded")
    with (disk := images.path() / FILES[1]).open("r+b", 0) as file:
        if use == "written":
            os.pwrite(file.fileno(), b"3", MIB // 2)
        if use == "shortened":
            file.truncate(MIB - PAGE)
        if use != "open":
            file.close()
        content, error = disk.read_bytes(), images.refused("create", node=2)
    assert ("b.raw open" if use == "open" else "no snapshot has the present content") in error
    assert "repeat `corral snapshot restore`" in error
    assert (disk.read_bytes(), listed_state(images)) == (content, "mixed"), "SNAP-2"


@pytest.mark.parametrize("use", ["b.raw open", "just changed"])
def test_a_guest_that_starts_during_the_comparison_keeps_its_files(images, lost_host, monkeypatch, use):
    def is_equal(file, place, clone, is_equal=directory_restore._is_equal):
        if place.shown.name == FILES[2]:
            guest = files.enter_context(disk.open("r+b", 0))
            if use == "just changed":
                guest.write(b"3")
                guest.close()
        return is_equal(file, place, clone)

    lose_the_host_after_a_rename(images, monkeypatch, is_released=True)
    inode, socket = (disk := images.path() / FILES[1]).stat().st_ino, str(images.mounted.layout.node(2).socket)
    monkeypatch.setattr(directory_restore, "_is_equal", is_equal)
    with ExitStack() as files, pytest.raises(corral.ClusterError, match=use):
        directory_restore.resume(images.subject(2), partial(require_unused, socket), print)
    assert disk.stat().st_ino == inode, "SNAP-2"


def test_a_newcomer_keeps_no_other_file_from_its_place(images, lost_host, monkeypatch):
    def check(paths):
        assert small not in paths

    subject = lose_the_host_after_a_rename(images, monkeypatch)
    (small := images.path() / "small").write_text("3")
    with pytest.raises(corral.ClusterError, match=r"another program has made .*/small"):
        directory_restore.resume(subject, check, print)
    assert images.bytes() == {"1", "3"}, "SNAP-2"
    with pytest.raises(corral.ClusterError, match=r"repeat `corral snapshot restore`$"):
        directories.create(subject, "second", None, "", "")
    directory_restore.restore(subject, "first", lambda _: None)
    subject.unlock()
    assert (images.bytes(), content_of(subject, subject.listing().snapshots[2])) == ({"1"}, {b"3"}), "SNAP-9"


def limit(images, size):
    command("gfs", "quota", "on", str(images.mounted.mount(1)))
    command("gfs", "quota", "set", str(images.path()), "--directory", f"--size={size}")


def state_of(subject):
    return (restore_notes.last_restore(subject, subject.listing().snapshots) or {}).get("state")


def content_of(subject, manifest):
    return {subject.path_of(manifest, item).read_bytes()[:1] for item in manifest.items}


def test_a_report_changes_nothing_and_junk_prevents_no_restore(images):
    (tool := images.path() / "a.raw.snapshots").mkdir()
    (tool / "update").write_bytes(b"january")
    directories.create(subject := images.subject(), "first", None, "", "")
    (tool / "update").write_bytes(b"june")
    images.fill(b"2")
    before = sorted(subject.place("home").iterdir())
    plan = json.loads(images.run("restore", "first", "--dry-run", "--json").stdout)["plan"]
    assert [each["action"] for each in plan["files"]] == ["replace", "keep", "replace", "replace"]
    assert (sorted(subject.place("home").iterdir()), images.bytes()) == (before, {"2"}), "GUEST-10"
    for number in range(draft.FILES_MAX):
        (images.path() / f"junk{number}").touch()
    directory_restore.restore(subject, "first", lambda _: None, ["small"])
    assert ((images.path() / "small").read_bytes()[:1], images.bytes()) == (b"1", {"1", "2"})
    assert [each.path for each in subject.listing().snapshots[-1].items] == ["small"]
    subject.unlock()
    assert "add --yes" in images.refused("restore", "first", "--discard")
    assert "236 further files" in images.run("restore", "first", "--discard", "--yes").stdout
    assert (images.bytes(), (tool / "update").read_bytes(), len(subject.manifests())) == ({"1"}, b"june", 2)
    assert "of the snapshot first is complete" in images.run("list").stderr


def test_the_nodes_are_asked_for_many_files_at_once(images, monkeypatch):
    for path in (paths := [images.path() / str(number) for number in range(LISTED_MAX + 3)]):
        path.touch()
    monkeypatch.setattr("corral.cli.snapshot.subjects.find_openers", asked := Mock(wraps=openers.find_openers))
    require_unused(socket := str(images.mounted.layout.node(1).socket), paths)
    assert asked.call_count == 2
    with (images.path(2) / paths[-2].name).open(), pytest.raises(corral.ClusterError, match=f"/{paths[-2].name} open"):
        require_unused(socket, paths)


def test_a_quota_needs_room_only_for_the_result(images, monkeypatch):
    monkeypatch.setattr(room, "SPACE_S", 1)
    directories.create(subject := images.subject(), "first", None, "", "")
    for size, discarded in ((5 * MIB, None), (1, FILES)):  # `df` does not show how far a quota is exceeded.
        limit(images, "9M")
        (images.path() / "a.raw").write_bytes(b"2" * size)
        limit(images, "1500K")
        with pytest.raises(corral.ClusterError, match="exceed the quota"):
            directory_restore.restore(subject, "first", lambda _: None, (), discarded)
    assert (images.bytes(), state_of(subject), len(subject.manifests())) == ({"1", "2"}, "undone", 1)
    monkeypatch.undo()
    limit(images, "2500K")
    images.fill(b"2")
    os.link(images.path() / "small", images.path() / "other name")
    inode = (images.path() / "a.raw").stat().st_ino
    directory_restore.restore(subject, "first", lambda _: None)
    subject.unlock()
    (images.path() / "other name").write_bytes(b"3")
    safety = subject.listing().snapshots[-1]
    assert (images.bytes(), content_of(subject, safety), state_of(subject)) == ({"1"}, {b"2"}, "done")
    kept = subject.path_of(safety, safety.items[0])
    assert kept.stat().st_ino == inode
    with pytest.raises(PermissionError):
        kept.unlink()
    images.run("restore", safety.name, node=2)
    assert images.bytes() == {"2"}


def test_a_discard_needs_no_free_block(images):
    directories.create(subject := images.subject(), "first", None, "", "")
    subject.unlock()
    images.fill(b"2")
    filler = images.mounted.mount(1) / "filler"
    try:
        with filler.open("wb") as file:
            for size in (16 * MIB, MIB, 16 * PAGE, PAGE):
                with suppress(OSError):
                    while True:
                        os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, size)
        with suppress(OSError):
            for number in count():
                filler.with_suffix(f".{number}").touch()
        images.run("restore", "first", "--discard", "--yes")
        assert images.bytes() == {"1"}
    finally:
        for path in filler.parent.glob("filler*"):
            path.unlink()


@pytest.fixture
def cramped(images, monkeypatch):
    """Yields the subject of a directory whose quota has room for one state. The first order of a restore fails at
    once, which saves its waits."""

    def make_clones(subject, *arguments, make_clones=restoring.make_clones, **named):
        if subject.original("a.raw").exists():
            raise OSError(errno.EDQUOT, "Disk quota exceeded")
        return make_clones(subject, *arguments, **named)

    directories.create(subject := images.subject(), "first", None, "", "")
    subject.unlock()
    limit(images, "2500K")
    monkeypatch.setattr(restoring, "make_clones", make_clones)
    yield subject
    subject.unlock()


def overwrite(images, byte):
    """This needs no room in a quota."""
    for name in FILES:
        with (images.path() / name).open("r+b") as file:
            file.write(byte * os.fstat(file.fileno()).st_size)


def test_a_restore_without_room_is_killed_at_each_step(images, cramped, lost_host):
    subject, seen = cramped, set()
    for step in count():
        overwrite(images, b"2")
        was_killed = is_killed_at(step, lambda: directory_restore.restore(images.subject(), "first", lambda _: None))
        seen.add(state := state_of(subject))
        assert listed_state(images) == state_by_content(images), "SNAP-2"
        directory_restore.resume(images.subject(2), lambda _: None, print)
        assert listed_state(images) == state_by_content(images) != "mixed", "SNAP-2"
        assert directories.lock(subject)
        kept = subject.listing().snapshots[1:]
        found = images.bytes(), [content_of(subject, each) for each in kept]
        assert found == (({"1"}, [{b"2"}]) if state in ("completing", "done") else ({"2"}, [])), "SNAP-2"
        assert not [*images.path().rglob(".*"), *aside.directories_of(subject)]
        start_over(subject)
        if not was_killed:
            break
    assert seen == {None, "undone", "undoing", "completing", "done"}


@caught_by("SNAP-2", test_a_restore_without_room_is_killed_at_each_step)
def test_plant_a_sweep_takes_the_files_that_have_left(monkeypatch):
    source.rewrite(monkeypatch, aside, "_path", 'f"{PREFIX}{former.id}"', 'f"{former.id}@home" / "aside"')


def test_a_restore_goes_on_if_the_files_cannot_return(images, cramped, lost_host, monkeypatch):
    """The first file could return, and the second one not."""
    monkeypatch.setattr(room, "SPACE_S", 0.1)
    subject, gone_on = cramped, 0
    for step in count(0, sized(3, 1)):
        limit(images, "9M")
        images.fill(b"2")
        (images.path() / "below/b.raw").write_bytes(b"2" * 2 * MIB)
        limit(images, "2500K")
        is_killed_at(step, lambda: directory_restore.restore(images.subject(), "first", lambda _: None))
        if state_of(subject) in ("completing", "done"):
            break
        subject.lock()
        restoring.turn_back(subject, lambda _: None)
        gone_on += (is_done := restoring.complete(subject) is not None)
        restoring.forget(subject)
        kept = subject.listing().snapshots[1:]
        found = images.bytes(), [(len(each.items), content_of(subject, each)) for each in kept]
        assert found == (({"1"}, [(3, {b"2"})]) if is_done else ({"2"}, [])), "SNAP-2"
        assert not [*images.path().rglob(".*"), *aside.directories_of(subject)]
        subject.delete(*(each.id for each in kept))
        subject.unlock()
    assert gone_on > 2


def leave_for_good(images, subject, monkeypatch):
    """Interrupts a restore whose files have left, and lowers the quota below them."""
    monkeypatch.setattr(room, "SPACE_S", 0.1)
    images.fill(b"2")
    (images.path() / "small").write_bytes(b"2" * 100 * PAGE)
    with monkeypatch.context() as patch:
        patch.setattr(restoring, "Clone", Mock(side_effect=KeyboardInterrupt))
        patch.setattr(directory_restore, "_ending", nullcontext)
        with pytest.raises(KeyboardInterrupt):
            directory_restore.restore(subject, "first", lambda _: None)
    limit(images, "2200K")


@pytest.mark.parametrize("is_killed", [False, True])
def test_the_command_completes_a_restore_whose_files_cannot_return(images, cramped, monkeypatch, is_killed):
    def clone(*paths, private):
        if not failed.exists():
            failed.touch()
            if is_killed:
                os._exit(9)
            raise OSError(errno.EIO, "Input/output error")
        return corral.Clone(*paths, private=private)

    failed = images.path().with_name(f"failed{next(numbers)}")
    monkeypatch.setattr(room, "SPACE_S", 0.1)
    monkeypatch.setattr(restoring, "Clone", clone)
    limit(images, "9M")
    images.fill(b"2")
    (images.path() / "below/b.raw").write_bytes(b"2" * 2 * MIB)
    limit(images, "2500K")
    if is_killed:
        assert is_killed_at(-1, lambda: directory_restore.restore(images.subject(), "first", lambda _: None))
        cramped.lock(seconds=60)
    else:
        made, restored = directory_restore.restore(cramped, "first", lambda _: None).lines
        assert made.endswith("is made")
        assert restored.endswith("first is restored")
    assert state_of(cramped) == "done", "SNAP-2"
    assert (images.bytes(), content_of(cramped, cramped.listing().snapshots[1])) == ({"1"}, {b"2"})


def test_a_repetition_completes_a_restore_whose_files_cannot_return(images, cramped, monkeypatch):
    leave_for_good(images, cramped, monkeypatch)
    assert "first is completed" in " ".join(directory_restore.restore(cramped, "first", lambda _: None).lines)
    assert (images.bytes(), state_of(cramped)) == ({"1"}, "done")
    assert content_of(cramped, cramped.listing().snapshots[1]) == {b"2"}


def test_a_file_that_has_left_is_kept_although_its_directory_is_removed(images, cramped, monkeypatch):
    leave_for_good(images, cramped, monkeypatch)
    cramped.unlock()
    shutil.rmtree(images.path() / "below")
    monkeypatch.setattr(aside, "rename_exclusively", partial(refuse_return, aside.rename_exclusively))
    directory_restore.resume(cramped, lambda _: None, print)
    assert {each.path for each in cramped.listing().snapshots[1].items} == {*FILES}, "SNAP-9"


def refuse_return(rename, old, new):
    if aside.PREFIX in os.fspath(old):
        raise OSError(errno.EDQUOT, "Disk quota exceeded")
    rename(old, new)


@pytest.mark.parametrize("is_new", [False, True])
def test_the_restore_of_one_disk_displaces_no_other_file_for_an_earlier_restore(images, cramped, monkeypatch, is_new):
    leave_for_good(images, cramped, monkeypatch)
    limit(images, "9M")
    if is_new:
        shutil.rmtree(images.path())
        (images.path() / "below").mkdir(parents=True)
    images.fill(b"3")
    with pytest.raises(corral.ClusterError, match="an earlier directory" if is_new else "another program has made"):
        directory_restore.restore(cramped, "first", lambda _: None, ["small"])
    assert images.bytes() == {"3"}, "SNAP-3"


def test_a_deleted_file_returns_without_a_snapshot_of_the_others(images):
    images.run("create", "first")
    (images.path() / "small").unlink()
    images.run("restore", "first", "--disk", "small")
    assert (images.bytes(), [*images.listed()]) == ({"1"}, ["first"])


def test_no_file_returns_into_another_directory_by_itself(images, cramped, monkeypatch):
    leave_for_good(images, cramped, monkeypatch)
    cramped.unlock()
    shutil.rmtree(images.path())
    for _ in range(2):
        with pytest.raises(corral.ClusterError, match="directory was removed"):
            directory_restore.resume(cramped, lambda _: None, print)
        images.path().mkdir(exist_ok=True)
    assert not os.listdir(images.path())


def test_no_file_is_lost_if_a_release_deletes_the_snapshot_of_a_restore(images, cramped, monkeypatch):
    leave_for_good(images, cramped, monkeypatch)
    monkeypatch.setattr(Subject, "_require_unneeded", lambda *_: None)
    cramped.delete(*cramped.manifests())
    with pytest.raises(corral.ClusterError, match=r"raise the quota.*no snapshot"):
        restoring.turn_back(cramped, lambda _: None)
    assert restore_notes.last_restore(cramped, ())["aside"]
    limit(images, "9M")
    restoring.turn_back(cramped, lambda _: None)
    assert (images.bytes(), restoring.complete(cramped)) == ({"2"}, None), "SNAP-2"


@pytest.mark.parametrize("quota", ["--files=4", "--size=2064K"])
def test_no_file_leaves_an_exceeded_quota_unless_the_restored_ones_fit(images, monkeypatch, quota):
    """The directories count too."""
    monkeypatch.setattr(room, "SPACE_S", 0.1)
    directories.create(subject := images.subject(), "first", None, "", "")
    images.fill(b"2")
    limit(images, "0")
    command("gfs", "quota", "set", str(images.path()), "--directory", quota)
    with pytest.raises(corral.ClusterError, match="exceed the quota"):
        directory_restore.restore(subject, "first", lambda _: None)
    subject.unlock()
    assert (images.bytes(), state_of(subject)) == ({"2"}, "undone"), "SNAP-2"


def test_a_note_that_outlasts_its_restore_does_not_hide_the_result(images):
    directories.create(subject := images.subject(), "first", None, "", "")
    restore_notes.begin(subject, manifest := subject.find("first"), "id")
    restoring.make_clones(subject, manifest, {"small": "small"}, "id")
    restoring.turn_back(subject, lambda _: None)
    restore_notes.conclude(subject, is_done=False)
    subject.unlock()
    assert (state_of(subject), [*images.path().glob(".*")]) == ("undone", [])


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGHUP])
@pytest.mark.parametrize("step", ["leave", "stage", "rename"])
def test_the_end_of_the_command_alone_leaves_one_state(images, cramped, step, number):
    """The signal goes to the process group of the command, as those of a terminal do."""

    def look(event, arguments):
        renamed = event == "os.rename" and (str(arguments[0]), str(arguments[1]))
        has_come = {
            "leave": renamed and renamed[0].endswith("b.raw"),
            "stage": event == "os.chown",
            "rename": renamed and renamed[1].endswith("b.raw") and restoring.HIDDEN in renamed[0],
        }
        if has_come[step] and os.getpid() == pid:
            os.killpg(0, number)

    overwrite(images, b"2")
    if not (child := os.fork()):
        try:
            os.setpgid(0, pid := os.getpid())
            operations.raise_on_signals()
            sys.addaudithook(look)
            directory_restore.restore(images.subject(), "first", lambda _: None)
            os._exit(0)
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1]
    cramped.lock(seconds=60)
    assert listed_state(images) == state_by_content(images) == ("done" if step == "rename" else "undone"), "SNAP-2"
    assert not [*images.path().rglob(".*"), *aside.directories_of(cramped)]


def test_an_open_place_needs_one_descriptor_at_any_depth(images):
    """A restore opens the places of up to 256 files at once, and the usual limit is 1,024."""
    before = len(os.listdir("/proc/self/fd"))
    with images.subject().pinned("below/b.raw") as place:
        assert (os.path.isfile(place), len(os.listdir("/proc/self/fd"))) == (True, before + 1)


def test_the_files_return_if_the_clones_lack_space(images, cramped, monkeypatch):
    monkeypatch.setattr(room, "SPACE_S", 0.1)
    monkeypatch.setattr(restoring, "Clone", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    overwrite(images, b"2")
    before = [(images.path() / name).stat()[:7] for name in FILES]
    with pytest.raises(corral.ClusterError, match="with --discard"):
        directory_restore.restore(cramped, "first", lambda _: None)
    cramped.unlock()
    assert [(images.path() / name).stat()[:7] for name in FILES] == before
    assert (images.bytes(), state_of(cramped), len(cramped.manifests())) == ({"2"}, "undone", 1)


@pytest.mark.parametrize("way", ["is missing", "is discarded"])
def test_a_file_that_appears_before_its_clone_is_not_replaced(images, cramped, monkeypatch, way):
    def make_clones(*arguments, make_clones=restoring.make_clones, **named):
        if not (images.path() / "a.raw").exists():
            (images.path() / "small").write_text("another guest")
        return make_clones(*arguments, **named)

    for name in ("a.raw", "small") if way == "is missing" else ():
        (images.path() / name).unlink()
    limit(images, "9M")
    monkeypatch.setattr(restoring, "make_clones", make_clones)
    with pytest.raises(corral.ClusterError, match="another program has made"):
        directory_restore.restore(cramped, "first", lambda _: None, (), FILES if way == "is discarded" else None)
    assert (images.path() / "small").read_text() == "another guest", "SNAP-3"
    assert (images.path() / "below/b.raw").exists() == (way == "is missing")
    assert not [*images.path().rglob(".*")]


def test_a_restore_refuses_if_the_directory_of_a_clone_has_moved(images, lost_host, monkeypatch):
    def make_clones(*arguments, make_clones=restoring.make_clones, **named):
        inodes = make_clones(*arguments, **named)
        (images.path(2) / "below").rename(images.path(2) / "old")
        return inodes

    directories.create(subject := images.subject(), "first", None, "", "")
    images.fill(b"2")
    monkeypatch.setattr(restoring, "make_clones", make_clones)
    with pytest.raises(corral.ClusterError, match=r"moved or removed .*/below/"):
        directory_restore.restore(subject, "first", lambda _: None)
    subject.unlock()
    (images.path() / "old").rename(images.path() / "below")
    assert (images.bytes(), listed_state(images), [*images.path().rglob(".*")]) == ({"2"}, "undone", []), "SNAP-2"


def test_the_files_return_if_a_node_has_opened_one_just_before_it_left(images, monkeypatch):
    def leave(*arguments, leave=restoring.leave):
        with (images.path(2) / "a.raw").open("r+b"):
            leave(*arguments)

    def check(paths):
        if not (images.path() / "small").exists():
            (images.path(2) / "small").write_text("3")
        require_unused(str(images.mounted.layout.node(1).socket), paths)

    directories.create(subject := images.subject(), "first", None, "", "")
    images.fill(b"2")
    monkeypatch.setattr(restoring, "leave", leave)
    with pytest.raises(corral.ClusterError) as refusal:
        directory_restore.restore(subject, "first", check)
    subject.unlock()
    _, further = subject.listing().snapshots
    assert f"on node 2 has {images.path()}/a.raw open; end it first\nthe snapshot {further.name}" in str(refusal.value)
    assert f"small has its former content again, and the snapshot {further.name} has" in str(refusal.value)
    assert (images.bytes(), listed_state(images), content_of(subject, further)) == ({"2"}, "undone", {b"3"}), "SNAP-9"


@pytest.mark.parametrize("has_quota", [False, True])
def test_a_file_whose_names_are_all_replaced_leaves_or_is_refused(images, has_quota):
    os.link(images.path() / "small", images.path() / "twin")
    directories.create(subject := images.subject(), "first", None, "", "")
    images.fill(b"2")
    if has_quota:
        limit(images, "9M")
    with pytest.raises(corral.ClusterError, match="cannot leave the quota") if has_quota else nullcontext():
        directory_restore.restore(subject, "first", lambda _: None)
    subject.unlock()
    kept = [content_of(subject, each) for each in subject.listing().snapshots[1:]]
    assert (images.bytes(), kept) == (({"2"}, []) if has_quota else ({"1"}, [{b"2"}])), "SNAP-9"


def test_no_file_leaves_a_bind_mount(images, lost_host):
    """Another host may have to undo the restore, and would put that file into the covered directory."""
    (images.path() / "below").rename(bound := images.path().with_name(f"bound{next(numbers)}"))
    (images.path() / "below").mkdir()
    subprocess.run(["mount", "--bind", bound, images.path() / "below"], check=True)
    try:
        directories.create(subject := images.subject(), "first", None, "", "")
        images.fill(b"2")
        with pytest.raises(corral.ClusterError, match="the bind mount of its directory"):
            directory_restore.restore(subject, "first", lambda _: None)
        subject.unlock()
    finally:
        subprocess.run(["umount", images.path() / "below"], check=True)
    bound.rename(images.path() / "below")
    assert (images.bytes(), subject.listing().snapshots[1:]) == ({"2"}, [])


@pytest.mark.parametrize("other", ["is replaced too", "is removed", "stays"])
def test_a_late_write_through_another_name_is_kept(images, lost_host, monkeypatch, other):
    def commit(*arguments, commit=restoring.commit):
        os.pwrite(file.fileno(), b"3" * 20, 0)
        os.fsync(file.fileno())
        if other == "is removed":
            twin.unlink()
        commit(*arguments)

    twin = images.path(2) / "twin" if other == "is replaced too" else images.path(2).with_name(f"twin{next(numbers)}")
    os.link(images.path(2) / "small", twin)
    directories.create(subject := images.subject(), "first", None, "", "")
    images.fill(b"2")
    monkeypatch.setattr(restoring, "commit", commit)
    with twin.open("r+b") as file:
        directory_restore.restore(subject, "first", lambda _: None)
    subject.unlock()
    _, former = subject.listing().snapshots
    kept = {subject.path_of(former, each): each.size for each in former.items}
    assert (images.bytes(), {path: path.stat().st_size for path in kept}) == ({"1"}, kept)
    assert b"3" * 20 in {each.read_bytes() for each in ([twin] if other == "stays" else kept)}, "SNAP-9"
    if other == "stays":
        twin.write_bytes(b"4")
        assert content_of(subject, former) == {b"2"}, "SNAP-1"


def test_a_snapshot_can_be_deleted_while_a_restore_lacks_the_space_to_end(images, lost_host, monkeypatch):
    def commit(*arguments, commit=restoring.commit):
        commit(*arguments)
        log.write(b"3")  # The manifest must then get the new size.

    subject = images.subject()
    for name in ("old", "first"):
        directories.create(subject, name, None, "", "")
    with (images.path() / "small").open("ab", 0) as log, monkeypatch.context() as patch:
        patch.setattr(restoring, "commit", commit)
        patch.setattr(aside, "write_durably", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
        with pytest.raises(corral.ClusterError, match=r"no room to complete the snapshot before-restore-"):
            directory_restore.restore(subject, "first", lambda _: None)
        operations.delete(subject, "old", lambda: None)
    subject.unlock()
    directory_restore.resume(subject, lambda _: None, print)
    _, former = subject.listing().snapshots
    assert (former.items[-1].size, restore_notes.notes(subject), listed_state(images)) == (11, [], "done")


def test_no_synced_change_is_lost_during_snapshots_restores_and_kills(images, lost_host, monkeypatch, tmp_path):
    def make_clones(*arguments, make_clones=restoring.make_clones, **named):
        if lacks_room:
            raise lacks_room.pop()
        return make_clones(*arguments, **named)

    def prepare(*arguments, prepare=Draft.prepare):
        prepare(*arguments)
        programs.perhaps_act(0.8, ["chmod"])

    def finish_together(*arguments, finish=corral.Clone.finish_together):
        programs.perhaps_act(0.2, ["chmod"])
        times = finish(*arguments)
        programs.perhaps_act(0.2, ["chmod", "append", "rename to another name"])
        return times

    def lost():
        """Only the snapshots of restores count. Files that have left count until the restore has ended."""
        kept = [it for top in (images.path(2), *aside.directories_of(subject)) for it in top.rglob("*") if it.is_file()]
        for each in (it for it in subject.listing().snapshots if it.is_discarded):
            kept += (subject.path_of(each, item) for item in each.items)
        return {*log.read_bytes().split()} - removed - {line for each in kept for line in each.read_bytes().split()}

    monkeypatch.setattr(restoring, "make_clones", make_clones)
    (log := tmp_path / "synced").touch()
    subject, restores, compared, removed = images.subject(2), 0, 0, set()
    for seed in range(sized(2, 60)):
        rng, lacks_room = Random(seed), []
        programs = Programs(rng, [images.path(1), images.path(2)], FILES, log)
        for name in FILES:
            (images.path() / name).write_bytes(b"1")
        log.write_bytes(b"")
        directories.create(subject, "first", None, "", "")
        subject.unlock()
        for verb in rng.sample(("restore", "resume", "create"), 8, counts=(5, 1, 2)):
            here, asked = images.subject(rng.choice((1, 2))), rng.choice(((), (), FILES[:1], FILES[1:]))
            command = {
                "restore": partial(directory_restore.restore, here, "first", programs.require_unused, asked),
                "resume": partial(directory_restore.resume, here, programs.require_unused, print),
                "create": partial(directories.create, here, "", None, "", ""),
            }[verb]
            lacks_room[:] = [OSError(errno.ENOSPC, "No space left on device")] if rng.random() < 0.3 else []
            earlier, killed_at = subject.manifests(), rng.choice((0, rng.randint(1, 50)))
            with monkeypatch.context() as patch:
                patch.setattr(Draft, "prepare", prepare)
                patch.setattr(corral.Clone, "finish_together", finish_together)
                restores += programs.during(command, killed_at, logs_states=verb == "create") and verb == "restore"
            for made in map(subject.find, subject.manifests().keys() - earlier if verb == "create" else ()):
                assert state_in(subject, made) in programs.states(), f"GFS-205: seed {seed}"
                compared += 1
            assert not lost(), f"SNAP-9: seed {seed}"
            for each in images.path().glob("?" * 12):  # Each further file would slow down all later commands.
                removed.update(each.read_bytes().split())
                each.unlink()
        lacks_room.clear()
        directory_restore.restore(subject, "first", lambda _: None)
        assert (images.bytes(), aside.directories_of(subject), lost()) == ({"1"}, [], set()), f"SNAP-9: seed {seed}"
        for each in subject.listing().snapshots:
            assert all(subject.path_of(each, it).stat().st_size == it.size for it in each.items), f"SNAP-1: seed {seed}"
        subject.delete(*subject.manifests())
        subject.unlock()
    assert min(restores, compared) > seed


@caught_by("SNAP-9", test_no_synced_change_is_lost_during_snapshots_restores_and_kills)
def test_plant_a_restore_removes_a_file_that_appears_where_one_has_left(monkeypatch):
    source.rewrite(monkeypatch, aside, "enter", "_take(place, kept)", "os.unlink(place)")


def test_a_discard_removes_no_file_that_has_appeared_since_its_plan(images, cramped, monkeypatch):
    (small := images.path() / "small").unlink()
    monkeypatch.setattr(room, "require_fit", lambda *_: small.write_text("another guest"))
    with pytest.raises(corral.ClusterError, match="another program has made"):
        directory_restore.restore(cramped, "first", lambda _: None, (), FILES[:2])
    assert small.read_text() == "another guest", "SNAP-3"


def test_a_discard_is_killed_at_each_step_and_repeated(images, cramped, lost_host):
    def discard(subject):
        directory_restore.restore(subject, "first", lambda _: None, (), FILES)
        subject.unlock()

    subject, mixed = cramped, 0
    for step in count():
        overwrite(images, b"2")
        was_killed = is_killed_at(step, lambda: discard(images.subject()))
        if not all((images.path() / name).exists() for name in FILES):
            mixed += 1
            assert (state_of(subject), directories.is_being_restored(subject)) == ("mixed", True), "SNAP-2"
            subject.lock()
            with suppress(corral.ClusterError):
                subject.delete("first")
            assert subject.manifests(), "SNAP-2"
        discard(subject)
        assert (images.bytes(), state_of(subject), len(subject.manifests())) == ({"1"}, "done", 1)
        assert not [*images.path().rglob(".*")]
        if not was_killed:
            break
    assert mixed > 5


@caught_by("SNAP-2", test_a_discard_is_killed_at_each_step_and_repeated)
def test_plant_the_snapshot_of_a_restore_is_deleted(monkeypatch):
    monkeypatch.setattr(Subject, "_require_unneeded", lambda *_: None)


@pytest.mark.parametrize("cause", ["discard", "second failure", "damaged note"])
def test_only_a_repetition_or_a_whole_restore_ends_a_mix(images, cramped, lost_host, monkeypatch, cause):
    def restore(asked, discarded=FILES, failing=""):
        with monkeypatch.context() as patch, suppress(KeyboardInterrupt):
            if failing:
                patch.setattr(restoring, failing, Mock(side_effect=KeyboardInterrupt))
            return directory_restore.restore(cramped, "first", lambda _: None, asked, discarded).lines

    if cause == "damaged note":
        (cramped.place("home") / "restore").write_bytes(b"damaged")
    else:
        restore(FILES[:2], failing="Clone")
        (images.path() / FILES[1]).touch()
    if cause == "second failure":
        restore(FILES[:1], failing="complete")
    assert "has not ended" in restore(FILES[:1], None if cause == "second failure" else FILES)[-1]
    assert state_of(cramped) == "mixed", "SNAP-2"
    assert (cramped.place("home") / "mixed").exists()  # Version 0.4.0 knows only this name.
    assert restore(() if cause == "damaged note" else FILES[1::-1]) == ["the snapshot first is restored"]
    assert (images.bytes(), state_of(cramped)) == ({"1"}, "done")


# --- replicas


@pytest.mark.parametrize("seed", range(sized(2, 30)))
def test_each_point_equals_its_snapshot(images, tmp_path, seed):
    """The nodes take turns at random. Every other seed has its target on corral too."""
    rng, made = Random(seed), []
    (target := images.mounted.mount(2) / f"target{seed}" if seed % 2 else tmp_path / "target").mkdir()
    for number in range(6):
        subject = images.subject(rng.choice((1, 2)))
        if number and rng.random() < 0.3:
            directory_restore.restore(subject, str(rng.randrange(number)), lambda _: None)
        for _ in range(8):
            at, length = (rng.choice((1, PAGE, 16 * PAGE)) * rng.randint(1, 24) for _ in range(2))
            with (images.path(rng.choice((1, 2))) / rng.choice(FILES)).open("r+b") as file:
                if (choice := rng.random()) < 0.5:
                    os.pwrite(file.fileno(), rng.randbytes(length), at)
                elif choice < 0.8:
                    punch(file.fileno(), at, at + length)
                else:
                    file.truncate(at + length)
        made.append({name: (images.path() / name).read_bytes() for name in FILES})
        directories.create(subject, str(number), None, "", "")
        subject.unlock()
        sent = Sender(images.subject(rng.choice((1, 2))), str(target), print).send()
        assert set(sent.remarks) <= (set() if seed % 2 else {COPIES})
    assert [*map(files_of, points_of(target))] == made, "REPL-1"
    assert "is intact" in images.run("verify", str(target)).stdout


def take_point(subject, point, asked=()):
    made = adoption.of_directory(subject, point.note.manifest, restoring.new_id())
    plan = directory_restore.preview(subject, made.manifest, asked, discards=True)
    importing.Import(subject, point, made, plan, print, lambda _: None, is_trusted=False).run()
    directory_restore.restore(subject, made.manifest.id, lambda _: None, asked, plan.replaced)
    subject.unlock()


def test_a_restore_that_empties_files_for_a_point_is_killed_at_each_step(images, lost_host, monkeypatch, tmp_path):
    def free(*_, **__):
        return 2 * MIB + 99 * PAGE - sum((images.path() / name).stat().st_size for name in FILES)

    directories.create(subject := images.subject(), "first", None, "", "")
    subject.unlock()
    Sender(subject, str(tmp_path), print).send()
    (point,), mixed = points_of(tmp_path), 0
    monkeypatch.setattr(importing, "_free", free)
    for step in count(0, sized(7, 1)):
        images.fill(b"2")
        was_killed = is_killed_at(step, lambda: take_point(images.subject(), point))
        if not all((images.path() / name).stat().st_size for name in FILES) or len(images.bytes()) > 1:
            mixed += 1
            assert listed_state(images) == "mixed", "SNAP-2"
            with suppress(corral.ClusterError):  # A note may name the other files.
                take_point(subject, point, FILES[:1])
            with pytest.raises(corral.ClusterError, match="was interrupted"):
                directories.create(subject, "", {"last": 9}, "", "")
            subject.unlock()
            Sender(subject, str(tmp_path), print).send()
            assert len(points_of(tmp_path)) == 1, "REPL-2"
        take_point(subject, point)
        assert (images.bytes(), listed_state(images), [*images.path().rglob(".*")]) == ({"1"}, "done", [])
        subject.lock()
        start_over(subject)
        if not was_killed:
            break
    assert mixed > 2


def test_a_directory_is_sent_listed_verified_and_recovered(images, tmp_path):
    assert "make one with" in images.refused("send", str(tmp_path))
    images.run("create", "first <one>")
    assert "does not exist" in images.refused("send", str(tmp_path / "missing"))
    point = json.loads(images.run("send", "--json", str(tmp_path)).stdout)["point"]
    assert images.listed()["first <one>"]["is_base"]
    assert {"<one>", point} < {*command("snapshot", "list", str(tmp_path)).stdout.split()}
    assert json.loads(command("snapshot", "verify", "--json", str(tmp_path)).stdout)["intact"] == [point]
    shutil.rmtree(images.path())
    command("snapshot", "recover", point, "--to", str(images.path()))
    assert images.bytes() == {"1"}


def test_health_knows_the_replica_of_a_directory_on_each_node_and_after_a_restart(images, tmp_path):
    def on(node, *words):
        return command("--socket", str(images.mounted.layout.node(node).socket), *words, check=False)

    def late():
        checks = json.loads(on(1, "health", "--json").stdout)["checks"]
        return [each["fields"] for each in checks if each["code"] == "GUEST_REPLICA_LATE"]

    images.run("create")
    images.refused("send", str(target := tmp_path / "target"), "--every=1h", node=2)
    assert on(2, "node", "restart").returncode == 0
    assert str(target).encode() in (images.mounted.layout.node(1).state / "statuses.store").read_bytes(), "REPL-5"
    (found,) = late()
    assert (found["guest"], found["age_seconds"]) == (str(images.path(2)), None)
    assert "does not exist" in found["error"]
    target.mkdir()
    images.run("send", str(target))
    assert not late()
    on(2, "metrics", "--textfile", metrics := tmp_path / "corral.prom")
    assert f'replica_age_seconds{{guest="{images.path()}",target="{target}"}}' in metrics.read_text()
    shutil.rmtree(target)
    images.refused("send", str(target))
    assert late()[0]["age_seconds"] >= 0
    images.run("schedule", "--off")
    assert not late()
