"""`corral guest list` shows what is not known as such, with its age, and then fails."""

import json
from random import Random
from unittest.mock import AsyncMock

import msgspec
import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from corral.cli.main import main
from corral.deploy.commands import sparing
from corral.guests import (
    NAME,
    RECORD_SUMMARY,
    UNPROTECTED,
    GuestStatus,
    Host,
    RecordSummary,
    Unprotected,
    unpack_unprotected,
)
from corral.guests.pure.status import HostStatus, LastKnown, pack
from corral.guests.pure.summary import UNPROTECTED_MAX, pack_unprotected
from corral.ipc import answers
from corral.ipc.condition import Absence, KeptStatus
from corral.monitor.guestlist import guest_list
from corral.monitor.snapshot import NotKnown
from tests.support.verdicts import CONDITION, snapshot_of, state_of

NOW = CONDITION.now
WEB, OFF = GuestStatus("web", "running", 2, 1 << 30), GuestStatus("off", "stopped", 1, 1 << 30)
DESK = Unprotected("desk", "running", 0, 1 << 30)
KNOWN = [("off", "stopped", 0), ("web", "running", 0), ("desk", "running", 0)]


def host(node, guests=(OFF, WEB), *, is_fresh=True, has_records=True, absences=(), **fields):
    """Node 2 has the guests web and desk."""
    announced = Host(node, "", 1, records="data", has_records=has_records, plans_restores=True)
    status = HostStatus(announced, 7, guests if has_records else (), (DESK,) if node == 2 else (), at=NOW - 70)
    kept = KeptStatus(NAME, pack(replace(status, **fields)), is_fresh)
    return state_of(node, condition={"statuses": (kept,), "absences": absences})


def cluster(changed):
    permanent = {
        RECORD_SUMMARY: msgspec.json.encode(RecordSummary("data", 2)),
        UNPROTECTED.format(2): pack_unprotected([DESK]),
    }
    return replace(snapshot_of({node: host(node) for node in (1, 2, 3)} | changed), permanent=permanent)


def without_records(node, age, *running):
    return host(node, has_records=False, last_known=LastKnown(NOW - age, (OFF, WEB), running))


BLIND = cluster({1: without_records(1, 40), 2: without_records(2, 25, "web"), 3: without_records(3, 30)})
FAILED = cluster({1: host(1, absences=(Absence(2, 1, stopped=False, since=NOW - 600),)), 2: NotKnown(answers.NO_LINK)})


@pytest.mark.parametrize(
    ("snapshot", "rows", "gap"),
    [
        (cluster({}), KNOWN, ""),
        (snapshot_of({3: NotKnown(answers.NO_LINK)}), [], ""),
        (BLIND, [("off", "unknown", 25), *KNOWN[1:]], "2 protected guests on the datastore data"),
        (cluster({node: host(node, has_records=False) for node in (1, 2, 3)}), KNOWN[2:], "may be incomplete"),
        *(
            (
                cluster({1: without_records(1, 40), 2: without_records(2, 25, "web"), 3: host(3, (), **fields)}),
                [("off", "unknown", 25), *KNOWN[1:]],
                "may be incomplete",
            )
            for fields in ({"is_complete": False}, {})  # A service of 0.5.0 lacks that field.
        ),
        (
            cluster({1: without_records(1, 40), 2: without_records(2, 25), 3: host(3, (), is_complete=True)}),
            KNOWN[2:],
            "",
        ),
        (FAILED, [KNOWN[0], ("web", "unknown", 600), ("desk", "unknown", 600)], "there is no link to it"),
        (
            cluster({2: host(2, is_fresh=False)}),
            [KNOWN[0], ("web", "unknown", 70), ("desk", "unknown", 70)],
            "corral-guests does not report",
        ),
        (
            cluster({2: host(2, is_fresh=False, at=0)}),  # A service of 0.5.0 states no time.
            [KNOWN[0], ("web", "unknown", None), ("desk", "unknown", None)],
            "corral-guests does not report",
        ),
        (
            cluster({2: state_of(2)}),  # Its service has ended, as on a patch day.
            [KNOWN[0], ("web", "unknown", None), ("desk", "unknown", None)],
            "corral-guests does not report",
        ),
        (
            cluster({2: host(2, unprotected=None, libvirt_at=NOW - 20)}),
            [KNOWN[0], ("web", "unknown", 20), ("desk", "unknown", 20)],
            "libvirt does not answer",
        ),
        (
            cluster({node: host(node, is_fresh=False) for node in (1, 2, 3)}),
            [(name, "unknown", 70) for name, *_ in KNOWN],
            "no host reports the records",
        ),
    ],
)
def test_each_gap_is_named_with_its_age(snapshot, rows, gap):
    listed = guest_list(snapshot)
    assert [(guest.name, guest.state, age) for guest, age in (*listed.guests, *listed.unprotected)] == rows
    assert gap in listed.not_known[0] if gap else not listed.not_known


@pytest.mark.parametrize(
    ("snapshot", "status", "words"),
    [(cluster({}), 0, "not protected"), (BLIND, 1, "it was stopped 25 s ago"), (FAILED, 1, "running 10 minutes ago")],
)
def test_the_command_fails_after_its_list_if_that_has_a_gap(monkeypatch, snapshot, status, words):
    monkeypatch.setattr("corral.cli.guest.snapshot_at", AsyncMock(return_value=snapshot))
    table, document = (
        CliRunner().invoke(main, ["guest", "list", "--socket", "/none", *more]) for more in ((), ("--json",))
    )
    assert (table.exit_code, document.exit_code, words in table.stdout) == (status, status, True)
    found = json.loads(document.stdout)
    assert ([each["name"] for each in found["guests"]], len(found["not_known"])) == (["off", "web"], status)


def test_the_removal_of_a_failed_node_names_its_unprotected_guests():
    (warning,) = sparing.before_retirement(FAILED, 2, "2")
    assert "desk" in warning
    assert sparing.before_retirement(FAILED, 3, "3") == []


def test_the_guests_that_do_not_fit_into_the_permanent_status_are_counted():
    rng = Random(0)
    packed = pack_unprotected([Unprotected(rng.randbytes(20).hex(), "running") for _ in range(500)])
    kept = unpack_unprotected(packed)
    assert len(packed) <= UNPROTECTED_MAX
    assert (len(kept.states) + kept.omitted, len(kept.states) > 100) == (500, True)
