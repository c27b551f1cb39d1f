"""Listing directories: readdir, and readdirplus, which also replies with the attributes of each entry.

A listing goes on behind a damaged leaf, and fails with EIO at its end. So a program gets all names that can be read,
and does not take them for the whole directory. The cookies behind such a leaf begin at SKIPPED.
"""

from contextlib import suppress
from errno import EIO, ESTALE
from typing import Final, final

from corral.api.gfs import INO_MASK, Dirent
from corral.gfs.cache.damage import Damaged
from corral.gfs.cache.inode import S_IFDIR
from corral.gfs.disk.directory import Directory
from corral.gfs.disk.dirents import Listed
from corral.gfs.disk.format import BlockDamaged
from corral.gfs.locking.glock import SH
from corral.gfs.ops.names import Names

COOKIES: Final = 1 << 53
SKIPPED: Final = 90 * COOKIES


@final
class Listing:
    def __init__(self, names: Names) -> None:
        self.names: Final = names
        self.volume: Final = names.volume

    async def readdir(self, ino: int, handle: int, offset: int, size: int, *, plus: bool) -> list[Dirent]:
        volume, ino_of = self.volume, self._shown
        inode, directory = await self.names.hold_directory(ino, SH)
        try:
            out, room = _dots(ino_of(inode.number), ino_of(inode.parent), offset, size, plus)
            listed = await self.list_held(directory, max(offset, 2), room, plus)
            self.names.prefetch.after_listing(directory, listed)
        finally:
            volume.drop(inode, SH)
        if plus:
            if volume.locks.table.local or offset or self.names.prefetch.expects_lookups(listed):
                await self._fetch(listed)
            if volume.locks.table.local:
                return out + await self._with_entries(ino, listed)
            # The entries have no attributes. The kernel would not use them, because it asks for each name again. But
            # until the listing process has taken all entries, no other node could get the files. This process waits for
            # others that look up the same names, and they may wait for that node.
        out.extend(Dirent(one.name, ino_of(one.number), one.type, one.cookie) for one in listed)
        return out

    def _shown(self, number: int) -> int:
        return self.volume.kernel.ino_of(number) & INO_MASK

    async def list_held(self, directory: Directory, after: int, room: int, plus: bool) -> list[Listed]:
        out: list[Listed] = []
        skipped = SKIPPED if SKIPPED <= after < SKIPPED + COOKIES else 0
        after -= skipped
        at = after + 1
        while at:
            try:
                listing, at = await directory.listing_at(at, self.volume.reader(directory.glock))
            except BlockDamaged as error:
                self.volume.damage(error, f"directory {directory.number}")
                skipped, at = SKIPPED, directory.behind_damage(at)
                continue
            for one in listing:
                if one.cookie <= after:
                    continue
                room -= dirent_size(one.name, plus)
                if room < 0:
                    return out
                out.append(Listed(skipped + one.cookie, one.name, one.formal, one.number, one.type) if skipped else one)
        if skipped and not out:
            raise Damaged(EIO, f"directory {directory.number} is damaged, so some of its names cannot be read")
        return out

    async def _fetch(self, listed: list[Listed]) -> None:
        """Fetches the inodes that are not loaded all together, because the program probably asks for them next. A
        file that another node is writing stays out of the table, so that its lookup still counts as the first."""
        inodes, glimpses = self.volume.inodes, self.names.glimpses
        absent = []
        for one in listed:
            known = inodes.by_number.get(one.number)
            if (known is None or not known.loaded) and not glimpses.is_written_elsewhere(one.number):
                with suppress(OSError):
                    absent.append(inodes.inode(one.number, one.formal))
        if absent:
            await self.names.prefetch.fetch(absent)

    async def _with_entries(self, parent: int, listed: list[Listed]) -> list[Dirent]:
        out: list[Dirent] = []
        try:
            await self._add_entries(parent, listed, out)
        except BaseException:
            for dirent in out:  # the kernel does not receive these entries, so it will not forget them
                if dirent.entry is not None:
                    self.names.references.forget(dirent.entry.ino, 1)
            raise
        return out

    async def _add_entries(self, parent: int, listed: list[Listed], out: list[Dirent]) -> None:
        volume = self.volume
        for one in listed:
            entry = None
            try:
                inode = await volume.hold_named(one.number, one.formal, SH)
                if inode.nlink:
                    entry = self.names.entry(inode)
                    if inode.view.last_name is None:
                        volume.inodes.name(inode, (parent, one.name))
                volume.drop(inode, SH)
            except OSError as error:
                if error.errno not in (ESTALE, EIO) or volume.refusal is not None:
                    raise
            out.append(Dirent(one.name, self._shown(one.number), one.type, one.cookie, entry))


def dirent_size(name: bytes, plus: bool) -> int:
    """Bytes of one entry in a FUSE reply."""
    return (24 + len(name) + 7 & ~7) + (128 if plus else 0)


def _dots(ino: int, parent: int, offset: int, size: int, plus: bool) -> tuple[list[Dirent], int]:
    """The entries "." and "..", and the room that is left."""
    out: list[Dirent] = []
    for cookie, name, number in ((1, b".", ino), (2, b"..", parent)):
        if offset < cookie and size >= dirent_size(name, plus):
            out.append(Dirent(name, number, S_IFDIR >> 12, cookie))
            size -= dirent_size(name, plus)
    return out, size
