"""The causes that operators read for a link that is down, with heartbeats and with another cluster's membership."""

from types import SimpleNamespace

import pytest

from corral.api.cman import Presence
from corral.base.time import SECOND
from corral.cman.timing import Timing
from corral.node.membership.links import HeartbeatLinks, ProvidedLinks


def why_down(disconnected: str, reported: frozenset[int] | None, overdue_ns: int = 0) -> str:
    """`reported`: the nodes that corosync reports; None for corral's own heartbeats."""
    comm = SimpleNamespace(why_down=lambda node: disconnected, reports_removal=lambda node: False)
    if reported is None:
        return HeartbeatLinks(None, comm, SimpleNamespace(gaps=None)).why_down(2).sentence()  # type: ignore[arg-type]
    engine = SimpleNamespace(reported=Presence(reported, True), overdue_ns=lambda _: overdue_ns, timing=Timing(SECOND))
    provider = SimpleNamespace(name="corosync")
    return ProvidedLinks(None, comm, engine, provider).why_down(2).sentence()  # type: ignore[arg-type]


@pytest.mark.parametrize("reported", [None, frozenset({1})])
def test_a_node_without_a_connection_has_the_cause_from_the_network(reported: frozenset[int] | None) -> None:
    assert why_down("No route to host", reported) == "No route to host"


def test_a_connected_node_without_heartbeats_may_have_a_closed_port_or_another_provider() -> None:
    sentence = why_down("", None)
    assert "open for UDP" in sentence
    assert "provider is native" in sentence


def test_a_provider_that_has_lost_a_connected_node_is_named() -> None:
    assert why_down("", frozenset({1})) == "it is connected, but corosync does not report it as present"


def test_a_node_that_only_the_provider_sees_has_both_causes() -> None:
    assert why_down("No route to host", frozenset({1, 2})) == "No route to host (corosync reports the node as present)"


def test_a_node_that_sends_no_state_may_have_another_provider() -> None:
    assert "check that its provider is corosync too" in why_down("", frozenset({1, 2}))


def test_a_corrald_that_does_not_answer_is_named_with_its_limit() -> None:
    sentence = why_down("", frozenset({1, 2}), 2 * SECOND)
    assert "its corrald has not answered for 2.0 s (it counts as failed after 5 s)" in sentence
