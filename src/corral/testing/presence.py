"""The guarantees of each `PresenceProvider` (api/cman.py), the source of another cluster's membership.

`maker(node)` gives a `Source`: a provider that was not started, for a cluster of nodes 1, 2 and 3 in which all are
present. A guarantee that not every implementation has:

FAILURES   the other cluster can fail alone. Needs `Source.fail` and `Source.repair`
"""

import threading
from collections.abc import Callable
from typing import Final, NamedTuple, NoReturn

from corral.api.cman import Presence, PresenceProvider
from corral.base.ids import NodeId
from corral.testing.suite import Check, Maker, eventually

FAILURES: Final = "a cluster that fails alone"

SECONDS: Final = 25.0  # for a report


def _not_given() -> NoReturn:
    raise AssertionError("this check calls a function that the maker has not given to Source, see its needs")


class Source(NamedTuple):
    """A provider under test, with the controls of its cluster. `change(nodes, quorate)`: from now on, these nodes are
    present in the other cluster. `fail()`: its daemon on this node stops, until `repair()`."""

    provider: PresenceProvider
    change: Callable[[frozenset[NodeId], bool], None]
    fail: Callable[[], None] = _not_given
    repair: Callable[[], None] = _not_given


class _Reports:
    """Everything that a provider reports."""

    def __init__(self, provider: PresenceProvider) -> None:
        self.provider = provider
        self.seen: list[Presence] = []
        self.threads: set[int] = set()  # from which reports came
        provider.start(self._add)

    def _add(self, presence: Presence) -> None:
        self.seen.append(presence)
        self.threads.add(threading.get_ident())

    async def wait(self, nodes: frozenset[NodeId], quorate: bool, promise: str) -> None:
        await eventually(lambda: bool(self.seen) and self.seen[-1][:2] == (nodes, quorate), promise, SECONDS)
        assert self.threads == {threading.get_ident()}, "a report came from another thread than that of the event loop"


ALL: Final = frozenset((1, 2, 3))


async def the_present_state_and_each_change_are_reported(maker: Maker) -> None:
    async with maker(1) as source:
        reports = _Reports(source.provider)
        await reports.wait(ALL, True, "the present nodes are reported first")
        assert not source.provider.trouble, f"a provider that works has the trouble {source.provider.trouble!r}"
        for nodes, quorate in ((frozenset((1, 2)), True), (frozenset((1,)), False), (ALL, True)):
            source.change(nodes, quorate)
            await reports.wait(nodes, quorate, f"a change to nodes {sorted(nodes)} is reported")
        await source.provider.close()


async def a_closed_provider_reports_nothing(maker: Maker) -> None:
    async with maker(1) as source, maker(1) as other:
        reports, others = _Reports(source.provider), _Reports(other.provider)
        await reports.wait(ALL, True, "the present nodes are reported first")
        await others.wait(ALL, True, "the present nodes are reported first")
        await source.provider.close()
        count = len(reports.seen)
        for each in (source, other):
            each.change(frozenset((1, 2)), True)
        await others.wait(frozenset((1, 2)), True, "a change is reported")
        assert len(reports.seen) == count, "a provider has reported after close()"
        await other.provider.close()


async def an_unknown_membership_is_reported_as_no_nodes(maker: Maker) -> None:
    """Otherwise a node whose view of the cluster is lost would go on as if all were present."""
    async with maker(1) as source:
        reports = _Reports(source.provider)
        await reports.wait(ALL, True, "the present nodes are reported first")
        source.fail()
        await reports.wait(frozenset(), False, "a failure is reported as no nodes and no quorum")
        assert source.provider.trouble, "a provider that has failed does not name its trouble"
        source.repair()
        await reports.wait(ALL, True, "the nodes are reported again after a failure")
        await source.provider.close()


CHECKS: Final = (
    Check(the_present_state_and_each_change_are_reported),
    Check(a_closed_provider_reports_nothing),
    Check(an_unknown_membership_is_reported_as_no_nodes, {FAILURES}),
)
