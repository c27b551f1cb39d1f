"""Directories: dirents in the dinode, or leaves behind a hash table (ExHash; docs/internals/format/disk.md, section 5).

`Directory` belongs to an inode, and finds, adds and removes names. Reading leaves awaits, but a change never does:
`prepare` loads the table block and the leaves of a name, and `prepare_growth` what a new name needs besides. Then the
caller holds space, and calls `add` or `remove` in one step. No other block is read, so a node that gets a large
directory from another node reads only a few of its blocks.

Source: extendible hashing (Fagin et al. 1979) as in gfs2 `dir.c`. Deviation: the table lies in the dinode up to 2^8
pointers and in blocks of 256 beyond, so that doubling it never moves a leaf.
"""

from struct import Struct
from typing import Final, final

from corral.gfs.disk import format as fmt
from corral.gfs.disk.dirents import Dirents, Found, Listed, dirent_length
from corral.gfs.disk.format import DEPTH_MAX, INLINE_DEPTH, TABLE_POINTERS, BlockDamaged
from corral.gfs.disk.meta import BlockSource, Meta, Read
from corral.gfs.locking.glock import Glock

SEEN_MAX: Final = 10_000  # names of one directory


@final
class Leaf(Meta):
    __slots__ = ("area", "depth", "directory", "next")

    kind = fmt.LEAF

    def __init__(self, number: int, glock: Glock, directory: int, depth: int) -> None:
        super().__init__(number, glock)
        self.directory = directory
        self.depth = depth
        self.next = 0
        self.area = Dirents(bytearray(fmt.BLOCK), fmt.LEAF_AT, fmt.LEAF_SIZE)

    def load(self, block: bytearray) -> None:
        self.generation = fmt.check(block, fmt.LEAF, self.number)
        self.depth, used, entries, self.next, directory = fmt.LEAF_HEAD.unpack_from(block, fmt.HEADER_SIZE)
        if directory != self.directory or self.depth > DEPTH_MAX:
            raise BlockDamaged(self.number, f"is not a leaf of directory {self.directory}")
        self.area = Dirents(block, fmt.LEAF_AT, fmt.LEAF_SIZE)
        self.area.parse(used, self.number)
        if self.area.entries != entries:
            raise BlockDamaged(self.number, "counts other names than it has")

    def pack(self) -> bytearray:
        block, area = self.area.buffer, self.area
        end = area.base + area.used
        block[end:] = bytes(fmt.BLOCK - end)
        fmt.LEAF_HEAD.pack_into(block, fmt.HEADER_SIZE, self.depth, area.used, area.entries, self.next, self.directory)
        return block


@final
class TableBlock(Meta):
    """256 pointers of a table that has outgrown the dinode; none until the block has been read."""

    __slots__ = ("directory", "index", "pointers")

    kind = fmt.TABLE

    def __init__(self, number: int, glock: Glock, directory: int, index: int, pointers: list[int]) -> None:
        super().__init__(number, glock)
        self.directory = directory
        self.index = index
        self.pointers = pointers

    def load(self, block: bytearray) -> None:
        self.generation = fmt.check(block, fmt.TABLE, self.number)
        index, directory = fmt.TABLE_HEAD.unpack_from(block, fmt.HEADER_SIZE)
        if index != self.index or directory != self.directory:
            raise BlockDamaged(self.number, f"is not table block {self.index} of directory {self.directory}")
        self.pointers = list(_POINTERS.unpack_from(block, fmt.TABLE_AT))

    def pack(self) -> bytearray:
        block = bytearray(fmt.BLOCK)
        fmt.TABLE_HEAD.pack_into(block, fmt.HEADER_SIZE, self.index, self.directory)
        _POINTERS.pack_into(block, fmt.TABLE_AT, *self.pointers)
        return block


_POINTERS: Final = Struct(f"<{TABLE_POINTERS}Q")


async def _load_table(table: TableBlock, read: Read) -> None:
    if not table.pointers:
        table.load(await read(table.number))


