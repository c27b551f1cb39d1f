"""One scrub. It visits the groups in their order, and the dinodes that their bitmaps show. So a rename hides no file,
and one block number is its position. Only a finding makes it search the directories, for the path."""

from bisect import bisect_right
from collections import deque
from contextlib import suppress
from typing import Final, final

from corral.api.scrubs import Finding, LastScrub, Progress, Verdict
from corral.base.time import SECOND
from corral.gfs.admin.scrub import fixed, record
from corral.gfs.admin.scrub.parts import FILE, GROUP, QUOTAS, SYSTEM, TALLY, Outcome, Part
from corral.gfs.admin.scrub.paths import all_names, joined
from corral.gfs.admin.scrub.record import SUSPECTS_MAX, Position
from corral.gfs.admin.scrub.survey import BATCH, POLL, Survey
from corral.gfs.disk import format as fmt
from corral.gfs.disk.format import BlockDamaged
from corral.gfs.disk.rgrp import Rgrp
from corral.gfs.locking.glock import RGRP, Glock
from corral.gfs.space.superblocks import Superblocks

SAVE_INTERVAL: Final = 10 * SECOND
FINDINGS_MAX: Final = 4096  # So many findings wait for their paths, and about as many for the command.
FAMILIES_MAX: Final = 4096  # So many sound families are remembered, and not read again for their other files.


