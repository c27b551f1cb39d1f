"""The stage walk: follows the names from a directory down, and claims the blocks of each inode that it reaches.

An entry is right if a sound dinode has its block and its formal number. Memory is needed for the names of one
directory, for the directories that wait, and for the files whose names have not all been seen.
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple, final

from corral.gfs.cache.inode import S_IFMT, S_IFREG, Inode, check_head
from corral.gfs.disk import format as fmt
from corral.gfs.disk.extentnode import NUMBER, SHARE, ExtentNode
from corral.gfs.disk.format import BLOCK, CLUSTER, DINODE_STATE, BlockDamaged
from corral.gfs.disk.xattrs import FLAGS
from corral.gfs.locking.glock import INODE, Glock
from corral.gfs.tools.fsck.blocks import seems_former
from corral.gfs.tools.fsck.names import DIRECTORY, Name, by_block, name_at
from corral.gfs.tools.fsck.parts import Parts, items_of
from corral.gfs.tools.fsck.survey import Missing, Survey

STEP: Final = 4096  # inodes between two reports of progress
_UNUSUAL: Final = FLAGS | fmt.SYSTEM


class Parent(NamedTuple):
    """The directory whose entries are visited. If the scan has found these entries, `may_enter` decides which inodes
    they may bring back. `is_old` means that they come from an old image in a journal."""

    number: int
    formal: int
    may_enter: Callable[[int], bool] | None = None
    is_old: bool = False


@final
class Walk:
    """Visits directories, and enters their inodes. `expected` is the recorded number of inodes, for the progress."""

    def __init__(self, survey: Survey, expected: int) -> None:
        self._survey: Final = survey
        self._expected: Final = expected
        self._waiting: Final[list[Parent]] = []
        self._moved: Final[list[tuple[Parent, Name]]] = []  # These entries name directories with another parent.
        self._root: Final = ExtentNode(0, Glock(INODE, 0), 0, 0, is_loaded=True)
        self._reported = 0
        self.assembled: Final[set[int]] = set()  # These directories get their names from leaves of different ages.
        self.old_names: Final[list[tuple[Parent, Name]]] = []  # Their files may have newer names, so they wait.
        # A bitmap shows these found dinodes as removed, so they get no name from a directory in `assembled`.
        self.freed: Final[set[int]] = set()
        self.walked: list[int] | None = None  # This collects the directories that are walked, if it is a list.

    async def from_root(self) -> None:
        survey, number = self._survey, self._survey.superblock.root
        try:
            inode = await survey.reader.inode(number)
            if not inode.is_directory or inode.flags & fmt.SYSTEM:
                raise BlockDamaged(number, "is not a directory")
            block = bytes(await survey.blocks.read(number, fmt.DINODE))
            if seems_former(block, survey.superblock) and await self._has_dead_entry(number):
                raise BlockDamaged(number, "is a block of an earlier filesystem")
        except BlockDamaged as error:
            survey.missing.append(Missing(0, Name(b"", 0, number, DIRECTORY), error))
            return
        await self.enter(inode, None)
        await self.set_parent(number, Parent(number, inode.formal))
        await self.run()

    async def _has_dead_entry(self, directory: int) -> bool:
        reader = self._survey.reader
        parts = await reader.parts(directory)
        try:
            for at in by_block(parts.names):
                entry = name_at(parts.names, at)
                await reader.inode(entry.number, entry.formal)
        except BlockDamaged:
            return True
        return parts.is_torn

    async def run(self) -> None:
        """Walks the directories that wait. A directory with two names keeps the one in its parent."""
        while self._waiting or self._moved:
            while self._waiting:
                await self._directory(self._waiting.pop())
            if self._moved:
                await self._take_moved(*self._moved.pop())

    async def _take_moved(self, parent: Parent, entry: Name) -> None:
        survey = self._survey
        if self.is_taken(parent.number, entry):
            return
        if survey.is_entered(entry.number):
            await self.remove(parent.number, entry, "it is a second name of a directory")
            return
        try:
            await self.enter(await survey.reader.inode(entry.number, entry.formal), parent.may_enter)
        except BlockDamaged as error:  # It was an image in a journal, and its block has been claimed since.
            survey.missing.append(Missing(parent.number, entry, error))
            return
        await self.set_parent(entry.number, parent)
        await self.keep(parent.number, entry, DIRECTORY)

    async def set_parent(self, number: int, parent: Parent) -> None:
        survey = self._survey
        head = await survey.blocks.head(number)
        if (head["parent"], head["parent_formal"]) != (parent.number, parent.formal):
            survey.findings.add("parent", number, f"it names inode {head['parent']} as its parent", number)
            await survey.blocks.edit(number, {"parent": parent.number, "parent_formal": parent.formal})

    # --- one directory -----------------------------------------------------------------------------------------------

    async def _directory(self, parent: Parent) -> None:
        survey, number = self._survey, parent.number
        parts = await survey.reader.parts(number)
        await survey.claim_parts(parts)
        survey.directory_count += 1
        if self.walked is not None:
            self.walked.append(number)
        for error in parts.damage:
            survey.findings.add("lost data", error.number, f"names in this directory may be lost: {error}", number)
        if parts.damage or parent.is_old:
            survey.directories[number] = {}
            self.assembled.add(number)
        if parts.inode.flags & fmt.STUFFED and (parent.is_old or number in survey.blocks.lost):
            survey.with_old_names.update((name_at(parts.names, at).number, number) for at in by_block(parts.names))
        subdirectories = await self.visit(parent, parts.names)
        if number not in survey.directories:
            await self._check_counts(parts, subdirectories)

    async def _check_counts(self, parts: Parts, subdirectories: int) -> None:
        survey, inode = self._survey, parts.inode
        assert inode.directory is not None
        size = inode.size if inode.flags & fmt.STUFFED else parts.leaves * BLOCK
        for code, field, said, real in (
            ("entries", "entries", inode.directory.entries, parts.entries),
            ("size", "size", inode.size, size),
            ("links", "nlink", inode.nlink, 2 + subdirectories),
        ):
            if said != real:
                survey.is_suspect = survey.has_lost_pointers = True
                survey.findings.add(code, inode.number, f"its inode has {field} {said} instead of {real}", inode.number)
                await survey.blocks.edit(inode.number, {field: real})

    async def visit(self, parent: Parent, row: bytearray) -> int:
        """Checks entries of a directory, and enters their inodes. Returns the number of subdirectories."""
        survey, blocks = self._survey, self._survey.blocks
        is_usual = parent.may_enter is None and parent.number not in survey.directories
        subdirectories, index, window = 0, -1, b""
        for at in by_block(row):
            values = fmt.DIRENT.unpack_from(row, at)
            number: int = values[1]
            kind: int = values[5]
            if kind == DIRECTORY:
                await blocks.load_alone(number)
            elif is_usual and survey.claims.is_free(number):
                if number // CLUSTER != index:
                    index, window = number // CLUSTER, await blocks.load_window(number)
                if self.enter_plain(window, number, values[0], kind):
                    continue
            subdirectories += await self._entry(parent, name_at(row, at))
        return subdirectories

    async def _entry(self, parent: Parent, entry: Name) -> bool:
        """Returns whether the entry names a directory."""
        survey, number = self._survey, entry.number
        is_new = not survey.is_entered(number)
        if self.is_taken(parent.number, entry):
            return False
        if parent.is_old and entry.type != DIRECTORY:
            self.old_names.append((Parent(parent.number, parent.formal, parent.may_enter), entry))
            return False
        try:
            inode = await survey.reader.inode(number, entry.formal)
            if inode.flags & fmt.SYSTEM or number in survey.reserved or number == survey.superblock.root:
                raise BlockDamaged(number, "belongs to the filesystem itself")
            if inode.mode >> 12 != entry.type and inode.btime_ns < survey.superblock.created_ns:
                raise BlockDamaged(number, "is a block of an earlier filesystem")
            if not self._may_name(parent, number):
                if is_new and inode.nlink and parent.number not in self.assembled:
                    survey.lacks_children = True
                await self.remove(parent.number, entry, "")
                return False
            if inode.is_directory and (not is_new or (inode.parent, inode.parent_formal) != parent[:2]):
                self._moved.append((parent, entry))
                return True
            if is_new:
                await self.enter(inode, parent.may_enter)
            else:
                self._add_links(number, -1)
        except BlockDamaged as error:
            survey.missing.append(Missing(parent.number, entry, error, parent.may_enter is not None))
            return entry.type == DIRECTORY
        await self.keep(parent.number, entry, inode.mode >> 12 & 15)
        return inode.is_directory

    def is_taken(self, directory: int, entry: Name) -> bool:
        """Returns whether another leaf of a directory has had this name already."""
        return directory in self.assembled and entry.name in self._survey.directories[directory]

    def _may_name(self, parent: Parent, number: int) -> bool:
        """Returns whether an entry of this directory may name a sound dinode. A found entry may be outdated."""
        if parent.may_enter is None:
            return True
        if number in self.freed and parent.number in self.assembled:
            return False
        return self._survey.links.get(number, 0) > 0 if self._survey.is_entered(number) else parent.may_enter(number)

    async def keep(self, directory: int, entry: Name, kind: int) -> None:
        """Keeps an entry in its directory, and corrects its type if that differs from `kind`."""
        survey = self._survey
        if entry.type != kind:
            survey.findings.add("dirent", directory, "its entry has another type than its inode", directory, entry.name)
        if entry.type != kind or directory in survey.directories:
            (await survey.names_of(directory))[entry.name] = Name(entry.name, entry.formal, entry.number, kind)

    async def remove(self, directory: int, entry: Name, reason: str) -> None:
        """Removes an entry from a directory. It reports a finding unless `reason` is empty."""
        names = await self._survey.names_of(directory)
        if names.get(entry.name) == entry:
            del names[entry.name]
        if reason:
            self._survey.findings.add(
                "dirent", directory, f"the name is removed, because {reason}", directory, entry.name
            )

    # --- one inode ---------------------------------------------------------------------------------------------------

    async def enter(self, inode: Inode, may_enter: Callable[[int], bool] | None, *, is_old: bool = False) -> None:
        """Claims an inode at its first name. The entries of a directory are visited later, by `run`. If it raises
        BlockDamaged, it has claimed nothing."""
        survey = self._survey
        if inode.is_directory:
            survey.claim_dinode(inode.number, await self._head(inode))
            self._waiting.append(Parent(inode.number, inode.formal, may_enter, is_old))
        else:
            await self.enter_parts(await survey.reader.parts(inode.number, inode.formal))
        self._report()

    async def _head(self, inode: Inode) -> tuple[Any, ...]:
        block = await self._survey.blocks.read(inode.number, fmt.DINODE, inode.formal)
        return fmt.DINODE_HEAD.unpack_from(block, fmt.HEADER_SIZE)

    async def enter_parts(self, parts: Parts, state: int = DINODE_STATE) -> None:
        survey, inode = self._survey, parts.inode
        survey.claim_dinode(inode.number, await self._head(inode), state)
        await survey.claim_parts(parts)
        self._add_links(inode.number, inode.nlink - 1 if state == DINODE_STATE else 0)

    def enter_plain(self, window: bytes, number: int, formal: int, kind: int) -> bool:
        """Enters a file of this formal number and type that has no metadata besides its dinode. Returns False for any
        other block. This is the fast path for most files, because it makes no Inode object."""
        survey = self._survey
        if not survey.blocks.is_plain_dinode(window, number):
            return False
        at = number % CLUSTER * BLOCK
        head: tuple[Any, ...] = fmt.DINODE_HEAD.unpack_from(window, at + fmt.HEADER_SIZE)
        mode: int = head[1]
        flags: int = head[12]
        if head[0] != formal or mode >> 12 != kind or kind == DIRECTORY or flags & _UNUSUAL or head[20] or head[25]:
            return False
        try:
            check_head(number, head)
            if flags & fmt.STUFFED or mode & S_IFMT != S_IFREG:
                if head[6] != 1:
                    return False
            elif not self._claim_root(window, at, number, head):
                return False
        except BlockDamaged:
            return False
        survey.claim_dinode(number, head)
        self._add_links(number, head[4] - 1)
        self._report()
        return True

    def _claim_root(self, window: bytes, at: int, number: int, head: tuple[Any, ...]) -> bool:
        """Claims the extents in a dinode if they are all that the file has, and none is shared."""
        survey = self._survey
        if head[13] or head[15] > fmt.ROOT_ITEMS:
            return False
        self._root.parse_items(window, at + fmt.PAYLOAD_AT, head[15], survey.blocks.end)
        extents = items_of(self._root)
        total = 1
        for _, physical, count in extents:
            if physical & SHARE or not survey.claims.covers(physical & NUMBER, count):
                return False
            total += count
        if total != head[6]:
            return False
        survey.claim_extents(number, extents)
        return True

    def _add_links(self, number: int, count: int) -> None:
        if count:
            links = self._survey.links
            left = links.pop(number, 0) + count
            if left:
                links[number] = left

    def _report(self) -> None:
        done = self._survey.inodes
        if done >= self._reported + STEP:
            self._reported = done
            self._survey.progress("directories", done, max(done, self._expected))
