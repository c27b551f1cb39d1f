"""Finds the system files, also without the master directory. A lost one can be rebuilt from the geometry or from the
claims, or as an empty journal."""

from contextlib import suppress
from typing import Final, final

import msgspec

from corral.gfs.cache.system import JOURNALS_MAX
from corral.gfs.disk import format as fmt
from corral.gfs.disk.extentnode import SHARE
from corral.gfs.disk.format import BLOCK, BlockDamaged
from corral.gfs.disk.superblock import Superblock
from corral.gfs.journal.ring import Ring
from corral.gfs.tools import mkfs
from corral.gfs.tools.fsck.blocks import corrected, kind_of
from corral.gfs.tools.fsck.claims import Range, merged
from corral.gfs.tools.fsck.groups import Groups, Totals
from corral.gfs.tools.fsck.names import name_at, offsets
from corral.gfs.tools.fsck.parts import Parts
from corral.gfs.tools.fsck.survey import Survey

# These files have one record in their dinodes.
RECORDS: Final = {b"statfs": fmt.STATFS, b"statfs_change": fmt.STATFS, b"inum": fmt.INUM, b"inum_range": fmt.INUM_RANGE}
OF_SLOTS: Final = (b"journal", b"statfs_change", b"inum_range", b"quota_change")


def kind_named(name: bytes) -> bytes:
    return name.rstrip(b"0123456789")


def required(superblock: Superblock) -> list[bytes]:
    of_slots = [kind + b"%d" % slot for slot in range(superblock.journals) for kind in OF_SLOTS]
    return [b"rindex", b"statfs", b"inum", b"quota", *of_slots]


def ranges_of(ring: Ring) -> list[Range]:
    return [(first, first + count) for _, first, count in ring.extents]


