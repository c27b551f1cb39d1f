"""Makes a new inode below a directory: holds its block, and gives it the ACLs that it inherits.

A caller holds the directory in EX, awaits `hold_block`, and then calls `enter` in the step that names the inode.
"""

from typing import Final, final

from corral.api.gfs import Caller
from corral.base.time import MILLISECOND
from corral.gfs.cache.inode import S_IFDIR, S_IFLNK, S_IFMT, Inode
from corral.gfs.disk import acl
from corral.gfs.disk import format as fmt
from corral.gfs.disk.xattrs import LINK_REST, blocks_for
from corral.gfs.locking.glock import EX, Glock
from corral.gfs.space.allocation import Allocation, HeldGroups
from corral.gfs.space.creation import Creation
from corral.gfs.space.quota.admission import NO_INTENTS, creating
from corral.gfs.space.quota.tickets import Intent
from corral.gfs.space.superblocks import FeatureSwitch
from corral.gfs.space.xattrstore import load_xattrs, put_xattrs

BUSY_PAUSE: Final = MILLISECOND


@final
class NewFile:
    """An inode that is to be created. `target`: the content of a symbolic link. `hold_block` sets `space` and `glock`,
    and limits `mode` by the umask or the default ACL."""

    __slots__ = ("caller", "formal", "glock", "mode", "rdev", "space", "target", "xattrs")

    def __init__(self, formal: int, mode: int, caller: Caller, rdev: int, target: bytes) -> None:
        self.formal = formal
        self.mode = mode
        self.caller = caller
        self.rdev = rdev
        self.target = target
        self.xattrs: dict[bytes, bytes] = {}
        self.space: HeldGroups
        self.glock: Glock


@final
class Making:
    """Makes the new inodes of one mount. `xattrs` switches on the feature that long symbolic links need."""

    def __init__(self, allocation: Allocation, creation: Creation, xattrs: FeatureSwitch) -> None:
        self.volume: Final = allocation.volume
        self.allocation: Final = allocation
        self.creation: Final = creation
        self.xattrs: Final = xattrs

    async def hold_block(
        self,
        new: NewFile,
        parent: Inode,
        growth: int,
        other: int = 0,
        grown: Inode | None = None,
        intents: list[Intent] = NO_INTENTS,
    ) -> None:
        """Holds a free block for the dinode until `done`, in a group that also has `growth` blocks for the directory
        `grown`, or for the parent. The group of the block `other` is held too, unless that is 0. `intents` are those
        of the rest of the step."""
        world = self.volume.world
        if new.mode & S_IFMT == S_IFLNK:
            if len(new.target) > fmt.PAYLOAD:
                new.xattrs[LINK_REST] = new.target[fmt.PAYLOAD :]
        elif parent.flags & fmt.DEFAULT_ACL and (default := (await load_xattrs(self.volume, parent)).get(acl.DEFAULT)):
            _inherit(new, default)
        else:
            new.mode &= ~(new.caller.umask & 0o777)
        blocks, goal = 1 + (blocks_for(new.xattrs) if new.xattrs else 0), parent.goal_dinode or parent.number
        if self.volume.has_quotas:
            intents = [*intents, creating(parent, new.caller, blocks)]
        while True:
            space = await self.allocation.space_with(blocks + growth, goal, grown or parent, other, intents)
            try:
                glock = await self.creation.find_free(space.rgrp, parent.goal_dinode)
            except BaseException:
                space.done()
                raise
            if glock is not None:
                new.space, new.glock = space, glock
                return
            # The group is not held during this pause, so a node that is freeing one of the inodes can finish.
            space.done()
            await world.sleep_until(world.now() + BUSY_PAUSE)

    def enter(self, new: NewFile, parent: Inode) -> Inode:
        """Creates the inode, with one link. It does not wait."""
        volume, creation, rgrp, number = self.volume, self.creation, new.space.rgrp, new.glock.number
        fresh = volume.inodes.add_new(number, new.formal)
        rgrp.take_dinode(number)
        volume.journal.running.taken.add(number)
        volume.touch_group(rgrp)
        self.allocation.totals.count(-1, 1)
        creation.fill(fresh, parent, new.mode, new.caller, new.rdev, new.target)
        if new.xattrs:
            del fresh.payload[fmt.PAYLOAD :]
            put_xattrs(new.space.for_inode(fresh), fresh, new.xattrs)
        new.space.created(fresh)
        parent.goal_dinode = number
        volume.touch(fresh)
        creation.fetch_next(rgrp, number)
        return fresh

    def done(self, new: NewFile) -> None:
        self.volume.locks.drop(new.glock, EX)
        new.space.done()


def _inherit(new: NewFile, default: bytes) -> None:
    """Applies the default ACL of the parent, which takes the place of the umask (acl(5))."""
    new.mode &= ~0o777 | acl.mode_of(default)
    if not acl.is_minimal(default):
        new.xattrs[acl.ACCESS] = default
    if new.mode & S_IFMT == S_IFDIR:
        new.xattrs[acl.DEFAULT] = default
