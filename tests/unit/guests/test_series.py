"""The series of retention, the names of guests, and the space of snapshots, in plain files."""

import asyncio
import math
import os
import time
from contextlib import nullcontext
from random import Random
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

import corral
from corral import ClusterError, ProgramStatus
from corral.cli.snapshot import commands, subjects
from corral.guests.adapters import store
from corral.guests.pure.records import Guest
from corral.guests.serving import space as serving
from corral.monitor.findings import LowSpace
from corral.snapshots import holding_on, names, operations, restore_notes, retention, space
from corral.snapshots.definition import Definition
from corral.snapshots.manifest import Manifest, decode, with_fields
from corral.snapshots.retention import SCHEDULE
from corral.snapshots.subject import GUEST, Subject
from tests.support.forms import sized
from tests.support.guests.replicas import UUID, Site
from tests.support.plants import source
from tests.support.plants.beside import caught_by

MIB, MONDAY = 1 << 20, 1798416000
OTHER, THIRD = UUID[:-1] + "6", UUID[:-1] + "7"
RULES = ("last=1", "last=3", "daily=2", "hourly=3,daily=2", "weekly=1,last=2")

# --- series


def made(at, series, *, is_automatic=True):
    identity = f"20270101T000000Z-{int(at):08x}"
    return Manifest(identity, UUID, identity, "web", "data", at, "crash", is_automatic, (), series=series)


def kept_by(rule, snapshots):
    """Returns the ids that a rule keeps if these are all snapshots. That is all that version 0.4.0 knows."""

    def period(each, name):
        return each.id if name == "last" else time.strftime(retention.PERIODS[name], time.localtime(each.time))

    found = set()
    for name, count in rule.items():
        last = {period(each, name): each.id for each in sorted(snapshots, key=lambda it: it.time)}
        found.update([*last.values()][-count:])
    return found


def check_deletion(snapshots, deleted, rules):
    """`rules` has the rule of each series of the subject. The last snapshot has just been made."""
    own, automatic = snapshots[-1].series, [each for each in snapshots if each.is_automatic]
    members = {name: [each for each in automatic if each.series == name] for name in (*rules, "")}
    wanted = {each.id for each in members[own]} - kept_by(rules[own], members[own])
    needed = (kept_by(rule, members[name] + members[""]) for name, rule in rules.items())
    wanted |= {each.id for each in members[""]}.difference(*needed)
    assert deleted == wanted, "SNAP-4"
    assert deleted.isdisjoint(kept_by(rules[own], automatic)), "SNAP-4: version 0.4.0 would have kept it"


def test_a_rule_deletes_only_what_has_expired_in_its_own_series():
    """Timers, a schedule whose rule changes, an operator and a released version all make snapshots of one guest."""
    for seed in range(sized(12, 1000)):
        rng, snapshots, at = Random(seed), [], MONDAY
        timers, schedule = [retention.parse(each) for each in rng.sample(RULES, 2)], retention.parse(RULES[seed % 5])
        for _ in range(50):
            at += rng.choice((1, 1800, 3600, 40000))
            if (choice := rng.random()) < 0.3:
                snapshots.append(made(at, "", is_automatic=choice < 0.25))
                continue
            if choice < 0.35:
                schedule = retention.parse(rng.choice(RULES))
            rules = {retention.series_of(each): each for each in timers} | {SCHEDULE: schedule}
            snapshots.append(newest := made(at, rng.choice(sorted(rules))))
            known = {name: rule for name, rule in rules.items() if name in {SCHEDULE, *(it.series for it in snapshots)}}
            deleted = {each.id for each in retention.expired(snapshots, rules[newest.series], newest, schedule)}
            check_deletion(snapshots, deleted, known)
            snapshots = [each for each in snapshots if each.id not in deleted]


@caught_by("SNAP-4", test_a_rule_deletes_only_what_has_expired_in_its_own_series)
def test_plant_retention_takes_snapshots_made_by_hand(monkeypatch):
    source.rewrite(monkeypatch, retention, "counted", "each.is_automatic and ", "")


