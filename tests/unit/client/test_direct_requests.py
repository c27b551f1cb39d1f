"""Requests that threads of `corral.sync` write themselves, against a lock service that the test plays (CLIENT-5)."""

import fcntl
import gc
import os
import queue
import socket
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count
from types import SimpleNamespace
from typing import Any

import pytest

from corral import sync
from corral.api.dlm import EUNLOCK, EX, PR, Completion, Request
from corral.base.errors import ClusterError, LockLost, TimedOut, WouldBlock
from corral.base.time import FOREVER
from corral.client.locks import SocketBackend
from corral.client.space import ConnectedSpace
from corral.dlm.modes import EAGAIN
from corral.ipc.control import FROM_LOCK_SERVICE, TO_LOCK_SERVICE, BlockingBatch, CompletedBatch, Opened
from corral.ipc.page import MAGIC, PAGE_SIZE
from corral.real.net.stream import GREETING, LENGTH
from corral.real.world import RealWorld
from corral.sync import direct
from corral.sync.gate import Gate
from corral.sync.loop import LoopThread
from tests.support.plants.beside import caught_by
from tests.support.real.interrupts import Interrupt, Interrupted

PATIENCE = 30


class Service:
    """It refuses the lock "busy", leaves the answer for "late" to the test, and grants all others."""

    def __init__(self, path: str) -> None:
        self.seen: list[str] = []
        self.locks: dict[int, str] = {}
        self.late: queue.Queue[tuple[int, int]] = queue.Queue()
        self.reads = threading.Event()
        self.reads.set()
        self.lease = FOREVER
        self.pool = ThreadPoolExecutor(3)
        self.serving = self.pool.submit(self._serve, socket.create_server(path, family=socket.AF_UNIX))
        self.loop = LoopThread()
        self.space = sync.Space(self.loop, self.loop.call(self._open(path)))
        spaces = {"x": self.space.asynchronous}
        self.cluster = sync.Cluster(self.loop, SimpleNamespace(close=self._close, _spaces=spaces))
        self.settle()

    async def _open(self, path: str) -> ConnectedSpace:
        self.world = world = RealWorld("/nonexistent", fatal=lambda *_: None)
        page = memoryview(bytearray(PAGE_SIZE))
        page.cast("Q")[0] = MAGIC
        self.backend = SocketBackend(world, "x", 4096)
        await self.backend.open(path, lambda: page, world.future())
        self.backend.lease_until = lambda: self.lease
        return ConnectedSpace(SimpleNamespace(world=world, ended="", seconds=0), self.backend)

    async def _close(self) -> None:
        await self.backend.close()
        await self.world.close()

    def _serve(self, listener: socket.socket) -> None:
        with listener, listener.accept()[0] as self.peer, self.peer.makefile("rb") as stream, suppress(OSError):
            self.peer.sendall(LENGTH.pack(len(GREETING)) + GREETING)
            stream.read(*LENGTH.unpack(stream.read(4)))
            self.send(Opened(1, ""))
            while (header := stream.read(4)) and self.reads.wait(PATIENCE):
                for each in getattr(TO_LOCK_SERVICE.decode(stream.read(*LENGTH.unpack(header))), "requests", ()):
                    self._request(*each)

    def _request(self, handle: int, cookie: int, request: Request) -> None:
        name = request.resource.decode() or self.locks.pop(handle, "?")
        self.seen.append(f"{request.op} {name}")
        if request.op == "lock" and name != "busy":
            assert handle not in self.locks
            self.locks[handle] = name
        if request.resource == b"late":
            self.late.put((handle, cookie))
        elif cookie:
            self.answer(handle, cookie, EUNLOCK if request.op == "unlock" else EAGAIN if name == "busy" else 0)

    def send(self, message: Any) -> None:
        payload = FROM_LOCK_SERVICE.encode(message)
        self.peer.sendall(LENGTH.pack(len(payload)) + payload)

    def answer(self, handle: int, cookie: int, status: int = 0) -> None:
        self.send(CompletedBatch(1, [(handle, cookie, Completion(status, 0, EX, b"v", True, 7))]))

    def settle(self) -> list[str]:
        """Returns the requests since the last call. After it, threads write their requests themselves."""
        self.space.lock("settle").unlock()
        seen, self.seen = self.seen, []
        return [each for each in seen if "settle" not in each]

    def hang_up(self) -> None:
        self.peer.shutdown(socket.SHUT_RDWR)
        self.pool.submit(lambda: list(self.space.watch())).result(PATIENCE)

    def reset(self) -> None:
        """Ends as a killed service does, with a request that it has not read."""
        arrived, sent = threading.Event(), threading.Event()

        def die(*_: object) -> None:
            arrived.set()
            sent.wait(PATIENCE)
            raise ConnectionError

        first, second = self.space.lock("first"), self.space.lock("second")
        with first:
            self._request = die
        with second:
            assert arrived.wait(PATIENCE)
        sent.set()
        list(self.space.watch())

    def run(self, function: Callable[[], object]) -> None:
        async def call() -> None:
            function()

        self.loop.call(call())

    @contextmanager
    def stalled(self, first: Callable[[], object] = list) -> Iterator[None]:
        """The event loop calls `first`, and then stands still in the same turn."""
        stands, goes_on = threading.Event(), threading.Event()
        self.loop._schedule(lambda: (first(), stands.set(), goes_on.wait(PATIENCE)))
        assert stands.wait(PATIENCE)
        try:
            yield
        finally:
            goes_on.set()


