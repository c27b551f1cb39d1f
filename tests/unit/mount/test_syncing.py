"""The decisions of `Syncs`, between stand-ins for the session, the filesystem and the processes of the block."""

import asyncio
import os
import socket
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock, Mock

import pytest

from corral.fuse import protocol as p
from corral.fuse.mounttable import device_number, own_entry
from corral.fuse.restart.ledger import MINOR, OWES_SYNCFS, Ledger
from corral.fuse.syncing import block
from corral.fuse.syncing.block import BlockFacts, DirtyBlock
from corral.fuse.syncing.program import ANSWER, ENDED, QUESTION, USER
from corral.mount.options import MountOptions
from corral.mount.syncing import Syncs

DEVICE = device_number(7, 0)


class Successor:
    """Has taken a fuseblk over, with one file that may be mapped."""

    def __init__(self, minor, server, channel):
        ledger = Ledger()
        ledger.words[MINOR], ledger.words[OWES_SYNCFS] = minor, 1
        self.session = Mock(ledger=ledger, unmounted=asyncio.Future(), has_left=False, notifier=AsyncMock())
        self.session.barred = None
        self.filesystem = Mock(syncfs=AsyncMock(), withdrawn=None, durability=Mock(mapped=lambda: [7], pending=int))
        self.server, self.syncs = server, Syncs("/srv/data", MountOptions())
        mounted = Mock(session=self.session, entry=own_entry(DEVICE, "/srv/data", ""))
        self.syncs.begin(mounted, self.filesystem, DirtyBlock(BlockFacts(DEVICE, 0, 0), channel), Mock())

    async def message(self):
        return ANSWER.unpack(await asyncio.wait_for(asyncio.get_running_loop().sock_recv(self.server, 100), 20))


@asynccontextmanager
async def successor(minor=p.SINCE_SYNCFS_OF_FUSEBLK - 1):
    server, channel = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    with server:
        made = Successor(minor, server, channel.detach())
        with made.syncs.block.channel:
            try:
                yield made
            finally:
                made.syncs.close()
                made.session.ledger.close()


@pytest.mark.parametrize(("minor", "opens"), [(p.SINCE_SYNCFS_OF_FUSEBLK - 1, 1), (p.SINCE_SYNCFS_OF_FUSEBLK, 0)])
def test_periodic_writeback_opens_no_file_if_the_kernel_sends_syncfs(monkeypatch, minor, opens):
    monkeypatch.setattr(DirtyBlock, "is_lost", False)

    async def story():
        async with successor(minor) as it:
            it.server.send(QUESTION.pack(1))
            assert [await it.message(), await it.message()] == [(USER, os.getpid()), (1, 0)]
            assert (it.session.notifier.write_pages.await_count, it.filesystem.syncfs.await_count) == (opens, 1)
            it.filesystem.commit_each_change.assert_not_called()

    asyncio.run(story())


def test_a_block_that_was_lost_during_a_restart_covers_no_request_of_the_backlog():
    async def story():
        async with successor() as it:
            assert it.filesystem.commit_each_change.called, "FUSE-56"

    asyncio.run(story())


def test_an_unmount_does_not_wait_for_a_lost_holder(monkeypatch):
    monkeypatch.setattr(block, "start", None)

    async def story():
        async with successor() as it:
            it.session.is_serving = False
            it.session.unmounted.set_result(None)
            assert [await it.message(), await it.message()] == [(USER, os.getpid()), (ENDED, 0)]

    asyncio.run(story())
