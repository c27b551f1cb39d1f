"""Mounts without a cluster (docs/storage/backup.md). They need no lock manager.

    LocalMount      `lockproto=lock_nolock`. It owns the disk as a cluster does, and is refused where a cluster is
    ReadingMount    `norecovery`, and `ro` on a device that cannot be written. It replays the journals in memory

Both have `open`, `close` and `filesystem` as `NativeMount` has.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from errno import EBADE
from functools import partial
from typing import Final, final

from corral.api.gfs import Notifier
from corral.base.errors import ClusterError
from corral.base.reservations import reserved
from corral.base.world import Disk, OpenedDisk, World, always
from corral.gfs.disk import hold
from corral.gfs.disk.device import Device
from corral.gfs.disk.format import CANDIDATE_AT, LOCKS_MAX, PROOF, PROOF_AT, SUPERBLOCK_AT
from corral.gfs.disk.overlay import Overlay
from corral.gfs.disk.owner import LOOK_INTERVAL, Ownership, Writer, new_ticket, read_ticket
from corral.gfs.disk.superblock import MountRefused
from corral.gfs.disk.superblock import read as read_superblock
from corral.gfs.filesystem import GfsFilesystem
from corral.gfs.mount import attach, begin
from corral.gfs.tools.inuse import read_signs, refuse_others
from corral.gfs.volume import VolumeOptions
from corral.locks.local import LocalBackend
from corral.participant.filesystem.diskproof import log_watching
from corral.participant.filesystem.freezer import Freezer
from corral.participant.filesystem.locks import MountLocks
from corral.participant.filesystem.mount import UNMOUNTABLE, sentence

log = logging.getLogger("corral.files")

LEFT_OUT: Final = "a damaged journal is left out"  # `corral gfs mount` shows the lines of the log with these words.


@final
class LocalMount:
    """A mount without a cluster. No other process of this host may have the device, so an earlier mount with the same
    `me.cluster` is over. `device` is the path of the disk, for errors."""

    def __init__(
        self,
        world: World,
        disk: OpenedDisk,
        options: VolumeOptions,
        me: Writer,
        device: str = "DEVICE",
        *,
        is_automatic: bool = False,
    ) -> None:
        self._is_automatic: Final = is_automatic
        self.filesystem: GfsFilesystem | None = None
        self._world: Final = world
        self._disk: Final = disk
        self._options: Final = options
        self._me: Final = me
        self.freezer: Freezer
        self._device: Final = device
        self._ownership: Ownership | None = None
        self._signing: asyncio.Task[None] | None = None

    async def open(self, notifier: Notifier | None) -> GfsFilesystem:
        """Raises ClusterError with the cause and the next step. `close` is needed then too."""
        world = self._world
        try:
            superblock, _ = await read_superblock(Device(world, self._disk))
            ownership = Ownership(world, self._disk, superblock.uuid, self._me)
            await refuse_others(ownership, superblock, await read_signs(ownership.device, superblock), log_watching)
            if self._is_automatic:
                await hold.refuse_held(ownership.device, superblock)
            keeps_hold = self._options.read_only and await hold.is_held(ownership.device, superblock)
            await ownership.open(beside=False)
            self._ownership = ownership
            if keeps_hold:  # The operator only looks, and the candidate has taken the block of the hold.
                await ownership.device.write(CANDIDATE_AT, [hold.block_for(superblock)], flush=True)
            self._signing = world.spawn(_regularly(world, self._sign), "gfs: show that the disk has an owner")
            self.filesystem = await _mount(world, self._disk, notifier, self._options, ownership)
            locks = MountLocks(world, LocalBackend(world, superblock.name, LOCKS_MAX))
            self.freezer = Freezer(world, locks, self.filesystem, self._disk, 0)
            await self.freezer.go_live()
        except UNMOUNTABLE as error:
            refused = isinstance(error, OSError) and error.errno == EBADE
            raise ClusterError(reserved(self._device) if refused else sentence(error)) from None
        return self.filesystem

    async def _sign(self) -> None:
        """Commands watch the disk before they revoke the record, and the journal of a read-only mount stays clean."""
        assert self._ownership is not None
        await self._ownership.verify()
        await self._ownership.write_proof(new_ticket(self._world), is_signed=True)

    async def close(self) -> None:
        """Unmounts, and closes the owner record. After a withdrawal the record stays open, as after a crash."""
        if self.filesystem is not None:
            await self.filesystem.destroy()
        if self._signing is not None:
            self._signing.cancel()
        ownership, self._ownership = self._ownership, None
        if ownership is not None and (self.filesystem is None or self.filesystem.withdrawn is None):
            with suppress(OSError):
                await ownership.close()


@final
class ReadingMount:
    """Never writes, and takes no lock that a cluster sees. `exact`: the mount must show what a member of the cluster
    would, so it refuses a disk that was not unmounted, and ends when another mount begins to write."""

    def __init__(self, world: World, disk: Disk, options: VolumeOptions, *, exact: bool) -> None:
        assert options.read_only
        if not exact:
            options.journal_skipped = _log_skipped
        self.filesystem: GfsFilesystem | None = None
        self._world: Final = world
        self._disk: Final = Overlay(disk)
        self._options: Final = options
        self._exact: Final = exact
        self._looking: asyncio.Task[None] | None = None

    async def open(self, notifier: Notifier | None) -> GfsFilesystem:
        """Raises ClusterError with the cause and the next step."""
        world, device = self._world, Device(self._world, self._disk)
        try:
            superblock, _ = await read_superblock(device, repair=not self._exact)
            if superblock.is_under_repair:
                log.warning("a repair has not ended; if it has begun to write, this mount shows old or wrong data")
                self._disk.put(SUPERBLOCK_AT, superblock.without_repair().image(SUPERBLOCK_AT))
            signs = await read_signs(device, superblock)
            is_unclean = signs.is_open and not signs.frozen
            if is_unclean and self._exact:
                raise MountRefused(
                    "it cannot be written, and it is in use or was not unmounted, so its journals may need a replay. "
                    "Mount it with `-o ro,norecovery`, which replays them in memory"
                )
            if is_unclean:
                log.warning("the disk was not unmounted; if it is still in use, this mount shows old or wrong data")
            self.filesystem = await _mount(world, self._disk, notifier, self._options, None)
            await self.filesystem.go_live()
        except UNMOUNTABLE as error:
            raise ClusterError(sentence(error)) from None
        if self._exact and signs.frozen:
            look = partial(_expect_copy, self.filesystem, signs.proof)
            self._looking = world.spawn(_regularly(world, look), "gfs: look for an owner of the disk")
        elif self._exact:
            ownership = Ownership(world, self._disk, superblock.uuid, Writer(world.random_bytes(16)))
            ownership.accept(signs.record)
            ownership.ended = self.filesystem.withdraw
            self._looking = world.spawn(_regularly(world, ownership.verify), "gfs: look for an owner of the disk")
        return self.filesystem

    async def close(self) -> None:
        if self._looking is not None:
            self._looking.cancel()
        if self.filesystem is not None:
            await self.filesystem.destroy()


def _log_skipped(reason: str) -> None:
    log.warning(
        "%s (%s): recently changed files may be missing, old or wrong in this mount; "
        "`corral gfs fsck --repair` on a copy of the disk may save more",
        LEFT_OUT,
        reason.partition("; ")[0],
    )


async def _expect_copy(filesystem: GfsFilesystem, proof: int) -> None:
    """Ends a mount of a frozen disk if the disk is not a copy, or if another mount has begun to use it."""
    if await read_ticket(filesystem.volume.device, PROOF, PROOF_AT) != proof:
        filesystem.withdraw("another mount uses the disk; read a copy of it, or mount it with `-o ro,norecovery`")


async def _regularly(world: World, step: Callable[[], Awaitable[None]]) -> None:
    while True:
        await world.sleep_until(world.now() + LOOK_INTERVAL)
        with suppress(OSError):  # the disk may answer the next time
            await step()


async def _mount(
    world: World,
    disk: Disk,
    notifier: Notifier | None,
    options: VolumeOptions,
    ownership: Ownership | None,
) -> GfsFilesystem:
    filesystem = await attach(
        world,
        disk,
        None,
        slot=0,
        notifier=notifier,
        options=options,
        guard=None if ownership is None else ownership.guard,
        may_write=always if ownership is None else ownership.is_valid,
    )
    await begin(filesystem, ownership)
    await filesystem.start(None)
    filesystem.finish(None)
    return filesystem
