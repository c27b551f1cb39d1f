"""Makes a sync report a loss that has changed which file a path names.

After `mv D D.old; mkdir D; cp new D/x` is lost, `D/x` names the old file, which has lost no change itself. A *detour*
is a directory whose rename was lost, a symbolic link that has lost a change, or the file to which such a link leads.
Each has a row with DETOUR in the ledger's table `lost`. A link passes its row to its target when the kernel looks it
up. A sync cannot follow links, because it must not wait for a directory while the kernel has locked its file.

FUSE-30  After a failure that has lost the rename of a directory, or the removal or replacement of a symbolic link, the
         next fsync on this node fails with EIO for each earlier file whose path leads through that directory or link.
"""

import stat
from typing import Final, final

from corral.api.gfs import INO_MASK, Entry
from corral.fuse.restart.ledger import DETOUR, NEW_FROM, REPORTED, Ledger
from corral.fuse.restart.stakes import Durability

ROWS_MAX: Final = 1 << 18  # The detours end when half of the table is used.


@final
class Detours:
    """The detours of one mount. Its methods have an effect only while the table `lost` has rows."""

    def __init__(self, ledger: Ledger, durability: Durability) -> None:
        self._ledger: Final = ledger
        self._durability: Final = durability

    def note_new(self, node: int) -> None:
        """Notes a file that this mount has made. Its range of generations was taken after the failure (GFS-90), so no
        file with a higher generation can have been found by a lost path."""
        words, row = self._ledger.words, self._ledger.nodes.get(node)
        if row is not None and not words[NEW_FROM]:
            words[NEW_FROM] = row[0]

    async def follow(self, parent: int, entry: Entry) -> None:
        """Passes the row of a symbolic link that a lookup has found to the files to which it may lead."""
        lost = self._ledger.lost
        if stat.S_ISLNK(entry.attributes.mode) and self._has(DETOUR, entry.ino, entry.generation):
            targets = await self._durability.targets(parent, entry.ino)
            lost.remove(DETOUR | entry.ino & INO_MASK)
            for node, generation in targets:
                lost.put(DETOUR | node & INO_MASK, generation, 0)

    def take(self, node: int) -> bool:
        """Returns whether this sync of a file must report a detour in its path."""
        lost, new_from = self._ledger.lost, self._ledger.words[NEW_FROM]
        path, has_other_names = self._durability.path(node)
        if not path or 0 < new_from <= path[0][1] or self._has(REPORTED, *path[0]):
            return False
        if not any(self._has(DETOUR, *each) for each in path) and not (has_other_names and self._has_detours()):
            return False
        lost.put(REPORTED | node & INO_MASK, path[0][1], 0)
        if len(lost.at) > ROWS_MAX:
            for key in [key for key in lost.at if key > INO_MASK]:
                lost.remove(key)
        return True

    def _has(self, kind: int, node: int, generation: int) -> bool:
        row = self._ledger.lost.get(kind | node & INO_MASK)
        return row is not None and row[0] == generation

    def _has_detours(self) -> bool:
        return any(key & DETOUR for key in self._ledger.lost.at)
