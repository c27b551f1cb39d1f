"""The totals of the filesystem, as statfs(2) reports them: the free blocks and the dinodes.

Each slot counts its own changes in a system file of its own, `statfs_change<slot>`, in the same transaction that takes
or frees the blocks. So nodes do not compete for one lock whenever they create a file. From time to time, each node adds
its changes to the file `statfs`, which all nodes read (commits.py). After a node has failed, one of the other
mounts adds them. The files do not count the blocks that grows have added, so a grow needs no transaction.
"""

from typing import Final, final

from corral.api.gfs import FilesystemUsage
from corral.gfs.cache.inode import Inode
from corral.gfs.disk import format as fmt
from corral.gfs.locking.glock import EX, SH, TRY
from corral.gfs.volume import Volume

SPARE: Final = 2  # Data never gets so many blocks of each group, because an extent may need them for nodes.
FLOOR_MAX: Final = 32


@final
class Totals:
    def __init__(self, volume: Volume) -> None:
        self.volume: Final = volume
        # Each group keeps so many more blocks for pages that the kernel gets on a full disk (GFS-197).
        self.floor = min(FLOOR_MAX, volume.superblock.rgrp_blocks // 2048 * 8)
        self.free_change = 0  # this slot's change since it last added its changes to the totals
        self.dinode_change = 0
        self._change: Inode  # the system file with these two numbers

    async def load(self) -> None:
        """Loads this slot's changes. It is called once, after the first round of recovery."""
        volume = self.volume
        self._change = await volume.keep_system(b"statfs_change%d" % volume.slot)
        _, self.free_change, self.dinode_change = volume.record(self._change, fmt.STATFS)

    def count(self, free: int, dinodes: int) -> None:
        """Changes this slot's part of the totals, in the transaction that takes or frees the blocks."""
        self.free_change += free
        self.dinode_change += dinodes
        change = self._change
        fmt.STATFS.pack_into(change.payload, 0, 0, self.free_change, self.dinode_change)
        self.volume.journal.add(change)

    @property
    def unpublished(self) -> bool:
        """True if this slot has changes that other nodes do not see yet."""
        return bool(self.free_change or self.dinode_change)

    async def publish(self) -> None:
        """Adds this slot's changes to the totals that all nodes read."""
        if self.unpublished and not self.volume.options.read_only:
            await self._merge(self._change)

    async def publish_for(self, slot: int) -> None:
        """Adds the changes of a slot whose node has failed. They are durable on return."""
        volume = self.volume
        try:
            change = await volume.hold_system(b"statfs_change%d" % slot, EX, TRY)
        except BlockingIOError:
            return  # the slot has a new owner, which continues with these changes
        try:
            _, free, dinodes = volume.record(change, fmt.STATFS)
            if free or dinodes:
                await self._merge(change)
                await volume.journal.commit()
        finally:
            volume.drop(change, EX)
        volume.locks.give_up(change.glock)

    async def _merge(self, change: Inode) -> None:
        """Adds the changes in this file to the totals and sets them to zero, in one transaction: they must not be
        counted twice, or not at all, if this node fails."""
        volume = self.volume
        master = await volume.hold_system(b"statfs", EX)
        try:
            total, all_free, all_dinodes = volume.record(master, fmt.STATFS)
            _, free, dinodes = volume.record(change, fmt.STATFS)  # not earlier: `count` may have run during the wait
            fmt.STATFS.pack_into(master.payload, 0, total, all_free + free, all_dinodes + dinodes)
            fmt.STATFS.pack_into(change.payload, 0, 0, 0, 0)
            if change is self._change:
                self.free_change = self.dinode_change = 0
            volume.touch(master)
            volume.touch(change)
        finally:
            volume.drop(master, EX)

    async def usage(self) -> FilesystemUsage:
        """The totals and this slot's own changes. Newer changes of other slots follow within PUBLISH_INTERVAL."""
        volume = self.volume
        master = await volume.hold_system(b"statfs", SH)
        try:
            total, free, dinodes = volume.record(master, fmt.STATFS)
        finally:
            volume.drop(master, SH)
        await volume.learn_size()
        total += volume.rgrps.grown.blocks
        free += volume.rgrps.grown.blocks
        free = min(max(0, free + self.free_change), total)  # other nodes may have used or freed more since
        available = max(0, free - (SPARE + self.floor) * len(volume.rgrps))
        return FilesystemUsage(fmt.BLOCK, total, free, available, max(0, dinodes + self.dinode_change) + free, free)
