"""The newest point and its cluster, the checks of a receiver, and its space."""

import errno
import fcntl
import json
import os
import shutil
import stat
import time
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from corral import ClusterError
from corral.cli.main import main
from corral.snapshots.definition import Definition
from corral.snapshots.replicas import checks, content, expiry, job, operations, points, receiver, sender, sites, space
from corral.snapshots.replicas.expiry import Dates
from corral.snapshots.replicas.messages import (
    BLOCK,
    CHUNK,
    HASH,
    Begin,
    Changes,
    Done,
    File,
    Hello,
    Start,
    State,
    hash_offset,
)
from corral.snapshots.replicas.recovery import Order, Recovery
from corral.snapshots.replicas.results import Sending
from corral.snapshots.subject import Subject
from tests.support.forms import sized
from tests.support.guests import sessions
from tests.support.guests.replicas import (
    HOUR,
    NOISE,
    UUID,
    Site,
    changed,
    check_last,
    files_of,
    interrupt,
    punch,
    rewrite,
    shift_clock,
    try_to_send,
)
from tests.support.plants import source
from tests.support.plants.beside import caught_by

pytestmark = pytest.mark.filterwarnings("error::pytest.PytestUnhandledThreadExceptionWarning")


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(content, "PIECE", 1)
    monkeypatch.setattr(checks, "SLICE_MIN", 0)
    monkeypatch.setattr(checks, "SLICE_MIN_S", 600)
    return Site(tmp_path, monkeypatch)


def send(site, data, **options):
    site.snapshot({"a": data})
    return site.sender(**options).send()


def listed(site, *options):
    words = ["--socket", str(site.target / "none"), "snapshot", "list", *options, str(site.target)]
    output = CliRunner().invoke(main, words, catch_exceptions=False).output
    return json.loads(output) if options else output


@pytest.mark.parametrize("command", ["list", "verify", "recover --to new"])
def test_a_remote_target_is_not_said_to_have_no_points(command, tmp_path):
    words = ["--socket", str(tmp_path / "none"), "snapshot", *command.split(), "backup:/srv/replicas"]
    assert "is on another machine" in CliRunner().invoke(main, words).output


# --- which point, and whose

NEWEST = {  # Each point has its arrival, its order and its cluster.
    "an old snapshot is sent by its name": ([(10, 9, "a"), (20, 5, "a")], 0),
    "the sender's clock was ahead": ([(10, 99, "a"), (20, 19, "a")], 1),
    "the receiver's clock was set back": ([(50, 49, "a"), (20, 60, "a")], 1),
    "another cluster has a slow clock": ([(10, 9, "a"), (20, 5, "b")], 1),
    "a point has no id": ([(10, 9, "a"), (20, 5, "")], 0),
    "a manifest cannot be read": ([(10, 9, "a"), (20, None, "")], 1),
    "its snapshot has come again": ([(10, 9, "a"), (20, None, ""), (30, 15, "a")], 2),
    "the first cluster takes over again": ([(10, 9, "a"), (20, 19, "b"), (30, 12, "a")], 2),
}


@pytest.mark.parametrize(("given", "wanted"), NEWEST.values(), ids=NEWEST)
def test_the_newest_point(given, wanted):
    assert expiry.newest([Dates(arrival, 0, order, cluster) for arrival, order, cluster in given]) == wanted


def test_all_commands_take_the_newest_point_and_it_never_expires(site, monkeypatch, tmp_path):
    old = site.snapshot({"a": b"old"})
    newest = send(site, b"new").point
    site.sender().send(old.id)
    shift_clock(monkeypatch, 30 * 24)
    site.sender().send(old.id)
    monkeypatch.setattr(operations, "raise_on_signals", lambda: None)
    operations.recover(str(site.target), str(tmp_path / "got"), None, "", print, lambda _: False)
    assert (tmp_path / "got/a").read_bytes() == b"new"
    assert operations.verify_points(str(site.target), print) == ([site.sender().verify()], {}, {}) == ([newest], {}, {})
    assert [each["is_newest"] for each in listed(site, "--json")["points"]] == [True, False]


def test_no_deletion_changes_the_newest_point():
    """The first cluster has taken over with an old snapshot, and the point of the second one is too old."""
    given = [Dates(10, 0, 9, "a"), Dates(20, 0, 19, "b"), Dates(30, 0, 5, "a")]
    assert [*expiry.dispensable(given, [1])] == []
    assert [*expiry.dispensable([*given, Dates(40, 0, 39, "a")], [1, 2])] == [1, 2]


