"""The commands that ask several services."""

import asyncio
from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from corral import ClusterError, ProgramStatus
from corral.guests import operations
from corral.guests.pure import verbs
from corral.guests.pure.records import Host
from corral.guests.pure.status import GuestStatus, HostStatus, Overview, pack


@pytest.mark.parametrize(("has_records", "looks", "is_named"), [(True, 3, False), (False, 1, True)])
def test_unprotect_waits_until_the_source_of_a_migration_has_removed_its_copy(
    monkeypatch, has_records, looks, is_named
):
    """The guest is off on host 2, which is being drained. Host 1 has a copy at the first two looks."""

    async def ask(node, request, *_):
        asked.append((node, type(request)))
        return verbs.Reply(
            xml="<domain/>" if node == 1 and asked.count((1, verbs.Find)) < 3 else "", knows_autostart=True
        )

    hosts = Host(1, "", 1, has_records=has_records), Host(2, "", 1, has_records=True, is_away=True)
    seen = Overview({it.node: HostStatus(it, 1, ()) for it in hosts}, [GuestStatus("g", "stopped", 2)], [])
    asked, commands = [], operations.Operations(Mock(), Mock(), Mock(nodes=(), me=1), print)
    commands._overview, commands._until, commands._ask = AsyncMock(return_value=seen), AsyncMock(), ask
    monkeypatch.setattr(operations, "POLL_S", 0)
    lines = asyncio.run(commands.unprotect("g"))
    assert asked == [(1, verbs.Find)] * looks + [(2, verbs.Unprotect)]
    assert ("node 1 also has a guest of this name" in lines[-1]) == is_named


def test_a_stopped_guest_is_asked_back_again_from_a_host_that_has_adopted_it(monkeypatch):
    """Host 3 has not yet heard that host 1 is back. The first status after each request is an old one."""

    async def ask(node, *_):
        asked.append(node)
        return verbs.Reply(version=10 * len(asked))

    async def overview():
        node, version = shown[len(asked)][0] if len(shown[len(asked)]) == 1 else shown[len(asked)].pop(0)
        return Overview(hosts, [GuestStatus("g", "stopped", node, version=version)], [])

    hosts = {node: HostStatus(Host(node, "", 1, has_records=True), 1, ()) for node in (1, 2, 3)}
    shown = [[(2, 9)], [(2, 9), (0, 10), (3, 11)], [(3, 11), (1, 21)]]
    asked, commands = [], operations.Operations(Mock(), Mock(), Mock(nodes=(), me=1), print)
    commands._overview, commands._ask = overview, ask
    monkeypatch.setattr(operations, "POLL_S", 0)
    monkeypatch.setattr(operations, "ANSWER_S", 0.2)
    assert (asyncio.run(commands.bring_back("g")), asked) == (["the guest g is back"], [2, 3])


@pytest.mark.parametrize("is_damaged", [True, False])
def test_unprotect_says_that_a_damaged_record_leaves_the_autostart_off(is_damaged):
    seen = Overview({1: HostStatus(Host(1, "", 1, has_records=True), 1, ())}, [GuestStatus("g", "running", 1)], [])
    reply = verbs.Reply(knows_autostart=not is_damaged)
    commands = operations.Operations(Mock(), Mock(), Mock(nodes=(), me=1), print)
    commands._overview, commands._until = AsyncMock(return_value=seen), AsyncMock()
    commands._ask = AsyncMock(return_value=reply)
    assert ("virsh autostart" in asyncio.run(commands.unprotect("g"))[-1]) == is_damaged


def test_no_request_is_sent_while_a_service_is_outdated():
    hosts = (Host(node, "", 1, has_records=True, plans_restores=node == 1) for node in (1, 2))
    guests = (GuestStatus("g", "running", 1),)
    statuses = {it.node: ProgramStatus(pack(HostStatus(it, 1, guests)), is_fresh=True) for it in hosts}
    cluster, port = Mock(statuses=AsyncMock(return_value=statuses)), Mock(peers=[Mock(node=1, pid=1)])
    with pytest.raises(ClusterError, match=r"on node 2 is older than 0\.5\.0; run `systemctl try-restart"):
        asyncio.run(operations.Operations(cluster, port, Mock(nodes=(), me=1), print).stop("g", 1, force=True))
    assert not port.request.called, "GUEST-12"


@pytest.mark.parametrize(("is_busy", "seconds", "requests"), [(True, 600, 3), (True, 0, 1), (False, 600, 1)])
def test_a_snapshot_waits_for_its_turn(monkeypatch, is_busy, seconds, requests):
    replies = [*[verbs.Reply(error="no", is_busy=is_busy)] * 2, verbs.Reply(["made"])]
    answers = [Mock(data=msgspec.json.encode(each)) for each in replies]
    port = Mock(peers=[Mock(node=1, pid=1)], request=AsyncMock(side_effect=answers))
    seen = Overview({1: HostStatus(Host(1, "", 1, has_records=True), 1, ())}, [GuestStatus("g", "stopped", 1)], [])
    commands = operations.Operations(Mock(), port, Mock(nodes=(), me=1), print)
    commands._overview = AsyncMock(return_value=seen)
    monkeypatch.setattr(operations, "POLL_S", 0)
    monkeypatch.setattr(operations, "TURN_S", seconds)
    with nullcontext() if requests == 3 else pytest.raises(ClusterError, match="g: no"):
        assert asyncio.run(commands.take_snapshot("g", "", None)) == ["made"]
    assert port.request.call_count == requests
