"""The sender and the receiver of replicas, on plain files."""

import asyncio
import errno
import json
import os
import shutil
import time
from contextlib import suppress
from itertools import count
from pathlib import Path
from random import Random
from unittest.mock import Mock

import msgspec
import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from corral import ClusterError
from corral.cli.main import main
from corral.cli.snapshot import commands
from corral.guests.pure.records import Guest, Schedule
from corral.guests.pure.status import status_of
from corral.guests.serving import replication as scheduled
from corral.ipc.condition import KnownDatastore
from corral.snapshots import restoring
from corral.snapshots import subject as subjects
from corral.snapshots.definition import Definition
from corral.snapshots.draft import Draft, Source
from corral.snapshots.manifest import FROM_POINT, with_fields
from corral.snapshots.replicas import checks, content, expiry, incoming, link, operations, points, receiver, sender
from corral.snapshots.replicas.incoming import Arriving
from corral.snapshots.replicas.link import Link, frame
from corral.snapshots.replicas.messages import BLOCK, CHUNK, Ask, Begin, Changes, File, Hello, State, Working
from corral.snapshots.replicas.recovery import Order, Recovery
from corral.snapshots.replicas.results import Replica
from tests.support.forms import sized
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
    monkeypatch.setattr(content, "PIECE", 2)
    return Site(tmp_path, monkeypatch)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(sized(8, 400)))
def test_each_point_equals_its_snapshot_whatever_is_interrupted(site, seed):
    rng, files, made = Random(seed), {"a": b"", "b/it's [c]": NOISE[:99999]}, {}
    for _ in range(12):
        for path in rng.choices([*files], k=3):
            at, length = (rng.choice((1, BLOCK, CHUNK)) * rng.randrange(9) for _ in range(2))
            new = rng.choice((rng.randbytes, rng.randbytes, bytes))(length)
            files[path] = changed(files[path], at, new) if rng.random() < 0.8 else files[path][: at + length]
        if rng.random() < 0.1:
            files = {f"moved/{path}": data for path, data in files.items()}
        made[site.snapshot(files).uuid] = dict(files)
        for old in site.subject.listing().snapshots[:-1] if rng.random() < 0.3 else []:
            site.subject.delete(old.id)
        site.limit = rng.choice((None, rng.randrange(2000), rng.randrange(300_000)))
        try:
            site.sender().send()
        except link.Disconnected:
            assert site.limit is not None
        else:
            site.limit = None
            check_last(site, files)
    assert all(files_of(point) == made[point.snapshot] for point in site.points()), "REPL-1"