def test_a_stopped_guest_gets_a_newest_point_in_place_of_one_with_a_damaged_note(site, monkeypatch):
    send(site, b"data")
    rewrite(site.points()[0].path / points.NOTE, b"rotten")
    shift_clock(monkeypatch, 24)
    assert site.sender().send().point == str(points.newest(site.points()).path)


def test_a_point_that_does_not_become_the_newest_is_not_current(site, monkeypatch):
    """The sender's clock is slow, and it has no snapshot with the later time any more."""
    site.snapshot({"a": b"old"})
    site.sender().send()
    shutil.rmtree(site.subject.place("data"))
    with monkeypatch.context() as patch:
        shift_clock(patch, -2)
        site.snapshot({"a": b"new"})
    monkeypatch.setattr(sender, "time", SimpleNamespace(time=lambda: time.time() - 2 * HOUR))
    assert [try_to_send(site), try_to_send(site)] == [sender.HIDDEN] * 2
    site.snapshot({"a": b"newer"})
    assert (try_to_send(site), site.newest()) == ("", {"a": b"newer"})


@pytest.mark.parametrize("loss", ["id", "note"])
def test_an_old_site_is_refused_after_the_loss_of_a_file(site, loss):
    send(site, b"before the disaster")
    send(new := site.another("new"), b"first")
    send(new, b"second")
    top = site.subject.place("data").parent
    (next(top.glob("cluster-*")) if loss == "id" else site.points()[-1].path / points.NOTE).unlink()
    site.snapshot({"a": b"stale"})
    assert (try_to_send(site), try_to_send(new), site.newest()) == (sites.TAKEN, "", {"a": b"second"}), "REPL-7"


def test_setting_the_slow_clock_of_the_receiver_deletes_no_fresh_point(site, monkeypatch):
    with monkeypatch.context() as patch:
        slow = SimpleNamespace(**vars(time) | {"time": lambda: time.time() - 30 * 24 * HOUR})
        patch.setattr(points, "time", slow)
        for data in (b"1", b"2", b"3"):
            send(site, data)
    site.sender().send()
    assert len(site.points()) == 3


def test_an_old_site_is_refused_until_it_takes_over(site, monkeypatch):
    send(site, b"before the disaster")
    new = site.another("new")
    shift_clock(monkeypatch, -1)
    new.snapshot({"a": NOISE})
    site.limit = 3 * CHUNK
    assert "has cut" in try_to_send(new)
    site.limit = None
    assert try_to_send(new) == ""
    shift_clock(monkeypatch, 30 * 24)
    send(new, b"a month of work")
    assert {"a": b"before the disaster"} not in [*map(files_of, site.points())]
    stale = site.snapshot({"a": b"stale"})
    assert (try_to_send(site), site.newest()) == (sites.TAKEN, {"a": b"a month of work"}), "REPL-7"
    with pytest.raises(ClusterError, match="--take-over"):
        site.sender().send(stale.id)
    send(site, b"back", takes_over=True)
    send(site, b"at home")
    new.snapshot({"a": b"stale"})
    assert (try_to_send(new), site.newest()) == (sites.TAKEN, {"a": b"at home"}), "REPL-7"


@caught_by("REPL-7", test_an_old_site_is_refused_until_it_takes_over)
def test_plant_the_receiver_forgets_an_old_site(monkeypatch):
    monkeypatch.setattr(sites, "note_followed", lambda *_: None)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(sized(3, 300)))
def test_random_sessions_of_three_clusters_agree_with_a_model(site, seed, monkeypatch):
    sessions.play(site, monkeypatch, seed, 40)


def test_a_guest_that_moves_between_datastores_stays_with_its_cluster(site):
    send(site, b"first")
    send(moved := site.another("second"), b"while the first datastore is not mounted")
    site.subject = Subject(site.subject.key, {**site.subject.mounts, "second": moved.subject.mounts["data"]})
    site.subject.listing = Subject(site.subject.key, {"data": site.subject.mounts["data"]}).listing
    send(site, b"back")
    assert site.newest() == {"a": b"back"}


def test_a_full_datastore_stops_no_transfer(site, monkeypatch):
    def full(*_, **__):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(type(site.target), "touch", full)
    for data in (b"1", b"2"):
        send(site, data)
    assert (site.newest(), site.points()[-1].dates.cluster) == ({"a": b"2"}, "")