@caught_by("SNAP-4", test_a_rule_deletes_only_what_has_expired_in_its_own_series)
def test_plant_a_rule_deletes_other_series(monkeypatch):
    source.rewrite(monkeypatch, retention, "counted", "each.series in (series, UNKNOWN) and ", "")


@caught_by("SNAP-4", test_a_rule_deletes_only_what_has_expired_in_its_own_series)
def test_plant_one_rule_decides_about_a_released_snapshot(monkeypatch):
    source.rewrite(monkeypatch, retention, "expired", "*rules.items(), (newest.series, rule)", "(newest.series, rule),")


def test_a_series_that_a_new_rule_leaves_behind_is_named_once():
    old, new = (retention.series_of(retention.parse(each)) for each in ("hourly=2,daily=7", "daily=9"))
    assert old == retention.series_of(retention.parse("daily=7, hourly=2"))
    earlier = [made(MONDAY, old), made(MONDAY + 1, SCHEDULE), made(MONDAY + 2, "")]
    (line,) = retention.left_behind(earlier, new)
    assert f"of the series {old} alone (1)" in line
    assert not retention.left_behind([*earlier, made(MONDAY + 3, new)], new)


@pytest.fixture
def site(tmp_path, monkeypatch):
    def unshared_bytes(path, other):
        site.compared.append(str(other))
        with open(path, "rb") as ours, open(other, "rb") as theirs:
            return sum(len(block) for block in iter(lambda: ours.read(MIB), b"") if block != theirs.read(MIB))

    site = Site(tmp_path, monkeypatch)
    site.compared, site.live = [], tmp_path / "a"
    monkeypatch.setattr(corral, "unshared_bytes", unshared_bytes)
    yield site
    site.subject.unlock()


def take(site, name, content="", **fields):
    """Each letter of `content` is one MiB of the live file, and of its snapshot."""
    site.live.write_bytes(data := b"".join(letter.encode() * MIB for letter in content))
    manifest = site.snapshot({"data/a": data}, shown=name)
    path = site.subject.manifests()[manifest.id]
    path.write_bytes(with_fields(path.read_bytes(), **fields))
    return site.subject.find(name)


def test_a_kept_snapshot_counts_as_made_by_hand_and_takes_the_place_of_no_other(site):
    _, second = take(site, "one", series="last=1"), take(site, "two", series="last=1", of_a_later_version=7)
    operations.keep(site.subject, "two")
    content = site.subject.manifests()[second.id].read_bytes()
    assert decode(content, Manifest) == replace(second, is_automatic=False, series="")
    assert b'"of_a_later_version":7' in content
    assert not site.subject.prune({"last": 1}, second), "SNAP-4"
    assert [each.name for each in site.subject.prune({"last": 1}, take(site, "three", series="last=1"))] == ["one"]


def test_a_deletion_takes_only_the_snapshot_about_which_it_has_asked(site):
    def meanwhile():
        operations.delete(site.subject, "backup", lambda: None)
        take(site, "backup")

    take(site, "backup")
    with pytest.raises(ClusterError, match="has no snapshot"):
        operations.delete(site.subject, "backup", meanwhile)
    assert site.subject.find("backup")


# --- names


def resolved(site, name, records, **options):
    def read():
        if records is None:
            raise ClusterError("their datastore is not mounted")
        return records

    return names.uuid_of(name, site.subject.mounts, read, **options)


def test_a_name_means_the_guest_that_has_it_now(site):
    take(site, "monday")
    renamed = {UUID: "web-old", OTHER: "web", THIRD: UUID}
    assert [resolved(site, it, renamed) for it in ("web", "web-old", UUID, OTHER)] == [OTHER, UUID, UUID, OTHER]
    with pytest.raises(ClusterError, match="now called web-old"):
        resolved(site, "web", {UUID: "web-old"})
    with pytest.raises(ClusterError, match=f"several protected guests.*{OTHER}"):
        resolved(site, "web", {UUID: "web", OTHER: "web"})