def test_only_changed_blocks_travel_and_a_transfer_continues(site):
    site.snapshot({"a": NOISE})
    interrupt(site, len(NOISE) * 3 // 4 + 5000)
    site.snapshot({"a": (second := changed(NOISE, 5))})
    assert site.sender().send().traffic < len(NOISE) / 4 + 10_000
    assert [*map(files_of, site.points())] == [{"a": NOISE}, {"a": second}]
    site.snapshot({"a": changed(changed(second, 3 * CHUNK), 9 * CHUNK)})
    assert site.sender().send().traffic < 2 * BLOCK + 2000  # The messages vary by some bytes.
    assert site.sender().send().remarks == ["the target had this snapshot already"]


def test_the_bandwidth_is_limited(site, monkeypatch):
    now = [0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    monkeypatch.setattr(time, "sleep", lambda seconds: now.insert(0, now[0] + seconds))
    site.snapshot({"a": NOISE})
    site.sender(CHUNK).send()
    assert 16 < now[0] < 16.1


def test_a_snapshot_that_a_repair_has_changed_is_no_base(site):
    base = site.snapshot({"a": NOISE})
    site.sender().send()
    rewrite(site.subject.path_of(base, base.items[0]), repaired := changed(NOISE, CHUNK))
    site.snapshot(files := {"a": changed(repaired, CHUNK + BLOCK)})
    site.sender().send()
    check_last(site, files)


@caught_by("REPL-1", test_a_snapshot_that_a_repair_has_changed_is_no_base)
def test_plant_the_receiver_ignores_the_earlier_hashes(monkeypatch):
    source.rewrite(monkeypatch, Arriving, "_check", "if before:", "if False:")


@pytest.mark.parametrize("harm", ["written", "removed", "note", "hole", "rotten"])
def test_a_harmed_point_does_not_spoil_the_next_one(site, harm, monkeypatch):
    if harm in ("hole", "rotten"):
        monkeypatch.setattr(points, "stamp_of", lambda _: ())
    site.snapshot({"a": NOISE})
    site.sender().send()
    file = (point := site.points()[0]).path / "files/a"
    if harm in ("written", "rotten"):
        time.sleep(0.02)  # The times of files advance in steps.
        rewrite(file, changed(NOISE, CHUNK))
    elif harm == "hole":
        file.chmod(0o600)
        with file.open("r+b") as opened:
            content.punch(opened.fileno(), CHUNK, 2 * CHUNK)
    else:
        (file if harm == "removed" else point.path / "point").unlink()
    if harm == "rotten":
        with pytest.raises(ClusterError, match="differs from the hashes"):
            site.sender().verify()
    site.snapshot(files := {"a": changed(NOISE, 9 * CHUNK)})
    assert (site.sender().send().traffic < 3 * CHUNK) == (harm not in ("removed", "note"))
    check_last(site, files)


@pytest.mark.slow
def test_a_receiver_fails_at_each_step(site, monkeypatch):
    def failing(call):
        def fail(*arguments):
            if next(calls) == step:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            return call(*arguments)

        return fail

    made = {}
    for step in count():
        files = {"a": changed(NOISE[: 3 * CHUNK - step], step * 999), "b": b"%d" % step}
        made[site.snapshot(files).uuid], calls, error = files, count(), ""
        with monkeypatch.context() as patch:
            for name in ("pwrite", "fsync", "rename", "replace", "ftruncate"):
                patch.setattr(os, name, failing(getattr(os, name)))
            try:
                site.sender().send()
            except ClusterError as raised:
                error = str(raised)
        assert not error or "No space" in error
        site.sender().send()
        site.subject.prune({"last": 1}, site.subject.listing().snapshots[-1])
        if next(calls) <= step:
            break
    assert (step > 30, [*map(files_of, site.points())]) == (True, [*made.values()])


@pytest.mark.parametrize("size", [0, 3 * CHUNK])
def test_an_interrupted_point_that_has_lost_data_is_compared(site, size):
    site.snapshot({"a": NOISE})
    site.sender().send()
    site.snapshot(files := {"a": changed(NOISE, 0, NOISE[1 : 4 * CHUNK])})
    interrupt(site, 3 * CHUNK)
    os.truncate(next(site.target.glob("*/incoming/files/a")), size)
    site.sender().send()
    check_last(site, files)


@pytest.mark.parametrize("where", ["base", "interrupted", "point"])
def test_an_unreadable_old_block_stops_no_later_snapshot(site, where, monkeypatch):
    def read(descriptor, *rest, read=os.preadv):
        if bad in os.readlink(f"/proc/self/fd/{descriptor}"):
            raise OSError(errno.EIO, "bad block")
        return read(descriptor, *rest)

    bad = site.snapshot({"a": NOISE}).id
    interrupt(site, 3 * CHUNK) if where == "interrupted" else site.sender().send()
    if where == "point":
        bad = "/incoming/"
        points.doubt(site.points()[0].path.parent)
    monkeypatch.setattr(os, "preadv", read)
    site.snapshot(files := {"a": changed(NOISE, CHUNK)})
    site.sender().send()
    check_last(site, files)


def test_an_earlier_snapshot_follows_a_later_one_only_by_its_name(site):
    earlier, later = (site.snapshot({"a": data}) for data in (b"1", b"2"))
    site.sender().send()
    site.subject.delete(later.id)
    with pytest.raises(ClusterError, match="has a later snapshot"):
        site.sender().send()
    assert site.sender().send(earlier.id).time == earlier.time
    assert site.newest() == {"a": b"2"}


def test_a_second_sender_and_a_silent_one_are_refused(site, monkeypatch):
    monkeypatch.setattr(receiver, "LOCK_S", 0)
    manifest = site.snapshot({"a": b""})
    with site.sender()._session(manifest), pytest.raises(ClusterError, match="another sender"):
        site.sender().send()
    monkeypatch.setattr(link, "SILENCE_S", 0.01)
    with site.connected() as connection, pytest.raises(ClusterError, match="silent"):
        connection.greet() or connection.expect(State)


def test_a_deleted_snapshot_takes_the_place_of_no_other(site):
    site.subject.lock(["data"])
    kept, deleted = site.snapshot({"a": b""}), site.snapshot({"a": b""})
    site.subject.delete(deleted.id)
    site.subject.prune({"last": 1}, deleted)
    assert [*site.subject.manifests()] == [kept.id]
    site.subject.unlock()


def test_a_base_is_held_but_not_for_ever(site, monkeypatch):
    def left():
        site.subject.prune({"last": 1}, site.snapshot({"a": b""}))
        return len(site.subject.manifests())

    site.subject.lock(["data"])
    left()
    site.sender().send()
    assert (left(), left()) == (2, 2)
    monkeypatch.setattr(subjects, "FREE_MIN", 1)
    with pytest.raises(ClusterError, match="is skipped"):
        Draft(site.subject, [Source("a", "data")], "", {"last": 1})
    assert (len(site.subject.manifests()), site.subject.held()) == (1, set())
    site.sender().send()
    monkeypatch.setattr(subjects, "HOLD_S", 0)
    assert left() == 1
    site.subject.unlock()


# --- a sender that is not trusted


def answer_to(site, stream):
    """Returns the error for a stream. It must change no point, and nothing outside the target."""
    before = [*map(files_of, site.points())]
    (given := site.target.with_name("given")).write_bytes(stream)
    (answers := given.with_name("answers")).touch()
    outside = os.listdir(given.parent)
    with given.open("rb") as reader, answers.open("wb") as writer:
        is_done = receiver.serve(site.target, Link(reader.fileno(), writer.fileno()))
    assert ([*map(files_of, site.points()[: len(before)])], os.listdir(given.parent)) == (before, outside), "REPL-2"
    return "" if is_done else messages_in(answers.read_bytes())[-1].text


def messages_in(stream):
    found, rest = [], stream.partition(b"\n")[2]
    while rest:
        end = 4 + int.from_bytes(rest[:4])
        found.append(link.unpack(rest[4:end]))
        rest = rest[end:]
    return found


def stream_of(*messages, version=1):
    return link.GREETING % version + b"".join(it if isinstance(it, bytes) else frame(it) for it in messages)


@pytest.mark.slow
def test_hostile_streams_are_refused(site):
    manifest = site.snapshot({"a": NOISE})
    site.sender().send()
    hello, *rest = messages_in(site.stream)
    item, nothing = manifest.items[0], Changes(CHUNK, [], [], b"", [], b"", b"")
    paths = "../../../x", "/x", "b/./c", "a", "a/b", "x\0"
    items = *(replace(item, path=path) for path in paths), *(replace(item, path="b", size=n) for n in (-1, 1 << 63))
    tails = (
        [nothing, nothing], [replace(nothing, end=1 << 40)], [replace(nothing, writes=[(0, BLOCK)])], [Working("")],
        [replace(nothing, holes=[(0, 2 * CHUNK)])], [Ask([(0, CHUNK)])] * 2, [Ask([])], [b"\xff" * 4],
        [replace(nothing, data=bytes(link.FRAME_MAX))],
    )  # fmt: skip
    for messages in (
        [Hello("..")],
        [replace(hello, locks=False), *rest],
        *([hello, Begin(replace(manifest, items=(item, each)))] for each in items),
        *([hello, Begin(manifest), File(str(index), ""), *tail] for index, tail in enumerate(tails)),
    ):
        assert "the stream is invalid" in answer_to(site, stream_of(*messages))
    assert "must be silent" in answer_to(site, b"Welcome to this machine\n")
    later = (msgspec.to_builtins(each, builtin_types=[bytes]) | {"new": 1} for each in (hello, *rest))
    assert (answer_to(site, stream_of(*later, version=2)), len(site.points())) == ("", 2)


def test_a_deep_path_is_sent_recovered_and_expires(site, monkeypatch):
    monkeypatch.setattr(operations, "raise_on_signals", lambda: None)
    site.snapshot({(path := "d/" * 40 + "a"): b"deep"})
    operations.recover(site.sender().send().point, str(got := site.target.with_name("got")), None, "", print, bool)
    assert (got / path).read_bytes() == b"deep"
    site.snapshot({"a": b""})
    site.sender().send()
    shift_clock(monkeypatch, 30 * 24)
    assert (try_to_send(site), len(site.points())) == ("", 1)


@pytest.mark.parametrize(
    ("path", "xml", "cause"),
    [
        ("d/" * incoming.DEPTH_MAX + "a", "<domain/>", "a shorter one, and make a new snapshot"),
        (f"{'d' * 200}/" * 11 + "a", "<domain/>", "a shorter one, and make a new snapshot"),
        ("a", "<domain>", "no command could use its point: "),
    ],
    ids=["parts", "bytes", "xml"],
)
def test_a_snapshot_that_no_point_can_hold_is_refused_with_the_cause(site, path, xml, cause):
    site.snapshot({path: b""}, Definition(UUID, "web", xml, 0, {}))
    assert (cause in try_to_send(site), [*site.target.glob(f"*/{points.INCOMING}")], site.points()) == (True, [], [])


def test_a_sender_before_the_floor_is_refused_and_changes_nothing(site):
    hello = Hello(f"guest-{UUID}", time=time.time())
    assert (answer_to(site, stream_of(hello)), os.listdir(site.target)) == (receiver.OUTDATED, []), "REPL-9"


@caught_by("REPL-9", test_a_sender_before_the_floor_is_refused_and_changes_nothing)
def test_plant_the_receiver_takes_any_sender(monkeypatch):
    subject_of = receiver._subject
    monkeypatch.setattr(receiver, "_subject", lambda at, it, tell: subject_of(at, replace(it, knows_doubts=True), tell))


def test_a_receiver_before_the_floor_gets_no_point(site, monkeypatch):
    state_of = receiver._state_of
    monkeypatch.setattr(receiver, "_state_of", lambda *given: replace(state_of(*given), cluster=None))
    site.snapshot({"a": NOISE})
    with pytest.raises(ClusterError, match=r"older than 0\.5\.0; upgrade corral on that machine"):
        site.sender().send()
    assert not site.points(), "REPL-9"


def mutated(value, rng):
    if isinstance(value, dict | list | tuple) and value and rng.random() < 0.9:
        value = dict(value) if isinstance(value, dict) else list(value)
        key = rng.choice([*value] if isinstance(value, dict) else range(len(value)))
        value[key] = mutated(value[key], rng)
        return value
    return rng.choice((0, -1, BLOCK, CHUNK, 2 * CHUNK, 1 << 63, 1e300, "", "..", "é" * 200, b"", b"x", None, [], {}))


@pytest.mark.slow
def test_fuzzed_streams_end_in_a_point_or_in_an_error(site):
    for data in (NOISE[:9] * 20_000, NOISE[:7] * 20_000):
        site.snapshot({"a": data, "b/c": b"small"})
        site.sender().send()
    rng, model, errors = Random(1), msgspec.to_builtins(messages_in(site.stream), builtin_types=[bytes]), set()
    for _ in range(sized(200, 20_000)):
        messages, at = [*model], rng.randrange(len(model))
        messages[at] = mutated(messages[at], rng)
        stream = stream_of(*messages)
        if rng.random() < 0.2:
            stream = changed(stream, rng.randrange(len(stream)), rng.randbytes(1))[: rng.randrange(2 * len(stream))]
        errors.add(answer_to(site, stream)[:40])
        for point in site.points()[2:]:
            shutil.rmtree(point.path)
    assert len(errors) > 10


def test_no_flood_of_points_pushes_one_out():
    rule, now = expiry.parse("hourly=24,daily=7"), 1000 * HOUR
    assert expiry.expired([*map(expiry.Dates, (0, *range(now - 999, now)))], rule, now) == [], "REPL-2"
    assert expiry.expired([*map(expiry.Dates, (0, 1, 2))], rule, now) == [0, 1]


def test_no_manifest_hastens_a_deletion():
    """The arrivals alone give the earliest time of each deletion. A point that a sender has just displaced as the
    newest one stays as if it had just arrived."""
    rng, rule = Random(1), expiry.parse("hourly=3,daily=2")
    for _ in range(sized(300, 30_000)):
        arrivals = sorted(rng.randrange(100 * HOUR) for _ in range(rng.randint(2, 7)))
        now, times = arrivals[-1] + rng.choice((0, HOUR, 99 * HOUR)), [0, *arrivals, 1 << 35]
        chosen = [expiry.Dates(at, *rng.choices(times, k=2), rng.choice(("", "a", "a", "b"))) for at in arrivals]
        expired = expiry.expired(chosen, rule, now)
        assert {*expired} <= {*expiry.expired([*map(expiry.Dates, arrivals)], rule, now)}, "REPL-2"
        assert {expiry.newest(chosen), len(chosen) - 1}.isdisjoint(expired), "REPL-2"
        assert now > arrivals[-1] + HOUR or expiry.newest(chosen[:-1]) not in expired, "REPL-2"


@caught_by("REPL-2", test_no_flood_of_points_pushes_one_out)
def test_plant_the_last_point_ages_too(monkeypatch):
    source.rewrite(monkeypatch, expiry, "expired", "points[index : successor + 1]", "[point]")


@caught_by("REPL-2", test_no_manifest_hastens_a_deletion)
def test_plant_a_point_ages_from_the_time_of_a_manifest(monkeypatch):
    source.rewrite(
        monkeypatch, expiry, "expired", "max(arrived, points[successor].time)", "points[successor].time or arrived"
    )


@caught_by("REPL-2", test_no_manifest_hastens_a_deletion)
def test_plant_an_old_snapshot_makes_the_newest_point_age(monkeypatch):
    source.rewrite(monkeypatch, expiry, "expired", "successors.get(index, index + 1)", "index + 1")


def test_the_receiver_keeps_points_by_its_own_rule_and_clock(site, monkeypatch):
    (site.target / points.RULE).write_bytes(b"\xef\xbb\xbfhourly=2\r\n")
    for minute in range(0, 241, 15):
        monkeypatch.setattr(time, "time", lambda minute=minute: 1000 * HOUR + 60 * minute)
        site.snapshot({"a": b""})
        site.sender().send()
    assert 7 <= len(site.points()) <= 8
    (site.target / points.RULE).write_text("last=1")
    assert "does not count" in site.sender().send(site.snapshot({"a": b""}).id).warning


@pytest.mark.parametrize(
    ("given", "wanted"), [("u@[::1]:/a/", "u@[::1]:/a"), ("h:~/a", "h:a"), ("h:", "h:."), ("/a/b:c/", "/a/b:c")]
)
def test_a_target_has_one_name(given, wanted):
    assert sender.normalized(given) == wanted


# --- the schedule


def test_long_transfers_take_turns_and_each_result_is_recorded(monkeypatch):
    """The transfers of two guests end only on request."""

    async def change(uuid, changed):
        guests[uuid] = changed(guests[uuid])

    async def run():
        running = asyncio.create_task((replication := scheduled.Replication(service)).run())
        while not (guests["short"].replicas and guests["bad"].replicas):
            await asyncio.wait([running], timeout=0.01)
        assert not replication._is_due(guests["short"], "b")
        replication._tried["short", "b"] = None, time.monotonic()  # A check or a repair has given way.
        assert replication._is_due(guests["short"], "b")
        service.me.node = 2
        running.cancel()
        await asyncio.gather(*replication._running.values())
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()}, asyncio.sleep(0.1))

    script = """case $0 in *long*) cat; t=0;; *bad*) exit 3;; *hung*) exec sleep 99;; *) t=5;; esac
        echo '{"target": "b", "read_at": 3, "time":' $t}"""
    for name, value in (("COMMAND", ("sh", "-c", script)), ("TURN_S", 0), ("STOP_S", 2), ("LOOK_S", 0.01)):
        monkeypatch.setattr(scheduled, name, value)
    fields = {"schedule": Schedule(60, {"last": 1}, ("b",)), "snapshots": ((5, "one"),)}
    names = "long1", "long2", "hung", "short", "bad"
    guests = {it: Guest(Definition(it, it, "", 0, {}), 1, **fields) for it in names}
    service = Mock(change=change, records=Mock(guests=guests), me=Mock(node=1), local=Mock(working=dict))
    service.machine.clock = time.monotonic
    service.targets_of = lambda guest: guest.targets if service.me.node == 1 else ()
    asyncio.run(run())
    assert (guests["long1"].replicas, guests["short"].replicas) == ((), (Replica("b", 5, read_at=3),))
    assert "the status 3" in guests["bad"].replicas[0].error
    assert "has hung" in guests["hung"].replicas[0].error


