"""SYNCFS, which Linux sends from version 7.4 on."""

import asyncio
import struct

from corral.fuse import protocol as p
from corral.mount.report import sync_of
from tests.support.models.memfs import MemoryFilesystem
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
        assert sync_of(kernel.session, always=False) == ("syncfs" if offered else "fsync")
        await kernel.__aexit__()
        return struct.unpack_from("=I", payload, 32)[0] << 32

    assert [asyncio.run(high_flags(offered)) for offered in (0, 1 << 43)] == [0, 1 << 43]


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
