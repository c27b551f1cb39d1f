"""fsck: checks all structures of a filesystem against each other, reports findings as records, and repairs in place.

    1 superblock, its copies, master directory, rindex        (restored; if that is impossible: MountRefused)
    2 journals: replayed (repair), or reported and then read as if they had been replayed
    3 every name from the roots down, every inode's blocks    -> the owner of each block, the names of each inode
    4 dinodes that no directory names                         -> lost+found; those without names are freed
    5 bitmaps, counts, statfs, quotas                         -> as steps 3 and 4 have found them

No node may have the device mounted. Repairs are written directly to their places, and may be repeated. During a repair
the superblock has the mark UNDER_REPAIR, with which no node can mount the filesystem.
"""

from collections.abc import Callable
from contextlib import suppress
from errno import ENOSPC
from typing import Final, final

import msgspec

from corral.base.world import Disk, World
from corral.gfs.disk import format as fmt
from corral.gfs.disk.device import Device
from corral.gfs.disk.dirents import Listed
from corral.gfs.disk.format import BLOCK, DINODE_STATE, UNLINKED, USED, BlockDamaged
from corral.gfs.disk.inode import S_IFREG, Inode
from corral.gfs.disk.meta import Meta
from corral.gfs.disk.superblock import MountRefused, Superblock
from corral.gfs.disk.superblock import read as read_superblock
from corral.gfs.disk.system import (
    names_in,
    read_chain,
    read_master,
    read_rindex_entries,
    read_system_inode,
    ring_of,
    saved_master,
    system_directories,
)
from corral.gfs.journal.replay import JournalDamaged, clean_header, read_headers, replay_slot, scan
from corral.gfs.journal.ring import Ring
from corral.gfs.locking.glock import INODE, Glock
from corral.gfs.tools import mkfs
from corral.gfs.tools.claim import Claim
from corral.gfs.tools.fsck.added import is_system, master_again
from corral.gfs.tools.fsck.bitmap import Bitmaps
from corral.gfs.tools.fsck.families import FamilyCheck
from corral.gfs.tools.fsck.lostfound import Orphan, reattach
from corral.gfs.tools.fsck.quotas import QuotaCheck
from corral.gfs.tools.fsck.salvage import Salvaged, empty_root, salvage, salvage_xattrs

FINDINGS_MAX: Final = 10_000
RECORDS: Final[dict[bytes, fmt.StructLayout | None]] = {
    b"statfs": fmt.STATFS,
    b"statfs_change": fmt.STATFS,
    b"inum": fmt.INUM,
    b"inum_range": fmt.INUM_RANGE,
    b"quota": None,
    b"quota_change": None,
}
WINDOWS: Final = 64  # clusters of dinodes kept: 16 MiB


class Finding(msgspec.Struct, frozen=True):
    """One error. `code` is stable; `block` is its place; `repaired`: whether it was repaired."""

    code: str
    block: int
    message: str
    repaired: bool


class Report(msgspec.Struct):
    """The result of a check. `clean`: no error was found. The counts are those of the filesystem after repairs."""

    findings: list[Finding] = []
    inodes: int = 0
    directories: int = 0
    blocks_used: int = 0
    blocks_free: int = 0
    journals_replayed: list[int] = []

    @property
    def clean(self) -> bool:
        return not self.findings

    @property
    def repaired(self) -> bool:
        """True if every error was repaired."""
        return all(finding.repaired for finding in self.findings)


async def check(
    world: World,
    disk: Disk,
    *,
    repair: bool = False,
    progress: Callable[[str, int, int], None] | None = None,
    claim: Claim | None = None,
) -> Report:
    """Checks a filesystem, and repairs it if `repair` is set. `claim` is given if other machines may have the device
    too. Raises MountRefused if the superblock or the system files cannot be found, OSError if the device fails or
    another command writes to it."""
    device = Device(world, disk, None if claim is None else claim.guard)
    if repair and claim is not None:
        await read_superblock(device, repair=True)  # nothing is written to the disk of another program
        await claim.take()
    checker = Checker(world, device, repair=repair, progress=progress)
    await checker.run()
    return checker.report