@pytest.mark.parametrize("turns", range(4))
def test_the_sending_can_be_cancelled_just_when_a_transfer_ends(turns):
    async def run():
        replication = scheduled.Replication(Mock(records=Mock(guests={})))
        running = asyncio.create_task(replication.run())
        await asyncio.sleep(0.01)
        replication._has_ended.set()
        for _ in range(turns):
            await asyncio.sleep(0)
        running.cancel()
        assert (await asyncio.wait([running], timeout=1))[0]

    asyncio.run(run())


# --- damage, false clocks and lost targets


@pytest.fixture
def file_of_point(site, monkeypatch):
    """The file of the only point. Its times show no change, and no slice reaches its damage."""
    source.rewrite(monkeypatch, checks.Slice, "_check", "self._read(count, ", "(count, ")
    monkeypatch.setattr(points, "stamp_of", lambda _: ())
    site.snapshot({"a": NOISE})
    site.sender().send()
    return site.points()[0].path / "files/a"


def test_a_damaged_snapshot_does_not_push_out_its_good_point(site, monkeypatch):
    manifest = site.snapshot({"a": NOISE})
    site.sender().send()
    punch(site.subject.path_of(manifest, manifest.items[0]), CHUNK, 2 * CHUNK)
    with pytest.raises(ClusterError):
        site.sender().verify()
    for days in (0, 15):
        shift_clock(monkeypatch, 24 * days)
        try_to_send(site)
    assert any(files_of(point) == {"a": NOISE} for point in site.points())


