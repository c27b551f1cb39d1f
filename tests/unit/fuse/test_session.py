"""The session against a kernel made of a socket pair: negotiation, hostile requests, waiting, interrupts, freezing."""

import asyncio
import errno
import os
import random
import struct
import threading
from collections.abc import Callable, Coroutine
from typing import Any
from unittest import mock

import pytest

from corral.base.time import SECOND
from corral.fuse import intake, protocol, replies, window
from corral.fuse import protocol as p
from corral.fuse.coherence.barrier import Visit
from corral.fuse.coherence.notify import KernelNotifier, _Writers
from corral.fuse.device import FuseDevice
from corral.fuse.heldreplies import POLL_S, HeldReplies
from corral.fuse.interrupts import LOOKS, Signalled
from corral.fuse.negotiation import FuseLimits, UnsupportedKernel
from corral.fuse.operations import FuseOperations
from corral.fuse.session import FORGETS_A_TURN, Session, Withdrawn
from tests.support.models.memfs import F_WRLCK, MemoryFilesystem
from tests.support.plants.beside import caught_by
from tests.unit.fuse.kernel import EVERY_FLAG, OUT, Kernel, create, init_body, request, write_body

GETATTR = struct.pack("=IIQ", 0, 0, 0)
NEVER = p.WRITEBACK_CACHE | p.AUTO_INVAL_DATA | p.ATOMIC_O_TRUNC


def stepped(story: Callable[[], Coroutine[Any, Any, None]]) -> Callable[[], None]:
    def test() -> None:
        asyncio.run(asyncio.wait_for(story(), 60))

    test.__name__, test.__doc__ = story.__name__, story.__doc__
    return test


# --- INIT ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kernel_minor", "forced", "agreed"), [(45, 45, 45), (99, 45, 45), (38, 45, 38), (45, 36, 36), (31, 45, 31)]
)
def test_the_smaller_minor_is_agreed_on(kernel_minor: int, forced: int, agreed: int) -> None:
    async def story() -> None:
        kernel = await Kernel(MemoryFilesystem(), limits=FuseLimits(minor_max=forced)).start()
        error, payload = await kernel.ask(p.INIT, init_body(minor=kernel_minor))
        major, minor, _, flags = struct.unpack_from("=IIII", payload)
        assert (error, major, minor) == (0, 7, agreed)
        assert not flags & NEVER
        assert flags & p.POSIX_LOCKS
        assert flags & p.FLOCK_LOCKS
        assert bool(flags & p.HANDLE_KILLPRIV_V2) == (agreed >= 33)
        await kernel.__aexit__()

    asyncio.run(story())


@stepped
async def test_only_offered_flags_are_requested() -> None:
    kernel = await Kernel(MemoryFilesystem()).start()
    _, payload = await kernel.ask(p.INIT, init_body(flags=p.ASYNC_READ | p.MAX_PAGES))
    assert struct.unpack_from("=I", payload, 12)[0] == p.ASYNC_READ | p.MAX_PAGES
    await kernel.__aexit__()


@stepped
async def test_an_old_kernel_is_refused_with_a_sentence() -> None:
    kernel = await Kernel(MemoryFilesystem()).start()
    error, _ = await kernel.ask(p.INIT, init_body(minor=30))
    assert error == errno.EPROTO
    with pytest.raises(UnsupportedKernel, match=r"FUSE 7\.30.*needs 7\.31"):
        await kernel.session.run()
    kernel.socket.close()


@stepped
async def test_a_newer_major_is_answered_with_the_own_version() -> None:
    kernel = await Kernel(MemoryFilesystem()).start()
    _, payload = await kernel.ask(p.INIT, init_body(major=8))
    assert struct.unpack_from("=II", payload) == (7, p.MINOR)
    error, _ = await kernel.ask(p.INIT, init_body())
    assert error == 0
    await kernel.__aexit__()


@stepped
async def test_requests_before_init_are_refused() -> None:
    kernel = await Kernel(MemoryFilesystem()).start()
    assert await kernel.ask(p.GETATTR, GETATTR) == (errno.EIO, b"")
    await kernel.__aexit__()


# --- hostile requests ----------------------------------------------------------------------------------------------


@stepped
async def test_malformed_requests_are_answered_and_counted() -> None:
    async with Kernel(MemoryFilesystem()) as kernel:
        assert await kernel.ask(p.LOOKUP, b"no end") == (errno.EINVAL, b"")
        assert await kernel.ask(p.READ, b"short") == (errno.EINVAL, b"")
        assert await kernel.ask(p.POLL, b"anything") == (errno.ENOSYS, b"")
        assert await kernel.ask(p.LISTXATTR, bytes(8)) == (errno.ENOSYS, b"")
        assert await kernel.ask(63) == (errno.ENOSYS, b"")
        assert await kernel.ask(4096) == (errno.ENOSYS, b"")
        assert kernel.session.statistics().malformed == 2
        assert kernel.session.statistics().unsupported == 4


