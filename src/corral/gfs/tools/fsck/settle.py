"""The stage settle: decides conflicts, builds what is damaged anew, and derives the link counts, families, quotas,
totals and bitmaps from the claims. Nothing is derived in the other direction."""

from typing import Final, NamedTuple, final

import msgspec

from corral.gfs.disk import format as fmt
from corral.gfs.disk.device import Device
from corral.gfs.disk.superblock import Superblock
from corral.gfs.tools.fsck import formals, lostfound
from corral.gfs.tools.fsck.build import Builder
from corral.gfs.tools.fsck.claims import Range
from corral.gfs.tools.fsck.conflicts import Conflicts
from corral.gfs.tools.fsck.evidence.owners import Owners
from corral.gfs.tools.fsck.families import Families
from corral.gfs.tools.fsck.groups import Groups, Totals
from corral.gfs.tools.fsck.quotas import Quotas
from corral.gfs.tools.fsck.replay import Journals
from corral.gfs.tools.fsck.restore import Restoration
from corral.gfs.tools.fsck.space import Space
from corral.gfs.tools.fsck.survey import Survey
from corral.gfs.tools.fsck.system import System


class Settled(NamedTuple):
    """The result of this stage. `fresh` has the blocks that the repair has allocated. The blocks in `last` must be
    written after all others: they overwrite the evidence that an interrupted repair needs again."""

    totals: Totals
    orphans: int
    fresh: list[Range]
    last: list[int]


@final
class Settlement:
    def __init__(self, survey: Survey, system: System, groups: Groups) -> None:
        self._survey: Final = survey
        self._system: Final = system
        self._groups: Final = groups
        self._families: Final = Families(survey)
        self.quotas: Final = Quotas(survey, system)

    async def read(self) -> None:
        """Claims the families and the quota table, so that a scan does not take their blocks for lost ones."""
        await self.quotas.read()
        await self._families.read()

    async def run(self, journals: Journals, orphans: bytearray, original: Device, before: int) -> Settled:
        """Runs the stage. Any finding beyond the first `before` means that the repair may have changed files."""
        survey, system, groups, families = self._survey, self._system, self._groups, self._families
        survey.progress("counts", 0, 1)
        if survey.superblock.compatible & fmt.DAMAGED:
            survey.findings.add("superblock", fmt.SUPERBLOCK_AT, "a mount has marked the filesystem as damaged")
        if journals.missing:
            system.drop_unnamed_slots(groups.claimed().free, journals.longest)
        space = Space(survey, groups, system)
        builder = Builder(survey, space)
        restoration = Restoration(survey, system, space, builder)
        await families.read()
        families.claim_shared()
        await families.claim_parked()
        restoration.keep_places()
        survey.next_formal = max(survey.next_formal, formals.first_unused(survey, system))
        await Owners(survey, groups, families, orphans).examine()
        if survey.doubts:
            await lostfound.take_names(survey, orphans)
        await Conflicts(survey, system, families, space, original).resolve(groups.claimed().free)
        await restoration.files()
        await formals.renumber(survey, orphans)
        await self._links()
        attached = await lostfound.attach(survey, space, builder, orphans) if orphans else 0
        families.drop_parked()
        for number, extents in sorted(survey.files.items()):
            await builder.file(number, extents)
        for number, names in sorted(survey.directories.items()):
            await builder.directory(number, bytearray(b"".join(entry.pack() for entry in names.values())))
        await families.settle(builder, space)
        await self.quotas.settle(space, has_changed=survey.findings.count > before)
        await restoration.journals(journals)
        await formals.record(survey, system, is_needed=survey.findings.count > before)
        last = await groups.rewrite() + restoration.headers
        totals = await restoration.statfs(groups, is_expected=survey.findings.count > before)
        return Settled(totals, attached, space.fresh, last)

    async def _links(self) -> None:
        survey = self._survey
        for number, surplus in sorted(survey.links.items()):
            nlink = (await survey.blocks.head(number))["nlink"]
            survey.findings.add(
                "links", number, f"its inode counts {nlink} names, but it has {nlink - surplus}", number
            )
            await survey.blocks.edit(number, {"nlink": nlink - surplus})


async def settle_superblock(survey: Survey, located: Superblock) -> None:
    """Writes the superblock and its copies. It reports each copy that differs from `located`, the superblock before the
    repair."""
    blocks, findings, superblock = survey.blocks, survey.findings, survey.superblock
    survey.superblock = msgspec.structs.replace(superblock, compatible=superblock.compatible & ~fmt.DAMAGED)
    for number in (located.copy_1, located.copy_2, fmt.SUPERBLOCK_AT):
        placed = await blocks.device.read(number)
        if number != fmt.SUPERBLOCK_AT and placed != located.image(number):
            findings.add("superblock copy", number, "differs from the superblock")
        if placed != survey.superblock.image(number):
            blocks.put(number, survey.superblock.image(number))