def test_a_transfer_has_all_its_warnings(site):
    send(site, b"")
    (site.target / points.RULE).write_text("last=1")
    warning = send(site, b"").warning
    assert (warning.count(sender.SAME_DATASTORE), warning.count("does not count")) == (1, 1)


def test_a_long_rule_is_read_to_its_end_or_refused(site, monkeypatch):
    for data in (b"1", b"2"):
        send(site, data)
    shift_clock(monkeypatch, 48)
    for gap, is_refused in ((300, False), (3000, True)):
        (site.target / points.RULE).write_text(f"hourly=1{' ' * gap}yearly=1")
        assert ("deletes no old points" in try_to_send(site), len(site.points())) == (is_refused, 2)


def test_list_and_verify_report_a_broken_rule(site):
    send(site, b"")
    (site.target / points.RULE).write_text("daily=x")
    for command in ("list", "verify"):
        result = CliRunner().invoke(
            main, ["--socket", str(site.target / "none"), "snapshot", command, str(site.target)]
        )
        assert (result.exit_code, result.stderr.count("deletes no old points")) == (0, 1)
    (asking := site.sender()).verify()
    assert "deletes no old points" in asking.sent.warning


# --- the checks


@pytest.fixture
def rot(monkeypatch):
    """Changes a byte of a point, and nothing else."""
    monkeypatch.setattr(points, "stamp_of", lambda _: ())
    return lambda file, at: rewrite(file, changed(data := file.read_bytes(), at, bytes([data[at] ^ 1])))


@pytest.fixture
def reads(monkeypatch):
    """Has the length of each read of a point."""

    def read(image, ranges, read=content.Image.read):
        data = read(image, ranges)
        found.extend([len(data)] if str(image.path).startswith("/proc/") else [])
        return data

    found = []
    monkeypatch.setattr(content.Image, "read", read)
    return found


def test_damage_is_found_and_healed_within_a_week(site, rot, monkeypatch):
    """The guest is stopped, so each daily session finds its snapshot there."""
    site.snapshot(files := {"a": NOISE, "b": NOISE[::-1]})
    site.sender().send()
    rot(site.points()[0].path / "files/b", len(NOISE) - 1)
    doubts = []
    for day in range(1, 10):
        shift_clock(monkeypatch, 24 * day + day / 60)
        doubts.append(site.sender().send().doubt)
    assert doubts.count("damaged") == doubts[2:7].count("damaged") == 1, "REPL-6"
    assert [each["is_doubted"] for each in listed(site, "--json")["points"]] == [True, False]
    assert "doubted" in listed(site)
    check_last(site, files)


@caught_by("REPL-6", test_damage_is_found_and_healed_within_a_week)
def test_plant_each_slice_begins_at_the_start(monkeypatch):
    source.rewrite(monkeypatch, checks.Slice, "_read", "if item.path != checked.path:", "if True:")


def test_a_pass_reads_each_byte_once_in_slices_of_many_points(site, reads, monkeypatch):
    send(site, NOISE)
    for day in range(1, 8):
        shift_clock(monkeypatch, 24 * day)
        before = sum(reads)
        sent = send(site, changed(NOISE, day))
        assert sum(reads) - before <= 3 * CHUNK
        if sent.read_at:
            break
    assert (sum(reads), sent.read_at) == (len(NOISE), pytest.approx(time.time(), abs=600))
    assert (listed(site, "--json")["points"][-1]["read_at"], "last read" in listed(site)) == (sent.read_at, True)


