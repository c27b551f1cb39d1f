"""The messages between the mounts of one filesystem (docs/internals/format/mounts.md). Tags and fields are only ever
appended. A mount drops a message that it does not know, so a question to it has no answer."""

from typing import Annotated, Final, get_args

import msgspec

from corral.base.ids import MemberId
from corral.base.time import SECOND
from corral.gfs.admin.scrub.parts import Outcome, Part
from corral.gfs.admin.scrub.survey import BATCH
from corral.gfs.cache.handovers import DATA_MAX
from corral.gfs.cache.restartstate import KeptRange
from corral.gfs.disk.format import BLOCK
from corral.gfs.filelocks.wire import FindHolders, Holders
from corral.gfs.journal.known import IMAGES_MAX
from corral.wire.codec import Codec

FILES_MAX: Final = 16384  # A mount announces at most this many files. Further ones are handed over.
XATTRS_MAX: Final = 32  # An answer has the names of the extended attributes unless there are more.
Count = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
Word = Annotated[int, msgspec.Meta(ge=0, le=(1 << 32) - 1)]
Time = Annotated[int, msgspec.Meta(ge=-(1 << 63), le=(1 << 63) - 1)]
Files = Annotated[list[int], msgspec.Meta(max_length=FILES_MAX)]
RANGES_MAX: Final = 100_000  # So many locks fit into one message.
GRACE_MAX: Final = 3600 * SECOND
Block = Annotated[bytes, msgspec.Meta(min_length=BLOCK, max_length=BLOCK)]


class LookAtDevice(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """Asks a mount to measure its device, and to read one block of it."""

    number: int
    block: Count


class DeviceSeen(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """The answer to LookAtDevice."""

    number: int
    blocks: Count
    checksum: int
    error: str


class DirectWrites(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5):
    """Changes the set of files that the sender has open for writing with O_DIRECT, or is busy writing."""

    opened: Files
    closed: Files


class Glimpse(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=6):
    """Asks a mount for the attributes of a file that it has announced."""

    number: int
    file: int
    formal: int


class Glimpsed(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=7):
    """The answer to Glimpse, from the mount that has the file's glock in EX."""

    number: int
    permissions: Annotated[int, msgspec.Meta(ge=0, le=0o7777)]
    nlink: Word
    uid: Word
    gid: Word
    size: Count
    sectors: Count
    atime_ns: Time
    mtime_ns: Time
    ctime_ns: Time
    xattrs: Annotated[list[bytes], msgspec.Meta(max_length=XATTRS_MAX)] | None = None


class NotGlimpsed(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=8):
    """The answer to Glimpse, from any other mount."""

    number: int


class Keep(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """Asks a mount to keep a grace. If `owner` has left, `length_ns` is the rest of its time."""

    id: int
    owner: MemberId
    length_ns: Annotated[int, msgspec.Meta(ge=0, le=2 * GRACE_MAX)]
    ranges: Annotated[list[KeptRange], msgspec.Meta(max_length=RANGES_MAX)]


class Kept(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=10):
    """The answer to Keep."""

    id: int


class Release(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=11):
    id: int


class AllKept(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=12):
    """Tells a joining mount that the sender keeps no further grace."""


class WantBlocks(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=13):
    """Asks a mount for the blocks of a glock, with each of its next hand-overs."""

    kind: int
    number: int


class Blocks(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=14):
    """Has clean blocks of a glock that the sender is about to lower. `positions` has a place for each of `data`."""

    kind: int
    number: int
    serial: int
    images: Annotated[list[Block], msgspec.Meta(max_length=IMAGES_MAX)]
    positions: Annotated[list[int], msgspec.Meta(max_length=DATA_MAX)]
    data: Annotated[list[Block], msgspec.Meta(max_length=DATA_MAX)]


class CheckHeld(msgspec.Struct, frozen=True, array_like=True, tag=15):
    """Asks a mount to check those of these parts whose glocks it has."""

    number: int
    parts: Annotated[list[Part], msgspec.Meta(max_length=BATCH)]
    rewrite: bool


class HeldChecked(msgspec.Struct, frozen=True, array_like=True, tag=16):
    """The answer to CheckHeld, with an outcome or None for each part."""

    number: int
    outcomes: Annotated[list[Outcome | None], msgspec.Meta(max_length=BATCH)]


SizeMessage = LookAtDevice | DeviceSeen
GlimpseMessage = DirectWrites | Glimpse | Glimpsed | NotGlimpsed
GraceMessage = Keep | Kept | Release | AllKept
ParcelMessage = WantBlocks | Blocks
ScrubMessage = CheckHeld | HeldChecked
Message = FindHolders | Holders | SizeMessage | GlimpseMessage | GraceMessage | ParcelMessage | ScrubMessage
CODEC: Final[Codec[Message]] = Codec(get_args(Message))
