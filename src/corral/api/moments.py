"""The contract for the clones of several files at one moment (docs/internals/design/clones.md)."""

import hashlib
from collections.abc import Iterable
from typing import NamedTuple, Protocol, runtime_checkable


class Together(NamedTuple):
    """`pairs` has the handles of each source and of its empty target. `directories` has inode numbers, and `digest` is
    the result of `digest_of` for all their entries. A `limit_ns` of 0 means that programs may wait for any time."""

    pairs: list[tuple[int, int]]
    directories: list[int]
    digest: str
    limit_ns: int


class Moment(NamedTuple):
    """`files` has the size and the time of the last change of each source. It is empty if the directories have other
    entries, and all targets are still empty then. It is also empty if the limit has ended the work on the pair with
    the index `slow`, and the targets are of no use then."""

    files: list[tuple[int, int]]
    slow: int | None = None


@runtime_checkable
class CloningTogether(Protocol):
    async def clone_together(self, request: Together) -> Moment:
        """Does `WholeCloning.clone_whole` for all pairs, at a moment at which the directories have the expected
        entries. It gives up when it has kept changes waiting for the limit. After a lack of space, all targets are
        empty."""


def digest_of(entries: Iterable[tuple[int, bytes, int]]) -> str:
    """Each entry is the inode number of a directory, a name in it, and the inode number of that name."""
    return hashlib.sha256(b"".join(b"%d/%b/%d/" % entry for entry in sorted(set(entries)))).hexdigest()
