"""The reads of a filesystem that promises space to the pages of a mapping (docs/internals/design/fuse.md).

The kernel sends no request when a program changes a mapped page. So the READ that fills the page is the last moment at
which a filesystem can refuse the change.
"""

from collections.abc import Sequence
from typing import Protocol, runtime_checkable

from corral.base.world import Buffer


class Unpromised(OSError):
    """`Filesystem.read` raises this if a mapping could change the pages, and it cannot promise their space at once."""


@runtime_checkable
class Promising(Protocol):
    async def read_unpromised(
        self, ino: int, handle: int, offset: int, size: int, *, is_mapped: bool
    ) -> Sequence[Buffer]:
        """Continues a read that has raised Unpromised. `is_mapped` means that the caller has a shared, writable mapping
        of the file. Such a caller gets pages only with their space, and otherwise ENOSPC or EDQUOT. Any other caller
        gets its bytes, unless the blocks that the filesystem keeps for that are used up."""
