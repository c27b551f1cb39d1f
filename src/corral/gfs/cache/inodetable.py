"""The inodes in memory: one object for each file that is in use or was used lately, and the choice of what leaves."""

from collections import OrderedDict
from errno import EIO, ESTALE
from typing import Final, final

from corral.api.gfs import ROOT
from corral.gfs.cache.damage import Damaged, is_stand_in
from corral.gfs.cache.inode import Inode
from corral.gfs.cache.kernel.caches import KernelCaches
from corral.gfs.cache.kernel.view import KernelView, Place
from corral.gfs.cache.restartstate import KnownFile
from corral.gfs.disk import format as fmt
from corral.gfs.locking.glock import INODE, IOPEN, SH
from corral.gfs.locking.glocks import Glocks

INODES_MAX: Final = 20_000  # above this number, an inode stays only while it is in use
DEPTH_MAX: Final = 64  # directories in a path
LISTABLE: Final = 0o055  # The group and all others may read and enter a directory with these bits.
SHED_STEP: Final = 4  # inodes examined for each new one above INODES_MAX


@final
class InodeTable:
    """The inodes that a mount has in memory. `blocks`: the size of the filesystem; no inode lies behind it."""

    def __init__(self, locks: Glocks, kernel: KernelCaches, blocks: int) -> None:
        self.by_number: OrderedDict[int, Inode] = OrderedDict()  # the inode to be examined next comes first
        # The kernel knows these files from an earlier process. Each gets its object when it is first needed.
        self.inherited: Final[dict[int, KnownFile]] = {}
        # The kernel knows these blocks from a failed process. A hand-over can leave the dinode of a file in its place
        # whose commit was lost (GFS-84), so only the bitmap shows whether such a file exists.
        self.doubted: Final[set[int]] = set()
        self._by_name: Final[dict[Place, Inode]] = {}  # the files that the kernel has found by these names last
        self._locks: Final = locks
        self._kernel: Final = kernel
        self.blocks = blocks

    # --- finding -----------------------------------------------------------------------------------------------------

    def inode(self, number: int, formal: int) -> Inode:
        """The object for a file that is known by both numbers. Reads nothing. Raises ESTALE if the block now belongs to
        another file."""
        inode = self._find(number)
        if inode is None:
            inode = Inode(number, self._locks.table.get(INODE, number), formal)
            self.register(inode)
        elif formal and inode.formal != formal:
            if not inode.formal:
                inode.formal = formal
            elif inode.loaded:
                raise OSError(ESTALE, "stale file handle")
            else:
                # One of the two formal numbers is stale. Reading the block shows which file it belongs to.
                inode = Inode(number, inode.glock, formal)
        return inode

    def is_replaced(self, inode: Inode, formal: int) -> bool:
        """Returns whether the table has a newer object for this file, because another operation has read it."""
        current = self.by_number.get(inode.number)
        return current is not None and current is not inode and formal in (0, current.formal)

    def known(self, ino: int) -> Inode:
        """The inode to which the kernel refers by a node id that it has received before, or has taken from a file
        handle. No node frees a file that a kernel knows (GFS-27), so the block has not changed its file."""
        number = self._kernel.number_of(ino)
        inode = self._find(number)
        if inode is not None and not (inode.loaded or inode.in_use() or inode.dirty or inode.glock.queue):
            inode = None  # nothing refers to the earlier file in this block: take the file that is there now
            del self.by_number[number]
        if inode is None:
            if not fmt.SUPERBLOCK_AT < number < self.blocks:
                if is_stand_in(ino):
                    raise Damaged(EIO, "the file is damaged")
                raise OSError(ESTALE, "stale file handle")
            inode = self.inode(number, 0)
        return inode

    def _find(self, number: int) -> Inode | None:
        inode = self.by_number.get(number)
        if inode is None and number in self.inherited:
            known = self.inherited.pop(number)
            inode = Inode(number, self._locks.table.get(INODE, number), known.generation)
            inode.view.inherited(known.lookups, known.size_min, known.size_max)
            if known.parent:
                self.name(inode, (known.parent, known.name))
            self.register(inode)
        return inode

    def inherit(self, number: int, known: KnownFile) -> None:
        """Adds a file that the kernel knows from an earlier process. This mount may have looked at the block before,
        to see whether it is unlinked."""
        self.inherited[number] = known
        seen = self.by_number.get(number)
        if seen is None:
            return
        del self.inherited[number]
        if seen.formal in (0, known.generation):
            seen.formal = known.generation
            seen.view.inherited(known.lookups, known.size_min, known.size_max)
            if seen.loaded:
                seen.view.glock_arrived(seen.size)
        else:
            self._kernel.retire(known.node)

    def path_of(self, ino: int) -> bytes:
        """The path by which the kernel has found a file last, from what is in memory. If the path does not begin with
        /, some directories above it are missing. It is empty if nothing is known."""
        names: list[bytes] = []
        while ino != ROOT and len(names) < DEPTH_MAX:
            inode = self._find(self._kernel.number_of(ino))
            if inode is None or inode.view.last_name is None:
                return b"/".join(reversed(names))
            ino, name = inode.view.last_name
            names.append(name)
        return b"/" + b"/".join(reversed(names))

    def ancestry(self, ino: int) -> list[Inode]:
        """Returns a file and the directories above the name by which the kernel has found it last, as far as they are
        in memory."""
        found: dict[int, Inode] = {}
        inode = self._find(self._kernel.number_of(ino))
        while inode is not None and inode.number not in found:  # Outdated names can form a cycle.
            found[inode.number] = inode
            place = inode.view.last_name
            inode = None if place is None else self._find(self._kernel.number_of(place[0]))
        return list(found.values())

    def has_public_path(self, ino: int) -> bool:
        """Returns whether every user could find the path of this file by listing directories (ACCESS-6)."""
        inode = self._find(self._kernel.number_of(ino))
        if inode is None or inode.view.last_name is None:
            return ino == ROOT
        return self.is_listable(inode.view.last_name[0])

    def is_listable(self, ino: int) -> bool:
        """Returns whether every user may list this directory and all above it. An ACL may exclude a user."""
        for _ in range(DEPTH_MAX):
            inode = self._find(self._kernel.number_of(ino))
            if inode is None or inode.mode & LISTABLE != LISTABLE or inode.flags & fmt.ACCESS_ACL:
                return False
            if ino == ROOT or inode.view.last_name is None:
                return ino == ROOT
            ino = inode.view.last_name[0]
        return False

    def add_new(self, number: int, formal: int) -> Inode:
        """The object for a file that is being created, whatever the block contained before."""
        inode = Inode(number, self._locks.table.get(INODE, number), formal)
        inode.glock.flush_first = 0  # The block's release is durable, so no journal can replay an image of it.
        self.register(inode)
        return inode

    def register(self, inode: Inode) -> None:
        """Makes this the object for its block."""
        before = self._find(inode.number)
        if before is not None:
            del self.by_number[inode.number]
            if before is not inode:
                self._replace(before, inode)
        self.by_number[inode.number] = inode
        inode.glock.cached = inode
        if len(self.by_number) > INODES_MAX:
            self._shed()

    def _replace(self, before: Inode, inode: Inode) -> None:
        """The kernel knows the earlier file of a block only after a failure of this node, or if the filesystem is
        damaged. The new file then gets another node id. Open handles keep the old object, which stays stale."""
        if before.view.lookups:
            self._kernel.retire(self._kernel.ino_of(before.number))
            self.name(before, None)
        else:
            inode.view = before.view
        before.view = KernelView()
        before.loaded = False
        before.freed = True
        iopen, before.iopen = before.iopen, None
        if iopen is not None:
            self._locks.drop(iopen, SH)

    # --- names in the kernel -----------------------------------------------------------------------------------------

    def name(self, inode: Inode, place: Place | None) -> None:
        """The kernel knows the file by this name now. None: it has dropped its last name."""
        before = inode.view.last_name
        if before is not None and self._by_name.get(before) is inode:
            del self._by_name[before]
        if place is not None:
            self._by_name[place] = inode
        inode.view.named(place)

    def name_asked(self, place: Place) -> None:
        """The kernel looks this name up. It drops the name by itself unless the reply has the same file."""
        self._by_name.pop(place, None)

    def take_name(self, inode: Inode) -> Place | None:
        """The name that the kernel may still have for this file and for no other. Each name is returned once."""
        place = inode.view.last_name
        if place is None or self._by_name.get(place) is not inode:
            return None
        self.name(inode, None)
        return place

    # --- leaving -----------------------------------------------------------------------------------------------------

    def drop_lookups(self, number: int, lookups: int) -> Inode | None:
        """The kernel has forgotten `lookups` replies that named this inode. Returns the inode if none is left."""
        inode = self._find(number)
        if inode is None:
            return None
        inode.view.forgotten(lookups)
        if inode.view.lookups:
            return None
        self.name(inode, None)
        inode.recent = False
        if len(self.by_number) > INODES_MAX:
            self.by_number.move_to_end(number, last=False)
        return inode

    def unload(self, inode: Inode) -> None:
        """Drops what is cached of an inode. Nothing of it may be dirty."""
        if inode.data is not None:
            inode.data.drop_all()
        inode.forget_content()

    def forget(self, number: int) -> None:
        """Drops an inode with everything that is cached of it. Nothing of it may be dirty."""
        inode = self.by_number.pop(number, None)
        if inode is not None:
            self.unload(inode)
            if inode.glock.cached is inode:
                inode.glock.cached = None

    def _shed(self) -> None:
        """Examines the inodes that were examined longest ago. They are few, so the cost of a new inode does not depend
        on the size of the table. An unused inode leaves with its glock. An inode to which only the kernel refers stays
        until the kernel has forgotten it, and the kernel is asked to do so."""
        for _ in range(SHED_STEP):
            number, inode = next(iter(self.by_number.items()))
            self.by_number.move_to_end(number)
            glock = inode.glock
            busy = not glock.is_idle or glock.dirty or glock.logged
            if inode.recent:
                inode.recent = False
            elif busy or inode.opens:
                continue
            elif inode.view.lookups:
                self._kernel.forget_later(number)
            elif inode.is_idle:
                self.forget(number)
                self._locks.discard(glock)
                iopen = self._locks.table.glocks.get((IOPEN, number))
                if iopen is not None:
                    self._locks.discard_idle(iopen)
