"""The cluster knows that guests are protected while no service reports them: the status, health and the refusals."""

import asyncio
from contextlib import nullcontext
from unittest.mock import AsyncMock, MagicMock

import msgspec
import pytest
from msgspec.structs import replace

from corral import ClusterError
from corral.api.host import PERMANENT_STATUS_MAX
from corral.deploy.commands import datastores, sparing
from corral.guests import NAME, RECORD_SUMMARY, GuestStatus, Host, MoveOrder, RecordSummary, Schedule, decode_summary
from corral.guests.operations import Operations
from corral.guests.pure import verbs
from corral.guests.pure.records import Guest, Records
from corral.guests.pure.status import HostStatus, pack
from corral.guests.pure.summary import summary_of
from corral.ipc.condition import KeptStatus
from corral.monitor.guests import guests_in, outdated_in, places_of_records
from corral.monitor.health import verdict_of
from corral.snapshots import OLD_RECEIVER, Replica, Result, definition, status_name
from tests.support.guests import faults
from tests.support.verdicts import MOUNT, snapshot_of, state_of, with_votes
from tests.unit.guests.domains import UUID, xml_with

TWO, LOST = RecordSummary("data", 2), b'{"datastore":"lost","guests":7}'
WEB = GuestStatus("web", "running", 2, datastores=("more",))


def counted(world):
    return decode_summary(world.permanent.get(RECORD_SUMMARY) or b"")


def test_the_summary_follows_the_records_and_outlasts_all_services():
    async def story(world):
        assert world.permanent == {}
        for number, name in enumerate("gh", 1):
            await world.add_guest(name, number)
            assert counted(world) == RecordSummary("data", number)
        await world.hosts[1].request("schedule", "g", force=True, schedule=Schedule(60, {"last": 1}, ("b:/r",)))
        await asyncio.sleep(1)
        assert counted(world) == RecordSummary("data", 2, ("b:/r",))
        await world.hosts[1].request("unprotect", "g")
        await asyncio.sleep(1)
        for host in world.hosts.values():
            host.stop_keeper(with_host=False)
        await asyncio.sleep(10)
        assert (counted(world), [host.service for host in world.hosts.values()]) == (
            RecordSummary("data", 1),
            [None] * 3,
        )
        world.hosts[2].start_keeper()
        await asyncio.sleep(5)
        await world.hosts[2].request("unprotect", "h")
        await asyncio.sleep(1)
        assert world.permanent[RECORD_SUMMARY] is None

    faults.play(story)


def test_the_summary_follows_the_records_as_soon_as_a_corrald_stores_it():
    async def story(world):
        world.without_permanent = {1, 2, 3}
        await world.add_guest("g", 1)
        await asyncio.sleep(5)
        assert (counted(world), world.shown()["g"].state) == (None, "running")
        world.without_permanent = {1, 2}
        await asyncio.sleep(65)
        assert counted(world) == RecordSummary("data", 1)
        del world.records["g"]  # A host has failed before it could count.
        await asyncio.sleep(35)
        assert counted(world) is None

    faults.play(story)


@pytest.mark.slow
@pytest.mark.parametrize("written", [b'{"datastore":"data","guests":7}', b"\xff", None, LOST])
def test_a_wrong_summary_is_corrected_unless_it_counts_other_records(written):
    async def story(world):
        await world.add_guest("g", 1)
        await asyncio.sleep(5)
        world.permanent[RECORD_SUMMARY] = written
        await asyncio.sleep(335)
        assert counted(world) == (RecordSummary("lost", 7) if written == LOST else RecordSummary("data", 1))

    faults.play(story)


def test_damaged_records_count_and_any_targets_fit():
    schedules = (Schedule(60, {"last": 1}, (f"{number}" + "\x01" * 4000,)) for number in range(9))
    guests = {str(each): Guest(definition.parse(xml_with()), 1, schedule=each) for each in schedules}
    summary = summary_of(Records(guests, {UUID: "it is damaged"}), "data")
    assert summary.guests == 10
    assert len(msgspec.json.encode(summary)) <= PERMANENT_STATUS_MAX


def cluster(summary=None, services=(), guests=(), silent=(), options="lost=kill", **host):
    """The nodes in `services` report these guests, and those in `silent` have not renewed their status."""

    def state(node):
        fields = {
            "records": "data",
            "has_records": True,
            "plans_restores": True,
            "datastores": ("data", "more"),
            **host,
        }
        status = KeptStatus(NAME, pack(HostStatus(Host(node, "", 1, 1, **fields), 7, guests)), node in services)
        statuses = (status,) if node in {*services, *silent} else ()
        return state_of(node, condition={"statuses": statuses, "mounts": (replace(MOUNT, options=options),)})

    snapshot = snapshot_of({node: state(node) for node in (1, 2, 3)})
    return replace(snapshot, permanent={RECORD_SUMMARY: msgspec.json.encode(summary)} if summary else {})


def codes(snapshot):
    return [(each.code.removeprefix("GUEST_"), each.node) for each in verdict_of(snapshot).checks]