@pytest.fixture
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    service = Service(str(tmp_path_factory.mktemp("d") / "s"))
    with service.pool, service.cluster:
        yield service
    service.serving.result()
    assert not service.world.has_failed


def test_the_usual_requests_pass_no_work_to_the_loop(service: Service) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(direct, "SIGNAL_SECONDS", PATIENCE)
        patch.delattr(LoopThread, "_schedule")
        for _ in range(300):
            with service.space.lock("a", timeout=PATIENCE) as held:
                assert (held.valid, held.mode, held.token, held.value) == (True, EX, 7, b"v")
            assert (held.valid, held.mode) == (False, -1)
            with pytest.raises(WouldBlock):
                service.space.lock("busy", wait=False)
            service.space.lock("b").unlock(value="new")
    assert service.settle() == ["lock a", "unlock a", "lock busy", "lock b", "unlock b"] * 300
    assert (len(service.backend.handles._blocking), service.backend.handles._waiting) == (direct.RESERVED, {})


def test_wrong_and_large_arguments(service: Service) -> None:
    for wrong in ({"mode": 9}, {"timeout": -1}, {"flags": 1 << 70}):
        with pytest.raises(ValueError, match=next(iter(wrong))):
            service.space.lock("a", **wrong)
    held = service.space.lock("a")
    with pytest.raises(ValueError, match="value"):
        held.unlock(value=bytes(5000))
    assert held.valid
    held.unlock(value=bytes(4096))
    assert service.settle() == ["lock a", "unlock a"]


def test_a_released_lock_is_released_for_the_loop_too(service: Service) -> None:
    for again in (sync.Held.unlock, lambda held: held.convert(PR)):
        with service.space.lock("a") as held:
            pass
        with pytest.raises(ValueError, match="no longer held"):
            again(held)
    with service.space.lock("a") as held, held:
        pass
    assert service.settle() == ["lock a", "unlock a"] * 3
    with service.space.lock("a"):
        pass
    assert not service.loop.call(service.loop._served.has_locks())


def test_a_blocking_callback_ends_with_its_lock(service: Service) -> None:
    modes: queue.Queue[int] = queue.Queue()
    with service.space.lock("a", on_block=modes.put):
        service.send(BlockingBatch(1, [(*service.locks, PR)]))
        assert modes.get(timeout=PATIENCE) == PR
    alive = weakref.ref(modes)
    service.run(list)  # The callback has returned after this.
    del modes
    assert alive() is None


