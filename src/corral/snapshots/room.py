"""Finds out whether a restore has room, waits for it, and explains a lack of it. All functions block."""

import errno
import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import chain, product
from pathlib import Path
from typing import Final, Literal

import corral
from corral import ClusterError
from corral.snapshots.manifest import Manifest
from corral.snapshots.paths import all_below, is_dir
from corral.snapshots.subject import Subject

SPACE_S: Final = 10  # The wait for the space of removed files ends when no more has become free for this time.
SPACE_MAX_S: Final = 600
NO_SAFETY: Final = ", or omit the snapshot of the present state with --discard"

Unit = Literal["bytes", "files"]
UNITS: Final[tuple[Unit, ...]] = ("bytes", "files")


def lacks_space(error: BaseException | None) -> bool:
    """Returns whether a full datastore or quota has caused an error."""
    while error is not None:
        if isinstance(error, OSError):
            return error.errno in (errno.ENOSPC, errno.EDQUOT)
        error = error.__context__
    return False


def _space_at(subject: Subject, path: str) -> os.statvfs_result:
    return os.statvfs(next(each for each in subject.original(path).parents if is_dir(each)))


def _limit_and_rest(directory: Path, unit: Unit) -> tuple[int, int]:
    """Returns the figures of `df`, which are those of a quota if the directory has one."""
    it = os.statvfs(directory)
    return (it.f_files, it.f_ffree) if unit == "files" else (it.f_blocks * it.f_frsize, it.f_bfree * it.f_frsize)


def _use(status: os.stat_result, unit: Unit) -> int:
    return 1 if unit == "files" else 512 * status.st_blocks


def _quota_above(file: Path, unit: Unit) -> Path | None:
    """Returns the directory whose quota limits a file, if there is one."""
    top, *above = (each for each in file.parents if is_dir(each))
    limit, _ = _limit_and_rest(top, unit)
    for directory in above:
        if os.path.ismount(top):
            break
        if _limit_and_rest(directory, unit)[0] != limit:
            return top
        top = directory
    return None


def _room_in_quota(top: Path, unit: Unit) -> int:
    """Returns what a quota has left, which is negative if it is exceeded. `df` shows no excess, so this then adds up
    the files."""
    limit, rest = _limit_and_rest(top, unit)
    if rest:
        return rest
    uses = {}
    for path in chain([top], all_below(top)):
        with suppress(FileNotFoundError):
            status = path.lstat()
            uses[status.st_ino] = _use(status, unit)
    return min(0, limit - sum(uses.values()))


def patiently[T](subject: Subject, paths: Iterable[str], action: Callable[[], T]) -> T:
    """Repeats an action that lacks space while more becomes free at these paths, because removed files are freed in
    the background."""
    watched, most = [*{os.path.dirname(each): each for each in paths}.values()], -1
    began = grown = time.monotonic()
    while True:
        try:
            return action()
        except (ClusterError, OSError) as error:
            if not lacks_space(error) or time.monotonic() > min(grown + SPACE_S, began + SPACE_MAX_S):
                raise
        time.sleep(SPACE_S / 10)
        if (free := sum(_space_at(subject, each).f_bavail for each in watched)) > most:
            most, grown = free, time.monotonic()


def require_fit(subject: Subject, manifest: Manifest, places: Mapping[str, str]) -> None:
    """Raises an error if the restored files exceed the quota of a directory even without the replaced ones, or if their
    extents cannot be read. Call it after `restoring.require_whole`, before a file leaves or is removed: no file can
    return into an exceeded quota."""

    def compare() -> None:
        rooms: dict[tuple[Path, Unit], int] = {}
        for item, unit in product(items, UNITS):
            if top := _quota_above(place := subject.original(places[item.path]), unit):
                room = rooms[top, unit] if (top, unit) in rooms else _room_in_quota(top, unit)
                with suppress(FileNotFoundError):
                    if (old := place.lstat()).st_nlink == 1:
                        room += _use(old, unit)
                rooms[top, unit] = room - _use(subject.path_of(manifest, item).stat(), unit)
        for (top, unit), room in rooms.items():
            if room < 0:
                raise OSError(errno.EDQUOT, f"the restored files exceed the quota of {top} by {-room:,} {unit}")

    items = [each for each in manifest.items if each.path in places]
    for item in items:
        corral.exclusive_bytes(subject.path_of(manifest, item))
    try:
        patiently(subject, places.values(), compare)
    except OSError as error:
        raise ClusterError(f"{error.strerror}; see `corral gfs quota show`. No file is replaced") from None


@contextmanager
def explaining_space(*, discards: bool) -> Iterator[None]:
    """Adds the next step to a lack of space in the last way that a restore has."""
    try:
        yield
    except (ClusterError, OSError) as error:
        if not lacks_space(error):
            raise
        if discards:
            raise ClusterError(
                f"its replaced files are removed, and the restored ones still lack space: {error}. Free space, and "
                "repeat the restore"
            ) from None
        raise ClusterError(
            f"there is no room for the restore: {error}. Free space, or give up the present content with --discard"
        ) from None