def test_the_last_good_point_stays_while_the_later_one_is_damaged(site, monkeypatch):
    for data in (b"good", NOISE):
        site.snapshot({"a": data})
        site.sender().send()
    (site.points()[-1].path / "files/a").unlink()
    shift_clock(monkeypatch, 15 * 24)
    interrupt(site, 3 * CHUNK)
    assert {"a": b"good"} in [*map(files_of, site.points())]


def test_a_small_hole_in_a_point_does_not_spoil_the_next_one(site, file_of_point):
    punch(file_of_point, CHUNK + BLOCK, 3 * CHUNK - BLOCK)
    site.snapshot(files := {"a": changed(NOISE, 9 * CHUNK)})
    site.sender().send()
    check_last(site, files)


def test_damage_that_a_rehearsal_finds_does_not_spoil_the_next_point(site, file_of_point, tmp_path):
    rewrite(file_of_point, changed(NOISE, CHUNK))
    with pytest.raises(ClusterError, match="differs from the hashes"):
        Recovery(site.points()[0], Order(tmp_path / "rehearsal"), print).run()
    site.snapshot(files := {"a": changed(NOISE, 9 * CHUNK)})
    site.sender().send()
    check_last(site, files)


def test_damage_that_is_found_during_a_transfer_does_not_spoil_it(site, file_of_point, monkeypatch):
    def verify_first(*arguments, receive=receiver._receive_file):
        with suppress(ClusterError):
            site.points()[0].verify(print)
        monkeypatch.setattr(receiver, "_receive_file", receive)
        receive(*arguments)

    rewrite(file_of_point, changed(NOISE, CHUNK))
    monkeypatch.setattr(receiver, "_receive_file", verify_first)
    site.snapshot(files := {"a": changed(NOISE, 9 * CHUNK)})
    site.sender().send()
    check_last(site, files)


