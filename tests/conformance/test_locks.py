"""Lock managers: one suite for the cluster of one process and for real corralds."""

from contextlib import asynccontextmanager

import pytest
from msgspec.structs import replace

from corral.api.dlm import HEADQUE, NOORDER
from corral.testing import Check, dlm
from corral.testing.suite import Maker
from tests.conformance.rigs import OneProcess, each


@each(dlm.CHECKS, lacks={dlm.CRASH})
def test_in_one_process(check: Check) -> None:
    check.run(OneProcess())


@each(dlm.CHECKS)
def test_with_corralds(check: Check, corralds: Maker) -> None:
    check.run(corralds)


@pytest.mark.slow
def test_a_planted_bug_is_caught() -> None:
    """Each client has lockspaces of its own, so their locks never conflict."""
    with pytest.raises(AssertionError, match="EX beside CR is granted"):
        Check(dlm.modes_are_granted_together_as_the_table_says).run(lambda node: OneProcess()(node))


class WithoutQueries:
    """A lock manager that raises for a query, and adds `flags` to each new lock that is submitted."""

    def __init__(self, inner, flags: int) -> None:
        self._inner = inner
        self._flags = flags

    def __getattr__(self, name):
        return getattr(self._inner, name)

    async def lockspace(self, name):
        return WithoutQueries(await self._inner.lockspace(name), self._flags)

    def submit(self, requests, *callbacks):
        assert all(each.op != "query" for each in requests), "the suite has sent a query"
        changed = [replace(each, flags=each.flags | self._flags) if each.op == "lock" else each for each in requests]
        return self._inner.submit(changed, *callbacks)


def without_queries(flags: int = 0) -> Maker:
    shared = OneProcess()

    @asynccontextmanager
    async def maker(node):
        async with shared(node) as cluster:
            yield WithoutQueries(cluster, flags)

    return maker


FAIRNESS = Check(dlm.requests_are_granted_in_the_order_of_the_queue)


def test_fairness_is_checked_without_queries() -> None:
    assert not next(check for check in dlm.CHECKS if check.promise is FAIRNESS.promise).needs
    FAIRNESS.run(without_queries(), lacks={dlm.QUERIES})


@pytest.mark.parametrize("flags", [NOORDER, HEADQUE], ids=["readers pass writers", "the last comes first"])
def test_an_unfair_lock_manager_without_queries_is_caught(flags: int) -> None:
    with pytest.raises(AssertionError, match="granted before one that came earlier"):
        FAIRNESS.run(without_queries(flags), lacks={dlm.QUERIES})
