"""The barrier of FUSE-6 on the real kernel: its own requests, its substitutes, and the probe of each mount."""

import asyncio
import ctypes
import fcntl
import os
import signal
import sys
from asyncio.subprocess import PIPE
from collections.abc import Iterator
from pathlib import Path

import pytest

from corral.api.gfs import ROOT
from corral.fuse.coherence import barrier, opens, probe
from corral.fuse.coherence.notify import KernelNotifier
from corral.fuse.coherence.probe import Barriers
from corral.fuse.mount import Mount
from corral.fuse.mounttable import mounts
from corral.mount.guardian import waits_for_mount
from tests.integration.fuse_support import (
    mountpoint_in,
    serve,
    without_handles,
    without_locking_notifications,
)
from tests.support.models.memfs import MemoryFilesystem
from tests.support.plants.beside import caught_by

pytestmark = [pytest.mark.fuse, pytest.mark.root]  # Only root may open a file by its handle.

MINUTE = 60 * 1_000_000_000
FAN_CLOEXEC, FAN_CLASS_CONTENT, FAN_MARK_ADD, FAN_OPEN_PERM = 1, 4, 1, 0x10000


@pytest.fixture
def mountpoint(tmp_path: Path) -> Iterator[Path]:
    yield from mountpoint_in(tmp_path)


def test_the_barrier_needs_neither_the_filesystem_nor_the_right_to_reply(mountpoint: Path) -> None:
    """FUSE-18. The root belongs to another user, so the kernel asks for its attributes and its ACL."""
    may_reply = [True]

    async def story(mounted: Mount, filesystem: MemoryFilesystem) -> None:
        notifier = mounted.session.notifier
        await asyncio.to_thread((mountpoint / "file").write_bytes, b"content")
        await asyncio.to_thread(os.chown, mountpoint, 1000, 1000)
        await asyncio.to_thread(os.chmod, mountpoint, 0o770)
        await asyncio.to_thread(os.chmod, mountpoint / "file", 0o600)
        node = filesystem.at("file")
        await notifier.invalidate_inode(ROOT)
        hits, before = dict(filesystem.hits), mounted.session.statistics().requests
        may_reply[0] = False
        applied = asyncio.ensure_future(notifier.setattr_applied(node.ino))
        while not applied.done() and not mounted.session.statistics().held:  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(0.001)
        held, may_reply[0] = mounted.session.statistics().held, True
        await applied
        after = mounted.session.statistics().requests
        assert (held, notifier.barrier.failure, dict(filesystem.hits)) == (0, "", hits)
        assert after["GETATTR"] > before["GETATTR"]
        assert after["REMOVEXATTR"] == 1
        filesystem.nodes[ROOT].mode = 0o40755
        assert (await asyncio.to_thread(os.stat, mountpoint)).st_mode == 0o40755, "the kernel has kept the reply"

    serve(mountpoint, story, attr_valid_ns=MINUTE, may_reply=lambda: may_reply[0])