@pytest.mark.parametrize("cause", ["space", "header"])
def test_a_snapshot_that_cannot_arrive_stops_no_later_one(site, cause, monkeypatch):
    def write(descriptor, data, at, write=content.write):
        if at >= 8 * CHUNK:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        write(descriptor, data, at)

    monkeypatch.setattr(content, "write", write)
    site.snapshot({"a": bytes(BLOCK), "b": NOISE}, backing={"a": "b"} if cause == "header" else None)
    assert try_to_send(site)
    site.snapshot(files := {"a": b"small"})
    assert [try_to_send(site) for _ in range(3)][-1] == ""
    check_last(site, files)


def test_an_unreadable_block_of_hashes_stops_no_later_snapshot(site, monkeypatch):
    """Only the clone of the hashes is bad, because a filesystem that shares blocks reads none for it."""

    def read(descriptor, *rest, read=os.pread):
        if os.path.samestat(os.fstat(descriptor), bad.stat()):
            raise OSError(errno.EIO, "bad block")
        return read(descriptor, *rest)

    site.snapshot({"a": NOISE})
    site.sender().send()
    site.snapshot(files := {"a": NOISE[::-1]})
    interrupt(site, 3 * CHUNK)
    (bad := site.target.with_name("bad")).hardlink_to(next(site.target.glob("*/incoming/hashes/a")))
    monkeypatch.setattr(os, "pread", read)
    assert [try_to_send(site) for _ in range(3)][-1] == ""
    check_last(site, files)


