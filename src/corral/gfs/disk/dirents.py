"""One area of dirents, in the payload of a directory's dinode or in a leaf (docs/internals/format/disk.md, section
5)."""

from struct import Struct
from typing import Final, NamedTuple, final

from corral.gfs.disk.format import DIRENT, BlockDamaged, name_cookie, name_hash

_HEAD: Final = DIRENT.size
_NUMBER: Final = Struct("<Q")
_NUMBER_AT: Final = 8
_PADDINGS: Final = [bytes(size) for size in range(8)]
_SLASH: Final = ord("/")  # A search for a number is faster than one for bytes.


@final
class Found:
    """The entry of a name. Each lookup makes one, which would take several times as long for a NamedTuple."""

    __slots__ = ("formal", "number", "type")

    def __init__(self, formal: int, number: int, kind: int) -> None:
        self.formal: Final = formal
        self.number: Final = number
        self.type: Final = kind


class Listed(NamedTuple):
    cookie: int
    name: bytes
    formal: int
    number: int
    type: int


def dirent_length(name: bytes) -> int:
    return _HEAD + len(name) + 7 & ~7


@final
class Dirents:
    """An area of dirents. `buffer[base : base + limit]` holds `used` bytes of dirents for `entries` names; `live` of
    these bytes are not holes."""

    __slots__ = ("_listing", "base", "buffer", "entries", "limit", "live", "names", "used")

    def __init__(self, buffer: bytearray, base: int, limit: int) -> None:
        self.buffer = buffer
        self.base = base
        self.limit = limit
        self.used = 0
        self.live = 0
        self.entries = 0
        self.names: dict[bytes, int] = {}  # name -> offset in buffer
        self._listing: list[Listed] | None = None

    def parse(self, used: int, owner: int) -> None:
        """Builds `names`. Raises BlockDamaged for anything that is not a chain of sound dirents."""
        if used > self.limit:
            raise BlockDamaged(owner, "more dirents than fit")
        buffer, names = self.buffer, self.names
        at, end = self.base, self.base + used
        while at < end:
            if end - at < _HEAD:
                raise BlockDamaged(owner, f"half a dirent at offset {at}")
            head: tuple[int, int, int, int, int, int] = DIRENT.unpack_from(buffer, at)
            formal, number, hashed, length, name_length, kind = head
            if length < _HEAD + name_length or length & 7 or at + length > end:
                raise BlockDamaged(owner, f"dirent at offset {at} has a wrong length")
            if number:
                name = bytes(buffer[at + _HEAD : at + _HEAD + name_length])
                if not name_length or name in names or name_hash(name) != hashed or _SLASH in name or 0 in name:
                    raise BlockDamaged(owner, f"dirent at offset {at} has a wrong name or hash")
                if not formal or kind > 15 or (name_length < 3 and name in (b".", b"..")):
                    raise BlockDamaged(owner, f"dirent at offset {at} names an impossible file")
                names[name] = at
                self.live += length
            at += length
        self.used = used
        self.entries = len(names)

    def get(self, name: bytes) -> Found | None:
        at = self.names.get(name)
        if at is None:
            return None
        formal, number, _, _, _, kind = DIRENT.unpack_from(self.buffer, at)
        return Found(formal, number, kind)

    def has_room(self, length: int) -> bool:
        return self.live + length <= self.limit

    def add(self, name: bytes, hashed: int, formal: int, number: int, kind: int) -> None:
        length = dirent_length(name)
        assert self.has_room(length)
        assert name not in self.names
        if self.used + length > self.limit:
            self._compact()
        at = self.base + self.used
        head = DIRENT.pack(formal, number, hashed, length, len(name), kind)
        self.buffer[at : at + length] = head + name + _PADDINGS[length - _HEAD - len(name)]
        self.names[name] = at
        self.used += length
        self.live += length
        self.entries += 1
        self._listing = None

    def replace(self, name: bytes, formal: int, number: int, kind: int) -> None:
        at = self.names[name]
        _, _, hashed, length, name_length, _ = DIRENT.unpack_from(self.buffer, at)
        DIRENT.pack_into(self.buffer, at, formal, number, hashed, length, name_length, kind)
        self._listing = None

    def remove(self, name: bytes) -> None:
        at = self.names.pop(name)
        length = DIRENT.unpack_from(self.buffer, at)[3]
        _NUMBER.pack_into(self.buffer, at + _NUMBER_AT, 0)
        self.live -= length
        self.entries -= 1
        if at + length == self.base + self.used:
            self.used -= length
        self._listing = None

    def _compact(self) -> None:
        buffer = self.buffer
        at = self.base
        for name, old in sorted(self.names.items(), key=lambda item: item[1]):
            length = DIRENT.unpack_from(buffer, old)[3]
            if old != at:
                buffer[at : at + length] = buffer[old : old + length]
                self.names[name] = at
            at += length
        self.used = self.live
        assert at == self.base + self.used

    def forget_listing(self) -> None:
        self._listing = None

    def listing(self) -> list[Listed]:
        """All names in readdir order; kept until the next change."""
        if self._listing is None:
            listing: list[Listed] = []
            for name, at in self.names.items():
                formal, number, hashed, _, _, kind = DIRENT.unpack_from(self.buffer, at)
                listing.append(Listed(name_cookie(name, hashed), name, formal, number, kind))
            listing.sort()
            self._listing = listing
        return self._listing
