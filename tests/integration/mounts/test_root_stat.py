"""A mount that waits answers `stat` of its root, and nothing else (FUSE-32)."""

import asyncio
import os
import stat

import pytest

from corral.fuse import rootstat
from tests.integration.fuse_support import mountpoint_in, serve

pytestmark = [pytest.mark.fuse, pytest.mark.root]


@pytest.fixture
def mountpoint(tmp_path, monkeypatch):
    monkeypatch.setattr(rootstat, "WAIT_S", 0.05)
    yield from mountpoint_in(tmp_path)


@pytest.mark.parametrize("missing", ["lock", "lease"])
def test_stat_gets_the_last_attributes_and_a_path_through_the_root_waits(mountpoint, missing):
    may_reply = [True]

    async def story(_mounted, filesystem):
        await asyncio.to_thread(os.mkdir, mountpoint / "images")
        await asyncio.to_thread(os.utime, mountpoint, ns=(1_000_000_001, 2_000_000_002))
        before = await asyncio.to_thread(os.stat, mountpoint)
        if missing == "lock":
            filesystem.gate("getattr")
        may_reply[0] = missing == "lock"
        lookups = filesystem.hits["lookup"]
        below = asyncio.ensure_future(asyncio.to_thread(os.stat, mountpoint / "images"))
        try:
            for _ in range(2):
                found = await asyncio.wait_for(asyncio.to_thread(os.lstat, mountpoint), 10)
                assert (found, found.st_mtime_ns, found.st_ctime_ns) == (before, 2_000_000_002, before.st_ctime_ns)
            assert not below.done()
            assert filesystem.hits["lookup"] == lookups
            filesystem.root.mode = stat.S_IFDIR | 0o700
        finally:
            may_reply[0] = True
            if missing == "lock":
                filesystem.open_gate("getattr")
        assert stat.S_ISDIR((await below).st_mode)
        assert (await asyncio.to_thread(os.stat, mountpoint)).st_mode & 0o777 == 0o700

    serve(mountpoint, story, may_reply=lambda: may_reply[0])
