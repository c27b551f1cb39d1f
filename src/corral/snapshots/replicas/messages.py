"""The messages between a sender and a receiver (docs/internals/format/points.md). This is pure code."""

from typing import Annotated, Final, Literal

import msgspec

from corral.snapshots.manifest import Manifest

VERSION: Final = 1
BLOCK: Final = 4096
CHUNK: Final = 16 * BLOCK
HASH: Final = 16  # The hash of a chunk has this number of bytes.
PIECE: Final = 32  # One message has the data of at most this number of chunks.
SIZE_MAX: Final = 1 << 48
RANGES_MAX: Final = 1024
KEY: Final = r"guest-[0-9a-f-]{36}|directory-[0-9a-f]{32}"
DISPUTE: Final = (
    "a point is as it has arrived, but differs from its snapshot, so the datastore may be damaged; check the guest, "
    "and either recover it or send a new snapshot"
)

Offset = Annotated[int, msgspec.Meta(ge=0, le=SIZE_MAX)]
Range = tuple[Offset, Offset]  # A range of a file has its first byte, and the byte behind its last one.
Ranges = Annotated[list[Range], msgspec.Meta(max_length=RANGES_MAX)]
Version = Annotated[str, msgspec.Meta(max_length=200)]  # The sender identifies one version of a file by this text.
Content = Literal["base", "zeros", "unknown"]


class Hello(msgspec.Struct, frozen=True, tag=True):
    """The sender names the subject, and gets a `State`. It can `Begin` only with the lock. `time` is its time of day,
    and `has_sent` means that it has used this target before. Each sender from 0.5.0 on sets `knows_doubts`."""

    key: Annotated[str, msgspec.Meta(pattern=rf"\A({KEY})\Z")]
    locks: bool = True
    time: float = 0
    has_sent: bool = False
    knows_doubts: bool = False


class State(msgspec.Struct, frozen=True, tag=True):
    """The last point, which is the base, has the path `point`, and `is_intact` unless a check has failed. `last` is the
    UUID of its snapshot, and `partial` that of an interrupted transfer. `warning` has the faults of the receiver. Each
    text is empty if there is no such thing. With `is_disputed`, a point has its own hashes, but has differed from its
    snapshot.

    The newest point has the snapshot `newest`, and the newest one that can be read has this `order` and `cluster`.
    `followed` has the clusters after whose points another one has sent. `read_at` and `doubt` are those of a `Replica`.
    `cluster` is None only if the receiver is older than 0.5.0, which the sender refuses."""

    point: str
    last: str
    is_intact: bool
    partial: str
    order: float
    warning: str
    is_disputed: bool
    cluster: str | None = None
    followed: list[str] = []
    newest: str = ""
    read_at: Annotated[int, msgspec.Meta(ge=0, lt=1 << 36)] = 0
    doubt: Annotated[str, msgspec.Meta(max_length=20)] = ""


class Begin(msgspec.Struct, frozen=True, tag=True):
    """A `File` follows for each item. After the last one, the sender gets `Done`."""

    manifest: Manifest


class File(msgspec.Struct, frozen=True, tag=True):
    """The sender announces the next file and its `version`. It knows how that file differs from the file `base`. The
    receiver answers with a `Start`."""

    version: Version = msgspec.field(name="mark")
    base: Version


class Start(msgspec.Struct, frozen=True, tag=True):
    """The file is complete up to `offset`, and the rest has this `content`."""

    offset: Annotated[int, msgspec.Meta(ge=0, le=SIZE_MAX, multiple_of=CHUNK)]
    content: Content


class Ask(msgspec.Struct, frozen=True, tag=True):
    """The sender wants the `Hashes` of the present content of these chunks."""

    ranges: Ranges


class Hashes(msgspec.Struct, frozen=True, tag=True):
    hashes: bytes


class Changes(msgspec.Struct, frozen=True, tag=True):
    """The next part of the present file, up to the offset `end`. The receiver punches `holes`, writes `data` to the
    ranges in `writes`, and stores `after` as the hashes of the chunks in `hashed`. For a difference, `before` has the
    hashes of these chunks in the sender's base, by which the receiver notices that its own base differs."""

    end: Annotated[int, msgspec.Meta(ge=0, le=SIZE_MAX, multiple_of=CHUNK)]
    holes: Ranges
    writes: Ranges
    data: bytes
    hashed: Ranges
    before: bytes
    after: bytes


class Verify(msgspec.Struct, frozen=True, tag=True):
    """Asks the receiver to read the point that it has made from the snapshot with this UUID, and to compare its files
    with `digests`. The sender gets `Done` if they are equal."""

    snapshot: str
    digests: list[bytes]


class Done(msgspec.Struct, frozen=True, tag=True):
    point: str
    remarks: list[str] = []
    is_newest: bool = True


class Working(msgspec.Struct, frozen=True, tag=True):
    """The receiver is making progress with a long step."""

    text: str


class Failed(msgspec.Struct, frozen=True, tag=True):
    """The receiver ends. With `is_wrong_base`, another attempt will compare by hashes."""

    text: str
    is_wrong_base: bool = False


Message = Hello | State | Begin | File | Start | Ask | Hashes | Changes | Verify | Done | Working | Failed


def rounded_up(offset: int) -> int:
    return offset + -offset % CHUNK


def length_of(ranges: list[Range]) -> int:
    return sum(end - first for first, end in ranges)


def hash_offset(offset: int) -> int:
    """Returns the length of the hashes for the bytes before `offset`, which are whole chunks."""
    return offset // CHUNK * HASH
