"""SYNCFS, and the server of the dirty block between sockets that stand for the kernel, the holder and the mount."""

import asyncio
import contextlib
import errno
import os
import select
import socket
import struct
import subprocess
import threading
from types import SimpleNamespace

import pytest

from corral.fuse import protocol as p
from corral.fuse import replies
from corral.fuse.mount import Mount
from corral.fuse.mounttable import device_number, own_entry
from corral.fuse.restart.backlog import append_pending, read_backlog, write_backlog
from corral.fuse.restart.ledger import SENDS_SYNCFS
from corral.fuse.syncing import mapped, program
from corral.fuse.syncing.block import is_installed
from corral.fuse.syncing.mapped import MappedPages
from corral.fuse.syncing.program import ANSWER, ENDED, QUESTION, USER
from tests.support.models.memfs import MemoryFilesystem
from tests.support.plants.beside import caught_by
from tests.unit.fuse.kernel import Kernel


class Synced(MemoryFilesystem):
    commit: asyncio.Event | None = None

    async def syncfs(self) -> None:
        if self.commit is not None:
            await self.commit.wait()


def test_the_session_asks_for_syncfs_if_the_kernel_offers_it():
    async def high_flags(offered):
        kernel = await Kernel(Synced()).start()
        _, payload = await kernel.ask(p.INIT, struct.pack("=IIIII44x", 7, 47, 0, p.INIT_EXT, offered >> 32))
        assert kernel.session.ledger.words[SENDS_SYNCFS] == (offered == 1 << 44)
        await kernel.__aexit__()
        return struct.unpack_from("=I", payload, 32)[0] << 32

    assert [asyncio.run(high_flags(offered)) for offered in (0, 1 << 43, 1 << 44)] == [0, 0, 1 << 44]


def test_without_a_lease_only_a_syncfs_with_nothing_to_do_is_answered():
    async def story():
        filesystem, lease = Synced(), [True]
        async with Kernel(filesystem, may_reply=lambda: lease[0]) as kernel:
            lease[0] = False
            assert await kernel.ask(p.SYNCFS, bytes(8)) == (0, b"")
            filesystem.commit = asyncio.Event()
            asked = kernel.send(p.SYNCFS, bytes(8))
            while not kernel.session.requests.listed():  # noqa: ASYNC110 - the session has no event to wait for
                await asyncio.sleep(0)
            filesystem.commit.set()
            await kernel.held(1)
            lease[0] = True
            assert await kernel.answer() == (asked, 0, b"")

    asyncio.run(asyncio.wait_for(story(), 60))


def test_destroy_needs_no_lease():
    async def story():
        lease = [True]
        async with Kernel(Synced(), may_reply=lambda: lease[0]) as kernel:
            lease[0] = False
            assert await kernel.ask(p.DESTROY, b"") == (0, b"")

    asyncio.run(asyncio.wait_for(story(), 60))


@pytest.mark.interpreted
def test_a_sync_of_the_mount_begins_with_the_mapped_pages():
    """The pages of file 8 cannot be written by an fsync, so they are dropped."""
    steps = []

    class Noting(Synced):
        async def syncfs(self):
            steps.append("commit")

    async def write_pages(file):
        steps.append(f"fsync {file}")
        return file == 7

    async def drop(files):
        steps.append(f"drop {files}")

    async def story():
        async with Kernel(Noting()) as kernel:
            session = kernel.session
            session.notifier.write_pages, session.write_back = write_pages, drop
            session.operations.write_mapped = MappedPages(session, lambda: [7, 8]).write_back
            assert await kernel.ask(p.SYNCFS, bytes(8)) == (0, b"")

    asyncio.run(asyncio.wait_for(story(), 60))
    assert steps == ["fsync 7", "fsync 8", "drop [8]", "commit"], "FUSE-55"


@caught_by("FUSE-55", test_a_sync_of_the_mount_begins_with_the_mapped_pages)
def test_plant_syncs_skip_mapped_pages(patch):
    patch.setattr(MappedPages, "write_back", lambda _self: asyncio.sleep(0))


def test_a_long_sync_opens_no_files_that_have_been_closed(monkeypatch):
    monkeypatch.setattr(mapped, "BATCH", 2)
    files, written = [1, 2, 3, 4, 5], []

    async def write_pages(file):
        written.append(file)
        files[:] = [1, 4, 6]
        return True

    session = SimpleNamespace(notifier=SimpleNamespace(write_pages=write_pages))
    asyncio.run(MappedPages(session, files.copy).write_back())
    assert written == [1, 2, 4]