@caught_by("FUSE-18", test_the_barrier_needs_neither_the_filesystem_nor_the_right_to_reply)
def test_plant_the_filesystem_answers_the_barrier(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(barrier.threading, "get_native_id", lambda: -1)


@pytest.mark.parametrize("handles", [True, False])
def test_a_file_out_of_reach_gets_another_barrier(
    mountpoint: Path, handles: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story(mounted: Mount, filesystem: MemoryFilesystem) -> None:
        notifier = mounted.session.notifier
        await asyncio.to_thread((mountpoint / "file").write_bytes, b"content")
        await asyncio.to_thread(os.chmod, mountpoint / "file", 0o600)
        if handles:
            notifier.place = str(mountpoint.parent), mounted.entry.device
        else:
            without_handles(monkeypatch)
        await notifier.setattr_applied(filesystem.at("file").ino)
        assert ("detached, moved or covered" if handles else "not permitted") in notifier.barrier.failure
        assert "REMOVEXATTR" not in mounted.session.statistics().requests
        assert not notifier.failed

    serve(mountpoint, story)


def test_the_guardian_sees_a_barrier_that_waits_for_a_lock(mountpoint: Path) -> None:
    """Otherwise a killed process would never end, because the guardian holds the request that has the lock."""

    async def story(mounted: Mount, filesystem: MemoryFilesystem) -> None:
        await asyncio.to_thread((mountpoint / "file").write_bytes, b"content")
        filesystem.gate("setattr")
        changing = asyncio.ensure_future(asyncio.to_thread(os.chmod, mountpoint / "file", 0o600))
        await filesystem.arrived["setattr"].wait()
        passing = mounted.session.notifier._pass_lock(filesystem.at("file").ino)
        try:
            async with asyncio.timeout(30):
                while not waits_for_mount(os.getpid(), mounted.session.device.fd):  # noqa: ASYNC110 - it has no event
                    await asyncio.sleep(0.001)
            assert not passing.done()
        finally:
            filesystem.open_gate("setattr")
            await asyncio.gather(changing, passing)

    serve(mountpoint, story)


STORES = """import ctypes, mmap, os, sys
file = os.open(sys.argv[1], os.O_RDWR)
pages = mmap.mmap(file, 4096)
pages[0] = 1
ctypes.CDLL(None).sync_file_range(file, ctypes.c_int64(0), ctypes.c_int64(0), 2)
input()
"""


def test_the_kernel_confirms_its_pages_when_they_are_written_and_needs_no_lock_then(mountpoint: Path) -> None:
    """GFS-200. A chmod has the file's lock during the last question."""

    async def story(mounted: Mount, filesystem: MemoryFilesystem) -> None:
        notifier, path = mounted.session.notifier, mountpoint / "file"
        await asyncio.to_thread(path.write_bytes, bytes(4096))
        node = filesystem.at("file").ino
        filesystem.gate("write_from_cache")
        program = await asyncio.create_subprocess_exec(sys.executable, "-c", STORES, path, stdin=PIPE)
        await filesystem.arrived["write_from_cache"].wait()
        asked = asyncio.ensure_future(notifier.pages_written(node))
        early, _ = await asyncio.wait([asked], timeout=0.2)
        filesystem.open_gate("write_from_cache")
        is_confirmed = await asked
        await program.communicate(b"\n")
        assert (early, is_confirmed) == (set(), True), "GFS-200"

        filesystem.gate("setattr")
        changing = asyncio.ensure_future(asyncio.to_thread(os.chmod, path, 0o600))
        await filesystem.arrived["setattr"].wait()
        try:
            assert await asyncio.wait_for(notifier.pages_written(node), 10)
        finally:
            filesystem.open_gate("setattr")
            await changing

    serve(mountpoint, story)


def test_an_open_of_the_mount_gives_the_kernel_no_old_size(mountpoint: Path) -> None:
    """FUSE-48. The kernel's size rises after the thread has read it."""

    async def story(mounted: Mount, filesystem: MemoryFilesystem) -> None:
        notifier, path, sizes = mounted.session.notifier, mountpoint / "file", []
        await asyncio.to_thread(path.write_bytes, b"old")
        node, loop = filesystem.at("file").ino, asyncio.get_running_loop()

        def work(file: int) -> None:
            asyncio.run_coroutine_threadsafe(notifier.raise_size(node, 100), loop).result()
            opens.break_leases(file, for_writer=True)
            sizes.append(barrier.cached_size(file))

        assert await notifier._opens.call(notifier._target(node), work, 60, may_open=False)
        assert sizes == [100], "FUSE-48"

    serve(mountpoint, story)


@caught_by("FUSE-48", test_an_open_of_the_mount_gives_the_kernel_no_old_size)
def test_plant_the_own_reply_stays_valid(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(KernelNotifier, "before_own_reply", lambda *_: None)


def test_of_many_files_that_leave_together_only_few_are_opened_and_each_lease_is_broken(mountpoint: Path) -> None:
    def open_all() -> list[int]:
        files = [os.open(mountpoint / str(number), os.O_RDONLY | os.O_CREAT) for number in range(40)]
        for file in files[::13]:
            fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)  # This signal is ignored.
            fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        return files

    async def story(mounted: Mount, filesystem: MemoryFilesystem) -> None:
        session, files = mounted.session, await asyncio.to_thread(open_all)
        try:
            nodes = [filesystem.at(str(number)).ino for number in range(len(files))]
            await asyncio.gather(*(session.notifier.break_leases(node, for_writer=True) for node in nodes))
            assert {fcntl.fcntl(file, fcntl.F_GETLEASE) for file in files} == {fcntl.F_UNLCK}, "GFS-203"
            assert session.statistics().requests.get("OPEN", 0) <= opens.BREAKS_MAX
        finally:
            await asyncio.to_thread(lambda: [os.close(file) for file in files])

    serve(mountpoint, story)


def test_a_hand_over_goes_on_while_all_threads_for_opens_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story() -> None:
        own = opens.OwnOpens(barrier.FileBarrier(), lambda _job: asyncio.get_running_loop().create_future())
        target = barrier.Target(("/", 0), 2, 1)
        breaks = [own.break_leases(target, for_writer=True) for _ in range(opens.BREAKS_MAX + 1)]
        assert not any(await asyncio.wait_for(asyncio.gather(*breaks), 10))

    monkeypatch.setattr(opens, "LEASES_S", 0.01)
    asyncio.run(story())


def test_a_virus_scanner_holds_only_one_open_of_the_mount(mountpoint: Path) -> None:
    async def story(mounted: Mount, filesystem: MemoryFilesystem) -> None:
        notifier, path, libc = mounted.session.notifier, mountpoint / "file", ctypes.CDLL(None)
        await asyncio.to_thread(path.write_bytes, b"content")
        scanner = libc.fanotify_init(FAN_CLASS_CONTENT | FAN_CLOEXEC, os.O_RDONLY)
        if scanner < 0:
            pytest.skip("this kernel has no fanotify")
        try:
            mark = scanner, FAN_MARK_ADD, ctypes.c_uint64(FAN_OPEN_PERM), -1, bytes(path)
            assert await asyncio.to_thread(libc.fanotify_mark, *mark) == 0
            async with asyncio.timeout(10):
                for _ in range(2):
                    assert not await notifier.pages_written(filesystem.at("file").ino)
            assert len(notifier.barrier.threads) == 1
        finally:
            os.close(scanner)
        while notifier.barrier.threads:  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(0.001)

    serve(mountpoint, story)


def test_the_probe_finds_the_barrier_and_leaves_nothing() -> None:
    before = mounts(), len(os.listdir("/proc/self/fd"))
    found = asyncio.run(probe.probe())
    assert (found.by_call, found.untested, found.lack()) == (True, "", "")
    assert mounts() == before[0]
    assert len(os.listdir("/proc/self/fd")) <= before[1]


def test_the_probe_reports_an_ordinary_user_on_a_kernel_without_the_lock(monkeypatch: pytest.MonkeyPatch) -> None:
    without_locking_notifications(monkeypatch)
    found = asyncio.run(probe.probe())
    assert (found.by_notification, found.lack()) == (False, "")
    assert "by handle (moved), and the notifications" in found.lack("moved")
    without_handles(monkeypatch)
    assert "by handle (Operation not permitted), and the notifications" in asyncio.run(probe.probe()).lack()


def test_one_barrier_that_is_known_to_wait_is_enough() -> None:
    assert not Barriers(True, True, "refused").lack()
    assert "removexattr does not wait" in Barriers(False, True).lack()
    assert "could not be tested (no device)" in Barriers(False, False, "refused", "no device").lack()
