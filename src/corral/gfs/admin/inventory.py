"""Finds the disk images of a filesystem, and adds up their sizes.

An image is a file with one of SUFFIXES. The search has limits, so it costs little on a filesystem with millions of
other files. The sizes of an image that another node writes come from that node (ops/glimpses.py). Only its header and
its family need its glock, so they are read again only after KEPT_NS.
"""

import re
import struct
from collections import deque
from collections.abc import AsyncIterator
from contextlib import suppress
from heapq import nlargest
from stat import S_IFDIR, S_IFREG, S_IROTH
from typing import Final, NamedTuple, final

from corral.api.images import Image, Inventory
from corral.base.time import SECOND, Instant
from corral.gfs.admin.quotawalks import FIRST_COOKIE, Place
from corral.gfs.cache.inode import Inode
from corral.gfs.disk.dirents import Listed
from corral.gfs.disk.format import BLOCK, BlockDamaged
from corral.gfs.locking.glock import FAMILY, SH
from corral.gfs.ops.glimpses import Glimpses
from corral.gfs.space.families import Families

SUFFIXES: Final = (b".raw", b".qcow2", b".img", b".vmdk")
# The snapshots of guests lie at the root. deploy/CorralPlugin.pm keeps those of an image in a directory beside it.
SNAPSHOTS: Final = re.compile(r"^/\.snapshots/|\.raw\.snapshots/")
ENTRIES_MAX: Final = 50_000
DIRECTORIES_MAX: Final = 5_000
LARGEST: Final = 10
RUNS_A_HOLD: Final = 1_000  # A write to a clone waits for at most so many runs of its family.
KEPT_NS: Final = 3600 * SECOND
QCOW2: Final = struct.Struct(">4s20xQ")  # These are the magic and the size of the disk.
QCOW2_MAGIC: Final = b"QFI\xfb"


class _Header(NamedTuple):
    """What was read under the glock of an image. `size` is 0 unless it is a qcow2 image."""

    at: Instant
    size: int
    family: int


@final
class Inventories:
    """Takes the inventories of one mount, one at a time."""

    def __init__(self, families: Families, glimpses: Glimpses) -> None:
        self._volume: Final = families.volume
        self._families: Final = families
        self._glimpses: Final = glimpses
        self._headers: dict[Place, _Header] = {}
        self._is_whole = True

    async def take(self) -> tuple[Inventory, set[str]]:
        """Returns the inventory, and those of its paths that every user could list (ACCESS-6). It changes nothing."""
        return await self._volume.stalls.repeat(self._take)

    async def _take(self) -> tuple[Inventory, set[str]]:
        self._is_whole = True
        images: dict[Place, Image] = {}
        public = set()
        async for path, place, is_public in self._search():
            with suppress(OSError):  # The file was removed, or is damaged.
                images[place] = image = Image(path.decode(errors="backslashreplace"), *await self._sizes(place, path))
                public |= {image.path} if is_public else set()
        self._headers = {place: header for place, header in self._headers.items() if place in images}
        # No guest writes a snapshot, so it counts only for the shared space.
        disks = [image for image in images.values() if not SNAPSHOTS.search(image.path)]
        largest = nlargest(LARGEST, disks, key=lambda image: (image.allocated, image.size))
        provisioned = sum(image.size for image in disks)
        inventory = Inventory(len(disks), provisioned, await self._shared(), largest, self._is_whole)
        return inventory, public & {image.path for image in largest}

    async def _search(self) -> AsyncIterator[tuple[bytes, Place, bool]]:
        """Yields the images, those near the root first."""
        waiting = deque([(b"", (self._volume.root, 0), True)])
        entries = directories = 0
        while waiting:
            path, place, is_public = waiting.popleft()
            cookie = FIRST_COOKIE
            while cookie and entries < ENTRIES_MAX:
                listing, cookie, mode = await self._list(place, cookie)
                is_public &= bool(mode & S_IROTH)
                entries += len(listing)
                for entry in listing:
                    found = path + b"/" + entry.name, (entry.number, entry.formal), is_public
                    if entry.type == S_IFDIR >> 12 and (directories := directories + 1) <= DIRECTORIES_MAX:
                        waiting.append(found)
                    elif entry.type == S_IFREG >> 12 and entry.name.endswith(SUFFIXES):
                        yield found
            self._is_whole &= not cookie and directories <= DIRECTORIES_MAX

    async def _list(self, place: Place, cookie: int) -> tuple[list[Listed], int, int]:
        """Returns one leaf of a directory, the next cookie, and the mode of the directory."""
        volume = self._volume
        await volume.yielder.step()
        try:
            inode = await volume.hold_named(*place, SH)
            try:
                if inode.directory is not None:
                    return *await inode.directory.listing_at(cookie, volume.read_block), inode.mode
            finally:
                volume.drop(inode, SH)
        except OSError, BlockDamaged:
            self._is_whole = False
        return [], 0, 0

    async def _sizes(self, place: Place, path: bytes) -> tuple[int, int]:
        """Returns the size and the allocated bytes of an image."""
        volume, header = self._volume, self._headers.get(place)
        await volume.yielder.step()
        if header is not None and volume.world.now() < header.at + KEPT_NS:
            attributes = self._glimpses.answer(*place) or await self._glimpses.look(*place)
            if attributes is not None:
                return header.size or attributes.size, 512 * attributes.blocks
        inode = await volume.hold_named(*place, SH)
        try:
            # The guest of a raw image could write such a header itself.
            size = await self._qcow2_size(inode) if path.endswith(b".qcow2") else 0
            header = self._headers[place] = _Header(volume.world.now(), size, inode.family_formal)
            return header.size or inode.size, 512 * inode.attributes(0).blocks
        finally:
            volume.drop(inode, SH)

    async def _qcow2_size(self, inode: Inode) -> int:
        if inode.extents is None:
            return 0
        await self._volume.load_extents(inode.extents, 0, 1)
        place = inode.extents.runs(0, 1)[0][1]
        magic, size = QCOW2.unpack_from(await self._volume.device.read(place)) if place else (b"", 0)
        return min(int(size), 1 << 60) if magic == QCOW2_MAGIC else 0

    async def _shared(self) -> int | None:
        """Reads the counts of each family through one of its files, if possible one that no guest writes."""
        places = sorted(self._headers, key=lambda place: not self._is_written(place[0]))
        members = {self._headers[place].family: place for place in places if self._headers[place].family}
        try:
            return BLOCK * sum([await self._saved_blocks(place) for place in members.values()])
        except OSError:
            return None

    def _is_written(self, number: int) -> bool:
        return self._glimpses.is_written_here(number) or self._glimpses.is_written_elsewhere(number)

    async def _saved_blocks(self, place: Place) -> int:
        volume, families = self._volume, self._families
        saved = number = fetched = 0
        while number < volume.superblock.blocks:
            await volume.yielder.step()
            inode = await volume.hold_named(*place, SH)
            try:
                if not inode.family:
                    break
                was_cached = families.cached(inode) is not None
                family = await families.hold(inode)
                if not was_cached and family.counts.height:
                    fetched = family.formal
                try:
                    for _ in range(RUNS_A_HOLD):
                        first, references, length = await families.find(family, number)
                        saved += max(0, references - 1) * (first + length - number)
                        if (number := first + length) >= volume.superblock.blocks:
                            break
                finally:
                    families.drop(family)
            finally:
                volume.drop(inode, SH)
        if fetched:  # Otherwise this mount would keep the counts of all clones of the cluster in memory.
            volume.locks.give_up_idle(FAMILY, fetched)
        return saved