def test_a_former_name_counts_only_if_one_guest_without_a_record_had_it(site):
    take(site, "monday")
    take(site, "tuesday", subject="web-old")
    assert resolved(site, "web", {}) == resolved(site, "web-old", {}) == UUID
    site.subject = Subject(GUEST + OTHER, site.subject.mounts)
    take(site, "friday")
    assert resolved(site, "web", {UUID: "web-old"}) == OTHER
    with pytest.raises(ClusterError, match=f"several guests have had this name.*{UUID}, {OTHER}"):
        resolved(site, "web", {})
    with pytest.raises(ClusterError, match="no snapshot belongs"):
        resolved(site, "db", {})


@pytest.mark.parametrize("records", [None, {OTHER: ""}])
def test_only_a_list_goes_by_former_names_while_a_record_cannot_be_read(site, records):
    take(site, "monday")
    with pytest.raises(ClusterError, match=f"another guest may have this name.*use a UUID: {UUID}"):
        resolved(site, "web", records)
    assert resolved(site, "web", records, only_shows=True) == resolved(site, UUID, records) == UUID


def test_the_names_come_only_from_the_present_place_of_the_records(tmp_path):
    assert store.names_at(str(tmp_path), "data") is None
    (directory := tmp_path / ".guests").mkdir()
    (directory / UUID).write_bytes(store.encode(Guest(Definition(UUID, "web", "", 0, {}), 1)))
    (directory / OTHER).write_bytes(b"torn")
    assert store.names_at(str(tmp_path), "data") == {UUID: "web", OTHER: ""}
    (directory / "trail").write_bytes(b'["data", "more"]')
    assert store.names_at(str(tmp_path), "data") is None, "MOVE-4"


# --- space