ALL, UNKNOWN = (1, 2, 3), ("STATES_UNKNOWN", None)
MOVED = {"records": "more", "locations": ("data", "data", "more")}


@pytest.mark.parametrize(
    ("snapshot", "expected"),
    [
        (cluster(), []),
        (cluster(TWO), [*(("HOST_UNFIT", node) for node in ALL), UNKNOWN]),
        (cluster(RecordSummary("data", 2, ("b:/r",)), options=""), [UNKNOWN, ("REPLICA_LATE", None)]),
        (cluster(TWO, ALL, has_records=False), [UNKNOWN]),
        (cluster(TWO, ALL, records="more"), [UNKNOWN]),
        (cluster(TWO, [3], silent=[1, 2]), [("HOST_UNFIT", 1), ("HOST_UNFIT", 2), UNKNOWN]),
        # The record summary has missed a protection, the end of all, or a move of the records.
        (cluster(None, ALL, (WEB,)), []),
        (cluster(TWO, ALL), []),
        (cluster(TWO, ALL, (WEB,), **MOVED), []),
    ],
)
def test_health_warns_unless_the_services_report_the_counted_records(snapshot, expected):
    assert codes(snapshot) == expected


@pytest.mark.parametrize("is_away", [False, True])
def test_an_outdated_service_is_named_and_its_guests_stay_known(is_away):
    snapshot = cluster(None, [2], (WEB,), options="", plans_restores=False, is_away=is_away)
    assert ("HOST_UNFIT", 2) in codes(snapshot)
    assert guests_in(snapshot).guests == [WEB], "GUEST-12"
    (sentence,) = outdated_in(snapshot)
    assert f"on {snapshot.name_of(2)} is older than 0.5.0; run `systemctl try-restart" in sentence


def test_an_upgrade_learns_of_the_outdated_receivers_that_a_schedule_uses():
    replicas = [Replica("b:/old", 5, every=60, doubt=OLD_RECEIVER), Replica("b:/once", 5, doubt=OLD_RECEIVER)]
    guest = replace(WEB, replicas=(*replicas, Replica("b:/new", 5, every=60, doubt="")))
    snapshot = cluster(None, ALL, (guest,))
    snapshot.permanent[status_name("d", "b:/old")] = msgspec.json.encode(Result("/srv/d", replicas[0]))
    commands = [each.partition("and then run ")[2] for each in outdated_in(snapshot)]
    assert commands == [f"`corral snapshot send -- {each} b:/old`" for each in (WEB.name, "/srv/d")]


def test_a_new_host_gets_the_datastore_of_the_records_while_no_service_runs():
    assert places_of_records(cluster(RecordSummary("more", 1))) == ["more"]


@pytest.mark.parametrize("snapshot", [cluster(TWO), cluster(None, ALL, (WEB,)), cluster(TWO, ALL, has_records=False)])
def test_the_datastore_with_the_records_stops_only_by_force(snapshot):
    with pytest.raises(ClusterError, match=r"drain data --records-only.*--force"):
        sparing.before_stop(snapshot, "data", force=False)
    assert "no protected guest can start" in sparing.before_stop(snapshot, "data", force=True)[0]
    assert sparing.before_stop(snapshot, "more", force=False) == []


@pytest.mark.parametrize("snapshot", [cluster(), cluster(TWO, ALL), cluster(TWO, ALL, (WEB,), **MOVED)])
def test_a_datastore_without_records_stops_and_is_removed(snapshot):
    assert sparing.before_stop(snapshot, "data", force=False) == []
    assert "warning" not in str(sparing.before_removal(snapshot, "data", works=True, force=False))


@pytest.mark.parametrize(
    ("snapshot", "name", "works", "words", "yields"),
    [
        (cluster(TWO), "data", True, "has the records", True),
        (cluster(TWO, ALL, has_records=False), "data", False, "has the records", True),
        (cluster(TWO), "more", True, "may still need", True),
        (cluster(TWO, ALL, (GuestStatus(UUID, "damaged"),)), "more", True, "is damaged", True),
        (cluster(TWO, ALL, (WEB,)), "data", True, "datastore drain data", False),
        (cluster(TWO, ALL, (WEB,)), "more", True, "have files on", False),
    ],
)
def test_a_removal_is_refused_and_yields_to_force_only_if_no_drain_can_help(snapshot, name, works, words, yields):
    for force in (False,) if yields else (False, True):
        with pytest.raises(ClusterError, match=words):
            sparing.before_removal(snapshot, name, works=works, force=force)
    if yields:
        assert words in sparing.before_removal(snapshot, name, works=works, force=True)[0]


@pytest.mark.parametrize(
    ("snapshot", "works"), [(cluster(TWO), False), (cluster(None, ALL, has_records=False), True)]
)  # fmt: skip
def test_a_doubt_only_warns_if_the_datastore_is_dead_or_no_guest_is_known(snapshot, works):
    assert "may still need" in sparing.before_removal(snapshot, "more", works=works, force=False)[0]


