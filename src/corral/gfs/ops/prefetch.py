"""Files of one directory that a process probably reads one after the other: their glocks are requested together, and
neighbouring dinodes are read together. One by one, each file costs a hand-over and a read.

A process that goes through a directory may do so in any order, so each of its files probably helps soon. This is not so
for a directory with more files than the cache keeps. There, two orders gain anything. In the order of the directory
itself, the previous file is in the same leaf as the present one. In the order of inode numbers, by which rm, find and
du of GNU sort a large directory, the previous file lies a few blocks before the present one.
"""

from contextlib import suppress
from typing import Any, Final, final

from corral.api.stalls import HUNG_NS, Patience
from corral.gfs.cache.inode import Inode
from corral.gfs.cache.inodetable import INODES_MAX
from corral.gfs.disk import format as fmt
from corral.gfs.disk.directory import Directory
from corral.gfs.disk.dirents import Listed
from corral.gfs.disk.format import BlockDamaged
from corral.gfs.locking.glock import EX, SH
from corral.gfs.ops.glimpses import Glimpses
from corral.gfs.volume import Volume

READ_CLUSTER: Final = 256  # blocks: how far apart dinodes may lie that are read together
BESIDE_MAX: Final = 48  # files requested together after a lookup
SPAN_MAX: Final = 1024  # blocks that are searched for these files
ANY_ORDER_MAX: Final = INODES_MAX // 2  # files in a directory whose order does not matter
FEW: Final = 8  # A listing of so few names says nothing about its program.
LISTED_MAX: Final = 120_000  # rm, find and du read and sort 100,000 names at a time

type File = tuple[int, int]  # its block and its formal number


@final
class Place:
    """The position of a file that a process has used: its directory, the hash of its name, and its block."""

    __slots__ = ("directory", "hashed", "number")

    def __init__(self, directory: int = 0, hashed: int = 0, number: int = 0) -> None:
        self.directory = directory
        self.hashed = hashed
        self.number = number


