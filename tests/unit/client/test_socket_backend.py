"""A light client's side of its connection to the lock service: its view of its locks, also when tasks are cancelled."""

import asyncio
import time
from types import SimpleNamespace

import pytest

from corral.base.errors import Busy, ClusterError, LockLost, NotMember
from corral.client.link import Attachment, Link
from corral.client.locks import SocketBackend
from corral.cluster import Cluster
from corral.ipc.control import FROM_LOCK_SERVICE, TO_LOCK_SERVICE, Opened, Released, ReleaseSpace
from corral.ipc.end import SocketEnd
from corral.ipc.page import PAGE_SIZE, PageWriter


class Service:
    """The lock service's end of the connection, controlled by the test."""

    def __init__(self):
        self.asked = []
        self.closed = False
        world = SimpleNamespace(future=asyncio.get_running_loop().create_future, at_turn_end=lambda flush: None)
        self.backend = backend = SocketBackend(world, "orders", 32)
        backend._end = SocketEnd("the service", FROM_LOCK_SERVICE, TO_LOCK_SERVICE, backend._handle, backend._ended)
        backend._end.attach(self)
        backend._is_open = True
        self.backend.lease_until = lambda: 1 << 62

    def send(self, messages):
        self.asked += [TO_LOCK_SERVICE.decode(message) for message in messages]

    def close(self):
        self.closed = True

    def answer(self, error=""):
        self.backend._end.received([FROM_LOCK_SERVICE.encode(Released(1, error))])


async def begun(coroutine):
    task = asyncio.ensure_future(coroutine)
    await asyncio.sleep(0)
    return task


def test_no_lock_is_valid_from_the_moment_a_forced_release_is_requested():
    async def story():
        service = Service()
        task = await begun(service.backend.release(2))
        assert service.asked == [ReleaseSpace(1, 2)]
        assert service.backend.lost.done()
        assert service.backend.lease_until() == 0
        service.answer()
        await task
        assert service.closed

    asyncio.run(story())


def test_a_release_continues_when_its_task_is_cancelled():
    async def story():
        service = Service()
        task = await begun(service.backend.release(1))
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert not service.backend.lost.done()
        service.answer()
        assert service.backend.lost.result() == "the lockspace was released"

    asyncio.run(story())


def test_releases_take_turns():
    async def story():
        service = Service()
        first = await begun(service.backend.release(0))
        second = await begun(service.backend.release(1))
        assert service.asked == [ReleaseSpace(1, 0)]
        service.answer("it has locks")
        with pytest.raises(Busy, match="it has locks"):
            await first
        await asyncio.sleep(0)
        assert service.asked == [ReleaseSpace(1, 0), ReleaseSpace(1, 1)]
        service.backend._end.broken("the end")
        with pytest.raises(LockLost, match="the end"):
            await second

    asyncio.run(story())


# --- opening ---------------------------------------------------------------------------------------------------------


class Connections:
    """A world whose lock service does not answer until `answer` is called."""

    def __init__(self):
        self.local = self
        self.now = time.monotonic_ns
        self.future = asyncio.get_running_loop().create_future
        self.handlers = []
        self.closed = 0

    async def connect(self, _socket, handler):
        self.handlers.append(handler)
        return self

    def send(self, messages):
        pass

    def close(self):
        self.closed += 1

    def answer(self, error=""):
        for handler in self.handlers[self.closed :]:
            handler.received([FROM_LOCK_SERVICE.encode(Opened(1, error, 0, 1))])


def connected():
    cluster = Cluster("/nowhere")
    cluster._world = Connections()
    identity = SimpleNamespace(lock_socket="/nowhere")
    client = SimpleNamespace(gone=asyncio.get_running_loop().create_future(), identity=identity)
    page = memoryview(bytearray(PAGE_SIZE))
    PageWriter(page)
    cluster._link = Link(cluster._world, "/nowhere", 0)
    cluster._link._attachment = Attachment(client, page)
    return cluster


def test_a_lockspace_that_is_refused_or_whose_caller_is_cancelled_leaves_no_connection():
    async def story():
        cluster = connected()
        opening = await begun(cluster.lockspace("orders"))
        cluster._world.answer("no room")
        with pytest.raises(ClusterError, match="no room"):
            await opening
        assert cluster._world.closed == 1
        opening = await begun(cluster.lockspace("orders"))
        opening.cancel()
        with pytest.raises(asyncio.CancelledError):
            await opening
        assert cluster._world.closed == 2

    asyncio.run(story())


def test_tasks_that_open_the_same_lockspace_get_the_same():
    async def story():
        cluster = connected()
        opening = [await begun(cluster.lockspace("orders")) for _ in range(3)]
        cluster._world.answer()
        first, *others = [await task for task in opening]
        assert all(other is first for other in others)
        assert cluster._world.closed == 2
        with pytest.raises(ClusterError, match="of 32 bytes"):
            await cluster.lockspace("orders", value_size=64)

    asyncio.run(story())


def test_a_lockspace_cannot_be_opened_through_a_corrald_that_has_ended():
    """The shared page with the lease belonged to that corrald, so locks would be held, but never valid."""

    async def story():
        cluster = connected()
        opening = await begun(cluster.lockspace("orders"))
        cluster._link.attachment().client.gone.set_result("the connection to corrald broke")
        cluster._world.answer()
        with pytest.raises(NotMember, match="broke"):
            await opening
        assert cluster._world.closed == 1

    asyncio.run(story())
