"""An inode in memory: the dinode's fields, and what its kind of file needs (payload, extents, directory, data cache).

An Inode stays in memory while it is in use (lookups of the kernel, open handles, changes that are not committed) or the
table has room. Its content is valid only while its glock is held in SH or EX (`loaded`). When the glock is given up,
`loaded` is cleared, but the references stay, and so does the kernel's view of the file (cache/kernel/view.py).
"""

from typing import Any, Final, final

from corral.api.gfs import INO_MASK, Attributes
from corral.gfs.cache.data import FileData
from corral.gfs.cache.grants import Grant
from corral.gfs.cache.kernel.filled import FilledPages
from corral.gfs.cache.kernel.outdated import OutdatedBytes
from corral.gfs.cache.kernel.promised import Promised
from corral.gfs.cache.kernel.view import KernelView
from corral.gfs.disk import format as fmt
from corral.gfs.disk.directory import Directory
from corral.gfs.disk.extent import ExtentOwner, ExtentTree
from corral.gfs.disk.extentnode import TREE_END, Stamp
from corral.gfs.disk.format import BlockDamaged
from corral.gfs.disk.meta import Read
from corral.gfs.disk.xattrs import XattrChain
from corral.gfs.locking.glock import Glock

S_IFMT: Final = 0o170000
S_IFSOCK: Final = 0o140000
S_IFLNK: Final = 0o120000
S_IFREG: Final = 0o100000
S_IFBLK: Final = 0o060000
S_IFDIR: Final = 0o040000
S_IFCHR: Final = 0o020000
S_IFIFO: Final = 0o010000
RECORD_MAX: Final = 1 << 61  # The numbers in system files are smaller, so that their sums fit.
S_ISGID: Final = 0o2000
KINDS: Final = frozenset((S_IFSOCK, S_IFLNK, S_IFREG, S_IFBLK, S_IFDIR, S_IFCHR, S_IFIFO))


