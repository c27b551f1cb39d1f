"""The implementations that the conformance suites check: the cluster of one process, and real corralds."""

from collections.abc import AsyncIterator, Collection, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

import pytest

import corral
from corral.client.locks import SocketBackend
from corral.cluster import Cluster
from corral.config.text import write
from corral.localcluster.cluster import LocalCluster
from corral.localcluster.layout import Layout, make
from corral.testing import Check


def each(checks: Collection[Check], *, lacks: Collection[str] = ()) -> pytest.MarkDecorator:
    """A test for each check that the implementation can pass. The others are left out, not skipped, because a skip in
    continuous integration is a failure."""
    return pytest.mark.parametrize("check", [check for check in checks if not check.needs.intersection(lacks)], ids=str)


class OneProcess:
    """Every node is the same `corral.local()`."""

    def __init__(self) -> None:
        self._cluster: Any = None
        self._users = 0

    def __call__(self, _node: int) -> AbstractAsyncContextManager[Any]:
        return _Shared(self)


class _Shared:
    def __init__(self, owner: OneProcess) -> None:
        self._owner = owner

    async def __aenter__(self) -> Any:
        owner = self._owner
        owner._users += 1
        if owner._cluster is None:
            owner._cluster = await corral.local().__aenter__()
        return owner._cluster

    async def __aexit__(self, *_: object) -> None:
        owner = self._owner
        owner._users -= 1
        if not owner._users:
            await owner._cluster.close()


class Client:
    """A connected program that can crash."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.lockspace = cluster.lockspace
        self.group = cluster.group
        self.channel = cluster.channel
        self.port = cluster.port
        self.service = cluster.service

    def crash(self) -> None:
        """Its sockets close without a word, which is all that corrald notices when a program is killed."""
        for space in self._cluster._spaces.values():
            assert isinstance(space.backend, SocketBackend)
            space.backend._close("it has crashed")


class Corralds:
    """Three corralds on this machine. As a maker, it opens a program that is connected to the node's corrald."""

    def __init__(self, directory: Path) -> None:
        self.layout = Layout(directory / "c")
        config = make(self.layout, 3)
        write(config, self.layout.config)
        self.cluster = LocalCluster(self.layout, config, lambda _: None)

    @asynccontextmanager
    async def __call__(self, node: int) -> AsyncIterator[Client]:
        async with corral.connect(self.layout.node(node).socket) as connected:
            yield Client(connected)


@contextmanager
def corralds(directory: Path) -> Iterator[Corralds]:
    running = Corralds(directory)
    try:
        running.cluster.up()
        yield running
    finally:
        running.cluster.abandon()
