"""The extended attributes of one inode: a row of names and values in a chain of blocks (docs/internals/format/disk.md).

Three attributes count only while the dinode has their flag. So the kernel's frequent questions for them need no further
block, and a write ends the capabilities of a file without a wait.
"""

from typing import Final, final

from corral.gfs.disk import acl
from corral.gfs.disk import format as fmt
from corral.gfs.disk.format import BlockDamaged
from corral.gfs.disk.meta import BlockSource, Meta, Read
from corral.gfs.locking.glock import Glock

CAPABILITY: Final = b"security.capability"
LINK_REST: Final = b"corral.link"  # This has the part of a link's target that does not fit into the dinode.
FLAGGED: Final = {acl.ACCESS: fmt.ACCESS_ACL, acl.DEFAULT: fmt.DEFAULT_ACL, CAPABILITY: fmt.CAPABLE}
FLAGS: Final = fmt.ACCESS_ACL | fmt.DEFAULT_ACL | fmt.CAPABLE


@final
class XattrBlock(Meta):
    __slots__ = ("content", "inode", "next")

    kind = fmt.XATTR

    def __init__(self, number: int, glock: Glock, inode: int) -> None:
        super().__init__(number, glock)
        self.inode = inode
        self.next = 0
        self.content = b""

    def pack(self) -> bytearray:
        block = bytearray(fmt.BLOCK)
        fmt.XATTR_HEAD.pack_into(block, fmt.HEADER_SIZE, self.inode, self.next, len(self.content))
        block[fmt.XATTR_AT : fmt.XATTR_AT + len(self.content)] = self.content
        return block

    def take(self, block: bytearray) -> None:
        """Takes the content of a block that was just read. Raises BlockDamaged."""
        self.generation = fmt.check(block, fmt.XATTR, self.number)
        inode, self.next, used = fmt.XATTR_HEAD.unpack_from(block, fmt.HEADER_SIZE)
        if inode != self.inode:
            raise BlockDamaged(self.number, f"has the extended attributes of inode {inode}")
        if not 0 < used <= fmt.XATTR_SIZE:
            raise BlockDamaged(self.number, "has an impossible length")
        self.content = bytes(block[fmt.XATTR_AT : fmt.XATTR_AT + used])


@final
class XattrChain:
    """The attributes of the inode in block `inode`, and the blocks that store them."""

    def __init__(self, inode: int, glock: Glock) -> None:
        self.blocks: Final[list[XattrBlock]] = []
        self._values: dict[bytes, bytes] = {}
        self._inode: Final = inode
        self._glock: Final = glock

    @property
    def first(self) -> int:
        return self.blocks[0].number if self.blocks else 0

    def values(self, flags: int) -> dict[bytes, bytes]:
        """Returns a copy of the attributes, without those whose flag is missing from the dinode's `flags`."""
        return {name: value for name, value in self._values.items() if not FLAGGED.get(name, 0) & ~flags}

    async def load(self, number: int, read: Read, end: int) -> None:
        """Reads the chain that begins in block `number`, on a filesystem of `end` blocks. Raises BlockDamaged."""
        while number:
            if len(self.blocks) == fmt.XATTR_BLOCKS_MAX or not fmt.SUPERBLOCK_AT < number < end:
                raise BlockDamaged(self.first or self._inode, "leads to an impossible block of extended attributes")
            block = XattrBlock(number, self._glock, self._inode)
            block.take(await read(number))
            self.blocks.append(block)
            number = block.next
        self._values = _decode(b"".join(block.content for block in self.blocks), self.first)

    def replace(self, source: BlockSource, values: dict[bytes, bytes]) -> None:
        """Stores these attributes instead of the present ones. Only the blocks that change enter the transaction."""
        content = b"".join(fmt.XATTR_ENTRY.pack(len(name), len(value)) + name + value for name, value in values.items())
        blocks, count = self.blocks, blocks_for(values)
        while len(blocks) < count:
            blocks.append(XattrBlock(source.allocate_block(), self._glock, self._inode))
        while len(blocks) > count:
            source.free_block(blocks.pop())
        for index, block in enumerate(blocks):
            part = content[index * fmt.XATTR_SIZE : (index + 1) * fmt.XATTR_SIZE]
            following = blocks[index + 1].number if index + 1 < count else 0
            if part != block.content or following != block.next:
                block.content, block.next = part, following
                source.add(block)
        self._values = values


def blocks_for(values: dict[bytes, bytes]) -> int:
    size = sum(fmt.XATTR_ENTRY.size + len(name) + len(value) for name, value in values.items())
    return (size + fmt.XATTR_SIZE - 1) // fmt.XATTR_SIZE


def flags_for(values: dict[bytes, bytes]) -> int:
    """Returns the flags of a dinode that has these attributes."""
    return sum(flag for name, flag in FLAGGED.items() if name in values)


def _decode(content: bytes, number: int) -> dict[bytes, bytes]:
    values: dict[bytes, bytes] = {}
    at = 0
    while at + fmt.XATTR_ENTRY.size <= len(content):
        name_length, value_length = fmt.XATTR_ENTRY.unpack_from(content, at)
        name_at = at + fmt.XATTR_ENTRY.size
        at = name_at + name_length + value_length
        name = content[name_at : name_at + name_length]
        if not name or 0 in name or name in values:
            raise BlockDamaged(number, "has an impossible name of an extended attribute")
        values[name] = content[name_at + name_length : at]
    if at != len(content):
        raise BlockDamaged(number, "ends within an extended attribute")
    for name in (acl.ACCESS, acl.DEFAULT):
        if name in values:
            try:
                acl.check(values[name])
            except OSError as error:
                raise BlockDamaged(number, f"has a wrong ACL: {error.strerror}") from None
    return values