@final
class Known:
    """The facts about one inode, collected when its blocks were checked."""

    __slots__ = ("entries", "formal", "inode", "is_directory", "links", "nlink", "parent", "subdirectories")

    def __init__(self, inode: Inode) -> None:
        self.inode: Inode | None = inode
        self.formal = inode.formal
        self.nlink = inode.nlink
        self.is_directory = inode.is_directory
        self.parent = inode.parent
        self.links = 0
        self.subdirectories = 0


@final
class Checker:
    def __init__(
        self,
        world: World,
        device: Device,
        *,
        repair: bool,
        progress: Callable[[str, int, int], None] | None,
    ) -> None:
        self.world = world
        self.device = device
        self.repair = repair
        self.progress = progress
        self.report = Report()
        self.superblock: Superblock
        self.system: dict[bytes, tuple[int, int]] = {}
        self.bitmaps: Bitmaps
        self.quotas: Final = QuotaCheck(self)
        self.known: dict[int, Known] = {}
        self.bad: set[int] = set()  # inodes that cannot be read
        self.unplaced: int | None = None  # the first slot whose journal cannot be found
        self.formals: dict[int, int] = {}
        self.lost: list[Orphan] = []
        self.replaced: dict[int, Meta] = {}  # blocks of directories instead of damaged ones, until they are written
        self.windows: dict[int, bytearray] = {}  # the clusters read last
        self.families = FamilyCheck(self, self._claim)

    # --- findings ----------------------------------------------------------------------------------------------------

    def found(self, code: str, block: int, message: str, *, repaired: bool = False) -> None:
        if len(self.report.findings) < FINDINGS_MAX:
            self.report.findings.append(Finding(code, block, message, repaired))

    def note(self, stage: str, done: int, total: int) -> None:
        if self.progress is not None:
            self.progress(stage, done, total)

    async def write_meta(self, meta: Meta) -> None:
        self.windows.pop(meta.number // fmt.CLUSTER, None)
        await self.device.write(meta.number, [meta.seal()])

    # --- the run -----------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        self.superblock, problems = await read_superblock(self.device, repair=True)
        try:
            await self._run(problems)
        except Exception:
            # The sound part of a failing device must stay accessible. After a kill, another fsck removes the mark.
            if self.repair:
                with suppress(OSError):
                    await self._admit_mounts()
            raise

    async def _run(self, problems: list[str]) -> None:
        await self._superblock(problems)
        advice = "restore the superblock or the disk"
        try:
            if await self._fixed_blocks() and not self.repair:
                advice = "fsck --repair restores them"
            # A journal may contain the newest state of the master directory: read it, replay, and read it again.
            self.system = await read_master(self.device, self.superblock, partial=True)
            await self._journals()
            if self.unplaced is not None and self.repair:
                await self._give_up_journals(self.unplaced)
            self.system = await read_master(self.device, self.superblock, partial=True)
            tops = [inode.number for inode in await system_directories(self.device, self.superblock, partial=True)]
            await self._system_files()
            entries = await read_rindex_entries(self.device, self.superblock, self.system)
        except BlockDamaged as error:
            raise MountRefused(f"the system files cannot be found: {error}; {advice}") from None
        self.bitmaps = Bitmaps(self.device, [*entries, *self.superblock.grown])
        await self.bitmaps.load(self)
        self._claim_fixed()
        for number in tops:
            await self._walk(number, "system files")
        if self.repair:
            await self._restore_root()
        await self._walk(self.superblock.root, "directories")
        await self._orphans()
        await self.families.run(self.superblock.blocks)
        for meta in self.replaced.values():
            await self.write_meta(meta)
        await self._links()
        await self.quotas.compare(has_orphans=bool(self.lost))
        await self._compare()
        await self._statfs()
        await self._formal_numbers()
        if self.repair:
            await self.device.flush()
            if self.lost:
                await reattach(self.world, self.device.disk, self.lost)
            await self.quotas.recount()
            await self._admit_mounts()
        self.note("done", 1, 1)

    async def _superblock(self, problems: list[str]) -> None:
        superblock = self.superblock
        if superblock.is_under_repair:
            problems.append("a repair was interrupted, or another node repairs it now")
        if self.repair:
            # First of all, because a node that mounts now would use blocks that this repair then marks as free.
            incompatible = superblock.incompatible | fmt.UNDER_REPAIR
            self.superblock = msgspec.structs.replace(superblock, incompatible=incompatible)
            await self.device.write(fmt.SUPERBLOCK_AT, [self.superblock.image(fmt.SUPERBLOCK_AT)], flush=True)
            await self._restore_master()
        for problem in problems:
            self.found("superblock", fmt.SUPERBLOCK_AT, problem, repaired=self.repair)
        for number in (fmt.SUPERBLOCK_AT, superblock.copy_1, superblock.copy_2):
            if not number:
                continue
            if number != fmt.SUPERBLOCK_AT and bytes(await self.device.read(number)) != superblock.image(number):
                self.found("superblock copy", number, "differs from the superblock", repaired=self.repair)
            if self.repair:
                await self.device.write(number, [self.superblock.image(number)])

    async def _admit_mounts(self) -> None:
        """Ends the repair. The superblock itself is written last, so that no node mounts before the rest is durable."""
        marked = self.superblock
        self.superblock = msgspec.structs.replace(marked, incompatible=marked.incompatible & ~fmt.UNDER_REPAIR)
        for number in (marked.copy_1, marked.copy_2, fmt.SUPERBLOCK_AT):
            # After an error, the place of a copy may still hold the saved master directory.
            if number and bytes(await self.device.read(number)) == marked.image(number):
                await self.device.write(number, [self.superblock.image(number)], flush=True)

    async def _restore_master(self) -> None:
        """Restores the master directory from its saved block. A power failure while a journal was added can leave the
        master directory torn, and its earlier content in the place of a copy of the superblock (ops/jadd.py). The
        replay of a journal then restores its newest state."""
        saved = await saved_master(self.device, self.superblock)
        number = self.superblock.master
        if saved is None:
            return
        try:
            await read_chain(self.device, self.superblock, await self.device.read(number))
        except BlockDamaged:
            self.found("system file", number, "the master directory was being written", repaired=True)
            await self.device.write(number, [saved])
            await self.device.flush()

    async def _fixed_blocks(self) -> bool:
        """Restores the master directory, the rindex and the journals' dinodes. These blocks stay as mkfs made them, and
        no node can mount without them. Damaged ones are restored if the others are, byte for byte, what mkfs would
        write, and so prove their places: the directory proves the places of the files, or the files prove the place of
        the directory. Returns whether this was possible."""
        try:
            self.system = await read_master(self.device, self.superblock)
            await read_rindex_entries(self.device, self.superblock, self.system)
            for slot in range(self.superblock.journals):
                await ring_of(self.device, self.superblock, self.system, slot)
        except (BlockDamaged, JournalDamaged):
            # Some journals may have been added after mkfs. Only the files show how many, so every number is tried.
            for made in range(self.superblock.journals, 0, -1):
                if await self._make_anew(made):
                    return True
        return False

    async def _make_anew(self, made: int) -> bool:
        images, length = await self._as_made(made)
        master, added = self.superblock.master, made < self.superblock.journals
        bad: list[int] = []
        for number, image in sorted(images.items()):
            block = bytes(await self.device.read(number))
            if not fmt.verified(block) or fmt.HEADER.unpack_from(block)[3] != number:
                bad.append(number)
            elif block[fmt.HEADER_SIZE :] != image[fmt.HEADER_SIZE :] and not (added and number == master):
                return False
        names = [number for number in bad if number == master or _kind(images[number]) == fmt.LEAF]
        if names and names != bad:
            return False
        if names and added:
            again = await master_again(self.device, self.superblock, made, length, self._read_near)
            if again is None:
                return False
            images[master] = again
        for number in bad:
            self.found("system file", number, "a block that never changes is damaged", repaired=self.repair)
            if self.repair:
                await self.device.write(number, [images[number]])
        self.windows.clear()
        return bool(bad)

    async def _as_made(self, made: int) -> tuple[dict[int, bytes], int]:
        """The blocks that mkfs writes with so many journals, by number, and the length of a journal. Empty if no
        journal shows its length."""
        superblock = msgspec.structs.replace(self.superblock, journals=made)
        try:
            places = mkfs.fixed(superblock, mkfs.JOURNAL_LEAST).journals
            for number in [entry[1] for name, entry in self.system.items() if name[:7] == b"journal"] + places:
                with suppress(BlockDamaged):
                    journal = await read_system_inode(self.device, self.superblock, number)
                    images = mkfs.fixed(superblock, journal.size // BLOCK).blocks
                    if number in images:
                        return images, journal.size // BLOCK
        except OSError as error:
            if error.errno != ENOSPC:
                raise
        return {}, 0

    async def _journals(self) -> None:
        for slot in range(self.superblock.journals):
            self.note("journals", slot, self.superblock.journals)
            uuid = self.superblock.uuid
            try:
                ring = await ring_of(self.device, self.superblock, self.system, slot)
                if self.repair:
                    state = await replay_slot(self.device, ring, slot, uuid, self.world.wall_ns())
                    if state.images:
                        self.report.journals_replayed.append(slot)
                else:
                    state = await scan(self.device, ring, slot, uuid)
                    if not state.clean:
                        self.found(
                            "journal", ring.address(0), f"journal {slot} is not clean: mount or repair replays it"
                        )
                        self.device.unplaced.update(state.images)
            except JournalDamaged as error:
                await self._discard_journal(slot, str(error))

    async def _discard_journal(self, slot: int, problem: str) -> None:
        """Discards a damaged journal. Changes that were committed but not yet written to their places are lost. The
        rest of the check repairs the damage that this causes."""
        ring: Ring | None = None
        with suppress(JournalDamaged):
            ring = await ring_of(self.device, self.superblock, self.system, slot)
        self.found("journal", 0, problem, repaired=self.repair and (ring is not None or slot > 0))
        if ring is None and slot > 0 and self.unplaced is None:
            self.unplaced = slot
        if not self.repair or ring is None:
            return
        # Write one header that is newer than all others, and make it durable before anything is repaired. Otherwise,
        # after a power failure, a replay could write a part of the journal over newer blocks.
        uuid = self.superblock.uuid
        headers = await read_headers(self.device, ring, slot, uuid)
        sequence = headers[0].sequence + 1 if headers else 1
        header = clean_header(ring, slot, uuid, 0, sequence, self.world.wall_ns())
        await self.device.write(ring.address(0), [header])
        await self.device.flush()

    async def _give_up_journals(self, first: int) -> None:
        """Gives up the slots from `first` on, so that the others can be used: only its dinode shows where an added
        journal lies. `corral gfs jadd` adds new journals."""
        master, *chain = await system_directories(self.device, self.superblock, partial=True)
        for entry in await self._names(master):
            slot = entry.name[len(entry.name.rstrip(b"0123456789")) :]
            if slot and int(slot) >= first:
                await self._remove_dirent(master, entry)
        kept = [each.number for each in chain if b"journal%d" % (first - 1) in await names_in(self.device, each)]
        if master.goal_data:
            master.goal_data = kept[0] if kept else 0
            await self.write_meta(master)
        self.superblock = msgspec.structs.replace(self.superblock, journals=first)
        for number in (self.superblock.copy_1, fmt.SUPERBLOCK_AT, self.superblock.copy_2):
            await self.device.write(number, [self.superblock.image(number)])

    async def _system_files(self) -> None:
        """Restores system files with one record if they cannot be read, because no node can mount without them. The
        rest of the check finds their values."""
        for name, (formal, number) in sorted(self.system.items()):
            kind = name.rstrip(b"0123456789")
            if kind not in RECORDS:
                continue
            layout = RECORDS[kind]
            try:
                inode = await read_system_inode(self.device, self.superblock, number)
                if layout is not None:
                    inode.record(layout)
            except BlockDamaged as error:
                self.found("system file", number, f"{name.decode()} cannot be read: {error}", repaired=self.repair)
                if self.repair:
                    inode = Inode(number, Glock(INODE, number), formal)
                    inode.mode, inode.nlink, inode.blocks = S_IFREG | 0o600, 1, 1
                    inode.flags = fmt.STUFFED | fmt.SYSTEM
                    inode.size = layout.size if layout is not None else 0
                    inode.payload = bytearray(inode.size)
                    await self.write_meta(inode)

    def _claim_fixed(self) -> None:
        for number in (self.superblock.copy_1, self.superblock.copy_2):
            if number and self.bitmaps.covers(number):
                self.bitmaps.claim(number, 1, USED)

    # --- the tree ----------------------------------------------------------------------------------------------------

    async def read_inode(self, number: int, lost: list[tuple[int, BlockDamaged]] | None = None) -> Inode:
        """Reads an inode with its extent tree or hash table. `lost`: as in `Inode.load`. Raises BlockDamaged."""
        if not self.bitmaps.covers(number):
            raise BlockDamaged(number, "lies in no resource group")
        inode = Inode(number, Glock(INODE, number))
        await inode.load(await self._read_near(number), self.device.read, self.superblock.blocks, lost)
        return inode

    async def _salvage(self, number: int) -> Salvaged:
        """Returns the sound part of an inode. Raises BlockDamaged if the inode cannot be kept."""
        nodes: list[tuple[int, BlockDamaged]] = []
        salvaged = await salvage(await self.read_inode(number, nodes), nodes, self.device.read, self.bitmaps.unused)
        await salvage_xattrs(salvaged, self.device.read, self.superblock.blocks)
        for meta in salvaged.replaced:
            if not self.bitmaps.covers(meta.number):
                raise BlockDamaged(meta.number, "lies in no resource group")
        return salvaged

    async def _read_near(self, number: int) -> bytearray:
        """Reads a dinode together with the rest of its cluster, because the neighbours are usually needed next."""
        window = number // fmt.CLUSTER
        content = self.windows.pop(window, None)
        first = window * fmt.CLUSTER
        if content is None:
            content = await self.device.read(first, min(fmt.CLUSTER, self.device.blocks - first))
            if len(self.windows) >= WINDOWS:
                del self.windows[next(iter(self.windows))]
        self.windows[window] = content
        at = (number - first) * BLOCK
        return content[at : at + BLOCK]

    async def _enter(self, number: int, state: int = DINODE_STATE) -> Known | None:
        """Reads an inode that was not known yet, and claims all its blocks."""
        try:
            inode, lost, changed, replaced = await self._salvage(number)
            for block, message in lost:
                self.found("lost data", block, message, repaired=self.repair)
            if self.repair:
                for meta in changed:
                    await self.write_meta(meta)
                self.replaced.update({meta.number: meta for meta in replaced})
            await self._claim_inode(inode, state)
        except BlockDamaged as error:
            self.bad.add(number)
            # A repair removes its names and frees its blocks. The top of a tree has no name to remove.
            removed = self.repair and number not in (self.superblock.master, self.superblock.root)
            self.found("inode", number, f"inode {number} cannot be read: {error}", repaired=removed)
            return None
        known = Known(inode)
        other = self.formals.setdefault(inode.formal, number)
        if other != number:
            self.found("formal number", number, f"inodes {other} and {number} share the formal number {inode.formal}")
        self.known[number] = known
        self.quotas.add(inode)
        self.report.inodes += 1
        return known

    async def _claim_inode(self, inode: Inode, state: int) -> None:
        """Claims every block of an inode once. Raises BlockDamaged if its tree cannot be followed."""
        total = 1
        self._claim(inode.number, 1, state, inode.number)
        shared = self.families.add(inode)
        if shared or inode.family:
            await self.allow(fmt.CLONES, f"inode {inode.number} has shared extents")
        if inode.extents is not None:
            for node in inode.extents.nodes():
                self._claim(node.number, 1, USED, inode.number)
                total += 1
            extents = inode.extents.extents()
            for logical, physical, count in extents:
                if (logical, physical, count) not in shared:
                    self._claim(physical, count, USED, inode.number)
                total += count
            if not self.superblock.incompatible & fmt.UNWRITTEN_EXTENTS and extents != inode.extents.written():
                await self.allow(fmt.UNWRITTEN_EXTENTS, f"inode {inode.number} has unwritten extents")
        for block in inode.xattrs.blocks if inode.xattrs is not None else ():
            self._claim(block.number, 1, USED, inode.number)
            total += 1
            await self.allow(fmt.EXTENDED_ATTRIBUTES, f"inode {inode.number} has extended attributes")
        if inode.flags & fmt.PROTECTED:
            await self.allow(fmt.PROTECTED_FILES, f"inode {inode.number} has flags that protect it")
        if inode.directory is not None:
            for meta in await inode.directory.blocks(self.device.read):
                self._claim(meta.number, 1, USED, inode.number)
                total += 1
        if inode.blocks != total:
            self.found(
                "block count", inode.number, f"inode says {inode.blocks} blocks, has {total}", repaired=self.repair
            )
            if self.repair:
                inode.blocks = total
                await self.write_meta(inode)

    async def allow(self, feature: int, use: str) -> None:
        """Sets a feature bit if it is missing, as it may be in an old copy of the superblock (GFS-42)."""
        if self.superblock.incompatible & feature:
            return
        message = f"{use}, but the superblock lacks their feature"
        self.found("superblock", fmt.SUPERBLOCK_AT, message, repaired=self.repair)
        old = self.superblock
        self.superblock = msgspec.structs.replace(old, incompatible=old.incompatible | feature)
        for place in (fmt.SUPERBLOCK_AT, old.copy_1, old.copy_2):
            if place and self.repair:
                await self.device.write(place, [self.superblock.image(place)], flush=True)

    def _claim(self, number: int, count: int, state: int, owner: int) -> None:
        if not self.bitmaps.covers(number, count):
            self.found("range", owner, f"inode {owner} claims blocks {number}+{count} outside the resource groups")
            return
        twice = self.bitmaps.claim(number, count, state)
        if twice:
            for block in [block for block in self.replaced if number <= block < number + count]:
                del self.replaced[block]  # it has the sound data of another inode
            self.found("double", owner, f"inode {owner} claims {twice} blocks from {number} that others claim too")

    async def _restore_root(self) -> None:
        """Replaces a root that cannot be read by an empty directory, because files that have lost their names get new
        ones below the root. The files that the old root named become orphans."""
        number = self.superblock.root
        try:
            if not (await self._salvage(number)).inode.is_directory:
                raise BlockDamaged(number, "is not a directory")
        except BlockDamaged as error:
            if not self.bitmaps.covers(number):
                return
            self.found("root", number, f"an empty root directory replaces the damaged one: {error}", repaired=True)
            # mkfs numbers the master directory and the system files first, and then the root.
            taken = {1, *(formal for formal, _ in self.system.values())}
            formal = min({*range(1, len(taken) + 2)} - taken)
            await self.write_meta(empty_root(number, formal, await self._read_near(number), self.world.wall_ns()))

    async def _walk(self, start: int, what: str) -> None:
        """Checks the tree below `start`. Directories wait in a list, so the depth of the tree is not limited by the
        stack."""
        first = await self._enter(start)
        if first is None:
            return
        if not first.is_directory:
            self.found("root", start, f"the top of the {what} is not a directory")
            return
        await self._check_parent(first, start, start, first.formal)
        first.links += 1
        waiting = [start]
        done = 0
        while waiting:
            number = waiting.pop()
            done += 1
            self.note(what, done, done + len(waiting))
            known = self.known[number]
            inode, known.inode = known.inode, None  # to save memory, content is kept only until now
            assert inode is not None
            self.report.directories += 1
            waiting.extend(await self._walk_directory(number, known, inode))

    async def _walk_directory(self, number: int, known: Known, inode: Inode) -> list[int]:
        waiting: list[int] = []
        for entry in await self._names(inode):
            child = self.known.get(entry.number)
            if child is None and entry.number not in self.bad:
                child = await self._enter(entry.number)
            problem = self._entry_problem(entry, child)
            if problem is not None:
                if inode.flags & fmt.SYSTEM:
                    self.found("system file", number, problem)  # only the name is left of the file
                    continue
                self.found("dirent", number, problem, repaired=self.repair)
                if self.repair:
                    await self._remove_dirent(inode, entry)
                continue
            assert child is not None
            child.links += 1
            if child.is_directory:
                known.subdirectories += 1
                await self._check_parent(child, entry.number, number, inode.formal)
                waiting.append(entry.number)
            else:
                child.inode = None
        return waiting

    async def _check_parent(self, child: Known, number: int, parent: int, formal: int) -> None:
        assert child.inode is not None
        if (child.inode.parent, child.inode.parent_formal) != (parent, formal):
            self.found("parent", number, f"directory says its parent is {child.parent}", repaired=self.repair)
            if self.repair:
                child.inode.parent, child.inode.parent_formal = parent, formal
                await self.write_meta(child.inode)

    def _entry_problem(self, entry: Listed, child: Known | None) -> str | None:
        name = entry.name.decode("utf-8", "backslashreplace")
        if child is None:
            return f"{name!r} names block {entry.number}, which is no sound inode"
        if child.formal != entry.formal:
            return f"{name!r} names formal number {entry.formal}, the inode has {child.formal}"
        if child.is_directory and child.links:
            return f"{name!r} is a second name of directory {entry.number}"
        return None

    async def _names(self, inode: Inode) -> list[Listed]:
        directory = inode.directory
        assert directory is not None
        out: list[Listed] = []
        cookie = 3
        seen: set[int] = set()
        while True:
            listing, following = await directory.listing_at(cookie, self.device.read)
            first, last = cookie, following or 1 << 60
            for entry in listing:
                if not first <= entry.cookie < last:
                    # The name is in the wrong leaf for its hash, so a lookup would not find it.
                    self.found("hash", inode.number, f"{entry.name!r} lies in the wrong leaf")
            out.extend(listing)
            if not following:
                break
            seen.add(cookie)
            cookie = following
        names = {entry.name for entry in out}
        if len(names) != len(out) or len(out) != directory.entries:
            self.found(
                "entries",
                inode.number,
                f"directory says {directory.entries} names, has {len(out)}",
                repaired=self.repair,
            )
            if self.repair:
                directory.entries = len(out)
                await self.write_meta(inode)
        if not directory.area and inode.size != directory.leaf_count * BLOCK:
            self.found("size", inode.number, "directory size is not that of its leaves")
        return out

    async def _remove_dirent(self, inode: Inode, entry: Listed) -> None:
        directory = inode.directory
        assert directory is not None
        changed: list[Meta] = []

        class Collect:
            def allocate_block(self) -> int:
                raise AssertionError("removing needs no space")

            def free_block(self, meta: Meta) -> None:
                raise AssertionError("removing frees nothing")

            def add(self, meta: Meta) -> None:
                changed.append(meta)

        directory.remove(Collect(), entry.name, fmt.name_hash(entry.name))
        for meta in [*changed, inode]:
            await self.write_meta(meta)

    # --- dinodes without a name ---------------------------------------------------------------------------------------

    async def _orphans(self) -> None:
        """Finds the dinodes that no directory names. UNLINKED dinodes are left to the next mount. The others get a name
        in lost+found; of a tree, only the top directory gets one."""
        orphans = await self._enter_unnamed()
        await self._walk_orphans(orphans)
        for number in orphans:
            known = self.known[number]
            if known.links == 0:
                self.found("orphan", number, f"inode {number} has no name", repaired=self.repair)
                self.lost.append(Orphan(number, 0, known.subdirectories))

    async def _enter_unnamed(self) -> list[int]:
        """Enters the dinodes that the walk from the root has not reached. Returns the dinodes that should have a
        name."""
        orphans: list[int] = []
        async for number, state in self.bitmaps.recorded_dinodes():
            if number in self.known:
                continue
            given_up = self.unplaced is not None and is_system(await self._read_near(number))  # a file of such a slot
            known = None if number in self.bad or given_up else await self._enter(number, state)
            if known is None:
                self.bitmaps.claim_nothing(number)
            elif state == UNLINKED:
                await self._unlinked(number, known)
            else:
                orphans.append(number)
        return orphans

    async def _walk_orphans(self, orphans: list[int]) -> None:
        """Counts the names in directories without a name. Directories found on the way are added to the list, which is
        walked to its end. A directory that comes a second time has been walked, and its content is gone."""
        for number in orphans:
            known = self.known[number]
            if known.inode is not None and known.is_directory:
                inode, known.inode = known.inode, None
                orphans.extend(await self._walk_directory(number, known, inode))

    async def _unlinked(self, number: int, known: Known) -> None:
        inode, known.inode = known.inode, None
        assert inode is not None
        if inode.nlink:
            self.found("unlinked", number, "is UNLINKED but counts names", repaired=self.repair)
            if self.repair:
                inode.nlink = 0
                await self.write_meta(inode)

    async def _links(self) -> None:
        for number, known in sorted(self.known.items()):
            if not known.links:
                continue
            wanted = 2 + known.subdirectories if known.is_directory else known.links
            if known.nlink != wanted:
                self.found("links", number, f"inode says {known.nlink} links, has {wanted}", repaired=self.repair)
                if self.repair:
                    inode = await self.read_inode(number, [])  # a block that was given out twice stays damaged
                    inode.nlink = wanted
                    await self.write_meta(inode)

    # --- sums --------------------------------------------------------------------------------------------------------

    async def _compare(self) -> None:
        await self.bitmaps.compare(self)
        self.report.blocks_free = self.bitmaps.free
        self.report.blocks_used = self.bitmaps.blocks - self.report.blocks_free

    async def _statfs(self) -> None:
        try:
            master = await self.read_inode(self.system[b"statfs"][1])
            total, all_free, all_dinodes = master.record(fmt.STATFS)
            free = dinodes = 0
            changes: list[Inode] = []
            for slot in range(self.superblock.journals):
                change = await self.read_inode(self.system[b"statfs_change%d" % slot][1])
                _, more_free, more_dinodes = change.record(fmt.STATFS)
                free += more_free
                dinodes += more_dinodes
                changes.append(change)
        except (BlockDamaged, KeyError) as error:
            self.found("statfs", self.system[b"statfs"][1], f"cannot be read: {error}")
            return
        grown = self.superblock.grown.blocks  # the files do not count these
        said = (total + grown, all_free + grown + free, all_dinodes + dinodes)
        real = (self.bitmaps.blocks, self.bitmaps.free, self.bitmaps.dinodes)
        if said != real:
            self.found("statfs", master.number, f"total, free, dinodes say {said}, are {real}", repaired=self.repair)
            if self.repair:
                fmt.STATFS.pack_into(master.payload, 0, real[0] - grown, real[1] - grown, real[2])
                await self.write_meta(master)
                for change in changes:
                    fmt.STATFS.pack_into(change.payload, 0, 0, 0, 0)
                    await self.write_meta(change)

    async def _formal_numbers(self) -> None:
        """Makes sure that no formal number in use is given out again. The newest record of used numbers may have been
        in a journal that was discarded."""
        try:
            inum = await self.read_inode(self.system[b"inum"][1])
            (following,) = inum.record(fmt.INUM)
            wanted = max(following, max(self.formals, default=0) + 1)
            for slot in range(self.superblock.journals):
                numbers = await self.read_inode(self.system[b"inum_range%d" % slot][1])
                start, end = numbers.record(fmt.INUM_RANGE)
                wanted = max(wanted, end)
                if any(start <= formal < end for formal in self.formals):
                    await self._renumber(numbers, fmt.INUM_RANGE, 0, 0)
        except (BlockDamaged, KeyError) as error:
            self.found("inum", self.system[b"inum"][1], f"cannot be read: {error}")
            return
        if following < wanted:
            await self._renumber(inum, fmt.INUM, wanted)

    async def _renumber(self, inode: Inode, layout: fmt.StructLayout, *values: int) -> None:
        self.found("inum", inode.number, "would give out formal numbers that are in use", repaired=self.repair)
        if self.repair:
            layout.pack_into(inode.payload, 0, *values)
            await self.write_meta(inode)


def _kind(image: bytes) -> int:
    return int(fmt.HEADER.unpack_from(image)[1])
