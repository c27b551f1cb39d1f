"""The contract for the clones of several files at one moment (docs/internals/design/clones.md)."""

import hashlib
from collections.abc import Iterable
from typing import NamedTuple, Protocol, runtime_checkable


class Together(NamedTuple):
    """A request for clones. `pairs` has the handles of each source and of its empty target. `directories` has inode
    numbers, and `digest` is the result of `digest_of` for all their entries. A `limit_ns` of 0 sets no limit."""

    pairs: list[tuple[int, int]]
    directories: list[int]
    digest: str
    limit_ns: int


class Moment(NamedTuple):
    """The result of `clone_together`. After a success, `files` has the size and the modification time of each source.

    If the directories had other entries than the expected ones, `files` is empty, and the request can be repeated.
    If the time limit was reached, `slow` is the index of the pair that was at work, and all targets are useless."""

    files: list[tuple[int, int]]
    slow: int | None = None


@runtime_checkable
class CloningTogether(Protocol):
    async def clone_together(self, request: Together) -> Moment:
        """Clones each source into its target, all at one moment at which the directories have the expected entries.
        Changes of these files wait meanwhile. The call gives up when they have waited for `limit_ns`. After a
        lack of space, all targets are empty."""


def digest_of(entries: Iterable[tuple[int, bytes, int]]) -> str:
    """Returns a hash of directory entries, whatever their order. An entry consists of the inode number of a directory,
    a name in it, and the inode number of that name."""
    return hashlib.sha256(b"".join(b"%d/%b/%d/" % entry for entry in sorted(set(entries)))).hexdigest()
