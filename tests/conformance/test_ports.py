"""Ports and services: one suite for the cluster of one process and for real corralds."""

import pytest

from corral.client.ports.inbox import Inbox
from corral.testing import Check, port, service
from corral.testing.suite import Maker
from tests.conformance.rigs import OneProcess
from tests.support.plants.beside import caught_by

CHECKS = [*port.CHECKS, *service.CHECKS]


@pytest.mark.parametrize("check", CHECKS, ids=str)
def test_in_one_process(check: Check) -> None:
    check.run(OneProcess())


@pytest.mark.parametrize("check", CHECKS, ids=str)
def test_with_corralds(check: Check, corralds: Maker) -> None:
    check.run(corralds)


def test_a_full_window() -> None:
    Check(port.a_full_window_delays_only_its_own_session).run(OneProcess())


@caught_by("PORT-4", test_a_full_window)
def test_plant_the_window_returns_on_arrival(patch: pytest.MonkeyPatch) -> None:
    right = Inbox.add

    def add(self, items, session, cost) -> None:
        right(self, items, None, cost)
        if session is not None:
            self._outbox.taken_here(session, cost)

    patch.setattr(Inbox, "add", add)
