"""A copy of a datastore does not send in the place of its original."""

import uuid

import pytest

from corral.snapshots.definition import Definition
from corral.snapshots.replicas import sites
from corral.snapshots.subject import GUEST, Subject
from tests.support.guests.replicas import Site, try_to_send
from tests.support.plants import source
from tests.support.plants.beside import caught_by

DEFINITION = Definition("u", "web", "<domain/>", 0, {})


@pytest.fixture
def site(tmp_path, monkeypatch):
    return Site(tmp_path, monkeypatch)


def send(site, data):
    site.snapshot({"a": data}, DEFINITION)
    return try_to_send(site)


def take_over(site, data):
    site.snapshot({"a": data}, DEFINITION)
    site.sender(takes_over=True).send()


def ids_of(site, datastore="data"):
    return {path.name: path.read_bytes() for path in site.subject.place(datastore).parent.glob("cluster-*")}


def switch_guest(*clusters):
    key = f"{GUEST}{uuid.uuid4()}"
    for each in clusters:
        each.subject = Subject(key, each.subject.mounts)


def test_a_copy_is_refused_until_it_takes_over(site):
    send(site, b"monday")
    copy = site.copied("copy")
    send(site, b"tuesday")
    assert (send(copy, b"an experiment"), site.newest()) == (sites.COPIED, {"a": b"tuesday"}), "REPL-10"
    assert ids_of(copy) == ids_of(site)
    take_over(copy, b"the original is lost")
    assert (send(copy, b"wednesday"), send(site, b"stale")) == ("", sites.TAKEN), "REPL-7"
    take_over(site, b"back")
    assert (send(copy, b"stale"), site.newest()) == (sites.COPIED, {"a": b"back"}), "REPL-10"


@caught_by("REPL-10", test_a_copy_is_refused_until_it_takes_over)
def test_plant_the_sender_leaves_its_id_unbound(monkeypatch):
    source.rewrite(monkeypatch, sites.Origin, "offer", "path.write_bytes(site)", "pass")


def test_a_copy_takes_over_with_the_snapshot_that_the_target_has(site):
    send(site, b"monday")
    (copy := site.copied("copy")).sender(takes_over=True).send()
    assert (send(copy, b"tuesday"), send(site, b"stale")) == ("", sites.TAKEN), "REPL-7"


def test_a_copy_takes_each_replica_over_by_itself(site):
    send(site, b"web")
    copy, web = site.copied("copy"), site.subject.key
    switch_guest(site, copy)
    assert (send(copy, b"the target has no such guest"), ids_of(copy)) == (sites.COPIED, ids_of(site))
    take_over(copy, b"db")
    switch_guest(copy)
    assert send(copy, b"a new guest") == ""
    copy.subject = Subject(web, copy.subject.mounts)
    assert send(copy, b"an experiment") == sites.COPIED, "REPL-10"


def test_a_copy_on_another_datastore_stops_only_the_guests_of_its_original(site):
    send(site, b"web")
    test = site.another("test")
    test.subject = Subject(site.subject.key, {**test.subject.mounts, "copy": site.copied("c").subject.mounts["data"]})
    assert send(test, b"moved off the copy") == sites.COPIED, "REPL-10"
    switch_guest(test)
    assert send(test, b"a guest of its own") == ""


@pytest.mark.parametrize("kind", ["another", "copied"])
def test_a_move_binds_the_id_to_the_new_datastore(site, kind):
    send(site, b"first")
    (name,), first = ids_of(site), site.subject.mounts["data"]
    second = getattr(site, kind)("second").subject.mounts["data"]
    site.subject = Subject(site.subject.key, {"data": second, "former": first})
    assert (send(site, b"moved"), ids_of(site)) == ("", {name: site.mounted[second]})
    site.subject = Subject(site.subject.key, {"data": second})
    assert send(site, b"the first datastore is removed") == ""
    assert len({each.dates.cluster for each in site.points()}) == 1


def test_a_mount_of_the_previous_release_changes_no_binding(site):
    place = site.subject.mounts["data"]
    shown, found = site.mounted[place], []
    for site.mounted[place] in (b"", shown, b"", shown):
        assert send(site, b"data") == ""
        found.append([*ids_of(site).values()])
    assert found == [[b""], [shown], [shown], [shown]]
