"""The blocks that a mount keeps for the pages that a mapping may change (docs/internals/design/fuse.md).

They belong to open files without a name, and lie behind their end. So no mount of any version takes them, and they
return after a crash like those of any such file. All extents of such a file fit into its dinode. A step can therefore
move blocks to another file without a resource group, and needs no block for that. deposits.py fills these files.

Their glocks come after the tallies of quotas in the lock order, and before the resource groups.
"""

from typing import Final, final

from corral.gfs.cache.inode import Inode
from corral.gfs.locking.glock import EX
from corral.gfs.space.noblocks import NoBlocks
from corral.gfs.volume import Volume

STEP_MAX: Final = 24  # No step of a write needs more blocks at once. It takes them from one file.


@final
class Escrow:
    """`files` has the number of blocks of each file, also while another node has its glock. The newest comes last."""

    def __init__(self, volume: Volume) -> None:
        self.files: Final[dict[Inode, int]] = {}
        self.no_blocks: Final = NoBlocks(volume)
        self._volume: Final = volume

    @property
    def usable(self) -> int:
        """Steps can take at least so many blocks."""
        return sum(max(0, blocks - STEP_MAX) for blocks in self.files.values())

    async def hold(self, need: int) -> Inode | None:
        """Holds a file with `need` blocks in EX, with room in the transaction. Returns None if there is none."""
        volume = self._volume
        while (file := self._with_blocks(need)) is not None:
            await volume.hold(file, EX)
            try:
                await volume.journal.wait_for_room()
            except BaseException as error:
                volume.drop(file, EX)
                raise error
            if self.files.get(file, 0) >= need:
                return file
            volume.drop(file, EX)
        return None

    def _with_blocks(self, need: int) -> Inode | None:
        return next((file for file, blocks in self.files.items() if blocks >= max(1, need)), None)

    def take(self, file: Inode, want: int) -> tuple[int, int]:
        """Takes a run of up to `want` blocks out of a held file, and returns its first block and its length. The blocks
        stay used. They have never had content, so the caller may write them before this step is durable."""
        extents = file.extents
        assert extents is not None
        last = extents.last
        assert last is not None, "GFS-195"
        logical, physical, length = last
        count = min(want, length)
        extents.remove(self.no_blocks, logical, logical + count)
        file.blocks -= count
        self.files[file] -= count
        self._volume.touch(file)
        return physical, count
