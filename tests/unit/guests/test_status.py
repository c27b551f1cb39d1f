"""The statuses from which all tools show the guests."""

from random import Random

import pytest

from corral import ProgramStatus
from corral.api.host import STATUS_MAX
from corral.guests.pure.records import PAUSED, Finding, Host, Restart
from corral.guests.pure.status import GuestStatus, HostStatus, Unprotected, is_protected, overview, pack, uuid_digest
from corral.snapshots.definition import Definition


@pytest.mark.slow
def test_thousands_of_guests_fit_with_their_newest_restarts():
    rng = Random(0)

    def guest(number):
        times = sorted(rng.randrange(1 << 30) for _ in range(3))
        restarts = tuple(Restart(at, rng.randrange(32), rng.randrange(32), "its host has failed") for at in times)
        return GuestStatus(f"vm{number}", "running", rng.randrange(32), restarts=restarts, version=rng.randrange(99))

    def newest(guests):
        return sorted(restart.at for each in guests for restart in each.restarts)[-500:]

    guests = tuple(map(guest, range(4000)))
    digests = tuple(sorted(uuid_digest(each.name) for each in guests))
    packed = pack(HostStatus(Host(1, "boot", 1), 7, guests, uuid_digests=digests))
    shown = overview({1: ProgramStatus(packed, is_fresh=True)}).guests
    assert len(packed) <= STATUS_MAX
    assert (len(shown), newest(shown)) == (4000, newest(guests))


def test_the_name_of_a_protected_guest_counts_beside_a_status_without_uuids():
    old = HostStatus(Host(1, "boot", 1), 7, (GuestStatus("web", "running"),))
    new = HostStatus(old.host, 7, old.guests, uuid_digests=(uuid_digest("first"),))
    for statuses, is_refused in (([new], False), ([new, old], True), ([old], True), ([], False)):
        seen = overview({node: ProgramStatus(pack(each), is_fresh=True) for node, each in enumerate(statuses, 1)})
        assert is_protected(seen, Definition("second", "web", "", 0, {})) is is_refused, "GUEST-1"


def test_a_halted_guest_is_shown_without_its_record():
    host = Host(1, "boot", 1, plans_restores=True, findings=(Finding(PAUSED, "it is halted", ("web",)),))
    shown = overview({1: ProgramStatus(pack(HostStatus(host, 7, ())), is_fresh=True)}).guests
    assert shown == [GuestStatus("web", "paused", 1, why="it is halted")]


def test_unprotected_guests_never_displace_the_status_of_their_host():
    rng, host = Random(0), Host(1, "boot", 1)
    many = tuple(Unprotected(rng.randbytes(50).hex(), "running") for _ in range(2000))
    packed = {node: pack(HostStatus(host, 7, (), guests)) for node, guests in ((1, many[:500]), (2, many))}
    seen = overview({node: ProgramStatus(each, is_fresh=True) for node, each in packed.items()})
    assert max(map(len, packed.values())) <= STATUS_MAX
    assert (len(seen.unprotected), seen.unlisted, seen.guests) == (500, [2], [])
