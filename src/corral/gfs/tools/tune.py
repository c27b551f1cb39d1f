"""The changes of `corral gfs tune`. Only the label and the identity record can be written while a node has the
filesystem mounted. The others begin with a replay of all journals, so that the mounts of the former owner leave nothing
open."""

from errno import EEXIST, EINVAL, EIO
from typing import NamedTuple

import msgspec

from corral.base.world import Disk, World
from corral.gfs.cache.system import read_master, ring_of
from corral.gfs.disk import identity
from corral.gfs.disk.device import Device
from corral.gfs.disk.format import BLOCK, IDENTITY_AT, PROOF_AT, SUPERBLOCK_AT, BlockDamaged
from corral.gfs.disk.label import (
    FIRST_BLOCKS,
    SIGNED_BLOCK,
    first_blocks,
    has_label,
    has_other_data,
    has_partitions,
    has_signature,
    is_replaced,
    partitions_end,
)
from corral.gfs.disk.owner import read_record
from corral.gfs.disk.superblock import TABLE_SIZE, MountRefused, Superblock, lock_table
from corral.gfs.disk.superblock import read as read_superblock
from corral.gfs.journal.replay import scan, write_clean_header
from corral.gfs.mount import mount
from corral.gfs.tools.claim import Claim
from corral.gfs.volume import VolumeOptions


class Tuned(NamedTuple):
    """The result of a change. `replayed`: the slots whose journals were not clean."""

    superblock: Superblock
    replayed: list[int]


async def add_label(world: World, disk: Disk, *, overwrite: bool) -> bool:
    """Writes the label, and returns False if it is there already. `overwrite`: also erase the data of another program
    in the first blocks. It needs no claim, because no mount uses these blocks and all commands write the same bytes
    there. While a cluster has the filesystem, the signature is left to its mounts, which write that block. Raises
    MountRefused, and OSError: EEXIST if the first blocks must stay as they are."""
    device = Device(world, disk)
    superblock, problems = await read_superblock(device)
    if problems:  # The copy at the end outlives the mkfs of most other filesystems.
        raise MountRefused(f"{problems[0]}; run `corral gfs fsck` first")
    head = await device.read(0, FIRST_BLOCKS)
    if is_replaced(head, superblock):
        raise MountRefused("another program has overwritten its label, and perhaps files; run `corral gfs fsck`")
    wanted = first_blocks(head)
    if wanted is None:
        raise OSError(EEXIST, "it has a partition table; if no program uses its partitions, remove it with wipefs")
    if has_other_data(head) and not overwrite:  # Even the superblock outlives pvcreate (GFS-131).
        raise OSError(
            EEXIST,
            "another program has written to its first blocks and may use it now; see what `wipefs` lists, and give "
            "--yes to erase that",
        )
    if lacks_table := has_other_data(head) or not has_label(head):
        await device.write(0, wanted, flush=True)
    record = await read_record(device, superblock.uuid)
    if (record.is_open and record.writer.node) or has_signature(head + await device.read(PROOF_AT)):
        return lacks_table
    await device.write(PROOF_AT, [SIGNED_BLOCK], flush=True)  # A mount that begins now misses at most one proof.
    return True


async def set_cluster(world: World, disk: Disk, cluster: str) -> None:
    """Writes the identity record for the cluster with this uuid, or removes it if `cluster` is empty. It writes nothing
    if the record is right already. Raises MountRefused, and OSError: EEXIST if its block must stay as it is."""
    device = Device(world, disk)
    superblock, problems = await read_superblock(device)
    head = await device.read_readable(0, FIRST_BLOCKS)
    wanted, present = identity.record(superblock.uuid, cluster), head[IDENTITY_AT * BLOCK :]
    if present == wanted:
        return
    if not identity.has_record(head):
        if not cluster:
            return
        if problems:  # The copy at the end outlives the mkfs of most other filesystems.
            raise MountRefused(f"{problems[0]}; run `corral gfs fsck` first")
        if partitions_end(head) > IDENTITY_AT * BLOCK:  # GFS-130
            raise OSError(EEXIST, "a large partition table is in the way; if no program uses it, remove it with wipefs")
        if any(present) and not has_partitions(head):  # Beside a partition table, mkfs leaves the old content there.
            raise OSError(
                EEXIST,
                "another program has written to its first blocks and may use it now; see what `wipefs` lists, and "
                "erase that with `corral gfs tune --label --yes DEVICE`",
            )
    await device.write(IDENTITY_AT, [wanted], flush=True)
    if await device.read(IDENTITY_AT) != wanted:
        raise OSError(EIO, "it does not return what was written, or another command has changed it since")


async def recover(world: World, disk: Disk, claim: Claim | None) -> Tuned:
    """Replays all journals. `claim`: given if other machines may have the device too. Raises MountRefused,
    JournalDamaged, and OSError if the device fails or is in use."""
    await read_superblock(Device(world, disk))  # nothing is written to the disk of another program
    if claim is not None:
        await claim.take()
    guard = None if claim is None else claim.guard
    filesystem = await mount(world, disk, None, slot=0, options=VolumeOptions(read_only=True), guard=guard)
    try:
        await filesystem.start(None)
    except BlockDamaged as error:
        raise MountRefused(f"system files are damaged ({error}): run fsck") from None
    finally:
        filesystem.volume.locks.stop()
    return Tuned(filesystem.volume.superblock, filesystem.recovery.replayed)


async def new_identity(world: World, disk: Disk, table: str | None, claim: Claim | None) -> Tuned:
    """Gives the filesystem a new uuid and the lock table `table`; None: its name with a random ending. After a crash it
    has the old identity or the new one. Raises as `recover` does, and OutOfRange for an impossible name."""
    uuid = world.random_bytes(16)
    old, _ = await read_superblock(Device(world, disk))
    name = lock_table(_similar(old, uuid) if table is None else table)
    old, replayed = await recover(world, disk, claim)
    device = Device(world, disk, None if claim is None else claim.guard)
    await _mark_journals(device, old, uuid)
    new = msgspec.structs.replace(old, uuid=uuid, lock_table=name)
    # While the second copy differs from the superblock, the next mount writes all three again (admin/jadd.py).
    for number in (new.copy_2, new.copy_1, SUPERBLOCK_AT):
        if number:
            await device.write(number, [new.image(number)], flush=True)
    return Tuned(new, replayed)


def _similar(superblock: Superblock, uuid: bytes) -> str:
    ending = f"-{uuid[:3].hex()}"
    stem = superblock.table[: TABLE_SIZE - 1 - len(ending)]
    if ":" not in stem:
        raise OSError(EINVAL, f"the name {superblock.table} is too long for an ending: give a new one with --table")
    return stem + ending


async def _mark_journals(device: Device, superblock: Superblock, uuid: bytes) -> None:
    """Writes a clean header with the new uuid behind the head of each journal, which is then valid under both uuids. An
    interrupted `jadd` may have left a journal that the superblock does not count yet."""
    try:
        system = await read_master(device, superblock)
    except BlockDamaged as error:
        raise MountRefused(f"system files are damaged ({error}): run fsck") from None
    slot = 0
    while b"journal%d" % slot in system:
        ring = await ring_of(device, superblock, system, slot)
        state = await scan(device, ring, slot, superblock.uuid)
        await write_clean_header(device, ring, slot, uuid, state, device.world.wall_ns())
        slot += 1