@stepped
async def test_bytes_that_are_no_request_are_dropped() -> None:
    async with Kernel(MemoryFilesystem()) as kernel:
        kernel.raw(b"x")
        kernel.raw(request(p.GETATTR, GETATTR)[:-1])  # the length is wrong
        kernel.raw(request(p.GETATTR, GETATTR, unique=0))
        kernel.raw(request(p.GETATTR, GETATTR, extensions=0xFFFF))
        assert (await kernel.answer())[:2] == (2, errno.EINVAL)  # only the last has a number for a reply
        assert await kernel.silent()
        assert kernel.session.statistics().malformed == 4


@stepped
async def test_forgetting_more_than_was_looked_up_is_counted() -> None:
    async with Kernel(MemoryFilesystem()) as kernel:
        await kernel.ask(p.MKDIR, struct.pack("=II", 0o755, 0) + b"d\0")
        await kernel.ask(p.LOOKUP, b"d\0")
        kernel.send(p.FORGET, struct.pack("=Q", 1), node=2)
        kernel.send(p.BATCH_FORGET, struct.pack("=IIQQQQ", 2, 0, 2, 9, 12345, 1))
        assert await kernel.silent()
        statistics = kernel.session.statistics()
        assert (statistics.nodes_known, statistics.forgets_excessive) == (0, 2)


class Nowhere:
    """An empty filesystem: every request fails with ENOENT."""

    def __getattr__(self, name: str) -> Any:
        async def method(*_: Any, **__: Any) -> None:
            raise OSError(errno.ENOENT, name)

        return method

    async def destroy(self) -> None: ...


@pytest.mark.parametrize("seed", range(4))
def test_a_storm_of_garbage_leaves_the_session_serving(seed: int) -> None:
    rng = random.Random(seed)

    async def story() -> None:
        async with Kernel(Nowhere()) as kernel:
            for round_ in range(1500):
                body = rng.randbytes(rng.choice((0, 8, 16, 24, 40, 41, 48, 56, 88, 300)))
                if rng.random() < 0.5:
                    body = body.replace(b"\0", b"a") + b"\0"
                opcode = rng.choice((rng.randrange(64), rng.randrange(1 << 32)))
                message = bytearray(request(opcode, body, node=rng.randrange(4), unique=rng.randrange(1 << 62)))
                if rng.random() < 0.1:
                    message[rng.randrange(len(message))] ^= 1 << rng.randrange(8)
                if opcode != p.INIT:  # a second one ends the session, and is tested below
                    kernel.raw(bytes(message))
                if round_ % 50 == 0:
                    await _drain(kernel)
            assert await _drain(kernel) == (errno.ENOENT, b"")
            assert kernel.session.statistics().malformed > 100

    asyncio.run(asyncio.wait_for(story(), 60))


async def _drain(kernel: Kernel) -> tuple[int, bytes]:
    """Lets the session read all waiting requests, and returns its reply to a last one of the test. It drops the other
    replies, which may come in any order."""
    mark = kernel.send(p.GETATTR, GETATTR)
    while (answer := await kernel.answer())[0] != mark:
        pass
    return answer[1:]


@stepped
async def test_a_second_init_ends_the_session() -> None:
    async with Kernel(MemoryFilesystem()) as kernel:
        assert (await kernel.ask(p.INIT, init_body(flags=EVERY_FLAG)))[0] == errno.EPROTO
        with pytest.raises(UnsupportedKernel):
            await kernel.session.run()


@stepped
async def test_a_bug_in_the_filesystem_answers_eio_and_ends_the_session() -> None:
    filesystem = MemoryFilesystem()
    async with Kernel(filesystem) as kernel:
        filesystem.nodes[1].children[b"x"] = None  # type: ignore[assignment]
        filesystem.root.data = None  # type: ignore[assignment]
        assert await kernel.ask(p.GETATTR, GETATTR) == (errno.EIO, b"")
        with pytest.raises(TypeError):
            await kernel.session.run()
        assert filesystem.withdrawn, "what a bug left behind is written"
        assert filesystem.destroyed


class Slower(MemoryFilesystem):
    """A filesystem in which another node always creates the file first."""

    async def create(self, *_: Any, **__: Any) -> Any:
        raise OSError(errno.EEXIST, "file exists")