@pytest.mark.parametrize("is_configured", [True, False])
def test_only_a_forced_removal_of_their_datastore_forgets_the_guests(monkeypatch, is_configured):
    monkeypatch.setattr(datastores, "answer_to", asked := MagicMock())
    monkeypatch.setattr(datastores, "luns", MagicMock())
    monkeypatch.setattr(datastores, "table_of", MagicMock())
    commands = MagicMock(_snapshot=cluster(TWO), _mounts=lambda _: [])
    commands._config.datastore.return_value = MagicMock() if is_configured else None
    commands._forget = lambda status: datastores.Datastores._forget(commands, status)
    if is_configured:
        datastores.Datastores.remove(commands, "more", MagicMock(), force=True)
        with pytest.raises(ClusterError, match="operator"):
            datastores.Datastores.remove(commands, "data", MagicMock(side_effect=ClusterError("operator")), force=True)
    asked.assert_not_called()
    datastores.Datastores.remove(commands, "data", MagicMock(), force=True)
    assert asked.call_args.kwargs == {"name": RECORD_SUMMARY, "data": None, "valid": None}
    assert not is_configured or commands._members().perform.call_args_list[0].args[1].is_lost


def test_the_removal_of_a_datastore_forgets_what_its_snapshots_hold(monkeypatch):
    monkeypatch.setattr(datastores, "luns", MagicMock())
    monkeypatch.setattr(datastores, "table_of", MagicMock())
    held = dict.fromkeys(("corral:snapshots:data", "corral:snapshots:more"), b"{}")
    commands = MagicMock(_snapshot=replace(cluster(None), permanent=held), _mounts=lambda _: [])
    datastores.Datastores.remove(commands, "more", MagicMock())
    commands._forget.assert_called_once_with("corral:snapshots:more")


@pytest.mark.parametrize(
    ("snapshot", "words"),
    [
        (cluster(TWO), "protected guests cannot migrate from node beta"),
        (cluster(TWO, [1, 3], (WEB,)), "'web' cannot migrate"),
        (cluster(TWO, [1, 3], (replace(WEB, node=1),)), ""),
        (cluster(TWO, ALL, (WEB,)), ""),
        (cluster(TWO, options=""), ""),
        (with_votes(cluster(TWO), beta={"standby": True}), ""),
        (cluster(), ""),
    ],
)
def test_a_standby_needs_the_service_of_a_host_that_may_have_guests(snapshot, words):
    if words:
        with pytest.raises(ClusterError, match=words):
            sparing.before_standby(snapshot, 2, "beta")
    else:
        sparing.before_standby(snapshot, 2, "beta")


def test_the_records_move_alone_also_beside_a_damaged_one():
    async def ask(_node, request, _seconds):
        requests.append(request)
        operations._overview.return_value = guests_in(cluster(TWO, ALL, guests, **MOVED))
        return verbs.Reply(["a file is left"])

    guests, requests, order = (WEB, GuestStatus(UUID, "damaged")), [], MoveOrder("more", "data")
    operations = Operations(None, None, None, print)
    operations._overview, operations._ask = AsyncMock(return_value=guests_in(cluster(TWO, ALL, guests))), ask
    for words in ("have moved to the datastore more", "are on the datastore more"):
        (line,) = asyncio.run(operations.move_records(order))
        assert words in line
    assert requests == [verbs.Vacate(order=order)]


@pytest.mark.parametrize(
    ("snapshot", "name", "is_configured", "words"),
    [
        (cluster(None, ALL, has_records=False), "gone", False, ""),
        (cluster(None, ALL, has_records=False), "gone", True, "remove gone --force"),  # 0.4.0 has left no summary.
        (cluster(RecordSummary("gone", 2), ALL, has_records=False), "gone", False, "remove gone --force"),
        (cluster(), MOUNT.filesystem, False, "drain it without --lost"),
        (cluster(RecordSummary("more", 2), [1], has_records=False), "gone", False, "are on the datastore more"),
    ],
)
def test_the_records_are_given_up_only_after_the_removal_of_their_datastore(snapshot, name, is_configured, words):
    with pytest.raises(ClusterError, match=words) if words else nullcontext():
        sparing.before_giving_up(snapshot, name, is_configured=is_configured)


@pytest.mark.parametrize("second", [{"is_away": True}, {"datastores": ()}])
def test_the_fittest_host_begins_new_records_beside_one_that_does_not_report(second):
    async def ask(node, request, _seconds):
        assert (node, request) == (3, verbs.Abandon(order=order))
        operations._overview.return_value = guests_in(cluster(None, [2, 3], silent=[1], **MOVED))
        return verbs.Reply()

    operations, order = Operations(None, None, None, print), MoveOrder("more", "data")
    before = guests_in(cluster(None, [2, 3], silent=[1], has_records=False))
    before.hosts[2] = replace(before.hosts[2], host=replace(before.hosts[2].host, **second))
    operations._overview, operations._ask = AsyncMock(return_value=before), ask
    assert "no guest is protected" in asyncio.run(operations.move_records(order, is_lost=True))[0]