@final
class Directory:
    """The names of one directory inode. `area` while stuffed; else `depth`, `pointers` or `tables`, and leaves.

    `owner`: the inode's Meta, journaled by the caller whenever the directory changes. `read(number)` gives a block.
    """

    __slots__ = (
        "_listing",
        "area",
        "depth",
        "entries",
        "glock",
        "leaf_count",
        "leaves",
        "listed",
        "names_compared",
        "number",
        "owner",
        "pointers",
        "searches",
        "seen",
        "tables",
    )

    def __init__(self, owner: Meta) -> None:
        self.owner = owner
        self.number = owner.number
        self.glock = owner.glock
        self.entries = 0
        self.depth = 0
        self.area: Dirents | None = Dirents(bytearray(fmt.PAYLOAD), 0, fmt.PAYLOAD)
        self.pointers: list[int] = []
        self.tables: list[TableBlock] = []
        self.leaves: dict[int, Leaf] = {}
        self.leaf_count = 0
        self.seen: dict[bytes, Found] = {}  # names that were looked up, as they are now
        # The formal numbers of the files that were listed lately, by block (ops/prefetch.py).
        self.listed: dict[int, int] = {}
        self.searches = 0  # the number of lookups in this directory
        self.names_compared = (
            False  # the directory has all the names that the kernel keeps of it (cache/kernel/keptnames.py)
        )
        self._listing: Dirents | None = None  # the leaf that was listed last

    # --- bytes -------------------------------------------------------------------------------------------------------

    def take(self, payload: bytearray, *, stuffed: bool, items: int, depth: int, entries: int, leaf_count: int) -> None:
        """Loads the directory from the fields and the payload of its dinode. Raises BlockDamaged."""
        self.entries = entries
        if stuffed:
            self.area = Dirents(payload, 0, fmt.PAYLOAD)
            self.area.parse(items, self.number)
            if self.area.entries != entries:
                raise BlockDamaged(self.number, "counts other names than it has")
            return
        if depth > DEPTH_MAX:
            raise BlockDamaged(self.number, "directory table is too deep")
        self.area = None
        self.depth = depth
        self.leaf_count = leaf_count
        if depth <= INLINE_DEPTH:
            self.pointers = list(Struct(f"<{1 << depth}Q").unpack_from(payload))
            return
        count = 1 << depth - INLINE_DEPTH
        numbers = Struct(f"<{count}Q").unpack_from(payload)
        self.tables = [TableBlock(number, self.glock, self.number, index, []) for index, number in enumerate(numbers)]

    async def load_tables(self, read: Read) -> None:
        """Reads all table blocks. Raises BlockDamaged."""
        for table in self.tables:
            await _load_table(table, read)

    def pack_payload(self) -> bytes | bytearray:
        if self.area is not None:
            area = self.area
            area.buffer[area.used :] = bytes(fmt.PAYLOAD - area.used)
            return area.buffer
        numbers = self.pointers if self.depth <= INLINE_DEPTH else [table.number for table in self.tables]
        return Struct(f"<{len(numbers)}Q").pack(*numbers)

    @property
    def items(self) -> int:
        return self.area.used if self.area is not None else 0

    # --- the table ---------------------------------------------------------------------------------------------------

    def index_of(self, hashed: int) -> int:
        return hashed >> 32 - self.depth

    def pointer(self, index: int) -> int:
        if self.depth <= INLINE_DEPTH:
            return self.pointers[index]
        return self.tables[index >> INLINE_DEPTH].pointers[index & TABLE_POINTERS - 1]

    def _pointers_to(self, leaf: Leaf, index: int) -> tuple[int, int]:
        """The first of the pointers that share the leaf of pointer `index`, and their number."""
        share = 1 << self.depth - leaf.depth
        return index & ~(share - 1), share

    def _set_pointers(self, space: BlockSource, first: int, count: int, number: int) -> None:
        if self.depth <= INLINE_DEPTH:
            self.pointers[first : first + count] = [number] * count
            return
        for index in range(first, first + count):
            table = self.tables[index >> INLINE_DEPTH]
            table.pointers[index & TABLE_POINTERS - 1] = number
            space.add(table)

    async def leaf(self, number: int, read: Read) -> Leaf:
        leaf = self.leaves.get(number)
        if leaf is None:
            leaf = Leaf(number, self.glock, self.number, 0)
            leaf.load(await read(number))
            if leaf.depth > self.depth or (leaf.next and leaf.depth < self.depth):
                raise BlockDamaged(self.number, f"has a table that does not match its leaf {number}")
            leaf = self.leaves.setdefault(number, leaf)
        return leaf

    async def prepare(self, hashed: int, read: Read) -> None:
        """Loads the leaves where names with this hash are."""
        if self.area is not None:
            return
        index = self.index_of(hashed)
        if self.tables:
            await _load_table(self.tables[index >> INLINE_DEPTH], read)
        number = self.pointer(index)
        if not number:
            raise BlockDamaged(self.number, f"has no leaf for entry {index} of its table")
        seen = 0
        while number and seen <= len(self.leaves):
            leaf = self.leaves.get(number)
            if leaf is None:
                leaf = await self.leaf(number, read)
            number = leaf.next
            seen += 1
        if number:
            raise BlockDamaged(number, f"leaf chain of directory {self.number} has no end")

    async def prepare_growth(self, name: bytes, hashed: int, read: Read) -> None:
        """Loads the table blocks that `add` will change. It is called after `prepare`, if there is no room for the
        name."""
        leaf = self._areas(hashed)[0][0]
        if leaf is None:
            return
        if self.tables and self._growth(name, hashed)[1] > self.depth:
            await self.load_tables(read)
        await self._check_share(leaf, self.index_of(hashed), read)

    async def _check_share(self, leaf: Leaf, index: int, read: Read) -> None:
        """Loads the pointers that share a leaf. Raises BlockDamaged unless they all lead to it and all its names belong
        to them. Otherwise a listing would omit the names of other leaves, and a split would lose them."""
        first, share = self._pointers_to(leaf, index)
        pointers, at = self.pointers, first
        if self.tables:
            pointers, at = [], first & TABLE_POINTERS - 1
            for table in self.tables[first >> INLINE_DEPTH : (first + share - 1 >> INLINE_DEPTH) + 1]:
                await _load_table(table, read)
                pointers += table.pointers
        listing, shift = leaf.area.listing(), 52 - self.depth
        fits = not listing or (
            listing[0].cookie - 3 >> shift >= first and listing[-1].cookie - 3 >> shift < first + share
        )
        if not fits or pointers[at : at + share] != [leaf.number] * share:
            raise BlockDamaged(leaf.number, f"does not match the table of directory {self.number}")

    def _areas(self, hashed: int) -> list[tuple[Leaf | None, Dirents]]:
        """Returns the areas in which a name with this hash may be. `prepare` has loaded them."""
        if self.area is not None:
            return [(None, self.area)]
        number = self.pointer(self.index_of(hashed))
        out: list[tuple[Leaf | None, Dirents]] = []
        while number:
            leaf = self.leaves[number]
            out.append((leaf, leaf.area))
            number = leaf.next
        return out

    # --- names -------------------------------------------------------------------------------------------------------

    def ready(self, hashed: int) -> bool:
        """Returns whether nothing needs to be read for this hash. For a chain of leaves it returns False, because only
        `prepare` follows chains."""
        if self.area is not None:
            return True
        index = self.index_of(hashed)
        if self.tables and not self.tables[index >> INLINE_DEPTH].pointers:
            return False
        leaf = self.leaves.get(self.pointer(index))
        return leaf is not None and not leaf.next

    def find(self, name: bytes, hashed: int) -> Found | None:
        if self.area is not None:
            return self.area.get(name)
        number = self.pointer(self.index_of(hashed))
        while number:
            leaf = self.leaves[number]
            found = leaf.area.get(name)
            if found is not None:
                return found
            number = leaf.next
        return None

    def remember(self, name: bytes, found: Found) -> None:
        """Caches the entry of a name in `seen`, where the next lookup begins."""
        if len(self.seen) >= SEEN_MAX:
            self.seen.clear()
        self.seen[name] = found

    def beside(self, hashed: int) -> list[Listed]:
        """The names in the same leaf as one with this hash. Needs `ready`, or `prepare` before it."""
        return [one for _, area in self._areas(hashed) for one in area.listing()]

    def in_one_leaf(self, hashed: int, other: int) -> bool:
        """Returns whether two hashes belong to the same leaf. Needs `ready` or `prepare` for `hashed` only."""
        leaf = self._areas(hashed)[0][0]
        return leaf is None or (hashed ^ other) >> 32 - leaf.depth == 0

    def growth(self, name: bytes, hashed: int) -> int:
        """The blocks that `add` will take; 0 if there is room for the name. Names whose hashes have the same first bits
        can need many splits at once."""
        return self._growth(name, hashed)[0]

    def _growth(self, name: bytes, hashed: int) -> tuple[int, int]:
        """Returns the number of blocks that `add` will take, and the depth that the table needs at least."""
        length = dirent_length(name)
        areas = self._areas(hashed)
        if any(area.has_room(length) for _, area in areas):
            return 0, 0
        leaf, area = areas[0]
        depth, blocks = (leaf.depth, 0) if leaf is not None else (0, 1)
        beside = area.listing() if depth < DEPTH_MAX else []
        live = area.live
        while live + length > fmt.LEAF_SIZE:
            blocks += 1
            if depth == DEPTH_MAX:
                break  # a longer chain
            depth += 1
            beside = [entry for entry in beside if (entry.cookie - 3 >> 20 ^ hashed) >> 32 - depth == 0]
            live = sum(dirent_length(entry.name) for entry in beside)
        tables = 1 << depth - INLINE_DEPTH if depth > INLINE_DEPTH else 0
        return blocks + max(0, tables - len(self.tables)), depth

    def add(self, space: BlockSource, name: bytes, hashed: int, formal: int, number: int, kind: int) -> None:
        """Adds a name that the directory does not have yet. `space` must have as many free blocks as `growth` returned,
        because this cannot be undone halfway."""
        length = dirent_length(name)
        while True:
            for leaf, area in self._areas(hashed):
                if area.has_room(length):
                    area.add(name, hashed, formal, number, kind)
                    self.entries += 1
                    if leaf is not None:
                        space.add(leaf)
                    return
            self._grow(space, hashed)

    def replace(self, space: BlockSource, name: bytes, hashed: int, formal: int, number: int, kind: int) -> None:
        self._forget(name, hashed)
        for leaf, area in self._areas(hashed):
            if name in area.names:
                area.replace(name, formal, number, kind)
                if leaf is not None:
                    space.add(leaf)
                return
        raise KeyError(name)

    def remove(self, space: BlockSource, name: bytes, hashed: int) -> None:
        self._forget(name, hashed)
        for leaf, area in self._areas(hashed):
            if name in area.names:
                area.remove(name)
                self.entries -= self.entries > 0  # The number may be wrong.
                if leaf is not None:
                    space.add(leaf)
                return
        raise KeyError(name)

    def _forget(self, name: bytes, hashed: int) -> None:
        """Drops what is cached of a name, before the name is removed or given to another file."""
        self.seen.pop(name, None)
        if self.listed and (found := self.find(name, hashed)) is not None:
            self.listed.pop(found.number, None)

    # --- growth ------------------------------------------------------------------------------------------------------

    def _grow(self, space: BlockSource, hashed: int) -> None:
        """Grows the directory by one step: a first leaf, a split, a doubled table or a longer chain. Each step leaves a
        sound directory."""
        if self.area is not None:
            self._unstuff(space)
            return
        leaf = self.leaves[self.pointer(self.index_of(hashed))]
        if leaf.depth < self.depth:
            self._split(space, leaf, self.index_of(hashed))
        elif self.depth < DEPTH_MAX:
            self._double(space)
        else:
            while leaf.next:
                leaf = self.leaves[leaf.next]
            leaf.next = self._new_leaf(space, leaf.depth).number
            space.add(leaf)

    def _new_leaf(self, space: BlockSource, depth: int) -> Leaf:
        leaf = Leaf(space.allocate_block(), self.glock, self.number, depth)
        self.leaves[leaf.number] = leaf
        self.leaf_count += 1
        space.add(leaf)
        return leaf

    def _unstuff(self, space: BlockSource) -> None:
        area = self.area
        assert area is not None
        leaf = self._new_leaf(space, 0)
        self._move(area, leaf)
        self.area = None
        self.depth = 0
        self.pointers = [leaf.number]

    @staticmethod
    def _move(area: Dirents, leaf: Leaf) -> None:
        for entry in area.listing():
            leaf.area.add(entry.name, entry.cookie - 3 >> 20, entry.formal, entry.number, entry.type)

    def _split(self, space: BlockSource, leaf: Leaf, index: int) -> None:
        """Splits a leaf: half of the pointers that share it get a new leaf. Chains do not occur below the greatest
        depth."""
        first, share = self._pointers_to(leaf, index)
        other = self._new_leaf(space, leaf.depth + 1)
        middle = (first + share // 2) << 32 - self.depth  # hashes from here on move
        old = leaf.area
        leaf.area = Dirents(bytearray(fmt.BLOCK), fmt.LEAF_AT, fmt.LEAF_SIZE)
        leaf.depth += 1
        space.add(leaf)
        for entry in old.listing():
            hashed = entry.cookie - 3 >> 20
            target = other if hashed >= middle else leaf
            target.area.add(entry.name, hashed, entry.formal, entry.number, entry.type)
        self._set_pointers(space, first + share // 2, share // 2, other.number)

    def _double(self, space: BlockSource) -> None:
        if self.depth < INLINE_DEPTH:
            self.pointers = [number for number in self.pointers for _ in range(2)]
            self.depth += 1
            return
        lists = [self.pointers] if self.depth == INLINE_DEPTH else [table.pointers for table in self.tables]
        assert all(lists), "prepare_growth has loaded all table blocks"
        doubled = [number for pointers in lists for number in pointers for _ in range(2)]
        count = len(doubled) // TABLE_POINTERS
        fresh = [
            TableBlock(space.allocate_block(), self.glock, self.number, index, [])
            for index in range(len(self.tables), count)
        ]
        self.tables.extend(fresh)
        for index, table in enumerate(self.tables):
            table.pointers = doubled[index * TABLE_POINTERS : (index + 1) * TABLE_POINTERS]
            space.add(table)
        self.pointers = []
        self.depth += 1

    # --- whole ------------------------------------------------------------------------------------------------------

    async def listing_at(self, cookie: int, read: Read) -> tuple[list[Listed], int]:
        """The names of the leaf (or all) that covers `cookie`, in order, and the cookie where the next leaf begins
        (0: there is none)."""
        if self.area is not None:
            return self.area.listing(), 0
        hashed = min(max(cookie - 3, 0) >> 20, 0xFFFFFFFF)
        await self.prepare(hashed, read)
        index = self.index_of(hashed)
        areas = self._areas(hashed)
        head = areas[0][0]
        assert head is not None
        if self._listing is not head.area:
            await self._check_share(head, index, read)
        first, share = self._pointers_to(head, index)
        following = first + share
        if self.entries > SEEN_MAX and self._listing is not None and self._listing is not head.area:
            self._listing.forget_listing()  # it needs as much memory as all the rest of the leaf
        self._listing = head.area
        listing = head.area.listing()
        if len(areas) > 1:
            listing = sorted(entry for _, area in areas for entry in area.listing())
        if following >= 1 << self.depth:
            return listing, 0
        return listing, ((following << 32 - self.depth) << 20) + 3

    def behind_damage(self, cookie: int) -> int:
        """Returns the cookie behind the leaf or table block that `listing_at` has found damaged, or 0 at the end."""
        index = self.index_of(min(max(cookie - 3, 0) >> 20, 0xFFFFFFFF))
        pointers, first = self.pointers, 0
        if self.tables:
            pointers, first = self.tables[index >> INLINE_DEPTH].pointers, index & ~(TABLE_POINTERS - 1)
        end = index + 1 if pointers else first + TABLE_POINTERS
        while end - first < len(pointers) and pointers[end - first] == pointers[index - first]:
            end += 1
        return 0 if end >= 1 << self.depth else (end << 52 - self.depth) + 3

    async def has_readable_name(self, read: Read) -> bool:
        cookie = 3
        while cookie:
            try:
                listing, cookie = await self.listing_at(cookie, read)
            except BlockDamaged:
                cookie = self.behind_damage(cookie)
            else:
                if listing:
                    return True
        return False

    def reset(self) -> None:
        """Makes the directory empty and stuffed again, after its blocks were freed."""
        self.area = Dirents(bytearray(fmt.PAYLOAD), 0, fmt.PAYLOAD)
        self.depth = self.entries = self.leaf_count = 0
        self.pointers, self.tables, self.leaves = [], [], {}

    async def blocks(self, read: Read) -> list[Meta]:
        """All leaves and table blocks, loaded: for freeing the directory."""
        await self.load_tables(read)
        out: list[Meta] = list(self.tables)
        if self.area is None:
            pointers = self.pointers if self.depth <= INLINE_DEPTH else [n for t in self.tables for n in t.pointers]
            seen: set[int] = set()
            for number in sorted(set(pointers)):
                while number:
                    leaf = await self.leaf(number, read)
                    if number in seen:
                        raise BlockDamaged(number, f"is twice in the chains of directory {self.number}")
                    seen.add(number)
                    out.append(leaf)
                    number = leaf.next
        return out