@final
class Inode(ExtentOwner):
    __slots__ = (
        "atime_ns",
        "blocks",
        "btime_ns",
        "busy_from",
        "content_version",
        "ctime_ns",
        "data",
        "direct_opens",
        "directory",
        "filled",
        "flags",
        "formal",
        "gid",
        "goal_data",
        "goal_dinode",
        "grant",
        "has_unpromised",
        "iopen",
        "is_escrow",
        "loaded",
        "mappable",
        "metadata_transaction",
        "mode",
        "mtime_ns",
        "never_shared",
        "nlink",
        "opens",
        "outdated",
        "paged_writers",
        "pages_dropped",
        "pages_used",
        "parent",
        "parent_formal",
        "payload",
        "promised",
        "quota_blocks",
        "quota_directory",
        "quota_epoch",
        "rdev",
        "recent",
        "reported_in",
        "runs",
        "size",
        "transaction",
        "truncated_in",
        "uid",
        "uses_excluded",
        "uses_shown",
        "version_at_grant",
        "view",
        "write_opens",
        "wrote_last_time",
        "xattr",
        "xattr_inline",
        "xattrs",
        "zero_dropper",
    )

    kind = fmt.DINODE

    def __init__(self, number: int, glock: Glock, formal: int = 0) -> None:
        super().__init__(number, glock)
        self.formal = formal
        self.mode = self.uid = self.gid = self.nlink = self.rdev = 0
        self.size = self.blocks = 0
        self.atime_ns = self.mtime_ns = self.ctime_ns = self.btime_ns = 0
        self.flags = 0
        self.parent = self.parent_formal = 0
        self.xattr = self.xattr_inline = 0
        self.xattrs: XattrChain | None = None  # This is loaded when it is first needed (space/xattrstore.py).
        self.goal_data = self.goal_dinode = 0
        self.quota_directory = self.quota_epoch = self.quota_blocks = 0
        self.payload = bytearray()  # stuffed content of a file, link or system file
        self.directory: Directory | None = None
        self.data: FileData | None = None
        self.loaded = False
        self.view = KernelView()
        self.mappable = 0  # opens through which a program may change the file by a mapping
        self.direct_opens = 0  # direct opens for reading and writing that do not count as `mappable` yet
        self.filled: FilledPages | None = None  # Before Linux 6.16, a hand-over sets this if the file `may_be_mapped`.
        self.outdated: OutdatedBytes | None = None  # This is set while pages that lack a write are dropped.
        self.promised: Promised | None = None  # This is set while a mapping may change pages that have no blocks.
        self.has_unpromised = False  # The kernel may have such pages from a time without a mapping.
        self.is_escrow = False  # The mount keeps blocks for promises in this file (space/escrow.py).
        self.grant: Grant | None = None  # the newest grant, which may have been withdrawn
        self.paged_writers = 0  # opens for writing without O_DIRECT
        self.zero_dropper = 0  # While this handle is open, a write of zeros fills no hole.
        self.pages_used = 0  # rises whenever the kernel may begin to cache pages
        self.pages_dropped = 0  # the value of `pages_used` before the pages were last dropped for a grant
        self.recent = False  # looked up since the table last examined it
        self.opens = 0
        self.write_opens = 0
        self.runs = 0  # opens by which the kernel runs the file as a program
        self.uses_shown = self.uses_excluded = 0  # ops/executables.py keeps a bit for each kind of use.
        self.never_shared = False  # this node has kept the glock in EX since it made the file, so no other has it open
        self.iopen: Glock | None = None  # held in SH to show other nodes that the file is in use here
        self.transaction = 0  # the newest transaction that has changed the inode
        self.metadata_transaction = 0  # likewise, but changes of times alone do not count; for fdatasync
        self.reported_in = 0  # the newest transaction whose change of the inode `Volume.report_change` has got
        self.truncated_in = 0  # the newest transaction that cut off a part of a block
        self.content_version = 0  # rises with every change of the content; a read-ahead under way is then dropped
        self.version_at_grant = 0  # the version when this node got the glock
        self.busy_from = 0  # A write after this time of the wall clock is reported to ops/glimpses.py.
        self.wrote_last_time = False  # this node changed the content when it had the glock the last time

    @property
    def stamp(self) -> Stamp:
        return self.formal, self.btime_ns

    # --- bytes -------------------------------------------------------------------------------------------------------

    def pack(self) -> bytearray:
        block = bytearray(fmt.BLOCK)
        payload: bytes | bytearray = self.payload
        height = depth = items = 0
        directory, extents = self.directory, self.extents
        entries = 0
        if directory is not None:
            payload = directory.pack_payload()
            depth, items, entries = directory.depth, directory.items, directory.entries
        elif extents is not None:
            height, items = extents.height, extents.root.count
            extents.root.pack_items(block, fmt.PAYLOAD_AT)
            payload = b""
        fmt.DINODE_HEAD.pack_into(
            block,
            fmt.HEADER_SIZE,
            self.formal,
            self.mode,
            self.uid,
            self.gid,
            self.nlink,
            self.size,
            self.blocks,
            self.atime_ns,
            self.mtime_ns,
            self.ctime_ns,
            self.btime_ns,
            self.rdev,
            self.flags,
            height,
            depth,
            items,
            self.xattr_inline,
            entries,
            self.parent,
            self.parent_formal,
            self.xattr,
            self.goal_data,
            self.goal_dinode,
            self.quota_directory,
            self.quota_epoch,
            self.family,
            self.family_formal,
            self.quota_blocks,
        )
        if payload:
            block[fmt.PAYLOAD_AT : fmt.PAYLOAD_AT + len(payload)] = payload
        return block

    async def load(self, block: bytearray, read: Read, blocks: int) -> None:
        """Takes the content of a block as `take` does, and reads the whole extent tree or hash table."""
        self.take(block, blocks)
        if self.directory is not None:
            await self.directory.load_tables(read)
        elif self.extents is not None:
            await self.extents.load(0, TREE_END, read)

    def take(self, block: bytearray, blocks: int) -> None:
        """Takes the content of a block that was just read. `blocks`: the size of the filesystem. Raises BlockDamaged,
        and then changes nothing."""
        generation = fmt.check(block, fmt.DINODE, self.number)
        values = fmt.DINODE_HEAD.unpack_from(block, fmt.HEADER_SIZE)
        mode, flags, height, depth, items = values[1], values[12], values[13], values[14], values[15]
        size, entries = values[5], values[17]
        check_head(self.number, values)
        payload = block[fmt.PAYLOAD_AT :]
        directory = extents = None
        if mode & S_IFMT == S_IFDIR:
            directory = Directory(self)
            directory.take(
                payload,
                stuffed=bool(flags & fmt.STUFFED),
                items=items,
                depth=depth,
                entries=entries,
                leaf_count=size // fmt.BLOCK,
            )
        elif not flags & fmt.STUFFED and mode & S_IFMT == S_IFREG:
            extents = ExtentTree(self.number, self.glock, (values[0], values[10]))
            extents.take(payload, height, items, blocks)
        self.generation = generation
        if self.mode and (self.uid != values[2] or self.gid != values[3]):
            self.view.given_away()
        self._take_head(values)
        self.payload = payload if flags & fmt.STUFFED and directory is None else bytearray()
        self.extents, self.directory = extents, directory
        self.view.glock_arrived(size)
        self.loaded = True

    def _take_head(self, values: tuple[Any, ...]) -> None:
        self.formal, self.mode, self.uid, self.gid, self.nlink, self.size, self.blocks = values[:7]
        self.atime_ns, self.mtime_ns, self.ctime_ns, self.btime_ns, self.rdev, self.flags = values[7:13]
        self.xattr_inline = values[16]
        self.parent, self.parent_formal, self.xattr, self.goal_data, self.goal_dinode = values[18:23]
        self.quota_directory, self.quota_epoch, self.family, self.family_formal, self.quota_blocks = values[23:28]

    def forget_content(self) -> None:
        """The glock is about to be given up, so the cached content becomes invalid."""
        assert not self.dirty, "GFS-2"
        assert self.grant is None or not (self.grant.is_active or self.grant.weight), "GFS-38"
        if self.promised is not None:
            self.promised.ended()
        self.grant = None
        self.never_shared = self.has_unpromised = False
        self.view.glock_left(self.size)
        self.loaded = False
        self.payload = bytearray()
        self.extents = None
        self.directory = None
        self.xattrs = None
        self.data = None
        self.wrote_last_time = self.content_version != self.version_at_grant
        self.content_version += 1
        self.version_at_grant = self.content_version

    def record(self, layout: fmt.StructLayout) -> tuple[Any, ...]:
        """The structure that a system file contains. Raises BlockDamaged if the file is too short for it, or has an
        impossible number."""
        if len(self.payload) < layout.size:
            raise BlockDamaged(self.number, f"holds no {layout.name}")
        values: tuple[Any, ...] = layout.unpack_from(self.payload)
        for value in values:
            if not -RECORD_MAX < value < RECORD_MAX:
                raise BlockDamaged(self.number, f"holds an impossible {layout.name}")
        return values

    # --- facts -------------------------------------------------------------------------------------------------------

    @property
    def is_directory(self) -> bool:
        return self.mode & S_IFMT == S_IFDIR

    @property
    def is_regular(self) -> bool:
        return self.mode & S_IFMT == S_IFREG

    @property
    def is_long_link(self) -> bool:
        return self.mode & S_IFMT == S_IFLNK and self.size > fmt.PAYLOAD

    def may_be_mapped(self) -> bool:
        """Returns whether the kernel may have pages that a mapping has changed. The mapping of a direct file sends no
        request for a page that another open file has filled."""
        return self.mappable > 0 or (self.direct_opens > 0 and self.pages_used > 0)

    def in_use(self) -> bool:
        """True if a process on this node may use the file, with or without a name."""
        return bool(self.opens or self.view.lookups)

    @property
    def is_idle(self) -> bool:
        """True if nothing refers to the inode, so that it may leave the table."""
        return not (self.in_use() or self.dirty) and (self.data is None or self.data.is_clean)

    def attributes(self, ino: int) -> Attributes:
        if self.grant is not None and self.grant.is_writable:
            self.grant.stop_writes()  # A program has seen the times, so the next write must change them.
        return Attributes(
            ino & INO_MASK,
            self.mode,
            self.nlink,
            self.uid,
            self.gid,
            self.rdev,
            self.view.shown(self.size),
            self.blocks * (fmt.BLOCK // 512),
            self.atime_ns,
            self.mtime_ns,
            self.ctime_ns,
        )


def check_head(number: int, values: tuple[Any, ...]) -> None:
    """Checks a dinode's fields by themselves. Raises BlockDamaged."""
    mode: int = values[1]
    size: int = values[5]
    flags: int = values[12]
    kind = mode & S_IFMT
    if not values[0]:
        raise BlockDamaged(number, "dinode has no formal number")
    if kind not in KINDS:
        raise BlockDamaged(number, f"dinode has an impossible mode {mode:o}")
    if flags & fmt.STUFFED and size > (fmt.TARGET_MAX if kind == S_IFLNK and values[20] else fmt.PAYLOAD):
        raise BlockDamaged(number, "stuffed content is larger than the payload")
    if size >= 1 << 63 or (values[6] | values[17] | values[27]) >> 54:
        raise BlockDamaged(number, "impossible size")
    if kind == S_IFLNK and not flags & fmt.STUFFED:
        raise BlockDamaged(number, "symbolic link without a target")
