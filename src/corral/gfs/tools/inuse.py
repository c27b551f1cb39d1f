"""Finds out from its device whether any machine has a filesystem mounted. The first mount of a cluster, mkfs, a repair
and `tune` need to know this, because each of them would destroy what a mount still has in memory.

A mount that writes keeps the owner record open (disk/owner.py), leaves its journal without the mark UNMOUNT, and names
itself in both. Such a name keeps the mounts of other clusters away until an operator acts, because a cluster without a
quorum writes nothing and resumes later.

Where there is no name, the disk is watched. A mount writes a header to its journal at least every SIGN_INTERVAL
(space/commits.py), so a journal that does not change for WATCH belongs to a node that has failed or is paused. Commands
watch in every case, and then revoke the record, which ends paused mounts. A read-only mount of a cluster is not seen.

A frozen disk and its copy differ only in the proof block, which the mounts of the original renew. Those mounts have
nothing to lose, so such a disk is watched too, and needs no operator.
"""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from errno import EBUSY
from typing import Final, NamedTuple, final

from corral.base.time import SECOND
from corral.base.world import Disk, World
from corral.gfs.cache.system import read_master, ring_of
from corral.gfs.disk import format as fmt
from corral.gfs.disk.device import Device
from corral.gfs.disk.format import CLAIM_AT, FROZEN, PROOF_AT, UNMOUNT, BlockDamaged
from corral.gfs.disk.owner import (
    READ_ONLY,
    UNNAMED,
    VALID,
    Ownership,
    Record,
    Writer,
    in_use,
    read_record,
    read_ticket,
    write_record,
)
from corral.gfs.disk.superblock import DeviceTooSmall, MountRefused, Superblock
from corral.gfs.disk.superblock import read as read_superblock
from corral.gfs.journal.replay import JournalDamaged, LogHeader, read_headers
from corral.gfs.tools import mkfs
from corral.gfs.tools.claim import WATCH
from corral.gfs.tools.readable import Readable

POLL: Final = SECOND


class OpenJournal(NamedTuple):
    """The newest header of a journal that is not marked UNMOUNT."""

    sequence: int
    writer: Writer


class Signs(NamedTuple):
    """Everything on a disk that its users change regularly. `claim` is the ticket of a command's claim (claim.py), or
    0. `frozen` means that all journals are clean, and that the owner has closed one of them for a freeze."""

    record: Record
    proof: int
    claim: int
    journals: dict[int, OpenJournal]
    frozen: bool = False

    @property
    def is_open(self) -> bool:
        return self.record.is_open or bool(self.journals)

    @property
    def writers(self) -> list[Writer]:
        """The mounts that have left something open."""
        return [self.record.writer] * self.record.is_open + [journal.writer for journal in self.journals.values()]


async def read_signs(device: Device, superblock: Superblock, slots: Iterable[int] | None = None) -> Signs:
    """Reads the signs of use from a disk. `slots`: the journals to read, or None for all."""
    heads = await _heads(device, superblock, range(superblock.journals) if slots is None else slots)
    journals = {
        slot: OpenJournal(head.sequence, head.writer) for slot, head in heads.items() if not head.flags & UNMOUNT
    }
    record = await read_record(device, superblock.uuid)
    marked = any(head.flags & FROZEN and head.writer.cluster == record.writer.cluster for head in heads.values())
    return Signs(
        record,
        await read_ticket(device, fmt.PROOF, PROOF_AT),
        await read_ticket(device, fmt.CLAIM, CLAIM_AT),
        journals,
        frozen=record.is_open and marked and not journals,
    )


async def watch(device: Device, superblock: Superblock, before: Signs, *, own_claim: bool = False) -> str:
    """Returns what was written to the disk, as soon as something is; an empty text after WATCH without a change.
    `own_claim`: the caller is the command that renews the claim."""
    world = device.world
    end = world.now() + WATCH
    while True:
        await world.sleep_until(min(world.now() + POLL, end))
        begun = world.now()
        is_last = begun >= end
        after = await read_signs(device, superblock, before.journals)
        if world.now() - begun > POLL:
            end += world.now() - begun  # no mount could write either while the disk was silent
        written = _written(before, after._replace(claim=before.claim) if own_claim else after)
        if written or is_last:
            return written


def _written(before: Signs, after: Signs) -> str:
    for slot, journal in before.journals.items():
        if after.journals.get(slot) != journal:
            return f"journal {slot}"
    if after.claim != before.claim:
        return "the claim of `corral gfs mkfs`, `fsck --repair` or `tune`"
    return "" if (after.record, after.proof) == (before.record, before.proof) else "its record"