def quick(site):
    """Returns the MiB of each snapshot, and those of the overview. Neither may compare a file."""
    site.compared.clear()
    sizes = [each["held_bytes"] for each in operations.listing(site.subject, counts=False)["snapshots"]]
    sizes += [each["held_bytes"] for each in operations.subjects_on(site.subject.mounts)]
    assert not site.compared
    return [each and each // MIB for each in sizes]


def test_each_block_counts_for_the_last_snapshot_that_has_it(site):
    for name, content in (("one", "aaaa"), ("two", "baaa"), ("three", "cbaa")):
        take(site, name, content)
    site.live.write_bytes(b"d" * 4 * MIB)
    assert quick(site) == [None] * 4
    space.count(site.subject, math.inf)
    assert (str(site.live) in site.compared, quick(site)) == (False, [1, 2, 0, 3])
    space.count(site.subject, 0)
    assert (site.compared[:], quick(site)) == ([str(site.live)], [1, 2, 4, 7])
    site.subject.lock()
    site.subject.delete("two")  # A released version leaves the usage file alone.
    assert quick(site) == [None, 4, None]
    space.count(site.subject, math.inf)
    assert (len(site.compared), quick(site)) == (1, [2, 4, 6])
    os.truncate(site.subject.place("data") / space.USAGE, 40)
    assert quick(site) == [None] * 3


def test_the_deletion_of_the_newest_snapshot_does_not_hide_what_the_one_before_holds(site):
    take(site, "monday", "aaa", time=time.time() - 3600)
    take(site, "backup", "bba")
    space.count(site.subject, math.inf)
    operations.delete(site.subject, "backup", lambda: None)
    space.count(site.subject, math.inf)
    assert quick(site) == [2, 2]


def test_a_restore_without_a_snapshot_of_its_own_causes_a_new_comparison(site):
    first, _ = take(site, "monday", "aa"), take(site, "tuesday", "bb")
    space.count(site.subject, 0)
    site.subject.lock()
    restore_notes.begin(site.subject, first, "id")
    site.live.write_bytes(b"a" * 2 * MIB)
    restore_notes.conclude(site.subject, is_done=True)
    space.count(site.subject, space.AGE_S)
    assert quick(site) == [2, 2, 4]
    space.count(site.subject, space.AGE_S)
    assert not site.compared


def test_a_command_that_fails_counts_too(site, monkeypatch):
    """A nearly full datastore refuses each snapshot of a timer, and then its figure matters most."""
    take(site, "monday", "aa", time=time.time() - 3600)
    site.live.write_bytes(b"b" * 2 * MIB)
    monkeypatch.setattr(subjects, "opened", lambda *_: nullcontext(site.subject))
    monkeypatch.setattr(subjects, "announce", announce := Mock())
    with pytest.raises(ClusterError, match="skipped"):
        subjects.change("socket", "web", False, Mock(side_effect=ClusterError("skipped")))
    assert (quick(site), announce.call_count) == ([2, 2], 1)


def test_a_list_has_no_sum_while_a_manifest_is_damaged(site):
    take(site, "monday", "a")
    damaged = take(site, "tuesday", "b")
    site.subject.manifests()[damaged.id].write_bytes(b"torn")
    space.count(site.subject, 0)
    assert "is not known" in commands._totals(operations.listing(site.subject, counts=False), is_stored=True)[0]


def test_a_subject_that_is_not_counted_is_missed_on_each_datastore_with_its_files(site):
    mounts = site.subject.mounts | {"more": site.another("more").subject.mounts["data"]}
    Subject(site.subject.key, mounts).part(take(site, "monday").id, "data", "more").mkdir(parents=True)
    assert [space.holding_of(space.summaries(mounts), mounts, each).uncounted for each in mounts] == [1, 1]


def test_the_snapshot_before_a_restore_is_compared_with_the_restored_files_at_once(site):
    take(site, "before-restore-20270101-000000-abcd", "aa")
    site.live.write_bytes(b"b" * 2 * MIB)
    space.count(site.subject, space.AGE_S)
    assert quick(site) == [2, 2]


def test_a_move_names_the_snapshots_that_it_leaves_behind(site):
    take(site, "monday", "aaa", is_automatic=False)
    take(site, "tuesday", "baa")
    site.live.unlink()
    (line,) = space.left_on(site.subject, {"data", "more"})
    assert "data (2); they hold up to 4 MiB" in line
    assert "made by hand is monday" in line


class Statuses(dict):
    """Stands for the permanent statuses of a cluster."""

    async def statuses(self, name):
        return {1: ProgramStatus(self[name], True)} if name in self else {}

    async def set_status(self, name, data, *, valid):
        self[name] = data
        if data is None:
            del self[name]


def test_the_service_counts_again_while_a_datastore_fills_and_health_shows_that(site, monkeypatch):
    async def held_at(percent):
        monkeypatch.setattr(serving, "_percents", lambda _: {"data": percent})
        await counter.look()
        return holding_on("data", cluster).held_bytes // MIB

    async def story():
        assert await held_at(50) == 0
        site.live.write_bytes(b"b" * MIB + b"a" * MIB)
        assert (await held_at(89), site.compared) == (0, [])
        assert await held_at(90) == 1
        site.live.write_bytes(b"b" * 2 * MIB)
        assert (await held_at(90), await held_at(99)) == (1, 2)

    take(site, "monday", "aa", is_automatic=False)
    guest = Guest(Definition(UUID, "web", "", 0, {}, ("data",)), 1, snapshots=((1, "monday"),))
    service = SimpleNamespace(
        records=SimpleNamespace(guests={UUID: guest}), local=SimpleNamespace(working=lambda: site.subject.mounts),
        me=SimpleNamespace(node=1), machine=SimpleNamespace(clock=lambda: 0),
    )  # fmt: skip
    counter = serving.SpaceCounter(service, cluster := Statuses())
    asyncio.run(story())
    cause = LowSpace("data", 100 * MIB, MIB, 1, "/srv", holding_on("data", cluster)).cause(None, 0)
    assert "snapshots held up to 2 MiB" in cause
    assert "the oldest one made by hand is 'monday' of 'web'" in cause


def test_the_sum_for_a_datastore_admits_what_is_not_counted_and_ends_with_the_last_snapshot(site):
    def announced():
        asyncio.run(space.announce(cluster, site.subject.mounts, ["data"], asyncio.to_thread))
        return holding_on("data", cluster)

    cluster = Statuses()
    take(site, "monday", "a")
    assert (announced().subjects, announced().uncounted) == (1, 1)
    site.subject.lock()
    site.subject.delete("monday")
    assert (announced(), cluster) == (None, {})
    assert holding_on("data", {"corral:snapshots:data": msgspec.json.encode({"held_bytes": -1})}) is None