@final
class System:
    """The system files. `names` has the formal number and the block of each file, as far as these are known, and
    `files` those that are sound. `directories` is empty if the master directory must be built anew. `guessed` has the
    rings of the journals whose dinodes are lost, as mkfs has placed them."""

    def __init__(self, survey: Survey) -> None:
        self._survey: Final = survey
        self.names: Final[dict[bytes, tuple[int, int]]] = {}
        self.files: Final[dict[bytes, Parts]] = {}
        self.directories: Final[list[Parts]] = []
        self.rings: Final[dict[int, Ring]] = {}
        self.guessed: Final[dict[int, Ring]] = {}
        self.problems: Final[list[tuple[int, str]]] = []

    async def find(self) -> None:
        await self._read_directories()
        while b"journal%d" % self._survey.superblock.journals in self.names:  # A mount would count it too (jadd.py).
            superblock = self._survey.superblock
            self._survey.superblock = msgspec.structs.replace(superblock, journals=superblock.journals + 1)
        superblock = self._survey.superblock
        for name in sorted(self.names):
            await self._read_file(name)
        if self.directories and all(name in self.files for name in required(superblock)):
            return
        plan = await self._plan()
        if plan is not None:
            for name in sorted(plan.names.keys() - self.names.keys()):
                self.names[name] = plan.names[name]
                self.directories.clear()
                await self._read_file(name)
            self.guessed.update({slot: ring for slot, ring in enumerate(plan.rings) if slot not in self.rings})
        if any(b"journal%d" % slot not in self.names for slot in range(superblock.journals)):
            await self._search_journals()
        for name in required(superblock):
            if name not in self.names:
                self.problems.append((superblock.master, f"{name.decode()} cannot be found"))

    def drop_unnamed_slots(self, free: int, length: int) -> None:
        """Gives up the last slots if only a superblock counts them, and `free` blocks cannot hold their journals of
        this length. One wrong copy of the superblock would otherwise prevent the whole repair."""
        survey = self._survey
        counted = kept = survey.superblock.journals
        while self.directories and kept > 1 and not any(kind + b"%d" % (kept - 1) in self.names for kind in OF_SLOTS):
            kept -= 1
        if (counted - kept) * (length + len(OF_SLOTS)) > free:
            message = f"only {kept} of its {counted} journals exist, and there is no room for the others"
            survey.findings.add("superblock", fmt.SUPERBLOCK_AT, message)
            survey.superblock = msgspec.structs.replace(survey.superblock, journals=kept)

    async def planned_root(self) -> int:
        """Returns the formal number that mkfs has given to the root directory, or 0."""
        plan = await self._plan()
        return 0 if plan is None else plan.root_formal

    async def _read_directories(self) -> None:
        superblock = self._survey.superblock
        number = superblock.master
        try:
            while number:
                parts = await self._read(number, 0)
                if not parts.inode.is_directory or any(each.inode.number == number for each in self.directories):
                    raise BlockDamaged(number, "is not a directory of system files")
                self.directories.append(parts)
                for entry in (name_at(parts.names, at) for at in offsets(parts.names)):
                    self.names[entry.name] = entry.formal, entry.number
                number = parts.inode.goal_data if superblock.incompatible & fmt.SLOT_DIRECTORIES else 0
                if len(self.directories) > JOURNALS_MAX:
                    raise BlockDamaged(number, "is one slot directory too many")
        except BlockDamaged as error:
            self.problems.append((error.number, f"the master directory cannot be read: {error}"))
            self.directories.clear()

    async def _read(self, number: int, formal: int) -> Parts:
        parts = await self._survey.reader.parts(number, formal)
        inode = parts.inode
        if parts.damage:
            raise parts.damage[0]
        if parts.is_torn or not inode.flags & fmt.SYSTEM or inode.xattr or inode.family:
            raise BlockDamaged(number, "is not a system file")
        return parts

    async def _read_file(self, name: bytes) -> None:
        formal, number = self.names[name]
        try:
            parts = await self._read(number, formal)
            if not parts.inode.is_regular or any(each.inode.number == number for each in self.files.values()):
                raise BlockDamaged(number, "is another system file")
            if name == b"rindex":
                await self._check_rindex(parts)
            elif kind_named(name) == b"journal" and name[7:].isdigit():
                self.rings[int(name[7:])] = self._ring(parts)
            elif not parts.inode.flags & fmt.STUFFED:
                raise BlockDamaged(number, "has no record")
            elif (layout := RECORDS.get(kind_named(name))) is not None:
                parts.inode.record(layout)
            self.files[name] = parts
        except BlockDamaged as error:
            self.problems.append((number, f"{name.decode(errors='backslashreplace')} cannot be read: {error}"))

    async def _check_rindex(self, parts: Parts) -> None:
        groups = mkfs.groups_of(self._survey.superblock)
        items = parts.tree.items
        if sum(item[2] for item in items) != -(-len(groups) // fmt.RINDEX_MAX) or any(i[1] >= SHARE for i in items):
            raise BlockDamaged(parts.inode.number, "has another length than the geometry needs")
        for index, number in enumerate(at for _, first, count in items for at in range(first, first + count)):
            block = await self._survey.blocks.read(number, fmt.RINDEX)
            if block[fmt.HEADER_SIZE :] != mkfs.rindex_block(groups, index)[fmt.HEADER_SIZE :]:
                raise BlockDamaged(number, "differs from the geometry in the superblock")
            parts.meta.append(number)

    def _ring(self, parts: Parts) -> Ring:
        ring, position = Ring(parts.tree.items), 0
        for first, number, count in ring.extents:
            if first != position or number >= SHARE:
                raise BlockDamaged(parts.inode.number, f"has a hole at block {position}")
            position += count
        if position < mkfs.JOURNAL_LEAST or position * BLOCK != parts.inode.size:
            raise BlockDamaged(parts.inode.number, f"has {position} blocks, which is not its size")
        ranges = [each for other in (ring, *self.rings.values()) for each in ranges_of(other)]
        if sum(end - first for first, end in merged(ranges)) != sum(end - first for first, end in ranges):
            raise BlockDamaged(parts.inode.number, "has blocks of a journal twice")
        return ring

    # --- without names -----------------------------------------------------------------------------------------------

    async def _plan(self) -> mkfs.Plan | None:
        """Returns the places that mkfs has chosen. The place of the root shows how many journals it has made, and a
        sound journal shows their length."""
        superblock = self._survey.superblock
        lengths = {ring.blocks for ring in self.rings.values()}
        least = mkfs.planned(superblock, superblock.journals, mkfs.JOURNAL_LEAST)
        for name, (formal, number) in least.names.items() if least is not None and not lengths else ():
            if kind_named(name) == b"journal":
                with suppress(BlockDamaged):
                    lengths.add((await self._survey.reader.inode(number, formal)).size // BLOCK)
        for made in range(superblock.journals, 0, -1):
            usual = mkfs.default_journal(superblock.blocks_at_mkfs, made)
            for length in (*sorted(lengths, reverse=True), usual, mkfs.JOURNAL_LEAST):
                plan = mkfs.planned(superblock, made, length) if 0 < length < superblock.blocks else None
                if plan is not None and plan.root == superblock.root:
                    return plan
        return None

    async def _search_journals(self) -> None:
        """Finds added journals among all dinodes, because they may need a replay. A log header has the slot."""
        survey = self._survey
        groups = Groups(survey)
        known = {number for _, number in self.names.values()}
        for index in range(len(survey.claims.groups)):
            for number in await groups.recorded_dinodes(index):
                with suppress(BlockDamaged):
                    if number not in known and (await survey.blocks.head(number))["flags"] & fmt.SYSTEM:
                        await self._name_journal(await self._read(number, 0))

    async def _name_journal(self, parts: Parts) -> None:
        survey = self._survey
        for first, end in ranges_of(self._ring(parts)):
            for number in range(first, end):
                block = corrected(bytes(await survey.blocks.device.read(number)))
                if block is None or kind_of(block) != fmt.LOG_HEADER:
                    continue
                header = fmt.LOG_HEAD.read(block, fmt.HEADER_SIZE)
                name = b"journal%d" % header["slot"]
                if header["uuid"] == survey.superblock.uuid:
                    if name not in self.names and header["slot"] < survey.superblock.journals:
                        self.names[name] = parts.inode.formal, parts.inode.number
                        self.directories.clear()
                        await self._read_file(name)
                    return

    # --- what they contain -------------------------------------------------------------------------------------------

    def claim(self) -> None:
        """Claims the sound files, and reports the others."""
        survey = self._survey
        for block, message in self.problems:
            survey.findings.add("system file", block, message)
        survey.system_places.update(number for _, number in self.names.values())
        survey.reserve(survey.superblock.copy_2)
        if not self.directories:
            survey.reserve(survey.superblock.master, fmt.DINODE_STATE)
        for parts in (*self.directories, *self.files.values()):
            survey.reserve(parts.inode.number, fmt.DINODE_STATE)
            survey.formals.append(parts.inode.formal)
            survey.inodes += 1
            for number in parts.meta:
                survey.reserve(number)
        survey.directory_count += len(self.directories)
        for ring in self.rings.values():
            for _, first, count in ring.extents:
                survey.claims.claim(first, count)

    def named(self, kind: bytes) -> list[Parts]:
        return [parts for name, parts in self.files.items() if kind_named(name) == kind]

    def statfs(self) -> tuple[int, Totals] | None:
        """Returns the number of blocks and the totals that the statfs files record, or None if one of these files is
        lost."""
        superblock = self._survey.superblock
        if any(kind_named(name).startswith(b"statfs") and name not in self.files for name in required(superblock)):
            return None
        total, free, dinodes = self.files[b"statfs"].inode.record(fmt.STATFS)
        for parts in self.named(b"statfs_change"):
            _, more_free, more_dinodes = parts.inode.record(fmt.STATFS)
            free, dinodes = free + more_free, dinodes + more_dinodes
        grown = superblock.grown.blocks  # The files do not count these.
        return total + grown, Totals(free + grown, dinodes)