async def revoke(device: Device, superblock: Superblock, before: Signs) -> str:
    """Closes the record of mounts that have not written for WATCH, and waits until none of them can write any more
    (GFS-24). Returns what one of them has written in the meantime, or an empty text."""
    if not before.record.is_open:
        return ""
    await write_record(device, superblock.uuid, UNNAMED, is_open=False)
    await device.world.sleep_until(device.world.now() + VALID)
    after = await read_signs(device, superblock, before.journals)
    return _written(before._replace(record=Record(UNNAMED, False, after.record.ticket), claim=after.claim), after)


async def refuse_mounted(
    world: World, disk: Disk, watching: Callable[[], None], superblock: Superblock | None = None
) -> None:
    """Raises OSError if a node has the filesystem on this disk mounted; otherwise no earlier mount writes to it again.
    The caller is a command that has the claim. `watching()` is called before a wait of WATCH, which is necessary only
    if a journal or the record is open. A disk without a readable filesystem is not in use. A repair passes the
    `superblock` that it has found."""
    device = Device(world, Readable(disk))
    try:
        superblock = superblock or (await read_superblock(device, repair=True))[0]
    except DeviceTooSmall as error:  # the filesystem may have grown on the nodes that use it
        superblock = error.superblock
    except MountRefused:
        return
    signs = await read_signs(device, superblock)
    if not signs.is_open:
        return
    watching()
    written = await watch(device, superblock, signs, own_claim=True) or await revoke(device, superblock, signs)
    if written:
        named = [writer for writer in signs.writers if writer != UNNAMED]
        user = named[0] if named and not named[0].node else f"a node of cluster {superblock.cluster!r}"
        node = f"; it is {named[0]}" if named and named[0].node else ""
        raise OSError(EBUSY, f"{user} has it mounted and writes to {written}: unmount it on every node first{node}")


async def close_record(world: World, disk: Disk, superblock: Superblock | None = None) -> None:
    """Takes the place of `refuse_mounted` for an image that no other machine can have, and no other process has."""
    device = Device(world, Readable(disk))
    with suppress(MountRefused):
        superblock = superblock or (await read_superblock(device, repair=True))[0]
        if (await read_record(device, superblock.uuid)).is_open:
            await write_record(device, superblock.uuid, UNNAMED, is_open=False)


@final
class Sole:
    """Takes the place of a `Claim` for the same kind of image."""

    def __init__(self, world: World, disk: Disk) -> None:
        self._device: Final = Device(world, disk)

    async def take(self, superblock: Superblock | None = None) -> None:
        await close_record(self._device.world, self._device.disk, superblock)

    def guard(self) -> Awaitable[None] | None:
        return None

    async def leave(self, block: bytes) -> None:
        await self._device.write(CLAIM_AT, [block], flush=True)


def refuse_foreign(ownership: Ownership, signs: Signs) -> None:
    """Raises MountRefused if another cluster, or a local mount on another host, has left something open."""
    for writer in () if signs.frozen else signs.writers:
        if ownership.is_foreign(writer) and writer != UNNAMED and (writer.node or writer.host != ownership.me.host):
            raise in_use(writer)


async def refuse_others(
    ownership: Ownership, superblock: Superblock, signs: Signs, watching: Callable[[], None]
) -> None:
    """Raises MountRefused if the disk is in use. The caller is a mount that no other mount of its cluster precedes
    (GFS-23). Earlier mounts of its own cluster are over, because they hold no lock any more. Mounts without a name are
    watched, and so is a local mount from an earlier boot of this host."""
    device = ownership.device
    refuse_foreign(ownership, signs)
    if not signs.claim and not any(map(ownership.is_foreign, signs.writers)):
        return
    watching()
    written = await watch(device, superblock, signs)
    if not written and ownership.is_foreign(signs.record.writer):
        written = await revoke(device, superblock, signs)
    if written:
        raise MountRefused(
            f"it is in use outside this cluster: another machine or process writes to {written}. Unmount it there, or "
            f"wait for the end of the command. {READ_ONLY}"
        )
    if signs.claim:  # the claim of a killed command; otherwise every first mount would have to watch it
        await device.write(CLAIM_AT, [fmt.ZERO_BLOCK], flush=True)


async def _heads(device: Device, superblock: Superblock, slots: Iterable[int]) -> dict[int, LogHeader]:
    """Returns the newest header of each journal. A journal that cannot be found is left out."""
    found: dict[int, LogHeader] = {}
    try:
        system = await read_master(device, superblock)
    except BlockDamaged:  # mounts that know the places of their journals go on
        system = _journals_as_made(superblock)
    for slot in slots:
        with suppress(JournalDamaged, BlockDamaged):
            ring = await ring_of(device, superblock, system, slot)
            headers = await read_headers(device, ring, slot, superblock.uuid)
            if headers:
                found[slot] = headers[0]
    return found


def _journals_as_made(superblock: Superblock) -> dict[bytes, tuple[int, int]]:
    """The names of the journals as in the master directory, with their places on a new filesystem."""
    plan = mkfs.planned(superblock, superblock.journals, mkfs.JOURNAL_LEAST)
    return {} if plan is None else plan.names
