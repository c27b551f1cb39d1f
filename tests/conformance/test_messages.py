"""Process groups and event channels: one suite for the cluster of one process and for real corralds."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from corral.api.group import GroupMessage
from corral.testing import Check, event, group
from corral.testing.suite import Maker
from tests.conformance.rigs import OneProcess

CHECKS = [*group.CHECKS, *event.CHECKS]


@pytest.mark.parametrize("check", CHECKS, ids=str)
def test_in_one_process(check: Check) -> None:
    check.run(OneProcess())


@pytest.mark.parametrize("check", CHECKS, ids=str)
def test_with_corralds(check: Check, corralds: Maker) -> None:
    check.run(corralds)


# --- planted bugs ----------------------------------------------------------------------------------------------------


class Faulty:
    """A group, channel or subscription with a bug in its iteration."""

    def __init__(self, inner: Any) -> None:
        self.inner = inner

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    async def __aenter__(self) -> Any:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.inner.leave()

    async def __anext__(self) -> Any:
        return await anext(self.inner)


class Swapping(Faulty):
    """Delivers every other message of a group before the one that it follows."""

    def __init__(self, inner: Any) -> None:
        super().__init__(inner)
        self.late: list[Any] = []

    async def __anext__(self) -> Any:
        if self.late:
            return self.late.pop()
        item = await anext(self.inner)
        if isinstance(item, GroupMessage) and item.position % 2:
            self.late.append(item)
            return await anext(self.inner)
        return item


class Changeless(Faulty):
    """Does not deliver changes of the membership."""

    async def __anext__(self) -> Any:
        while not isinstance(item := await anext(self.inner), GroupMessage):
            pass
        return item


class Unfiltered(Faulty):
    """Ignores the patterns of a subscription."""

    def subscribe(self, *_patterns: str, after: int | None = None) -> Any:
        return self.inner.subscribe(after=after)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bug", "promise", "words"),
    [
        (Swapping, group.members_receive_the_same_order, "different orders"),
        (Changeless, group.a_change_stands_at_its_place, "the stream is"),
        (Unfiltered, event.a_subscriber_gets_the_topics_it_asked_for, "with two patterns has"),
    ],
)
def test_a_planted_bug_is_caught(bug: type[Faulty], promise: Any, words: str) -> None:
    clusters = OneProcess()

    @asynccontextmanager
    async def maker(node: int) -> AsyncIterator[Any]:
        async with clusters(node) as cluster:
            yield Buggy(cluster, bug) if node == 2 or promise is group.a_change_stands_at_its_place else cluster

    with pytest.raises(AssertionError, match=words):
        Check(promise).run(maker)


class Buggy:
    """Opens groups and channels with a bug."""

    def __init__(self, cluster: Any, bug: type[Faulty]) -> None:
        self._cluster = cluster
        self._bug = bug

    async def group(self, name: str) -> Faulty:
        return self._bug(await self._cluster.group(name))

    async def channel(self, name: str) -> Faulty:
        return self._bug(await self._cluster.channel(name))