def test_a_false_clock_of_the_receiver_does_not_delete_all_earlier_points(site, monkeypatch):
    for hour in range(12):
        shift_clock(monkeypatch, hour)
        site.snapshot({"a": b""})
        site.sender().send()
    monkeypatch.setattr(receiver, "time", Mock(wraps=time, time=lambda: time.time() + 365 * 24 * HOUR))
    assert ("clocks" in try_to_send(site), len(site.points())) == (True, 12)


@pytest.mark.parametrize(("made", "now"), [((48, 0), 49), ((0, 48), 1)], ids=["was ahead", "is behind"])
def test_a_false_clock_of_a_sender_makes_no_old_state_the_last_point(site, made, now, monkeypatch):
    for hours, data in zip(made, (b"old", b"new"), strict=True):
        shift_clock(monkeypatch, hours)
        site.snapshot({"a": data})
        site.sender().send()
    shift_clock(monkeypatch, now)
    try_to_send(site)
    assert files_of(site.points()[-1]) == {"a": b"new"}


def test_an_earlier_snapshot_does_not_follow_a_doubted_later_one(site):
    _, later = (site.snapshot({"a": data}) for data in (b"old", b"new"))
    site.sender().send()
    site.subject.delete(later.id)
    points.doubt(site.points()[0].path.parent)
    assert "has a later snapshot" in try_to_send(site)


