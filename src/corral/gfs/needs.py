"""The needs of the filesystem, compared with the guarantees of a lock manager (docs/python/lock-managers.md)."""

from corral.api.lockproto import Gives
from corral.gfs.disk.format import BLOCK, LOCKS_MAX
from corral.gfs.locking.features import BLOCKS, RANGES, SUPPORTED


def unsafe(name: str, gives: Gives) -> str:
    """Returns the reason why mounts must not use this lock manager, or ""."""
    if gives.keeps_locks or not gives.shared:
        return ""
    return (
        f"the filesystem needs the locks of a failed mount to stay until its recovery, and the lock manager {name} "
        "does not keep them; choose another one with `-o lockproto=`"
    )


def no_record_locks(name: str, gives: Gives) -> str:
    """Returns the reason why record locks fail with ENOLCK, or "". The table of a file's locks is a value block, and a
    query repairs it after a failure."""
    if gives.value_size >= LOCKS_MAX and gives.queries:
        return ""
    has = f"values of {gives.value_size} bytes{'' if gives.queries else ' and no queries'}"
    return f"record locks need values of {LOCKS_MAX} bytes and queries, and the lock manager {name} has {has}"


def features_with(gives: Gives) -> tuple[str, ...]:
    """Returns the features that a mount has with this lock manager. The others only make it faster."""
    possible = {BLOCKS: gives.value_size == BLOCK and gives.tokens, RANGES: gives.ranges and gives.queries}
    return tuple(feature for feature in SUPPORTED if possible.get(feature, True))
