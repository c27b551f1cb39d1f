"""Runs the stages of fsck for a check, a repair, or the undo of a repair. No node may have the device mounted.

GFS-104  Every loss is reported before the repair writes anything but its mark.
GFS-145  Each file that damage of the metadata has changed is named, or the report says that files which it cannot name
         may be affected.
GFS-147  A repair that fails or is cancelled leaves the device as it was, if it can still write to it.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from errno import ECANCELED, EINVAL
from io import BytesIO
from typing import IO, Final, Protocol, final, runtime_checkable

from corral.base.world import Disk, World
from corral.gfs.disk import format as fmt
from corral.gfs.disk import hold, label
from corral.gfs.disk.device import Device
from corral.gfs.disk.format import BLOCK, CANDIDATE_AT, CLAIM_AT, SUPERBLOCK_AT
from corral.gfs.disk.identity import cluster_in
from corral.gfs.disk.owner import new_ticket, read_record
from corral.gfs.disk.superblock import Superblock
from corral.gfs.tools.fsck import apply
from corral.gfs.tools.fsck.findings import Finding, Findings, Progress, Report, Scratch
from corral.gfs.tools.fsck.locate import NO_CHOICE, Choice, Located, is_overwritten, locate
from corral.gfs.tools.fsck.paths import path_of, places_of
from corral.gfs.tools.fsck.replay import UNCLEAN
from corral.gfs.tools.fsck.survey import Unrepairable
from corral.gfs.tools.fsck.undo import HEAD, Begun, Undo, UndoFile, marked, ticket_in
from corral.gfs.tools.fsck.verify import Means, Repair
from corral.gfs.tools.readable import Readable

OVERWRITTEN: Final = (
    "something has overwritten blocks of this device. Data has no checksums, so any file may have wrong bytes: check "
    "the files, or compare them with a backup"
)


class Access(Protocol):
    """Keeps other writers away from the device, as `Claim` does."""

    async def take(self, superblock: Superblock | None = None) -> None: ...
    def guard(self) -> Awaitable[None] | None: ...
    async def leave(self, block: bytes) -> None: ...


@runtime_checkable
class Sparse(Protocol):
    """A disk that knows where it has only zeros."""

    def is_empty(self, first: int, end: int) -> bool: ...


@runtime_checkable
class Queued(Protocol):
    """A disk whose writes go on when their caller is cancelled."""

    async def wait_quiet(self) -> None: ...
    def forget_failed_flush(self) -> bool: ...


@final
class MemoryUndo:
    """An undo file that lasts as long as this object."""

    def __init__(self) -> None:
        self.file = BytesIO()

    def open(self, ticket: int, *, resume: bool) -> IO[bytes] | None:
        if not resume:
            self.file = BytesIO()
        return self.file

    def sync(self) -> None:
        """Does nothing, because memory is never durable."""

    def remove(self) -> None:
        self.file = BytesIO()


def silent(_stage: str, _done: int, _total: int) -> None:
    """Shows no progress."""


def _refuse_write() -> Awaitable[None] | None:
    raise OSError(ECANCELED, "the repair has ended")


async def check(
    world: World,
    disk: Disk,
    *,
    repair: bool = False,
    progress: Progress | None = None,
    claim: Access | None = None,
    told: Callable[[Finding], None] | None = None,
    undo: UndoFile | None = None,
    scratch: Scratch = BytesIO,
    choice: Choice = NO_CHOICE,
) -> Report:
    """Checks a filesystem, and repairs it if `repair` is set. If `told` is given, it is called with each finding, and
    the report lists none. Raises MountRefused if there is no superblock or the operator must choose, and OSError if the
    device or a file fails, or if another command writes to the device."""
    is_empty = disk.is_empty if isinstance(disk, Sparse) else lambda _first, _end: False
    run = _Run(Means(world, progress or silent, scratch, is_empty), disk, claim, told)
    # A node that was killed may have left its last commit only in the device's cache (GFS-4).
    await disk.flush()
    may_search = repair and bool(choice.table) and run.device.blocks > SUPERBLOCK_AT
    if may_search and undo is not None and not ticket_in(bytes(await run.device.read(SUPERBLOCK_AT))):
        undo.open(new_ticket(world), resume=False)  # An unusable file must not show only after a search of hours.
        undo.remove()
    located = await locate(run.device, choice, run.means.progress, is_empty)
    report = await (run.repair(located, undo or MemoryUndo()) if repair else run.preview(located))
    run.means.progress("done", 1, 1)
    return report


@final
class _Run:
    def __init__(self, means: Means, disk: Disk, claim: Access | None, told: Callable[[Finding], None] | None) -> None:
        self.means: Final = means
        self.disk: Final = Readable(disk)
        self.device = Device(means.world, self.disk, None if claim is None else claim.guard)
        self._claim: Final = claim
        self._told: Final = told

    async def preview(self, located: Located) -> Report:
        record = await read_record(self.device, located.superblock.uuid)
        report = await self._tell(await self._prepare(located), repairs=False)
        report.mounted_by = str(record.writer) if record.is_open else ""
        return report

    async def _prepare(self, located: Located) -> Repair:
        findings = Findings(self.means.scratch())
        if located.problem:
            findings.add("superblock", SUPERBLOCK_AT, f"the superblock {located.problem}")
        if located.superblock.is_under_repair:
            findings.add("superblock", SUPERBLOCK_AT, "a repair was interrupted, or another node repairs it now")
        repair = Repair(self.means, self.disk, located.superblock, findings)
        try:
            await repair.prepare()
        except Unrepairable as error:
            repair.report.repairable = False
            findings.add("unrepairable", 0, f"nothing is repaired, because {error}")
        repair.report.cluster = cluster_in(await self.device.read(0, HEAD[0]), located.superblock.uuid)
        if located.is_overwritten or repair.is_overwritten:
            findings.add_unnamed("overwritten", 0, OVERWRITTEN)
        if located.is_overwritten:
            await self._relabel(repair)
        return repair

    async def _relabel(self, repair: Repair) -> None:
        """Removes the signature of the program that has overwritten the device, so that no host mounts that."""
        head = bytes(await self.device.read(0, HEAD[0]))
        was_labeled = bool(repair.superblock.compatible & fmt.LABELED)
        for number, block in enumerate(label.first_blocks(head, was_labeled=was_labeled) or ()):
            if block != head[number * BLOCK : (number + 1) * BLOCK]:
                repair.repaired.put(number, block)
                repair.last.add(number)

    async def _tell(self, repair: Repair, *, repairs: bool) -> Report:
        report, findings = repair.report, repair.findings
        places = await places_of(repair.reader(repair.repaired), repair.superblock.root, findings.inodes)
        is_repaired = repairs and report.repairable
        for noted in findings:
            if noted.code == UNCLEAN and is_repaired:
                continue
            code = "journal" if noted.code == UNCLEAN else noted.code
            finding = Finding(code, noted.block, noted.message, is_repaired, path_of(noted, places), noted.lost)
            report.found += 1
            report.unclean += noted.code == UNCLEAN
            report.losses += code in ("inode", "lost data")
            report.unnamed |= noted.is_unnamed
            (self._told or report.findings.append)(finding)
        report.left = 0 if is_repaired else report.found
        if not is_repaired:
            report.journals_replayed = []
        return report

    async def repair(self, located: Located, file: UndoFile) -> Report:
        device, progress = self.device, self.means.progress
        undo, ticket, is_resumed = await self._begin(located.superblock, file)
        assert undo.begun is not None
        has_written = is_resumed
        # It is read now, because a file whose buffer does not fit on its disk cannot be read either.
        unmarked = undo.old(SUPERBLOCK_AT) or undo.begun.superblock.image(SUPERBLOCK_AT)
        try:
            if is_resumed:
                undo.cut_torn_end()
                await _restore(undo, device)
                has_written = False
                old = undo.old(SUPERBLOCK_AT) or fmt.ZERO_BLOCK
                located = located._replace(is_overwritten=await is_overwritten(device, located.superblock, old))
            else:
                await device.write(SUPERBLOCK_AT, [marked(located.superblock, ticket)], flush=True)
            repair = await self._prepare(located)
            report = await self._tell(repair, repairs=True)
            if repair.findings.count and report.repairable:
                repair.repaired.put(SUPERBLOCK_AT, repair.superblock.image(SUPERBLOCK_AT))
                if report.found:
                    repair.repaired.put(CANDIDATE_AT, hold.block_for(repair.superblock))
                await apply.save(repair, undo, device, self.disk, progress)
                file.sync()
                has_written = True
                await apply.write(repair, device, progress)
            else:
                await self._take_back(None, unmarked, file)
        except GeneratorExit:  # Nothing can be awaited any more.
            raise
        except BaseException:
            with suppress(OSError):  # The mark stays, and the next repair goes on.
                await self._give_up(undo if has_written else None, unmarked, file)
            raise
        return report

    async def _give_up(self, undo: Undo | None, unmarked: bytes, file: UndoFile) -> None:
        """GFS-147. It tries twice, because the end of a login first fails the output and then cancels the repair."""
        try:
            await self._take_back(undo, unmarked, file)
            return
        except GeneratorExit:
            raise
        except BaseException:
            pass
        await self._take_back(undo, unmarked, file)

    async def _take_back(self, undo: Undo | None, unmarked: bytes, file: UndoFile) -> None:
        """Restores the blocks in `undo`, and removes the mark."""
        device = await self._stop_writes()
        if undo is not None:
            await _restore(undo, device)
        await device.write(SUPERBLOCK_AT, [unmarked], flush=True)
        file.remove()

    async def _stop_writes(self) -> Device:
        """Returns a new device when the former one writes no more. Its parallel transfers outlive a cancellation."""
        former, disk = self.device, self.disk.disk
        self.device = Device(self.means.world, self.disk, former.guard)
        former.guard = _refuse_write
        if isinstance(disk, Queued):
            await disk.wait_quiet()
            disk.forget_failed_flush()
        return self.device

    async def _begin(self, superblock: Superblock, file: UndoFile) -> tuple[Undo, int, bool]:
        """Claims the device. Returns the undo file, its ticket, and whether it is that of an interrupted repair."""
        device = self.device
        head = await device.read_blocks(HEAD)
        ticket = ticket_in(bytes(head[-1]))
        earlier = file.open(ticket, resume=True) if ticket else None
        undo = None if earlier is None else Undo(earlier)
        if undo is None or undo.begun is None or undo.begun.ticket != ticket:
            ticket = new_ticket(self.means.world)
            undo = self._new_undo(file, Begun(ticket, superblock), head)
        try:
            if self._claim is not None:
                await self._claim.take(superblock)
            if await device.read(SUPERBLOCK_AT) != head[-1]:
                raise OSError(EINVAL, "the superblock has changed since this command began; run it again")
        except BaseException:
            if undo.prepared is None and ticket != ticket_in(bytes(head[-1])):
                file.remove()
            raise
        return undo, ticket, ticket == ticket_in(bytes(head[-1]))

    def _new_undo(self, file: UndoFile, begun: Begun, head: list[bytearray]) -> Undo:
        opened = file.open(begun.ticket, resume=False)
        assert opened is not None
        undo = Undo(opened)
        try:
            undo.append(begun)
            for number, block in zip(HEAD, head, strict=True):
                undo.save(number, None if number in self.disk.unreadable else bytes(block), [])
            file.sync()
        except OSError:
            file.remove()
            raise
        return undo


async def _restore(undo: Undo, device: Device) -> int:
    """Restores the blocks of a repair under its mark, which its last write replaces. Returns their number."""
    assert undo.begun is not None
    await device.write(SUPERBLOCK_AT, [marked(undo.begun.superblock, undo.begun.ticket)], flush=True)
    if await hold.is_held(device, undo.begun.superblock):
        await device.write(CANDIDATE_AT, [undo.old(CANDIDATE_AT) or fmt.ZERO_BLOCK])
    return await undo.restore(device)


async def undo_repair(world: World, disk: Disk, file: IO[bytes], claim: Access | None = None) -> int:
    """Puts back the blocks that a repair has changed, and returns their number. It may be repeated after an
    interruption. Raises OSError if the device has changed since the repair, or is in use."""
    undo = Undo(file)
    if undo.begun is None:
        raise OSError(EINVAL, "this is not an undo file of `corral gfs fsck --repair`")
    device, superblock = Device(world, Readable(disk), None if claim is None else claim.guard), undo.begun.superblock
    await undo.refuse_changed(device)
    if claim is not None:
        await claim.take(superblock)
        await undo.refuse_changed(device)
    count = await _restore(undo, device)
    for number in HEAD:
        old = undo.old(number)
        if number == CLAIM_AT and claim is not None:
            await claim.leave(old or fmt.ZERO_BLOCK)
        elif old is not None or number == SUPERBLOCK_AT:
            await device.write(number, [old or fmt.ZERO_BLOCK], flush=True)
    return count
