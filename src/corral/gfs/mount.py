"""Mounting: reads the superblock and the system files, and replays this slot's own journal. The gate is closed on
return.

filesystem = await mount(world, disk, lockspace, slot=0)
await filesystem.start(round)       # None if no other node can mount the device
filesystem.finish(round)
await filesystem.go_live()          # once
"""

from collections.abc import Callable
from typing import Final

from corral.api.dlm import Lockspace
from corral.api.gfs import Notifier
from corral.base.time import Instant
from corral.base.world import Disk, World, always
from corral.gfs.cache.system import read_rindex_entries, ring_of
from corral.gfs.disk.device import Device, Guard
from corral.gfs.disk.format import BlockDamaged
from corral.gfs.disk.owner import Ownership
from corral.gfs.disk.superblock import MountRefused
from corral.gfs.disk.superblock import read as read_superblock
from corral.gfs.filesystem import GfsFilesystem
from corral.gfs.journal.journal import Journal
from corral.gfs.journal.replay import JournalDamaged, read_headers, replay_slot
from corral.gfs.journal.ring import Ring
from corral.gfs.locking.glock import EX, JOURNAL, NOEXP
from corral.gfs.volume import Volume, VolumeOptions

UNUSED_RING: Final = 256  # blocks of the ring that replaces a skipped journal; nothing is written to it


async def mount(
    world: World,
    disk: Disk,
    lockspace: Lockspace | None,
    *,
    slot: int,
    notifier: Notifier | None = None,
    options: VolumeOptions | None = None,
    cluster: str | None = None,
    guard: Guard | None = None,
) -> GfsFilesystem:
    """Mounts a filesystem by calling `attach` and then `begin`."""
    filesystem = await attach(
        world, disk, lockspace, slot=slot, notifier=notifier, options=options, cluster=cluster, guard=guard
    )
    await begin(filesystem)
    return filesystem


async def attach(
    world: World,
    disk: Disk,
    lockspace: Lockspace | None,
    *,
    slot: int,
    notifier: Notifier | None = None,
    options: VolumeOptions | None = None,
    cluster: str | None = None,
    guard: Guard | None = None,
    may_write: Callable[[], bool] = always,
) -> GfsFilesystem:
    """Reads only the superblock. `lockspace` None: no other node can mount this device at the same time (lock_nolock).
    Raises MountRefused or OSError, each with a sentence for the operator."""
    device = Device(world, disk, guard, may_write)
    superblock, _ = await read_superblock(device)
    if cluster is not None and superblock.cluster != cluster:
        raise MountRefused(
            f"this filesystem belongs to cluster {superblock.cluster!r}, not {cluster!r}: "
            "mount it there, or change its lock table with `corral gfs tune --new-identity`"
        )
    if not 0 <= slot < superblock.journals:
        raise MountRefused(f"slot {slot} has no journal, there are {superblock.journals}: add journals with jadd")
    filesystem = GfsFilesystem(
        Volume(world, device, superblock, lockspace, notifier, options or VolumeOptions(), slot), lockspace
    )
    filesystem.stop()
    return filesystem


async def begin(filesystem: GfsFilesystem, ownership: Ownership | None = None) -> None:
    """Replays this slot's journal. The gate stays closed; a round follows, and then `go_live`. `ownership` is this
    mount's right to write, if others may reach the disk. Raises MountRefused, JournalDamaged or OSError, each with a
    sentence for the operator."""
    if ownership is not None:
        # The scan has read the journal before the record is read, so a journal of another cluster cannot pass.
        filesystem.recovery.permit = ownership.verify
        filesystem.volume.grants.owned_until = ownership.valid_until
        ownership.ended = filesystem.withdraw
    try:
        scanned_at = await _begin(filesystem)
        if ownership is not None and not filesystem.volume.options.read_only:
            _name_writer(filesystem.volume, ownership, scanned_at)
    except BaseException as error:
        filesystem.volume.locks.stop()
        if isinstance(error, BlockDamaged):
            raise MountRefused(f"system files are damaged ({error}): run fsck") from None
        raise


def _name_writer(volume: Volume, ownership: Ownership, scanned_at: Instant) -> None:
    """Puts the name of this mount into every further header of its journal, so a header without that name is another
    writer's."""
    journal, first = volume.journal, volume.journal.sequence
    journal.ring.writer = ownership.me.pack()

    async def is_replayed() -> bool:
        headers = await read_headers(volume.device, journal.ring, journal.slot, journal.uuid)
        return any(header.sequence >= first and header.writer != ownership.me for header in headers)

    ownership.watch_journal(is_replayed, scanned_at)


async def _begin(filesystem: GfsFilesystem) -> Instant:
    """Returns the time at which the scan of this slot's journal began."""
    volume = filesystem.volume
    device, superblock, slot = volume.device, volume.superblock, volume.slot
    # The journal's glock shows the other nodes that its owner lives, so it is held until the unmount.
    glock = volume.locks.table.get(JOURNAL, slot)
    await volume.locks.hold(glock, EX, NOEXP)
    # Replay this journal before anything else is read: it may contain the master directory.
    await volume.read_system()
    scanned_at = volume.world.now()
    try:
        journal = await _replay_own(filesystem)
    except JournalDamaged as error:
        if volume.options.journal_skipped is None:
            raise
        volume.options.journal_skipped(str(error))
        journal = make_journal(filesystem, Ring([(0, superblock.blocks, UNUSED_RING)]), 1, 0)
    volume.journal = volume.handovers.journal = journal
    volume.rgrps.take_rindex(await read_rindex_entries(device, superblock, volume.system))
    root = volume.inodes.inode(superblock.root, 0)
    root.view.entry_sent(0)  # the kernel never forgets it
    return scanned_at


async def _replay_own(filesystem: GfsFilesystem) -> Journal:
    volume = filesystem.volume
    device, superblock, slot = volume.device, volume.superblock, volume.slot
    ring = await ring_of(device, superblock, volume.system, slot)
    wall = volume.world.wall_ns()
    state = await replay_slot(device, ring, slot, superblock.uuid, wall, permit=filesystem.recovery.permit)
    if not state.clean:
        filesystem.recovery.found_open[slot] = state.head.sequence
    if state.images:
        filesystem.recovery.replayed.append(slot)
        filesystem.recovery.note_parking(state)
        await volume.read_system()
    return make_journal(filesystem, ring, state.next_sequence, state.next_position)


def make_journal(filesystem: GfsFilesystem, ring: Ring, sequence: int, position: int) -> Journal:
    volume = filesystem.volume
    return Journal(
        volume.world,
        volume.device,
        ring,
        slot=volume.slot,
        uuid=volume.superblock.uuid,
        sequence=sequence,
        position=position,
        data=volume.data,
        begun=filesystem.commits.begun,
        failed=volume.withdraw,
        fsid=volume.superblock.fsid,
    )