def test_a_slice_ends_between_small_files_too(site, reads):
    site.snapshot(dict.fromkeys("abc", NOISE[:CHUNK]))
    site.sender().send()
    assert [(bool(site.sender().send().read_at), sum(reads) // CHUNK) for _ in "abc"] == [(0, 1), (0, 2), (1, 3)]


def test_damage_is_reported_however_late_the_next_session_comes(site, rot, monkeypatch):
    send(site, NOISE)
    rot(site.points()[0].path / "files/a", 0)
    operations.verify_points(str(site.target), print)
    shift_clock(monkeypatch, 48)
    assert [site.sender().send().doubt for _ in range(2)] == ["damaged", ""]


def test_known_damage_puts_no_healed_point_in_doubt(site, rot):
    send(site, NOISE)
    rot((old := site.points()[0]).path / "files/a", 0)
    site.sender().send()
    with pytest.raises(points.Damaged, match="take another point"):
        checks.verify(old, print)
    assert [each["is_doubted"] for each in listed(site, "--json")["points"]] == [True, False]


def test_a_complete_read_clears_the_last_point_without_a_sender(site, rot):
    for data in (NOISE, b"later"):
        send(site, data)
    rot((old := site.points()[0]).path / "files/a", 0)
    operations.verify_points(str(old.path), print)
    assert [each["is_doubted"] for each in listed(site, "--json")["points"]] == [True, True]
    operations.verify_points(str(site.target), print)
    assert [each["is_doubted"] for each in listed(site, "--json")["points"]] == [True, False]


def test_a_repair_that_gives_way_is_not_current(site, rot, monkeypatch):
    def stop(self, *arguments, send_files=sender.Sender._send_files):
        self.should_stop = True
        return send_files(self, *arguments)

    def run():
        return job.run(Sending(UUID, str(site.target), 0, site.subject.mounts)).error

    send(site, NOISE)
    monkeypatch.setattr(job, "threading", Mock())
    monkeypatch.setattr(sender.Sender, "_send_files", stop)
    site.snapshot({"a": NOISE[::-1]})
    assert run() == ""
    rot(site.points()[0].path / "files/a", 0)
    operations.verify_points(str(site.target), print)
    assert run() == job.HEALING


def test_a_late_pass_is_reported_until_a_command_has_read_the_point(site, monkeypatch):
    monkeypatch.setattr(checks, "SLICE_MAX_S", -1)
    doubts = []
    for day in (0, 0, 13, 15):
        shift_clock(monkeypatch, 24 * day)
        doubts.append(send(site, NOISE).doubt)
    assert (doubts, "not been read completely for two weeks" in listed(site)) == (["", "", "", "unread"], True)
    operations.verify_points(str(site.target), print)
    assert site.sender().send().doubt == ""


@pytest.mark.parametrize("event", ["carried", "carried and verified", "chmod"])
def test_a_point_with_other_stamps_is_read_once_and_stays_the_base(site, reads, event, tmp_path):
    send(site, NOISE)
    if event == "chmod":
        time.sleep(0.02)  # The times of files advance in steps.
        (site.points()[0].path / "files/a").chmod(0o440)
    else:
        shutil.copytree(site.target.rename(tmp_path / "disk"), site.target)
    if "verified" in event:
        operations.verify_points(str(site.target), print)
    site.sender().send()
    sent = send(site, data := changed(changed(NOISE, CHUNK, NOISE[:BLOCK]), 9 * CHUNK, NOISE[-BLOCK:]))
    assert (sent.traffic < 4 * BLOCK, sent.doubt, len(site.points())) == (True, "", 2)
    assert len(NOISE) <= sum(reads) <= len(NOISE) + 2 * CHUNK
    check_last(site, {"a": data})


def test_a_long_check_gives_way_and_goes_on(site, reads, monkeypatch):
    def write(link, data, write=receiver.Link.write):
        return sum(reads) != 5 * CHUNK and write(link, data)

    send(site, NOISE)
    monkeypatch.setattr(points, "stamp_of", lambda _: ())
    monkeypatch.setattr(content, "REPORT_S", 0)
    with monkeypatch.context() as patch:
        patch.setattr(receiver.Link, "write", write)
        (stopped := site.sender()).should_stop = True
        with pytest.raises(sender.Stopped):
            stopped.send()
    assert 0 < sum(reads) <= 5 * CHUNK
    assert (site.sender().send().doubt, sum(reads), len(site.points())) == ("", len(NOISE), 1)


@pytest.mark.parametrize(("code", "is_damage"), [(errno.EIO, True), (errno.ENOMEM, False), (errno.EACCES, False)])
def test_only_damage_puts_a_point_in_doubt(site, code, is_damage, monkeypatch):
    def read(descriptor, *rest, read=os.preadv):
        if "/000001-" in os.readlink(f"/proc/self/fd/{descriptor}"):
            raise OSError(code, os.strerror(code))
        return read(descriptor, *rest)

    send(site, NOISE)
    monkeypatch.setattr(os, "preadv", read)
    sent = site.sender().send()
    assert (sent.doubt == "damaged", "cannot check" not in sent.warning, len(site.points()) == 2) == (is_damage,) * 3
    site.points()[0].marker.unlink(missing_ok=True)
    _, damaged, unchecked = operations.verify_points(str(site.points()[0].path), print)
    assert (bool(damaged), bool(unchecked)) == (is_damage, not is_damage)
    assert bool(points.doubts(site.points()[0].subject)) == is_damage


@pytest.mark.parametrize("place", ["receiver", "sender", "recover"])
def test_a_point_stays_while_it_is_read(site, monkeypatch, place):
    """Two later transfers of each guest, and the end of their snapshots, fall into the first read of data."""

    def flock_of_nfs(file, mode, flock=fcntl.flock):
        """Other machines do not see the lock of a directory."""
        if not stat.S_ISDIR(os.fstat(file).st_mode):
            assert not mode & fcntl.LOCK_EX or fcntl.fcntl(file, fcntl.F_GETFL) & os.O_ACCMODE != os.O_RDONLY
            flock(file, mode)

    def read(*arguments, read=os.preadv):
        monkeypatch.setattr(os, "preadv", read)
        for hours in (1, 30 * 24):
            shift_clock(monkeypatch, hours)
            for each in guests:
                shutil.rmtree(each.subject.place("data"))
                each.snapshot({"a": b"later"}, known)
                each.sender().send()
        return read(*arguments)

    known = Definition("u", "db", "<domain/>", 0, {}) if place == "receiver" else None
    guests = [site, other_guest(site)] if known else [site]
    for each in guests:
        each.snapshot({"a": NOISE[:CHUNK], "b": b"second"}, known)
        each.sender().send()
    first = site.points()[0].path
    monkeypatch.setattr(operations, "raise_on_signals", lambda: None)
    monkeypatch.setattr(os, "preadv", read)
    monkeypatch.setattr(fcntl, "flock", flock_of_nfs)
    if place == "receiver":
        intact, *faults = operations.verify_points(str(site.target), print)
        assert (intact, faults) == ([str(first), str(site.points()[-1].path)], [{}, {}])
    elif place == "sender":
        assert site.sender().verify() == str(first)
    else:
        operations.recover(str(first), str(site.target.with_name("got")), None, "", print, bool)
    assert first.exists()
    assert ({*map(try_to_send, guests)}, first.exists()) == ({""}, False)


def test_a_point_without_its_note_expires(site, monkeypatch):
    for data in (b"1", b"2"):
        send(site, data)
    ((first := site.points()[0].path) / points.NOTE).unlink()
    shift_clock(monkeypatch, 30 * 24)
    assert (try_to_send(site), first.exists()) == ("", False)


def test_a_point_that_is_deleted_while_it_is_read_is_not_damaged(site):
    def expire(_text):
        if first.path.exists():
            first.path.rename(first.path.with_name(points.EXPIRED))

    site.snapshot({"a": NOISE, "b": NOISE})
    site.sender().send()
    first = site.points()[0]
    with pytest.raises(ClusterError, match="deleted meanwhile"):
        checks.verify(first, expire)
    assert not points.doubts(first.subject)


def test_a_faulty_copy_is_no_damage_of_its_point(site, monkeypatch, tmp_path):
    send(site, NOISE)
    monkeypatch.setattr(content, "duplicate", lambda _, path, *__: path.write_bytes(NOISE[::-1]))
    with pytest.raises(OSError, match="is intact, but its copy has other data"):
        Recovery(site.points()[0], Order(tmp_path / "got"), print).run()
    assert not points.doubts(site.points()[0].subject)


def test_a_hole_in_place_of_data_is_damage(site):
    send(site, NOISE)
    punch((point := site.points()[0]).path / "files/a", 4 * CHUNK, 8 * CHUNK)
    with pytest.raises(points.Damaged):
        point.verify(print)


@pytest.mark.parametrize("fault", ["is short", "has a hole", "fails halfway"])
def test_a_faulty_clone_becomes_no_point(site, fault, monkeypatch):
    def clone(file, request, *rest, real=fcntl.ioctl):
        if request != content.FICLONE:
            return real(file, request, *rest)
        data = os.pread(rest[0], 2 * len(NOISE), 0)
        if len(data) > CHUNK and fault == "fails halfway":
            file.write(b"junk" * (len(data) // 4))
            raise OSError(errno.EINVAL, "a part is cloned")
        file.write(data[: len(data) // 2] if len(data) > CHUNK else data)
        return file.truncate(len(data)) if fault == "has a hole" else 0

    send(site, data := bytes(2 * CHUNK) + NOISE)
    monkeypatch.setattr(fcntl, "ioctl", clone)
    sent = send(site, data)
    assert sent.traffic < CHUNK or fault == "has a hole"
    check_last(site, {"a": data})


# --- space


@pytest.fixture
def capacity(site, monkeypatch):
    """The filesystem of the target has `size` bytes, and has held at most `peak` of them."""

    def statvfs(path, real=os.statvfs):
        if not str(path).startswith(str(site.target)):
            return real(path)
        state.peak = max(state.peak, used := space.bytes_in(site.target))
        return SimpleNamespace(f_frsize=1, f_blocks=state.size, f_bavail=state.size - used)

    state = SimpleNamespace(size=len(NOISE), peak=0)
    monkeypatch.setattr(os, "statvfs", statvfs)
    monkeypatch.setattr(space, "RESERVE", 0.1)
    return state


def other_guest(site):
    other = site.another("other")
    other.subject = Subject("guest-" + "0" * 36, other.subject.mounts)
    return other


def snapshot_of_guest(site, data):
    site.snapshot({"a": data}, Definition("u", "db", "<domain/>", 0, {}))


def test_a_guest_that_does_not_fit_stops_no_other_and_costs_no_point(site, capacity, monkeypatch):
    send(site, b"small")
    snapshot_of_guest(big := other_guest(site), NOISE)
    assert "must stay free" in try_to_send(big)
    assert (capacity.peak < 0.85 * capacity.size, listed(site, "--json")["incoming"]) == (True, [])
    capacity.peak = 0
    assert ("has not fitted" in try_to_send(big), capacity.peak < 2 * CHUNK) == (True, True)
    send(site, b"next")
    shift_clock(monkeypatch, 7)
    assert "must stay free" in try_to_send(big)
    assert [*map(files_of, site.points())][-1:] == [{"a": b"next"}], "REPL-2"
    capacity.size *= 2
    assert try_to_send(big) == ""


@pytest.mark.parametrize("kind", ["dense hashes", "scattered hashes", "manifest", "directories"])
def test_a_stream_without_data_leaves_the_reserve(site, capacity, kind):
    manifest, step = site.snapshot({"a": b""}), BLOCK // HASH * CHUNK  # The hashes of these bytes fill one block.
    (item,), changes = manifest.items, []
    if kind == "manifest":
        manifest = replace(manifest, omitted=("x" * capacity.size,))
    elif kind == "directories":
        manifest = replace(manifest, items=(replace(item, path="d/" * 250 + "a"),))
    else:
        manifest = replace(manifest, items=(replace(item, size=1 << 40),))
        for at in range(0, 300 * step, 10 * step):
            length = step if kind == "dense hashes" else CHUNK
            hashed = [(first, first + length) for first in range(at, at + 10 * step, step)]
            changes.append(Changes(at + 10 * step, [], [], b"", hashed, b"", b"1" * hash_offset(10 * length)))

    def transfer():
        with site.connected() as link:
            link.greet()
            for message in (Hello(site.subject.key, knows_doubts=True), Begin(manifest), File("", ""), *changes):
                link.send(message)
            for expected in (State, Start, Done):
                link.expect(expected)

    with pytest.raises(ClusterError, match="must stay free"):
        transfer()
    assert capacity.peak < 0.9 * capacity.size


def test_changes_that_do_not_fit_stop_no_other_guest(site, capacity):
    """The transfer has taken most of its space in an earlier session."""
    capacity.size = 9 * len(NOISE)
    snapshot_of_guest(small := other_guest(site), b"small")
    small.sender().send()
    send(site, NOISE)
    site.snapshot(files := {"a": NOISE * 3})
    interrupt(site, 20 * CHUNK)
    capacity.size = space.bytes_in(site.target) + 8 * CHUNK
    assert "must stay free" in try_to_send(site)
    snapshot_of_guest(small, NOISE[: 2 * CHUNK])
    assert (try_to_send(small), "has not fitted" in try_to_send(site)) == ("", True)
    capacity.size *= 3
    assert files_of(points.Point(Path(site.sender().send().point))) == files


def test_a_first_transfer_of_several_sessions_does_not_fill_the_target_again(site, capacity, monkeypatch):
    """XFS frees the blocks of a removed file only a moment later."""

    def remove(path, remove=shutil.rmtree):
        remove(path) if path.name != points.INCOMING else path.rename(site.target / "freeing")

    site.snapshot({"a": NOISE})
    interrupt(site, 10 * CHUNK)
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "rmtree", remove)
        assert "must stay free" in try_to_send(site)
    shutil.rmtree(site.target / "freeing")
    assert "has not fitted" in try_to_send(site)


def test_a_small_transfer_does_not_wait_because_another_has_filled_the_target(site, capacity, monkeypatch):
    def fill_first(*arguments, receive=receiver._receive_file):
        (site.target / "other").write_bytes(NOISE[: 14 * CHUNK])
        receive(*arguments)

    site.snapshot({"a": b"small"})
    with monkeypatch.context() as patch:
        patch.setattr(receiver, "_receive_file", fill_first)
        patch.setattr(space, "_remove", lambda it, remove=space._remove: (remove(it), (site.target / "other").unlink()))
        assert "must stay free" in try_to_send(site)
    assert try_to_send(site) == ""


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT])
def test_a_limit_that_the_free_space_does_not_show_drops_a_transfer_too(site, capacity, code, monkeypatch):
    def write(descriptor, data, at, write=content.write):
        if at >= 8 * CHUNK:
            raise OSError(code, os.strerror(code))
        write(descriptor, data, at)

    capacity.size *= 4
    monkeypatch.setattr(content, "write", write)
    site.snapshot({"a": NOISE})
    assert (os.strerror(code) in try_to_send(site), listed(site, "--json")["incoming"]) == (True, [])
    assert "has not fitted" in try_to_send(site)


def test_a_session_removes_only_abandoned_transfers(site, monkeypatch):
    snapshot_of_guest(other := other_guest(site), b"a point")
    other.sender().send()
    snapshot_of_guest(other, NOISE)
    site.limit = 8 * CHUNK
    assert "has cut" in try_to_send(other)
    site.limit = None
    (incoming,) = listed(site, "--json")["incoming"]
    assert (6 * CHUNK < incoming["bytes"] < 9 * CHUNK, "incoming, 0 MiB" in listed(site)) == (True, True)
    for days, has_false_clock, is_locked in ((6, False, False), (8, True, False), (8, False, True), (8, False, False)):
        assert listed(site, "--json")["incoming"], "REPL-2"
        with monkeypatch.context() as patch, (site.target / other.subject.key / "lock").open("ab") as lock:
            shift_clock(patch, 0 if has_false_clock else 24 * days)
            if has_false_clock:
                patch.setattr(sender, "time", SimpleNamespace(time=lambda days=days: time.time() + 24 * HOUR * days))
            fcntl.flock(lock, fcntl.LOCK_EX if is_locked else fcntl.LOCK_UN)
            send(site, b"")
    assert listed(site, "--json")["incoming"] == []
    assert {"a": b"a point"} in [*map(files_of, site.points())], "REPL-2"


@caught_by("REPL-2", test_a_session_removes_only_abandoned_transfers)
def test_plant_the_clock_of_a_sender_ends_the_transfer_of_another(monkeypatch):
    source.rewrite(monkeypatch, receiver, "_tidy", "min(time.time(), hello.time)", "hello.time")


@pytest.mark.parametrize("unnamed", ["old site", "new site", "old site without its base"])
def test_the_order_refuses_an_old_site_if_stored_points_lack_their_cluster(site, monkeypatch, unnamed):
    """The points of version 0.4.0 have no id, and its sender has noted no offer."""
    new = site.another("new")
    for name, each in (("old site", site), ("new site", new)):
        each.snapshot({"a": name.encode()})
        with monkeypatch.context() as patch:
            if unnamed.startswith(name):
                patch.setattr(sites.Origin, "offer", lambda _, manifest: manifest)
            each.sender().send()
        if each is site:
            site.snapshot({"a": b"stale"})
    assert not all(point.dates.cluster for point in site.points())
    if unnamed != "old site":
        site.subject.lock()
        site.subject.delete(min(site.subject.listing().snapshots, key=lambda it: it.order).id)  # Its hold goes too.
        site.subject.unlock()
    site.snapshot({"a": b"stale"})
    assert (try_to_send(site), site.newest()) == (sites.TAKEN, {"a": b"new site"}), "REPL-7"
    site.sender(takes_over=True).send()
    assert (try_to_send(site), site.newest()) == ("", {"a": b"stale"})