def test_the_unmount_of_a_fuseblk_does_not_keep_the_connection_open(monkeypatch):
    """A kill does not end the thread that waits for DESTROY, so that thread has only the standard streams."""
    unmounting, checked = threading.Event(), threading.Event()
    monkeypatch.setattr("corral.fuse.mount.unmount", lambda _path, lazy: unmounting.set() or checked.wait(20))

    async def story():
        session = SimpleNamespace(closed=asyncio.Future(), run=lambda: asyncio.sleep(0))
        task = asyncio.create_task(Mount(session, own_entry(device_number(7, 0), "/srv/data", "")).unmount())
        await asyncio.to_thread(unmounting.wait, 20)
        tables = [os.listdir(f"/proc/self/task/{each.native_id}/fd") for each in threading.enumerate()]
        checked.set()
        await task
        return [len(table) for table in tables]

    assert 3 in asyncio.run(story())


def test_the_cached_code_of_a_removed_version_does_not_count_as_installed(tmp_path, monkeypatch):
    assert is_installed()
    (tmp_path / "corral/fuse/syncing/__pycache__").mkdir(parents=True)
    (tmp_path / "corral/__init__.py").touch()
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    assert not is_installed()


def pair():
    return socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)


def request(opcode, unique, body=b""):
    return p.HEADER.pack(p.HEADER_SIZE + len(body), opcode, unique, 1, 0, 0, 0, 0, 0) + body


def test_the_guardian_answers_destroy_and_keeps_all_other_requests():
    kernel, ours = pair()
    with kernel, ours, open(write_backlog([request(p.STATFS, 2)]), "rb") as backlog:
        ours.setblocking(False)
        for each in (request(p.RELEASE, 4, bytes(24)), request(p.DESTROY, 6)):
            kernel.send(each)
        append_pending(ours.fileno(), backlog.fileno())
        assert kernel.recv(100) == replies.reply(6, b"")
        assert read_backlog(backlog.fileno()) == [request(p.STATFS, 2), request(p.RELEASE, 4, bytes(24))]


class Block:
    _question = b""

    def __init__(self, stack):
        ends = [stack.enter_context(each) for _ in range(3) for each in pair()]
        self.kernel, connection, self.mount, channel, self.holder, holder = ends
        for each in (self.kernel, self.mount, self.holder):
            each.settimeout(20)
        channel.setblocking(False)
        self._to_holder = os.dup(holder.fileno())
        from_server, self.to_spare = (stack.enter_context(each) for each in pair())
        self.spare = threading.Thread(target=program.outlast, args=(channel.fileno(), from_server.fileno()))
        self._server = program.Server(
            connection.fileno(), channel.fileno(), self._to_holder, holder.fileno(), self.to_spare.fileno()
        )
        self.thread = threading.Thread(target=self._server.run, daemon=True)
        self.thread.start()

    def write(self, unique):
        self.kernel.send(request(p.WRITE, unique, struct.pack("=QQI20x", 0, 0, program.SIZE) + bytes(program.SIZE)))

    def dirty(self):
        """Plays the holder, and returns the number of the question that follows."""
        assert self.holder.recv(1)
        while select.select([self.mount], [], [], 0)[0]:
            assert self.mount.recv(100) == self._question, "FUSE-53"  # Only the last one may be repeated.
        assert not select.select([self.kernel, self.mount], [], [], 2 * program.REPEAT_S)[0], "FUSE-53"
        self.holder.send(b"!")
        self._question = self.mount.recv(100)
        return QUESTION.unpack(self._question)[0]

    def reply(self):
        _, error, unique = replies.HEADER.unpack_from(self.kernel.recv(100))
        return unique, -error

    def end(self):
        self.mount.close()
        self.thread.join(20)
        assert not self.thread.is_alive()


@pytest.fixture
def block():
    with contextlib.ExitStack() as stack:
        yield (made := Block(stack))
        made.end()