@final
class Run:
    """The state of one scrub. `outbox` has the findings that the command has not taken yet."""

    def __init__(self, survey: Survey, superblocks: Superblocks, progress: Progress, position: Position) -> None:
        self.outbox: Final[deque[Finding]] = deque()
        self._survey: Final = survey
        self._superblocks: Final = superblocks
        self._volume: Final = survey.volume
        self._progress: Final = progress
        self._position: Final = position
        self._counts: Final[dict[Verdict, int]] = {"damaged": 0, "rewritten": position.rewritten, "unchecked": 0}
        self._system_names: dict[int, bytes] = {}
        self._unnamed: dict[int, list[Finding]] = {}  # by inode
        self._lost: Final[list[range]] = []  # These are the groups whose bitmaps are bad, so their files are unknown.
        self._families: Final[set[int]] = set()
        self._overflowed = False  # The record has no room for another suspect, so the position stays.
        self._save_at = self._volume.world.now() + SAVE_INTERVAL

    async def complete(self, dinodes: int) -> LastScrub:
        """Checks everything. `dinodes` is their estimated number. Raises OSError."""
        volume, survey, progress = self._volume, self._survey, self._progress
        findings = await fixed.check_superblocks(survey, self._superblocks)
        for finding in findings + await fixed.check_label(survey, self._superblocks):
            self._report(finding)
        await volume.learn_slots()
        self._system_names = {number: name for name, (_, number) in volume.system.items()}
        self._system_names[volume.superblock.master] = b"master"
        slots = [slot for slot in range(len(volume.system)) if b"journal%d" % slot in volume.system]
        progress.total = dinodes + len(volume.rgrps) + len(slots) * fixed.journal_cost(volume)
        await self._check_groups()
        if self._lost:
            await self._check_files(sorted(filter(self._is_lost, {volume.root, *self._system_names})))
        await self._name(search_lost=bool(self._lost))
        for finding in await fixed.check_rindex(survey):
            if finding.block not in volume.damaged or finding.block != volume.system[b"rindex"][1]:
                self._report(finding)
        for slot in slots:
            async for finding in fixed.check_journal(survey, volume.system, slot):
                self._report(finding)
                await self._wait_for_room()
            progress.done += fixed.journal_cost(volume)
        return LastScrub(volume.world.wall_ns(), **self._counts)

    async def save(self) -> None:
        """Stores the position, unless the filesystem is frozen. After an error, a later scrub repeats some work."""
        volume = self._volume
        self._save_at = volume.world.now() + SAVE_INTERVAL
        if self._survey.rewrite and volume.changes.enter_nowait():
            self._position.rewritten = self._counts["rewritten"]
            with volume.changes, suppress(OSError):
                await record.store(volume, self._position)

    # --- groups and files --------------------------------------------------------------------------------------------

    async def _check_groups(self) -> None:
        groups, progress, position = self._volume.rgrps, self._progress, self._position
        resume_at, suspects = position.block, set(position.suspects)
        passed = self._group_of(resume_at)
        indexes = sorted({*map(self._group_of, suspects), *range(passed, len(groups))} - {len(groups)})
        progress.files, progress.done = position.files, position.files + passed
        for first in range(0, len(indexes), BATCH):
            parts = [Part(GROUP, groups.entry(index)[0], index) for index in indexes[first : first + BATCH]]
            for part, (outcome, certain) in zip(parts, await self._survey.check(parts), strict=True):
                rgrp = Rgrp(*groups.entry(part.key), part.key, Glock(RGRP, part.number))
                self._note(part, outcome, 0, certain=certain)
                if outcome.faults:
                    self._lost.append(range(rgrp.data0, rgrp.data0 + rgrp.blocks))
                rgrp.bits = bytearray(outcome.bits)
                numbers = rgrp.numbers_in(fmt.DINODE_STATE, fmt.UNLINKED)
                if part.number not in suspects:
                    numbers = [number for number in numbers if number >= resume_at or number in suspects]
                for at in range(0, len(numbers), BATCH):
                    batch = numbers[at : at + BATCH]
                    await self._check_files(batch)
                    await self._advance(batch[-1] + 1, sum(number >= resume_at for number in batch))
                progress.done += part.key >= passed
                await self._advance(rgrp.data0 + rgrp.blocks, 0)

    def _group_of(self, block: int) -> int:
        """Returns the index of the first group that ends behind this block."""
        groups = self._volume.rgrps
        return bisect_right(range(len(groups)), block, key=lambda index: sum(groups.entry(index)[1:]))

    async def _advance(self, block: int, files: int) -> None:
        self._progress.files += files
        self._progress.done += files
        if block > self._position.block and not self._overflowed:
            self._position.block, self._position.files = block, self._progress.files
        if len(self._unnamed) >= FINDINGS_MAX:
            await self._name(search_lost=False)
        await self._wait_for_room()
        if self._volume.world.now() >= self._save_at:
            await self.save()

    def _part_of(self, number: int) -> Part:
        name = self._system_names.get(number)
        if name is None:
            return Part(FILE, number)
        return Part(QUOTAS if name == b"quota" else TALLY if name.startswith(b"quota_change") else SYSTEM, number)

    async def _check_files(self, numbers: list[int]) -> None:
        for first in range(0, len(numbers), BATCH):
            parts = [self._part_of(number) for number in numbers[first : first + BATCH]]
            for part, (outcome, certain) in zip(parts, await self._survey.check(parts), strict=True):
                self._note(part, outcome, part.number, certain=certain)
                await self._check_rest(part, outcome.following, part)
                if outcome.family is not None and outcome.family.key not in self._families:
                    await self._check_family(outcome.family, part)

    async def _check_family(self, family: Part, file: Part) -> None:
        before = self._counts["damaged"]
        await self._check_rest(family, await self._check_next(family, file), file)
        if len(self._families) >= FAMILIES_MAX:
            self._families.clear()
        if self._counts["damaged"] == before:  # Otherwise each file of the family is reported.
            self._families.add(family.key)

    async def _check_rest(self, part: Part, start: int, file: Part) -> None:
        while start > part.start:
            part = Part(part.kind, part.number, part.key, start)
            start = await self._check_next(part, file)

    async def _check_next(self, part: Part, file: Part) -> int:
        """Checks one part of a file or of its family, and returns the start of the next one."""
        ((outcome, certain),) = await self._survey.check([part])
        if outcome.faults and part.kind != file.kind:
            # A family ends with its last file, and its number is never used again.
            now = await self._survey.check_locked(file)
            if now is not None and (now.family is None or now.family.key != part.key):
                return 0
            certain = certain and now is not None
        self._note(part, outcome, file.number, certain=certain)
        return outcome.following

    # --- findings ----------------------------------------------------------------------------------------------------

    def _note(self, part: Part, outcome: Outcome, inode: int, *, certain: bool) -> None:
        if not outcome.faults and not outcome.rewritten:
            return
        name, suspect = self._system_names.get(inode), inode or part.number
        if part.kind == GROUP:
            subject = f"resource group {part.key}: "
        elif name is not None:
            subject, inode = f"system file {name.decode(errors='replace')}: ", 0
        else:
            subject = "" if part.kind == FILE else "counts of shared blocks: "
        for number, reason in outcome.rewritten.items():
            self._report(Finding("rewritten", number, subject + reason, inode))
        for number, reason in outcome.faults.items():
            self._report(Finding("damaged" if certain else "unchecked", number, subject + reason, inode))
        if outcome.faults and suspect not in self._position.suspects:
            self._overflowed = self._overflowed or len(self._position.suspects) == SUSPECTS_MAX
            if not self._overflowed:
                self._position.suspects.append(suspect)

    def _report(self, finding: Finding) -> None:
        waiting = self._unnamed.setdefault(finding.inode, []) if finding.inode else self.outbox
        if finding.inode and any(each.block == finding.block for each in waiting):
            return  # The parts of a file share their upper blocks.
        waiting.append(finding)
        self._counts[finding.verdict] += 1
        if finding.verdict == "damaged":
            what = f"scrub of inode {finding.inode}" if finding.inode else "scrub"
            self._volume.damage(BlockDamaged(finding.block, finding.message), what)

    async def _wait_for_room(self) -> None:
        world = self._volume.world
        while len(self.outbox) >= FINDINGS_MAX:
            await world.sleep_until(world.now() + POLL)
            await self._survey.spend(0)

    def _is_lost(self, number: int) -> bool:
        after = bisect_right(self._lost, number, key=lambda blocks: blocks.start)
        return after > 0 and number in self._lost[after - 1]

    def _found(self, inode: int, path: bytes | None) -> None:
        for finding in self._unnamed.pop(inode, ()):
            finding.path = path
            self.outbox.append(finding)

    async def _name(self, *, search_lost: bool) -> None:
        """Gives the waiting findings their paths. With `search_lost`, it also checks the files of the groups whose
        bitmaps are bad. A rename can hide a file from one search, so a second one follows."""
        self._progress.state = "naming"
        self._found(self._volume.root, b"/")
        for checks in (search_lost, False):
            if not self._unnamed and not checks:
                break
            async for path, listing in all_names(self._survey):
                if checks:
                    await self._check_files([entry.number for entry in listing if self._is_lost(entry.number)])
                for entry in listing:
                    if entry.number in self._unnamed:
                        self._found(entry.number, joined(path, entry.name))
                await self._wait_for_room()
                if not self._unnamed and not checks:
                    break
        for inode in list(self._unnamed):
            self._found(inode, None)
        self._progress.state = "checking"