@stepped
async def test_a_file_created_on_another_node_in_the_meantime_is_opened_unless_it_must_be_new() -> None:
    async with Kernel(Slower()) as kernel:
        for flags, answer in ((0, errno.ESTALE), (os.O_EXCL, errno.EEXIST)):  # ESTALE makes the kernel look up again
            body = struct.pack("=IIII", os.O_WRONLY | os.O_CREAT | flags, 0o644, 0, 0) + b"file\0"
            assert await kernel.ask(p.CREATE, body) == (answer, b"")


@stepped
async def test_an_older_kernel_may_not_cache_the_reply_to_a_change_of_attributes() -> None:
    for minor, valid in ((43, 0), (45, 60)):
        filesystem = MemoryFilesystem(attr_valid_ns=60 * SECOND)
        async with Kernel(filesystem, limits=FuseLimits(minor_max=minor)) as kernel:
            node, _ = await create(kernel, b"file")
            changes = struct.pack("=IIQQQqqqIIIIIIII", p.FATTR_MODE, *[0] * 10, 0o600, *[0] * 4)
            error, payload = await kernel.ask(p.SETATTR, changes, node=node)
            assert (error, struct.unpack_from("=Q", payload)[0]) == (0, valid)


# --- waiting -------------------------------------------------------------------------------------------------------


@stepped
async def test_waiting_writes_keep_their_data_and_others_overtake() -> None:
    filesystem = MemoryFilesystem()
    async with Kernel(filesystem) as kernel:
        node, handle = await create(kernel, b"file")
        filesystem.gate("write")
        writers = {kernel.send(p.WRITE, write_body(handle, 3000 * n, bytes([n]) * 3000), node=node) for n in range(40)}
        assert await kernel.silent()
        statistics = kernel.session.statistics()
        assert (statistics.waiting, statistics.suspended) == (40, 40)  # more than the number of spare buffers
        filesystem.open_gate("write")
        assert {(await kernel.answer())[:2] for _ in range(40)} == {(writer, 0) for writer in writers}
        data = filesystem.at("file").data
        wrong = [n for n in range(40) if data[3000 * n : 3000 * (n + 1)] != bytes([n]) * 3000]
        assert not wrong


async def flooded(kernel: Kernel, filesystem: MemoryFilesystem) -> tuple[int, set[int]]:
    """Sends 30 writes that wait, with room for 20. Returns the node and the requests when no more are read."""
    node, handle = await create(kernel, b"file")
    filesystem.gate("write")
    writers = {kernel.send(p.WRITE, write_body(handle, 1000 * n, b"x" * 1000), node=node) for n in range(30)}
    for _ in range(100):
        await asyncio.sleep(0)
    assert kernel.session.statistics().waiting == 21, "FUSE-10"
    return node, writers


@pytest.mark.interpreted
@stepped
async def test_no_request_is_read_while_too_much_data_waits() -> None:
    filesystem = MemoryFilesystem()
    with mock.patch.object(window, "PAYLOAD_MAX", 20_000):
        async with Kernel(filesystem) as kernel:
            _, writers = await flooded(kernel, filesystem)
            filesystem.open_gate("write")
            assert {(await kernel.answer())[:2] for _ in range(30)} == {(writer, 0) for writer in writers}


