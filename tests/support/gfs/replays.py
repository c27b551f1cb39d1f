"""The checker of GFS-178. It reads the journals from the disk whenever a round finishes at a mount."""

from corral.base.view import Round
from corral.gfs.disk.device import Device
from corral.gfs.tools.inuse import read_signs
from corral.participant.filesystem.mount import NativeMount
from tests.simulator.disk import SimDevice
from tests.support.gfs.world import MemoryDisk, World


def check_replays(member: NativeMount, device: SimDevice) -> None:
    """Makes the mount raise AssertionError when it opens its gate while a journal without an owner is open."""
    finish = member.finish

    def checked(round: Round) -> None:
        if member._participant.may_act():  # Without a lease, the others may be in a later round.
            superblock = member.filesystem.volume.superblock
            known = {*range(superblock.journals), *(entry.slot for entry in round.failed)}
            world, slots = World(), sorted(known - {entry.slot for entry in round.members})
            signs = world.run(read_signs(Device(world, _Image(world, device)), superblock, slots))
            assert not signs.journals, f"GFS-178 {round} finishes with the open journals {sorted(signs.journals)}"
        finish(round)

    member.finish = checked


class _Image(MemoryDisk):
    def __init__(self, world: World, device: SimDevice) -> None:
        super().__init__(world, 0, device.image)

    async def read(self, offset: int, length: int) -> bytearray:
        return bytearray(self.content[offset : offset + length])