def test_a_newer_snapshot_that_cannot_be_read_is_reported(site):
    site.snapshot({"a": b""})
    (site.subject.place("data") / "20270102T000000Z-00000000@dead").mkdir()
    assert "not mounted" in try_to_send(site)


def test_a_target_that_has_lost_all_points_is_reported(site):
    """An empty mount point looks like this."""
    site.snapshot({"a": NOISE})
    site.sender().send()
    shutil.rmtree(site.target)
    site.target.mkdir()
    assert ("mount its filesystem" in try_to_send(site), os.listdir(site.target)) == (True, [])
    (site.target / points.RULE).write_text(expiry.DEFAULT)
    assert try_to_send(site) == ""


def test_the_state_that_a_restore_has_discarded_is_not_sent(site):
    site.snapshot(files := {"a": b"good"})
    site.snapshot({"a": b"bad"}, shown=restoring.safety_name(restoring.new_id()))
    site.sender().send()
    check_last(site, files)


def test_a_late_replica_does_not_become_current_when_its_guest_stops():
    fields = {"schedule": Schedule(HOUR, {"last": 1}, ("b",)), "snapshots": ((5, "a"),), "replicas": (Replica("b", 5),)}
    status = status_of(Guest(Definition("u", "web", "", 0, {}), 1, **fields), "", str)
    assert (status.state, status.is_current(status.replicas[0], 1000 * HOUR)) == ("stopped", False)


def test_a_bad_sector_in_a_point_stops_no_later_snapshot(site, monkeypatch):
    """A direct read gets ENODATA for an error of the medium."""

    def read(descriptor, *rest, read=os.preadv):
        if "/incoming/" in os.readlink(f"/proc/self/fd/{descriptor}"):
            raise OSError(errno.ENODATA, "bad sector")
        return read(descriptor, *rest)

    site.snapshot({"a": NOISE})
    site.sender().send()
    points.doubt(site.points()[0].path.parent)
    monkeypatch.setattr(os, "preadv", read)
    site.snapshot(files := {"a": changed(NOISE, CHUNK)})
    assert [try_to_send(site) for _ in range(3)][-1] == ""
    check_last(site, files)


def test_mistaken_paths_get_a_useful_answer(site, tmp_path):
    with pytest.raises(ClusterError, match="is no target"):
        sender.normalized("replicas@backup")
    listing = ["--socket", str(tmp_path / "none"), "snapshot", "list", "--json", str(site.target)]
    assert "has no points" in CliRunner().invoke(main, listing).output
    site.snapshot({"a": NOISE})
    point = site.sender().send().point
    (site.target / points.RULE).unlink()
    assert point in CliRunner().invoke(main, listing).output
    (shutil.copytree(point, tmp_path / "copy") / "files/a").unlink()
    with pytest.raises(ClusterError):
        points.Point(tmp_path / "copy").verify(print)
    assert not points.doubts(tmp_path)


@pytest.mark.parametrize("inner", ["..", ".", "files"])
def test_no_target_begins_among_the_points_of_another(site, inner):
    """`list` would not show its points, and they would expire with the point around them."""
    site.snapshot({"a": NOISE})
    point, target = site.sender().send().point, site.target
    site.target = (Path(point) / inner).resolve()
    with pytest.raises(ClusterError, match=f"belongs to the points in {target}; send to that directory"):
        site.sender().send()
    assert not (site.target / points.RULE).exists()