@pytest.mark.interpreted
@stepped
async def test_a_stalled_notification_gets_the_request_behind_a_full_window() -> None:
    filesystem = MemoryFilesystem()
    with (
        mock.patch.object(window, "PAYLOAD_MAX", 20_000),
        mock.patch.object(window, "STALLED_NS", 1),
        mock.patch.object(intake, "STALLED_NS", SECOND // 100),
    ):
        async with Kernel(filesystem) as kernel:
            await flooded(kernel, filesystem)
            with mock.patch.object(KernelNotifier, "longest_wait_ns", return_value=SECOND):
                assert await kernel.silent()
            assert kernel.session.statistics().waiting == 30


def test_the_kernel_may_send_as_many_requests_as_fit_into_the_window() -> None:
    for size, fit in ((1 << 20, 64), (4096, 1024)):
        allowed: list[int] = []
        bounded = window.TransferWindow(FuseLimits(), allowed.append)
        bounded.adjust()
        while len(bounded.transfers) < allowed[-1]:
            bounded.enter(0, len(bounded.transfers), size, write=True)
        assert fit - 16 * window.STEP < len(bounded.transfers) <= fit
        assert not bounded.is_full
        bounded.excuse_stalled(window.STALLED_NS)
        assert allowed[-1] == len(bounded.transfers) + 64
        for unique in list(bounded.transfers):
            bounded.leave(unique)
        assert abs(allowed[-1] - 64) < window.STEP
        assert bounded.payload == 0


@stepped
async def test_a_write_of_cached_pages_counts_as_one_without_a_thread() -> None:
    """Otherwise it would prove that its thread has locked the file (applied.py)."""
    filesystem = MemoryFilesystem()
    async with Kernel(filesystem) as kernel:
        node, handle = await create(kernel, b"file")
        filesystem.gate("write_from_cache")
        kernel.send(p.WRITE, write_body(handle, 0, b"x", p.WRITE_CACHE), node=node, pid=77)
        await filesystem.arrived["write_from_cache"].wait()
        assert [(each.request, each.pid) for each in kernel.session.requests.listed()] == [("WRITE", 0)]


@stepped
async def test_before_linux_6_16_pages_that_are_being_written_back_are_waited_for() -> None:
    """Such a kernel drops the pages at once, although it has not got the replies to their writes."""
    filesystem = MemoryFilesystem()
    async with Kernel(filesystem, limits=FuseLimits(minor_max=p.SINCE_WAITING_FOR_WRITES - 1)) as kernel:
        node, handle = await create(kernel, b"file")
        filesystem.gate("write_from_cache")
        kernel.send(p.WRITE, write_body(handle, 0, b"one,", p.WRITE_CACHE), node=node)
        writing = asyncio.ensure_future(kernel.session.write_back([node]))
        assert not (await asyncio.wait([writing], timeout=0.1))[0]
        kernel.send(p.WRITE, write_body(handle, 4, b"two", p.WRITE_CACHE), node=node)
        filesystem.open_gate("write_from_cache")
        await writing
        assert filesystem.at("file").data == b"one,two"


@stepped
async def test_the_most_used_files_are_known_with_their_bytes_and_waits() -> None:
    filesystem = MemoryFilesystem()
    async with Kernel(filesystem) as kernel:
        node, handle = await create(kernel, b"file")
        assert (await kernel.ask(p.WRITE, write_body(handle, 0, b"x" * 3000), node=node))[0] == 0
        _, data = await kernel.ask(p.READ, struct.pack("=QQIIQII", handle, 0, 4096, 0, 0, 0, 0), node=node)
        assert len(data) == 3000
        filesystem.gate("write")
        writers = [kernel.send(p.WRITE, write_body(handle, 0, b"y"), node=node) for _ in range(3)]
        assert await kernel.silent()
        uses = {use.file: use for use in kernel.session.counts.file_uses(10)}
        assert (uses[node].read_bytes, uses[node].write_bytes, uses[node].waiting) == (3000, 3000, 3)
        assert 1 <= uses[node].count <= 5, "one use of several stands for the others when they come fast"
        filesystem.open_gate("write")
        for _ in writers:
            await kernel.answer()
        after = {use.file: use for use in kernel.session.counts.file_uses(10)}[node]
        assert (after.waiting, after.reads, after.writes, after.write_bytes, sum(after.latencies)) == (0, 1, 4, 3003, 5)
        assert after.latency_ns > 0
        assert 0 < uses[node].waited_ns < after.waited_ns < 3 * after.counted_ns


def lock_body(handle: int, owner: int, type_: int = F_WRLCK) -> bytes:
    return struct.pack("=QQQQIIII", handle, owner, 0, 100, type_, 1, 0, 0)


@stepped
async def test_an_interrupted_lock_wait_ends_with_eintr_and_leaves_nothing() -> None:
    async with Kernel(MemoryFilesystem()) as kernel:
        node, handle = await create(kernel, b"file")
        assert (await kernel.ask(p.SETLKW, lock_body(handle, 1), node=node))[0] == 0
        waiting = kernel.send(p.SETLKW, lock_body(handle, 2), node=node)
        kernel.send(p.INTERRUPT, struct.pack("=Q", waiting))  # read in the same turn, before the task's first step
        assert (await kernel.answer())[:2] == (waiting, errno.EINTR)
        kernel.send(p.INTERRUPT, struct.pack("=Q", waiting))  # crosses with the reply
        assert await kernel.silent()
        assert kernel.session.statistics().interrupted == 1
        assert (await kernel.ask(p.SETLK, lock_body(handle, 1, 2), node=node))[0] == 0
        assert (await kernel.ask(p.SETLK, lock_body(handle, 3), node=node))[0] == 0


@stepped
async def test_a_request_that_changes_something_is_not_interrupted() -> None:
    filesystem = MemoryFilesystem()
    async with Kernel(filesystem) as kernel:
        filesystem.gate("mkdir")
        making = kernel.send(p.MKDIR, struct.pack("=II", 0o755, 0) + b"d\0")
        kernel.send(p.INTERRUPT, struct.pack("=Q", making))
        assert await kernel.silent()
        assert [(waiting.request, waiting.node) for waiting in kernel.session.requests.listed()] == [("MKDIR", 1)]
        filesystem.open_gate("mkdir")
        assert (await kernel.answer())[:2] == (making, 0)


# --- freezing ------------------------------------------------------------------------------------------------------


@stepped
async def test_replies_are_held_while_frozen_and_sent_in_order() -> None:
    may = [True]
    async with Kernel(MemoryFilesystem(), may_reply=lambda: may[0]) as kernel:
        may[0] = False
        asked = [kernel.send(p.GETATTR, GETATTR) for _ in range(5)]
        await kernel.held(5)
        await asyncio.sleep(4 * POLL_S)
        with pytest.raises(BlockingIOError):
            kernel.socket.recv(100)
        may[0] = True
        assert [(await kernel.answer())[:2] for _ in range(5)] == [(unique, 0) for unique in asked]
        assert kernel.session.statistics().held == 0


@stepped
async def test_the_refusal_of_statx_is_not_held() -> None:
    """stat(1) causes this request first, and only then the GETATTR of FUSE-32."""
    may = [True]
    async with Kernel(MemoryFilesystem(), may_reply=lambda: may[0]) as kernel:
        may[0] = False
        assert await kernel.ask(p.STATX, bytes(24)) == (errno.ENOSYS, b"")


class Killed:
    """The callers for which SIGKILL is pending, as /proc would show."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.pids: set[int] = set()
        monkeypatch.setattr("corral.fuse.interrupts._is_being_killed", lambda pid: pid in self.pids)


def interrupt(kernel: Kernel, unique: int) -> None:
    kernel.send(p.INTERRUPT, struct.pack("=Q", unique))


def while_frozen(story: Callable[[Kernel, list[bool], Killed], Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Runs a test that begins with a lapsed lease; `may[0] = True` renews it."""

    def test(monkeypatch: pytest.MonkeyPatch) -> None:
        async def whole() -> None:
            may = [True]
            async with Kernel(MemoryFilesystem(), may_reply=lambda: may[0]) as kernel:
                await story(kernel, may, Killed(monkeypatch))

        asyncio.run(asyncio.wait_for(whole(), 60))

    test.__name__ = story.__name__
    return test


@while_frozen
async def test_a_killed_caller_may_end_although_its_reply_is_held(
    kernel: Kernel, may: list[bool], killed: Killed
) -> None:
    may[0] = False
    first, second, third = (kernel.send(p.GETATTR, GETATTR, pid=pid) for pid in (1, 2, 3))
    await kernel.held(3)
    killed.pids.add(2)
    interrupt(kernel, second)
    assert (await kernel.answer())[:2] == (second, errno.EINTR)
    may[0] = True
    assert [(await kernel.answer())[:2] for _ in range(2)] == [(first, 0), (third, 0)]
    assert kernel.session.statistics().interrupted == 1


@while_frozen
async def test_a_caller_that_is_killed_after_the_first_signal_may_end_too(
    kernel: Kernel, may: list[bool], killed: Killed
) -> None:
    may[0] = False
    asked = kernel.send(p.GETATTR, GETATTR, pid=7)
    await kernel.held(1)
    interrupt(kernel, asked)  # the kernel reports it once
    await asyncio.sleep(0.02)
    assert kernel.session.statistics().held == 1  # a program does not expect EINTR from stat()
    killed.pids.add(7)
    assert (await kernel.answer())[:2] == (asked, errno.EINTR)


@while_frozen
async def test_a_signal_before_the_reply_was_held_counts_too(kernel: Kernel, may: list[bool], killed: Killed) -> None:
    filesystem = kernel.filesystem
    assert isinstance(filesystem, MemoryFilesystem)
    filesystem.gate("getattr")
    asked = kernel.send(p.GETATTR, GETATTR, pid=7)
    interrupt(kernel, asked)
    assert await kernel.silent()
    may[0] = False
    filesystem.open_gate("getattr")
    await kernel.held(1)
    killed.pids.add(7)
    assert (await kernel.answer())[:2] == (asked, errno.EINTR)


def test_thousands_of_callers_with_a_signal_cost_little(monkeypatch: pytest.MonkeyPatch) -> None:
    """One look reads the state of a few of them, and each has its turn."""

    async def story() -> None:
        looks: list[int] = []
        killed: list[int] = []
        being_killed: set[int] = set()

        def is_being_killed(thread: int) -> bool:
            looks.append(thread)
            return thread in being_killed

        monkeypatch.setattr("corral.fuse.interrupts._is_being_killed", is_being_killed)
        monkeypatch.setattr("corral.fuse.interrupts.LOOK_S", 0.0)
        signalled = Signalled(asyncio.get_running_loop(), killed.append)
        for thread in range(1, 2001):
            signalled.add(-thread, p.GETATTR, thread)
        signalled.remove(-2)
        being_killed |= {1, 2, 999, 2000}
        signalled.add(-5000, p.MKDIR, 1)  # this one changes something
        looks.clear()
        while len(killed) < 3:
            before = len(looks)
            await asyncio.sleep(0)
            assert len(looks) - before <= LOOKS
        assert killed == [-1, -999, -2000]
        assert set(looks) == {1, *range(3, 2001)}
        for unique in list(signalled.threads):
            signalled.remove(unique)

    asyncio.run(asyncio.wait_for(story(), 60))


@while_frozen
async def test_the_lookups_of_a_held_reply_are_returned(kernel: Kernel, may: list[bool], killed: Killed) -> None:
    node, _ = await create(kernel, b"file")
    known = kernel.session.statistics().nodes_known
    kernel.send(p.FORGET, struct.pack("=Q", 1), node=node)
    assert (await kernel.ask(p.LOOKUP, b"file\0"))[0] == 0
    kernel.send(p.FORGET, struct.pack("=Q", 1), node=node)
    assert await kernel.silent()
    assert kernel.session.statistics().nodes_known == known - 1
    may[0] = False
    asked = kernel.send(p.LOOKUP, b"file\0", pid=7)
    await kernel.held(1)
    assert kernel.session.statistics().nodes_known == known
    killed.pids.add(7)
    interrupt(kernel, asked)
    assert (await kernel.answer())[:2] == (asked, errno.EINTR)
    assert kernel.session.statistics().nodes_known == known - 1


@while_frozen
async def test_a_completed_operation_is_not_reported_as_interrupted(
    kernel: Kernel, may: list[bool], killed: Killed
) -> None:
    node, handle = await create(kernel, b"file")
    may[0] = False
    killed.pids.add(7)
    made = kernel.send(p.MKDIR, struct.pack("=II", 0o755, 0) + b"d\0", pid=7)
    locked = kernel.send(p.SETLKW, lock_body(handle, 1), node=node, pid=7)
    await kernel.held(2)
    interrupt(kernel, made)
    interrupt(kernel, locked)
    await asyncio.sleep(0.02)
    assert kernel.session.statistics().held == 2
    may[0] = True
    assert [(await kernel.answer())[:2] for _ in range(2)] == [(made, 0), (locked, 0)]


def flush_body(handle: int, owner: int) -> bytes:
    return struct.pack("=QIIQ", handle, 0, 0, owner)


@stepped
async def test_a_release_and_a_write_back_do_not_belong_to_the_thread_that_they_name() -> None:
    async with Kernel(MemoryFilesystem()) as kernel:
        node, handle = await create(kernel, b"file")
        page = struct.pack("=QQIIQII", handle, 0, 1, p.WRITE_CACHE, 0, 0, 0) + b"m"
        kernel.session.notifier.barrier.threads[7] = Visit({}, may_open=True)
        kernel.session.barred = mock.Mock(refuses=lambda _opcode, thread, _body: thread == 7)
        for opcode, body in ((p.WRITE, page), (p.RELEASE, flush_body(handle, 0))):
            asked = kernel.send(opcode, body, node=node, pid=7)
            assert (await kernel.answer())[:2] == (asked, 0)
        assert not kernel.session.operations.opened


@while_frozen
async def test_only_a_close_that_ends_a_lock_is_held(kernel: Kernel, may: list[bool], killed: Killed) -> None:
    (node, handle), (locked, locking) = await create(kernel, b"file"), await create(kernel, b"locked")
    assert (await kernel.ask(p.SETLKW, lock_body(locking, 1), node=locked))[0] == 0
    may[0] = False
    held = kernel.send(p.FLUSH, flush_body(locking, 1), node=locked, pid=7)
    passing = [
        kernel.send(p.FLUSH, flush_body(handle, 2), node=node),
        kernel.send(p.RELEASE, flush_body(handle, 0), node=node),
    ]
    assert [(await asyncio.wait_for(kernel.answer(), 3))[:2] for _ in passing] == [(unique, 0) for unique in passing]
    assert [(each.request, each.pid) for each in kernel.session.requests.listed()] == [("FLUSH", 7)]
    killed.pids.add(7)
    interrupt(kernel, held)
    assert (await kernel.answer())[:2] == (held, errno.EINTR)


@pytest.mark.interpreted
@while_frozen
async def test_the_close_of_unsynced_changes_is_held(kernel: Kernel, may: list[bool], killed: Killed) -> None:
    (node, handle), (changed, changing) = await create(kernel, b"file"), await create(kernel, b"changed")
    kernel.session.operations.watch(mock.Mock(unsynced=lambda each: int(each == changing), path=lambda _: ([], False)))
    may[0] = False
    held = kernel.send(p.FLUSH, flush_body(changing, 1), node=changed, pid=os.getpid())
    assert await kernel.ask(p.FLUSH, flush_body(handle, 1), node=node) == (0, b"")
    may[0] = True
    assert (await kernel.answer())[:2] == (held, 0)


@while_frozen
async def test_the_open_of_a_killed_caller_leaves_no_handle(kernel: Kernel, may: list[bool], killed: Killed) -> None:
    node, handle = await create(kernel, b"file")
    may[0] = False
    killed.pids.add(7)
    for opcode, opened in ((p.OPEN, node), (p.OPENDIR, 1)):
        asked = kernel.send(opcode, struct.pack("=II", os.O_RDONLY, 0), node=opened, pid=7)
        await kernel.held(1)
        interrupt(kernel, asked)
        assert (await asyncio.wait_for(kernel.answer(), 3))[:2] == (asked, errno.EINTR)
    assert [*kernel.session.operations.opened] == [handle]


@while_frozen
async def test_a_close_that_still_ends_its_locks_is_not_cancelled(
    kernel: Kernel, may: list[bool], killed: Killed
) -> None:
    node, handle = await create(kernel, b"file")
    kernel.filesystem.gate("flush")
    killed.pids.add(7)
    interrupt(kernel, asked := kernel.send(p.FLUSH, flush_body(handle, 1), node=node, pid=7))
    assert await kernel.silent()
    may[0] = False
    kernel.filesystem.open_gate("flush")
    assert (await kernel.answer())[:2] == (asked, errno.EINTR)


@while_frozen
async def test_an_interrupted_wait_ends_although_replies_are_held(
    kernel: Kernel, may: list[bool], killed: Killed
) -> None:
    node, handle = await create(kernel, b"file")
    assert (await kernel.ask(p.SETLKW, lock_body(handle, 1), node=node))[0] == 0
    may[0] = False
    held = kernel.send(p.GETATTR, GETATTR)
    waiting = kernel.send(p.SETLKW, lock_body(handle, 2), node=node, pid=7)
    await kernel.held(1)
    interrupt(kernel, waiting)
    assert (await kernel.answer())[:2] == (waiting, errno.EINTR)
    may[0] = True
    assert (await kernel.answer())[:2] == (held, 0)


@stepped
async def test_withdrawal_answers_held_and_waiting_requests_with_eio() -> None:
    may = [True]
    filesystem = MemoryFilesystem()
    async with Kernel(filesystem, may_reply=lambda: may[0]) as kernel:
        filesystem.gate("mkdir")
        waiting = kernel.send(p.MKDIR, struct.pack("=II", 0o755, 0) + b"d\0")
        await filesystem.arrived["mkdir"].wait()
        may[0] = False
        held = kernel.send(p.GETATTR, GETATTR)
        await kernel.held(1)
        kernel.session.withdraw("the lease lapsed")
        assert {(await kernel.answer())[:2] for _ in range(2)} == {(held, errno.EIO), (waiting, errno.EIO)}
        with pytest.raises(Withdrawn, match="the lease lapsed"):
            await kernel.session.run()
        assert filesystem.destroyed


# --- references ----------------------------------------------------------------------------------------------------


@stepped
async def test_the_references_of_a_reply_that_the_kernel_refused_are_returned() -> None:
    filesystem = MemoryFilesystem()
    async with Kernel(filesystem) as kernel:
        operations = kernel.session.operations
        _, payload = await kernel.ask(p.CREATE, struct.pack("=IIII", 2, 0o644, 0, 0) + b"file\0")
        for release in operations.undo(p.CREATE, 1, payload):
            await release
        assert filesystem.at("file").lookups == 0
        assert not filesystem.handles
        await kernel.ask(p.LOOKUP, b"file\0")
        _, payload = await kernel.ask(p.READDIRPLUS, struct.pack("=QQIIQII", 0, 0, 4096, 0, 0, 0, 0))
        assert filesystem.at("file").lookups == 2
        assert operations.undo(p.READDIRPLUS, 1, payload) == []
        assert filesystem.at("file").lookups == 1
        assert operations.known == {2: 1}


@stepped
async def test_notifications_are_written_by_another_thread_and_complete() -> None:
    writers = set()
    write = os.write

    def watched(fd: int, message: bytes) -> int:
        if len(message) >= 16 and message[8:16] == bytes(8):  # a message that is no reply
            writers.add(threading.get_ident())
        return write(fd, message)

    async with Kernel(MemoryFilesystem()) as kernel:
        with mock.patch.object(os, "write", watched):
            await notify(kernel)
        assert writers
        assert threading.get_ident() not in writers


@pytest.mark.interpreted
@stepped
async def test_a_long_batch_of_forgets_lets_other_tasks_run() -> None:
    filesystem = MemoryFilesystem()
    async with Kernel(filesystem) as kernel:
        forget, turns = kernel.session.operations.forget, []
        loop = asyncio.get_running_loop()
        loop.call_soon(lambda: turns.append(0))
        kernel.session.operations.forget = lambda *_: turns.append(1)  # type: ignore[method-assign]
        kernel.session._forget(iter([(2, 1)] * 2500))
        loop.call_soon(lambda: turns.append(0))
        assert len(turns) == FORGETS_A_TURN
        while turns.count(1) < 2500:  # noqa: ASYNC110 - the test counts turns of the loop
            await asyncio.sleep(0)
        assert turns.index(0) == FORGETS_A_TURN
        kernel.session.operations.forget = forget  # type: ignore[method-assign]


@stepped
async def test_a_size_is_raised_by_a_byte_that_is_never_stored() -> None:
    async with Kernel(MemoryFilesystem()) as kernel:
        await kernel.notifier.raise_size(7, 4097)  # the socket cannot read the byte either, so no message arrives
        assert (kernel.notifier.sent, kernel.notifier.failed) == (1, 0)
        assert replies.store(7, 4096, 1) == OUT.pack(41, p.NOTIFY_STORE, 0) + struct.pack("=QQII", 7, 4096, 1, 0)
        assert await kernel.silent()


async def notify(kernel: Kernel) -> None:
    await kernel.notifier.invalidate_inode(7, 4096, 8192)
    assert await kernel.answer() == (0, p.NOTIFY_INVAL_INODE, struct.pack("=Qqq", 7, 4096, 8192))
    await kernel.notifier.invalidate_entry(1, b"name")
    assert await kernel.answer() == (0, p.NOTIFY_INVAL_ENTRY, struct.pack("=QII", 1, 4, 0) + b"name\0")
    assert kernel.session.statistics().notifications == 2


# --- planted bugs -----------------------------------------------------------------------------------------------------


@caught_by("FUSE-1", test_an_interrupted_lock_wait_ends_with_eintr_and_leaves_nothing)
def test_plant_an_interrupt_is_answered(patch: pytest.MonkeyPatch) -> None:
    right = Session._control

    def control(self: Session, opcode: int, unique: int, node: int, body: Any) -> None:
        right(self, opcode, unique, node, body)
        if opcode == protocol.INTERRUPT:
            self._answer(unique, opcode, node, 0, b"")

    patch.setattr(Session, "_control", control)


@caught_by("FUSE-2", test_waiting_writes_keep_their_data_and_others_overtake)
def test_plant_a_buffer_in_use_is_read_into(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(FuseDevice, "detach", lambda self: self._map)
    patch.setattr(FuseDevice, "attach", lambda self, mapping: None)


@caught_by("FUSE-3", test_replies_are_held_while_frozen_and_sent_in_order)
def test_plant_held_answers_leave_at_the_next_look(patch: pytest.MonkeyPatch) -> None:
    right = HeldReplies._poll

    def poll(self: HeldReplies) -> None:
        may_reply, self.may_reply = self.may_reply, lambda: True
        right(self)
        self.may_reply = may_reply

    patch.setattr(HeldReplies, "_poll", poll)


@caught_by("FUSE-42", test_only_a_close_that_ends_a_lock_is_held)
def test_plant_each_close_waits_for_the_lease(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(HeldReplies, "let_pass", lambda self, unique: None)


@caught_by("FUSE-43", test_the_open_of_a_killed_caller_leaves_no_handle)
def test_plant_an_open_counts_as_a_change(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("corral.fuse.interrupts._REPLACEABLE", frozenset({p.FLUSH}))


@caught_by("FUSE-4", test_the_references_of_a_reply_that_the_kernel_refused_are_returned)
def test_plant_what_was_not_taken_is_forgotten(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(FuseOperations, "undo", lambda self, opcode, node, payload: [])


@caught_by("FUSE-5", test_notifications_are_written_by_another_thread_and_complete)
def test_plant_notifications_are_written_at_once(patch: pytest.MonkeyPatch) -> None:
    async def write(self: _Writers, message: bytes) -> None:
        os.write(self._fd, message)
        self.sent += 1

    patch.setattr(_Writers, "write", write)
