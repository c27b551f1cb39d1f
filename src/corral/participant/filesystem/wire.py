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
    """A mount that grows the filesystem asks every other one to measure its device, and to read one block of it."""

    number: int  # repeated in the answer
    block: Count  # the number of the block to read


class DeviceSeen(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """The answer to LookAtDevice."""

    number: int  # of the LookAtDevice
    blocks: Count  # the size of the device on this node
    checksum: int  # CRC-32 of the block; 0 if it lies behind the end
    error: str  # why the device could not be read; otherwise empty


class DirectWrites(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5):
    """Changes, for every other mount, the set of files that the sender has open for writing with O_DIRECT, or is busy
    writing. The set is empty when a round begins. A mount reports closed or idle files within two seconds."""

    opened: Files  # the dinode blocks of the files that enter the set
    closed: Files  # those of the files that leave it


class Glimpse(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=6):
    """Asks a mount for the attributes of a file that it has announced."""

    number: int  # repeated in the answer
    file: int  # number of the dinode block
    formal: int  # the formal number of the file


class Glimpsed(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=7):
    """The answer to Glimpse from the mount that has a valid lease and the file's glock in EX, for a regular file with a
    name. From now on the sender frees the file only with its iopen glock."""

    number: int  # of the Glimpse
    permissions: Annotated[int, msgspec.Meta(ge=0, le=0o7777)]  # the lowest 12 bits of the mode
    nlink: Word  # the number of names
    uid: Word
    gid: Word
    size: Count  # in bytes
    sectors: Count  # allocated space, in units of 512 bytes
    atime_ns: Time  # ns since 1970
    mtime_ns: Time  # likewise
    ctime_ns: Time  # likewise
    # the names of the extended attributes; None if they are not in memory, or more than XATTRS_MAX
    xattrs: Annotated[list[bytes], msgspec.Meta(max_length=XATTRS_MAX)] | None = None


class NotGlimpsed(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=8):
    """The answer to Glimpse in every other case. If all mounts answer so, the asking mount requests the glock."""

    number: int  # of the Glimpse


class Keep(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """Asks a mount to keep a grace: to keep these locks, and to free no file. The owner sends it to every other mount,
    and each mount sends its graces to those that join in a round."""

    id: int  # a random number
    owner: MemberId  # the mount that restarts. The grace ends at once if it fails.
    # the time of the grace, from the first round without the owner; or its rest, if the owner has left
    length_ns: Annotated[int, msgspec.Meta(ge=0, le=2 * GRACE_MAX)]
    ranges: Annotated[list[KeptRange], msgspec.Meta(max_length=RANGES_MAX)]  # the locks to keep


class Kept(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=10):
    """The answer to Keep."""

    id: int  # of the Keep


class Release(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=11):
    """A grace has ended. The sender repeats this in each round."""

    id: int  # of the Keep


class AllKept(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=12):
    """Tells a joining mount that the sender keeps no further grace."""


class WantBlocks(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=13):
    """Asks the last holder of a glock to send Blocks with each of its next 64 hand-overs of it in this round."""

    kind: int  # of the glock: 2 inode, 3 resource group
    number: int  # of the glock


class Blocks(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=14):
    """Has clean blocks of a glock that the sender is about to lower from EX. They count only if the glock comes with a
    value of this sender and `serial`."""

    kind: int  # of the glock
    number: int  # of the glock
    serial: int  # as in the value
    # metadata blocks as the disk has them, each with its number, generation and checksum
    images: Annotated[list[Block], msgspec.Meta(max_length=IMAGES_MAX)]
    # the place of each block of `data` in the file, in blocks
    positions: Annotated[list[int], msgspec.Meta(max_length=DATA_MAX)]
    data: Annotated[list[Block], msgspec.Meta(max_length=DATA_MAX)]  # blocks of the file, with zeros behind its end


class CheckHeld(msgspec.Struct, frozen=True, array_like=True, tag=15):
    """The mount that runs a scrub asks another one to check those of these parts whose glocks it has."""

    number: int  # repeated in the answer
    parts: Annotated[list[Part], msgspec.Meta(max_length=BATCH)]  # those to check
    rewrite: bool  # The receiver writes a bad block again if it has the block in memory.


class HeldChecked(msgspec.Struct, frozen=True, array_like=True, tag=16):
    """The answer to CheckHeld."""

    number: int  # of the CheckHeld
    # one for each part; None if the sender has not checked it
    outcomes: Annotated[list[Outcome | None], msgspec.Meta(max_length=BATCH)]


SizeMessage = LookAtDevice | DeviceSeen
GlimpseMessage = DirectWrites | Glimpse | Glimpsed | NotGlimpsed
GraceMessage = Keep | Kept | Release | AllKept
ParcelMessage = WantBlocks | Blocks
ScrubMessage = CheckHeld | HeldChecked
Message = FindHolders | Holders | SizeMessage | GlimpseMessage | GraceMessage | ParcelMessage | ScrubMessage
CODEC: Final[Codec[Message]] = Codec(get_args(Message))
