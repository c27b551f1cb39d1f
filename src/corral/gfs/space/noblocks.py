"""The source of blocks for a change of a tree that needs none."""

from typing import Final, final

from corral.gfs.disk.meta import Meta
from corral.gfs.volume import Volume


@final
class NoBlocks:
    """The `BlockSource` of a step that neither takes nor frees a node, and so holds no resource group."""

    def __init__(self, volume: Volume) -> None:
        self._volume: Final = volume

    def allocate_block(self) -> int:
        raise AssertionError("GFS-10: the step has not counted a new node")

    def free_block(self, meta: Meta) -> None:
        raise AssertionError("GFS-10: the step has not counted an empty node")

    def add(self, meta: Meta) -> None:
        self._volume.journal.add(meta)
