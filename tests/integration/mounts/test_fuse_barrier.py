"""The barrier of FUSE-6 on the real kernel: its own requests, its substitutes, and the probe of each mount."""

import asyncio
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from corral.api.gfs import ROOT
from corral.fuse.coherence import barrier, probe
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
