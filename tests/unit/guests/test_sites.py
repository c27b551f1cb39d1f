"""A copy of a datastore does not send in the place of its original."""

import uuid
from unittest.mock import AsyncMock, Mock

import pytest

from corral import ProgramStatus
from corral.guests.pure.records import Host
from corral.guests.pure.status import GuestStatus, HostStatus, pack
from corral.monitor import replicas as results
from corral.snapshots.definition import Definition
from corral.snapshots.replicas import job, receiver, sender, sites
from corral.snapshots.replicas.results import Replica, Sending
from corral.snapshots.subject import GUEST, Subject
from tests.support.guests.replicas import UUID, Site, try_to_send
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
    source.rewrite(monkeypatch, sites.Origin, "offer", "_bind(path)", "pass")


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


def test_a_guest_that_has_left_a_copy_is_refused_until_it_takes_over(site, monkeypatch):
    """Only its record shows that it has been sent. A cluster that has lost its id is in the same state."""

    def scheduled():
        test.snapshot({"a": b"an experiment"}, DEFINITION)
        return job.run(Sending(UUID, str(site.target), 0, test.subject.mounts, was_sent=True)).error

    monkeypatch.setattr(job, "threading", Mock(spec=["Thread"]))
    send(site, b"monday")
    test = site.another("test")
    assert (scheduled(), site.newest()) == (sites.FOREIGN, {"a": b"monday"}), "REPL-10"
    assert send(site, b"tuesday") == ""
    test.sender(takes_over=True, was_sent=True).send()
    assert (scheduled(), send(site, b"stale")) == (sender.SAME_DATASTORE, sites.TAKEN), "REPL-7"


def test_the_command_knows_whether_a_guest_was_sent(site, monkeypatch):
    web = GuestStatus("web", "running", replicas=(Replica("sent", 5, "it has failed since"), Replica("new", every=60)))
    status = ProgramStatus(pack(HostStatus(Host(1, "", 1), 7, (web,))), is_fresh=True)
    monkeypatch.setattr(results, "statuses", AsyncMock(return_value={1: status}))
    monkeypatch.setattr("corral.guests.operations.protected_names", lambda *_: {UUID: "web"})
    assert [it for it in ("sent", "new", "other") if results.was_sent("/none", site.subject, it)] == ["sent"]


def test_of_two_sites_with_the_same_ids_only_one_sends(site):
    send(site, b"monday")
    twin = site.copied("twin")
    site.mounted[twin.subject.mounts["data"]] = site.mounted[site.subject.mounts["data"]]
    send(site, b"tuesday")
    assert (send(twin, b"stale"), send(site, b"wednesday"), send(twin, b"stale")) == (sites.TAKEN, "", sites.TAKEN)
    take_over(twin, b"valid")
    assert (send(site, b"stale"), send(twin, b"next"), site.newest()) == (sites.TAKEN, "", {"a": b"next"}), "REPL-7"


@pytest.mark.parametrize("event", ["nothing", "lost answer", "old snapshot", "lost datastore"])
def test_a_site_does_not_take_itself_for_a_twin_after_its_snapshots_are_gone(site, monkeypatch, event):
    first, own = site.snapshot({"a": b"first"}, DEFINITION), site.subject
    site.sender().send()
    if event == "lost datastore":  # The guest moves there, and later returns.
        site.subject = Subject(own.key, {**site.another("second").subject.mounts, "former": own.mounts["data"]})
    with monkeypatch.context() as patch:
        if event == "lost answer":
            patch.setattr(Subject, "hold", lambda *_: None)
            patch.setattr(receiver, "Done", Mock(side_effect=OSError("the connection breaks")))
        send(site, b"second")
    if event == "old snapshot":
        site.sender().send(first.id)
    assert site.newest() == {"a": b"second"}
    site.subject = own
    own.lock()
    own.delete(*own.manifests())
    own.unlock()
    assert (send(site, b"third"), site.newest()) == ("", {"a": b"third"})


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