@final
class Prefetch:
    def __init__(self, volume: Volume, glimpses: Glimpses) -> None:
        self.volume: Final = volume
        self.glimpses: Final = glimpses
        self._looked_up = Place()  # the last file that this node looked up for the first time
        self._removed = Place()  # the last file that this node removed and another node had
        self._listed: dict[int, int] = {}  # `listed` of the large directory that was listed last
        self._walked = False  # a process has gone through these files, so the next names begin another batch
        self._first: list[Listed] = []  # the first names of the directory that was listed last

    def expects_lookups(self, listed: list[Listed]) -> bool:
        """Notes the first names of a listing, for which the kernel always asks with readdirplus. Returns False if the
        last listing has led to hardly any lookup. Its program probably wants only names, and each needless glock costs
        another node a hand-over."""
        before, self._first, known = self._first, listed, self.volume.inodes.by_number
        used = 0
        for one in before:
            if one.number in known and known[one.number].view.last_name is not None:
                used += 1
        return used > 1 or len(before) <= FEW

    def after_listing(self, directory: Directory, listed: list[Listed]) -> None:
        """Keeps the files of a large directory that a process has just received, because such a directory cannot be
        searched by block."""
        if not listed or directory.entries <= ANY_ORDER_MAX or self.volume.locks.table.local:
            return
        if directory.listed is not self._listed or self._walked or len(self._listed) >= LISTED_MAX:
            self._listed.clear()
            self._listed, self._walked = directory.listed, False
        for one in listed:
            self._listed[one.number] = one.formal

    def after_first_lookup(self, directory: Directory, hashed: int, number: int) -> None:
        """Notes that this node looks file `number` up for the first time. If it did the same in this directory just
        before, a process is probably going through all its files, so the neighbouring files are fetched in the
        background."""
        before, self._looked_up = self._looked_up, Place(directory.number, hashed, number)
        inodes = self.volume.inodes
        files = self._worth_fetching(directory, self._looked_up, before)
        unmet = [(block, formal) for block, formal in files if block != number and block not in inodes.by_number]
        if not unmet:
            return
        beside = [inodes.inode(block, formal) for block, formal in unmet[:BESIDE_MAX]]
        self.glimpses.prepare([inode.number for inode in beside])
        self.volume.world.spawn(self._fetch_quietly(beside), "gfs: fetch the files beside")

    def before_removal(self, directory: Directory, hashed: int, number: int) -> None:
        """Notes that this node is about to remove file `number`, whose glock another node may have. If it did the same
        in this directory just before, a process is probably removing all its files, so the glocks of the neighbouring
        files are requested together with this file's."""
        before, self._removed = self._removed, Place(directory.number, hashed, number)
        inodes, table = self.volume.inodes, self.volume.locks.table
        beside: list[Inode] = []
        for block, formal in self._worth_fetching(directory, self._removed, before):
            if block != number and len(beside) < BESIDE_MAX:
                try:
                    inode = inodes.inode(block, formal)
                except OSError:
                    continue
                if not table.is_cached(inode.glock, EX):
                    beside.append(inode)
        if beside:
            self.volume.world.spawn(self._fetch_quietly(beside, EX), "gfs: fetch the files beside")

    def _worth_fetching(self, directory: Directory, now: Place, before: Place) -> list[File]:
        """The files that a process probably uses next, if it goes through the directory."""
        if before.directory != now.directory:
            return []
        if directory.listed and 0 < now.number - before.number <= READ_CLUSTER:
            self._walked = True
            return _listed_behind(directory.listed, now.number)
        if directory.entries > ANY_ORDER_MAX and not directory.in_one_leaf(now.hashed, before.hashed):
            return []
        return [(one.number, one.formal) for one in directory.beside(now.hashed)]

    async def _fetch_quietly(self, inodes: list[Inode], state: int = SH) -> None:
        """Fetches inodes and ignores errors. An operation that needs one of the inodes will raise its error."""
        with suppress(OSError, BlockDamaged):
            await self.fetch(inodes, state)

    async def fetch(self, inodes: list[Inode], state: int = SH) -> None:
        """Fetches inodes, except those that another node is writing: nothing may need their glocks at all."""
        volume, locks = self.volume, self.volume.locks
        inodes = [inode for inode in inodes if not self.glimpses.is_written_elsewhere(inode.number)]
        requested = [locks.fetch(volume.glock_of(inode), state) for inode in inodes]
        locks.pump()
        await self._wait_granted([granted for granted in requested if granted is not None])
        await volume.stalls.attempt(self._read_cached(inodes), Patience())

    async def _wait_granted(self, requested: list[Any]) -> None:
        """Waits at most HUNG_NS. A node whose disk hangs keeps the files that it has changed, and the caller may not
        need them."""

        def end() -> None:
            for late in requested:
                if not late.done():
                    late.set_result(None)

        timer = self.volume.world.call_at(self.volume.world.now() + HUNG_NS, end)
        try:
            for granted in requested:
                await granted
        finally:
            timer.cancel()

    async def _read_cached(self, inodes: list[Inode]) -> None:
        """Loads those of the inodes whose glocks can be held at once."""
        volume, locks = self.volume, self.volume.locks
        held = [inode for inode in sorted(inodes, key=_number) if locks.try_hold(inode.glock, SH)]
        try:
            await self._read_clusters([inode for inode in held if not inode.loaded and not self._is_in_memory(inode)])
        finally:
            for inode in held:
                volume.drop(inode, SH)

    def _is_in_memory(self, inode: Inode) -> bool:
        return self.volume.journal.newest_image(inode.number) is not None

    async def _read_clusters(self, inodes: list[Inode]) -> None:
        """Reads neighbouring dinodes together. `inodes` are held, and sorted by number."""
        at = 0
        while at < len(inodes):
            first = inodes[at].number
            upto = at + 1
            while (
                upto < len(inodes)
                and inodes[upto].number < first + READ_CLUSTER
                and inodes[upto].number - inodes[upto - 1].number <= fmt.CLUSTER
            ):
                upto += 1
            count = inodes[upto - 1].number - first + 1
            if inodes[upto - 1].number >= self.volume.superblock.blocks:
                return  # `Volume.load` finds out whether the filesystem has grown, or the entry is damaged.
            content = await self.volume.device.read_readable(first, count) if count > 1 else bytearray()
            for inode in inodes[at:upto]:
                if count > 1 and not inode.loaded and not self._is_in_memory(inode):
                    begin = (inode.number - first) * fmt.BLOCK
                    self._load_from(inode, content[begin : begin + fmt.BLOCK])
            at = upto

    def _load_from(self, inode: Inode, block: bytearray) -> None:
        """Loads an inode as `Volume.load` does, but raises nothing. An inode that cannot be loaded stays as it is, and
        `Volume.load` finds the error again when an operation needs the inode."""
        if fmt.fsid_of(block) not in (0, self.volume.fsid):
            return
        try:
            if self.volume.knows_size and fmt.DINODE_HEAD.unpack_from(block, fmt.HEADER_SIZE)[0] == inode.formal:
                self.volume.take_content(inode, block)
        except BlockDamaged, OSError:
            return


def _listed_behind(listed: dict[int, int], number: int) -> list[File]:
    """The next files by their blocks. They lie far apart if only a small part of the directory was listed."""
    files: list[File] = []
    for block in range(number + 1, number + 1 + SPAN_MAX):
        if block in listed:
            files.append((block, listed[block]))
            if len(files) == BESIDE_MAX:
                break
    return files


def _number(inode: Inode) -> int:
    return inode.number