def test_a_grant_waits_for_the_lease(service: Service) -> None:
    service.lease = 0
    with pytest.raises(TimedOut, match="lease"):
        service.space.lock("a", timeout=1)
    waiting = service.pool.submit(service.space.lock, "b")
    with pytest.raises(TimeoutError):
        waiting.result(0.1)
    service.lease = FOREVER
    assert waiting.result(PATIENCE).valid
    assert service.settle() == ["lock a", "unlock a", "lock b"]


def test_a_request_without_an_answer_times_out_and_its_late_grant_is_released(service: Service) -> None:
    with pytest.raises(TimedOut):
        service.space.lock("late", timeout=0.01)
    service.answer(*service.late.get(timeout=PATIENCE))
    assert service.settle() == ["lock late", "unlock late"]
    assert not service.loop.call(service.loop._served.has_locks())


def test_the_answer_may_come_while_the_wait_passes_to_the_loop(service: Service, monkeypatch: Any) -> None:
    for microseconds in range(300):
        monkeypatch.setattr(direct, "SIGNAL_SECONDS", microseconds % 100 / 1e6)
        held = service.space.lock("a")
        assert held.valid
        held.unlock()
    assert service.settle() == ["lock a", "unlock a"] * 300


@pytest.mark.parametrize("end", [Service.hang_up, lambda service: service.cluster.close()])
def test_the_end_of_the_connection_wakes_a_thread(service: Service, end: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr(direct, "SIGNAL_SECONDS", 2 * PATIENCE)
    gate = service.backend.sharer.gate
    waiting = service.pool.submit(service.space.lock, "late")
    service.late.get(timeout=PATIENCE)
    end(service)
    assert isinstance(waiting.exception(PATIENCE), LockLost)
    assert gate.descriptor.value == -1, "the number may soon belong to another file"


def test_no_request_reaches_the_socket_that_gets_the_number_of_a_reset_connection(service: Service) -> None:
    """The gate relies on an event loop that reports a loss before it closes the descriptor."""
    held, end = service.space.lock("a"), service.backend._end
    number, ended = service.backend._connection.extra("socket").fileno(), end._ended
    here, there = socket.socketpair()

    def late(reason: str) -> None:
        other = fcntl.fcntl(here, fcntl.F_DUPFD, number)  # The program opens a socket, which gets a free number.
        service.pool.submit(held.__exit__, None, None, None).result(PATIENCE)
        os.close(other)
        ended(reason)

    with here, there:
        end._ended = late
        service.reset()
        with pytest.raises(BlockingIOError):
            pytest.fail(f"the other socket has received {there.recv(4096, socket.MSG_DONTWAIT)!r}")


def test_a_lock_that_was_released_before_the_loss_is_not_lost(service: Service) -> None:
    other = service.pool.submit(service.space.lock, "b").result()
    with service.space.lock("a") as held:
        pass
    service.hang_up()
    assert not service.space.asynchronous.is_unaware(held._held.owner)
    with pytest.raises(LockLost), other:
        pass


def test_a_thread_overtakes_no_request_of_the_loop(service: Service) -> None:
    held = service.space.lock("a")
    with service.stalled(lambda: service.backend.submit([Request("lock", b"b", EX)], None)), held:
        pass
    assert service.settle() == ["lock a", "lock b", "unlock a"], "CLIENT-5"


def test_a_thread_overtakes_no_release_that_waits_for_the_loop(service: Service) -> None:
    first, second = service.space.lock("a"), service.space.lock("b")
    with service.stalled(), second:
        service.loop.post(first._held.unlock_nowait)  # as for a kept lock
    assert service.settle() == ["lock a", "lock b", "unlock a", "unlock b"], "CLIENT-5"


def test_a_thread_does_not_write_into_a_message_that_has_left_in_part(service: Service) -> None:
    blocked = threading.Event()
    held = service.space.lock("a", on_block=lambda _: blocked.set())
    service.reads.clear()
    service.run(lambda: service.backend.submit([Request("unlock", value=bytes(4096))] * 500, None))
    service.send(BlockingBatch(1, [(*service.locks, PR)]))
    assert blocked.wait(PATIENCE)
    descriptor = service.backend.sharer.gate.descriptor.value
    service.reads.set()
    assert descriptor == -1, "CLIENT-5"
    held.unlock()
    assert service.settle() == ["lock a", *["unlock ?"] * 500, "unlock a"]


@pytest.mark.parametrize("buffer", [1, 1 << 20])
def test_a_full_socket_stops_no_thread_and_keeps_the_order(service: Service, buffer: int) -> None:
    locks = [service.space.lock(str(number)) for number in range(400)]
    service.backend._connection.extra("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, buffer)
    service.reads.clear()
    for number, held in enumerate(locks):
        with held:
            if number == 300:
                service.reads.set()
    assert service.settle()[400:] == [f"unlock {number}" for number in range(400)]


@pytest.mark.parametrize("seconds", [0, 1])
@pytest.mark.parametrize("function", [direct.Call.make, direct.Direct.write, Gate.write])
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # of coroutines that never began
def test_an_interrupt_at_any_step_leaves_no_lock(
    service: Service, function: Any, seconds: int, monkeypatch: Any
) -> None:
    monkeypatch.setattr(direct, "SIGNAL_SECONDS", seconds)
    for step in count(1):
        with suppress(Interrupted), Interrupt(function, step) as interrupt, service.space.lock("a"):
            service.space.lock("b").unlock()
        service.settle()
        service.settle()
        assert not service.locks
        assert not service.loop.call(service.loop._served.has_locks())
        if interrupt.left > 0:
            break
    assert step > 5


def test_a_signal_handler_may_lock_at_any_step(service: Service) -> None:
    steps = []

    def handler(frame: Any, *_: object) -> None:
        if frame.f_globals["__name__"] in (direct.__name__, Gate.__module__):
            steps.append(service.space.lock("handler").unlock())
            service.run(list)

    sys.setprofile(handler)
    try:
        with service.space.lock("a"):
            pass
    finally:
        sys.setprofile(None)
    assert len(service.settle()) == 2 * len(steps) + 2 > 40
    assert not service.locks


def test_no_finalizer_runs_between_a_write_and_its_note() -> None:
    gate, differences, garbage = Gate(), set(), []

    def look(*_: object) -> None:
        differences.add(len(there.recv(4096, socket.MSG_PEEK)) // 4 - len(gate._notes))
        garbage.append([(each,) for each in range(2100)])  # A tuple from Python's stock starts no collection.

    here, there = socket.socketpair()
    with here, there:
        gate.open(here.fileno())
        assert gate.write(b"", list)
        before = gc.get_threshold()
        gc.callbacks.append(look)
        try:
            gc.set_threshold(1, 1 << 30)
            assert all(gate.write(b"", list) for _ in range(5))
        finally:
            gc.set_threshold(*before)
            gc.callbacks.remove(look)
    assert differences == {0}


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of a fork with threads
def test_a_forked_child_and_a_callback_write_nothing(service: Service) -> None:
    held = service.space.lock("a")
    if not (child := os.fork()):
        try:
            with held, pytest.raises(ClusterError, match="forked"):
                service.space.lock("b")
            os._exit(0)
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0
    for call in (held.unlock, lambda: service.space.lock("b")):
        with pytest.raises(RuntimeError, match="callback"):
            service.run(call)
    assert held.valid
    assert service.settle() == ["lock a"]


@caught_by("CLIENT-5", test_a_thread_overtakes_no_request_of_the_loop)
def test_plant_the_gate_stays_open(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Gate, "shut", Gate.run_notes)


@caught_by("CLIENT-5", test_a_thread_overtakes_no_release_that_waits_for_the_loop)
def test_plant_posted_work_is_overtaken(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LoopThread, "_leave", LoopThread._schedule)


@caught_by("CLIENT-5", test_a_thread_does_not_write_into_a_message_that_has_left_in_part)
def test_plant_each_answer_opens_the_gate(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SocketBackend, "idle_connection", lambda self: self._connection)