@pytest.mark.parametrize(
    ("words", "answer"),
    [
        ("restore web POINT", "is no snapshot, and a point needs --from"),
        ("verify web", "name its target too"),
        ("verify POINT/files", "has the file `point` and the directory `hashes`"),
        ("schedule web --send backup:/srv", "--send too, because they replace the whole schedule"),
        ("schedule /srv/data/100 --every 1h --keep 7", "from a timer"),
    ],
)
def test_a_mistaken_command_names_the_right_one(site, tmp_path, words, answer):
    site.snapshot({"a": NOISE})
    words = words.replace("POINT", site.sender().send().point).split()
    result = CliRunner().invoke(main, ["--socket", str(tmp_path / "none"), "snapshot", *words])
    assert result.exit_code
    assert answer in result.output


def test_a_new_guest_does_not_hide_that_a_target_has_lost_all_points(site):
    site.snapshot({"a": NOISE})
    site.sender().send()
    shutil.rmtree(site.target)
    site.target.mkdir()
    old, site.subject = site.subject, subjects.Subject(site.subject.key[:-1] + "6", site.subject.mounts)
    site.snapshot({"b": b"new"}, Definition("u", "db", "<domain/>", 0, {}))
    try_to_send(site)
    site.subject = old
    assert try_to_send(site)


def test_a_lost_target_stays_refused_when_its_base_expires(site, monkeypatch):
    site.snapshot({"a": NOISE})
    site.sender().send()
    shutil.rmtree(site.target)
    site.target.mkdir()
    shift_clock(monkeypatch, 15 * 24)
    site.subject.lock()
    site.subject.prune({"last": 1}, site.snapshot({"a": NOISE}))
    site.subject.unlock()
    assert "mount its filesystem" in try_to_send(site)


def test_a_stray_file_among_the_subjects_hides_no_guest(site, tmp_path):
    site.snapshot({"a": b""})
    (tmp_path / ".snapshots/CACHEDIR.TAG").touch()
    assert subjects.survey(site.subject.mounts, lambda it: it.key) == [site.subject.key]


def test_a_site_takes_no_replica_over_with_a_state_from_before_its_restore(site):
    site.snapshot({"a": b"stale"})
    site.snapshot({"a": b"of the point"}, shown=FROM_POINT + restoring.new_id())
    with pytest.raises(ClusterError, match="from before its restore"):
        site.sender(takes_over=True).send()
    site.snapshot({"a": b"restored"})
    site.sender(takes_over=True).send()
    assert site.newest() == {"a": b"restored"}


def command(site, *words):
    return CliRunner().invoke(main, ["--socket", str(site.target / "none"), "snapshot", *map(str, words)])


@pytest.mark.parametrize("harm", ["files", "hashes", "size"])
def test_an_incomplete_copy_of_a_point_is_named_without_reading_it(site, tmp_path, harm):
    site.snapshot({"a": NOISE})
    copy = shutil.copytree(site.sender().send().point, tmp_path / "copy")
    rewrite(copy / "files/a", b"short") if harm == "size" else (copy / harm / "a").unlink()
    for words in (("list", copy), ("restore", "web", "--from", copy, "--dry-run")):
        assert f"the point {copy} is incomplete" in command(site, *words).output
    assert ("is missing" if harm != "size" else "differs") in command(site, "verify", copy).output


def test_a_snapshot_of_an_earlier_directory_is_sent_only_by_its_name(site, monkeypatch):
    old = site.snapshot({"a": b"old"})
    (path,) = site.subject.manifests().values()
    path.write_bytes(with_fields(path.read_bytes(), generation="1"))
    monkeypatch.setattr(subjects.Subject, "generation", lambda _: "2")
    assert "belongs to an earlier directory" in try_to_send(site)
    assert site.sender().send(old.id).point == site.sender().verify()
    site.snapshot({"a": b"new"})
    assert (try_to_send(site), site.newest()) == ("", {"a": b"new"})


def test_a_dot_is_a_directory(site, monkeypatch):
    site.snapshot({"a": b""})
    point = site.sender().send().point
    monkeypatch.chdir(site.target)
    assert point in command(site, "list", "--json", ".").output
    assert "from a timer" in command(site, "schedule", "..").output


def test_the_overview_names_the_datastores_that_it_leaves_out(site, monkeypatch):
    known = [KnownDatastore(name, "/dev/a", "/a", stopped=name == "more") for name in ("data", "more", "other")]
    monkeypatch.setattr(commands, "mounts_at", lambda _: site.subject.mounts)
    monkeypatch.setattr(commands, "answer_to", lambda *_: Mock(condition=Mock(datastores=known)))
    result = command(site, "list", "--json")
    assert json.loads(result.stdout)["left_out"] == ["more", "other"]
    assert "the datastore more are left out, because it is stopped" in result.stderr