def test_a_write_of_the_block_waits_for_a_commit_that_begins_after_it(block):
    block.write(2)
    first = block.dirty()
    block.write(4)
    block.kernel.send(request(p.GETATTR, 6, bytes(16)))
    assert block.reply() == (6, 0)
    assert QUESTION.unpack(block.mount.recv(100)) == (first,)  # The process that has read it may have died.
    block.mount.send(ANSWER.pack(first, 0))
    assert block.reply() == (2, 0)
    second = block.dirty()
    block.mount.send(ANSWER.pack(first, 0))
    block.mount.send(ANSWER.pack(second, errno.EIO))
    assert block.reply() == (4, errno.EIO), "FUSE-53"


@caught_by("FUSE-53", test_a_write_of_the_block_waits_for_a_commit_that_begins_after_it)
def test_plant_the_mount_is_asked_before_the_page_is_dirty(patch):
    def hurried(self, request=program.Server._request):
        request(self)
        self._is_asking = True
        self._ask()

    patch.setattr(program.Server, "_request", hurried)


@caught_by("FUSE-53", test_a_write_of_the_block_waits_for_a_commit_that_begins_after_it)
def test_plant_an_earlier_answer_counts(patch):
    def counted_once(self, dirtied=program.Server._dirtied):
        self._number = ENDED
        dirtied(self)

    patch.setattr(program.Server, "_dirtied", counted_once)


@pytest.mark.parametrize("has_holder", [True, False])
def test_a_write_does_not_wait_for_killed_processes_that_keep_the_channel_open(block, has_holder):
    with (
        subprocess.Popen(["cat"], stdin=subprocess.PIPE) as mount,
        subprocess.Popen(["cat"], stdin=subprocess.PIPE) as guardian,
    ):
        for user in (mount, guardian):
            block.mount.send(ANSWER.pack(USER, user.pid))
        block.write(2)
        if has_holder:
            block.dirty()
        else:
            assert block.holder.recv(1)  # Unlike a pipe, a socket with unread bytes would report a reset.
            block.holder.close()
        for user, seconds in ((mount, 2 * program.REPEAT_S), (guardian, 20)):
            assert block.thread.is_alive()
            user.kill()
            block.thread.join(seconds)
        assert not block.thread.is_alive()


@pytest.mark.parametrize("is_killed", [True, False])
def test_the_spare_outlasts_the_server_until_the_mount_has_ended_the_block_or_has_died(block, is_killed):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as mount:
        block.mount.send(ANSWER.pack(USER, mount.pid))
        block.write(2)
        block.dirty()
        block.to_spare.close()
        block.spare.start()
        block.spare.join(3 * program.REPEAT_S)
        assert block.spare.is_alive(), "FUSE-58"
        mount.kill() if is_killed else block.mount.shutdown(socket.SHUT_RDWR)
        block.spare.join(20)
        assert not block.spare.is_alive()


@pytest.mark.parametrize(("is_dirty", "is_stopped"), [(False, False), (True, True)])
def test_each_write_fails_after_the_death_of_the_mount_until_the_holder_ends(block, monkeypatch, is_dirty, is_stopped):
    """The page is dirtied exactly once before each reply, because a second sync may wait with its lock."""
    monkeypatch.setattr(program, "LINGER_S", 60)
    block.write(2)
    assert block.dirty() if is_dirty else block.holder.recv(1) == program.DIRTY
    block.end()
    failing = threading.Thread(target=block._server.fail_until_unmount, daemon=True)
    failing.start()
    if not is_dirty:
        assert not select.select([block.kernel], [], [], program.REPEAT_S)[0], "FUSE-60"
        block.holder.send(program.DIRTY)
    assert block.reply() == (2, errno.EIO)
    for unique in (4, 6):
        block.write(unique)
        while (order := block.holder.recv(1)) == program.LOOK:
            block.holder.send(order)
        assert not select.select([block.kernel], [], [], program.REPEAT_S)[0], "FUSE-60"
        monkeypatch.setattr(program, "LINGER_S", 0.1 if is_stopped and unique == 6 else 60)
        block.holder.send(order)
        assert block.reply() == (unique, errno.EIO)
    assert block.holder.recv(1) == program.LOOK
    if not is_stopped:
        block.holder.close()
    failing.join(20)
    assert not failing.is_alive()


def test_without_a_holder_a_write_waits_until_the_mount_has_ended_well(block, monkeypatch):
    monkeypatch.setattr(program, "LINGER_S", 0.01)
    block.holder.close()
    block.write(2)
    assert not select.select([block.kernel, block.mount], [], [], 2 * program.REPEAT_S)[0]
    block.mount.send(ANSWER.pack(ENDED, 0))
    assert block.reply() == (2, 0)
