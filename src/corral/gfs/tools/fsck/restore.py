"""Rebuilds the lost system files, and writes the totals that follow from the claims."""

from typing import Final, final

from corral.gfs.cache.inode import S_IFREG
from corral.gfs.disk import format as fmt
from corral.gfs.disk.format import BLOCK, DINODE_STATE, USED
from corral.gfs.tools import mkfs
from corral.gfs.tools.fsck.build import Builder
from corral.gfs.tools.fsck.groups import Groups, Totals
from corral.gfs.tools.fsck.names import REGULAR, Name, directory_fields
from corral.gfs.tools.fsck.replay import Journals, closing_header
from corral.gfs.tools.fsck.space import Space, ring_over
from corral.gfs.tools.fsck.survey import Survey
from corral.gfs.tools.fsck.system import RECORDS, System, kind_named, ranges_of, required


@final
class Restoration:
    """Restores the system files. `headers` collects the blocks to which it has written the header of an empty
    journal."""

    def __init__(self, survey: Survey, system: System, space: Space, builder: Builder) -> None:
        self._survey: Final = survey
        self._system: Final = system
        self._space: Final = space
        self._builder: Final = builder
        self._lost: Final = [name for name in required(survey.superblock) if name not in system.files]
        self._placed: Final[set[bytes]] = set()
        self.headers: Final[list[int]] = []

    def keep_places(self) -> None:
        """Claims the former blocks of the lost files, as far as they are free, before anything else takes them."""
        survey, system = self._survey, self._system
        for name in self._lost:
            formal, number = system.names.get(name, (0, 0))
            if formal and survey.claims.is_free(number):
                survey.reserve(number, DINODE_STATE)
                survey.formals.append(formal)
                self._placed.add(name)
        for slot, ring in system.guessed.items():
            pieces = [piece for _, first, count in ring.extents for piece in survey.claims.divide(first, count)]
            ranges = [(first, end) for first, end, is_claimed in pieces if not is_claimed]
            for first, end in ranges:
                survey.claims.mark(first, end - first, USED)
            system.rings[slot] = ring_over(ranges)
            self._space.changed.add(slot)

    async def files(self) -> None:
        """Makes the lost files, and the master directory if it lacks one of them."""
        survey, system, blocks = self._survey, self._system, self._survey.blocks
        for name in self._lost:
            if name not in self._placed:
                system.names[name] = survey.new_formal(), await self._space.block(DINODE_STATE)
                survey.reserved.add(system.names[name][1])
            formal, number = system.names[name]
            layout = RECORDS.get(kind_named(name))
            fields = {"formal": formal, "mode": S_IFREG | 0o600, "size": 0 if layout is None else layout.size}
            blocks.put(number, blocks.new_dinode(number, fields | self._common()))
        if b"rindex" in self._lost:
            await self._rindex()
        kept = {*system.files, *self._lost}
        if not system.directories or len(self._placed) < len(self._lost) or kept != system.names.keys():
            await self._master(sorted(kept))

    def _common(self) -> dict[str, int]:
        """Returns the fields that all system files have. Their time of birth is that of mkfs, by which a later repair
        recognises the superblock of this filesystem."""
        return {"flags": fmt.STUFFED | fmt.SYSTEM, "btime_ns": min(self._survey.superblock.created_ns, (1 << 63) - 1)}

    async def _rindex(self) -> None:
        survey, groups = self._survey, mkfs.groups_of(self._survey.superblock)
        numbers = [await self._space.block() for _ in range(-(-len(groups) // fmt.RINDEX_MAX))]
        for index, at in enumerate(numbers):
            survey.blocks.put(at, fmt.seal(mkfs.rindex_block(groups, index), fmt.RINDEX, at, 1, survey.blocks.fsid))
        await self._extend(b"rindex", ring_over([(number, number + 1) for number in numbers]).extents)

    async def _extend(self, name: bytes, extents: list[tuple[int, int, int]]) -> None:
        number = self._system.names[name][1]
        await self._builder.file(number, extents)
        await self._survey.blocks.edit(number, {"size": sum(extent[2] for extent in extents) * BLOCK})

    async def _master(self, names: list[bytes]) -> None:
        survey, system, master = self._survey, self._system, self._survey.superblock.master
        for number in [each for parts in system.directories for each in (parts.inode.number, *parts.meta)]:
            if number != master:
                self._space.release(number)
        formal = system.directories[0].inode.formal if system.directories else 1
        fields = directory_fields(formal, 0o700, master, formal) | self._common()
        survey.blocks.put(master, survey.blocks.new_dinode(master, fields))
        row = b"".join(Name(name, *system.names[name], REGULAR).pack() for name in names)
        await self._builder.directory(master, bytearray(row))

    async def journals(self, journals: Journals) -> None:
        """Writes the journals whose rings have changed, and empties those that are damaged. Nothing else takes blocks
        after this call."""
        survey, system, space = self._survey, self._system, self._space
        superblock = survey.superblock
        usual = journals.longest or mkfs.default_journal(superblock.blocks, superblock.journals)
        for slot in range(superblock.journals):
            ranges = ranges_of(system.rings[slot]) if slot in system.rings else []
            if slot not in system.rings or slot in space.changed - space.shortened:
                ranges += await space.take(max(0, usual - sum(end - first for first, end in ranges)))
                lacking = min(usual, space.ring_least) - sum(end - first for first, end in ranges)
                system.rings.pop(slot, None)
                ranges += [(number, number + 1) for number in [await space.block() for _ in range(lacking)]]
                system.rings[slot] = ring_over(ranges)
                space.changed.add(slot)
        emptied = space.changed | journals.damaged
        while space.changed:
            slot = space.changed.pop()
            emptied.add(slot)
            await self._extend(b"journal%d" % slot, system.rings[slot].extents)
        for slot in sorted(space.shortened):
            message = f"the repair needs room, so journal {slot} keeps only {system.rings[slot].blocks} blocks"
            survey.findings.add("journal", system.rings[slot].address(0), message)
        for slot, ring in sorted(system.rings.items()):
            if slot in emptied:
                self.headers.append(ring.address(0))
                header = await closing_header(survey.blocks.device, ring, slot, superblock.uuid)
                survey.blocks.put(ring.address(0), header)
            self._rewrite_unreadable(slot)

    def _rewrite_unreadable(self, slot: int) -> None:
        """Writes the unreadable blocks of a journal, because a device replaces a bad sector when it is written."""
        blocks, ranges = self._survey.blocks, ranges_of(self._system.rings[slot])
        for number in sorted(blocks.unreadable):
            if any(first <= number < end for first, end in ranges) and blocks.overlay.get(number) is None:
                self._survey.findings.add("unreadable", number, f"this block of journal {slot} cannot be read")
                blocks.put(number, fmt.ZERO_BLOCK)

    async def statfs(self, groups: Groups, *, is_expected: bool) -> Totals:
        """Writes the totals if they are wrong, and returns them. With `is_expected`, the repair has changed something,
        so wrong totals are no finding. They are then always written, which also erases the outdated record of the last
        scrub behind them."""
        survey, system = self._survey, self._system
        totals, grown = groups.claimed(), survey.superblock.grown.blocks
        said = system.statfs()
        if said == (groups.blocks, totals) and not is_expected:
            return totals
        number = system.names[b"statfs"][1]
        if said is not None and not is_expected:
            names = ("blocks", "free blocks", "inodes")
            counts = zip(names, (said[0], *said[1]), (groups.blocks, *totals), strict=True)
            wrong = (f"{what}: recorded {old}, counted {new}" for what, old, new in counts if old != new)
            survey.findings.add("statfs", number, "; ".join(wrong))
        await survey.blocks.edit(
            number, {}, fmt.STATFS.pack(groups.blocks - grown, totals.free - grown, totals.dinodes)
        )
        for parts in system.named(b"statfs_change"):
            await survey.blocks.edit(parts.inode.number, {}, b"")
        return totals
