"""The checker of GFS-72. It compares with the disk each block that a mount has from a hand-over, or keeps for one."""

from contextlib import suppress
from typing import Any

from corral.api.dlm import Completion, Request
from corral.gfs.cache.inode import Inode
from corral.gfs.disk.format import BLOCK
from corral.gfs.locking.glock import Glock
from corral.gfs.volume import Volume
from corral.participant.filesystem.mount import NativeMount
from tests.simulator.disk import SimDevice


def check_passed_blocks(member: NativeMount, device: SimDevice) -> None:
    """Makes the mount raise AssertionError when it receives, uses or passes on a block that the disk does not have."""
    mount = member._mount

    async def checked(slot: int) -> str:
        failure = await mount(slot)
        if not failure:
            _Checker(member._attached.volume, device).install()
        return failure

    member._mount = checked


class _Checker:
    def __init__(self, volume: Volume, device: SimDevice) -> None:
        self.volume, self.device = volume, device

    def install(self) -> None:
        volume, locks = self.volume, self.volume.locks
        granted, requesting = locks.granted, locks.requesting
        read_block, take_data = volume.read_block, volume.handovers.take_data

        def checked_grant(glock: Glock, completion: Completion) -> None:
            granted(glock, completion)
            self.check_all(glock)

        def checked_request(glock: Glock, request: Request) -> None:
            self.check_all(glock)
            requesting(glock, request)

        def checked_read(number: int) -> Any:
            self.check(number)
            return read_block(number)

        def checked_data(inode: Inode) -> dict[int, bytes]:
            data = take_data(inode)
            for position, content in data.items():
                self.check_data(inode, position, content)
            return data

        locks.granted, locks.requesting = checked_grant, checked_request
        with suppress(AttributeError):  # The methods of a compiled class cannot be replaced.
            volume.read_block, volume.handovers.take_data = checked_read, checked_data

    def on_disk(self, number: int) -> bytes:
        return self.device.image[number * BLOCK : (number + 1) * BLOCK]

    def check_all(self, glock: Glock) -> None:
        for number in glock.images or ():
            self.check(number)

    def check(self, number: int) -> None:
        """A mount without a lease may have lost its locks, and does not answer its programs."""
        journal = self.volume.journal
        image = journal.known.get(number)
        if image is not None and self.volume.device.may_write():
            pending = journal.pending.get(number)
            newest = journal.in_flight.get(number) or (self.on_disk(number) if pending is None else pending.image)
            assert image == newest, f"GFS-72 slot {self.volume.slot} has an outdated image of block {number}"

    def check_data(self, inode: Inode, position: int, content: bytes) -> None:
        if inode.extents.is_loaded(position, position + 1) and self.volume.device.may_write():
            ((_, physical, _),) = inode.extents.runs(position, 1)
            stored = self.on_disk(physical) if physical else bytes(BLOCK)
            wanted = stored[: inode.size - position * BLOCK].ljust(BLOCK, b"\0")
            assert content == wanted, f"GFS-72 slot {self.volume.slot} has outdated data of file {inode.number}"
