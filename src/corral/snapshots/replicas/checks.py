"""The receiver reads its last point again and again, and compares it with its hashes. All functions block.

REPL-6  Damage in the last point is found within one pass, and the next transfer then compares all data.

A *pass* reads all data once. Each session reads a *slice* of it, and the next one goes on in the next point.
"""

import math
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, final

import msgspec

from corral import ClusterError
from corral.snapshots.manifest import decode, encode
from corral.snapshots.replicas import content, points
from corral.snapshots.replicas.messages import length_of
from corral.snapshots.replicas.points import Look, Point
from corral.snapshots.replicas.results import DAMAGED, UNREAD, UNREAD_S
from corral.snapshots.subject import MANIFEST_MAX

CHECKED: Final = "checked"
PASS_S: Final = 6 * 86400  # With this, daily sessions complete a pass within a week too.
DAMAGE_S: Final = 86400  # Damage is reported until a transfer has healed it, and at least for this time.
SLICE_MIN: Final = 16 << 20
SLICE_SHARE: Final = 0.1  # A slice may take this share of the time since the last one, within the next two limits.
SLICE_MIN_S: Final = 1
SLICE_MAX_S: Final = 900
SAVE_S: Final = 10


class Checked(msgspec.Struct):
    """The checks of one subject. They have begun at the time of day `since`, the last slice was read `at`, and the last
    pass has ended at `read_at`, or that is 0. The present pass goes on at this `offset` of the file `path`.

    If the files of the `point` with this name have changed their `looks`, a pass has begun for that reason. It has
    found no damage if `is_cleared`."""

    since: float
    at: float
    read_at: float = 0
    path: str = ""
    offset: int = 0
    point: str = ""
    looks: dict[str, Look] = {}
    is_cleared: bool = False


def _load(subject: Path) -> Checked | None:
    with suppress(ClusterError, OSError), Point(subject).open(CHECKED) as file:
        return decode(os.read(file, MANIFEST_MAX), Checked)
    return None


def _save(subject: Path, checked: Checked) -> None:
    """Root may do this in a directory of the receiver's user, so it follows no link, and all may read the file."""
    (new := subject / f"{CHECKED}.new").unlink(missing_ok=True)
    with new.open("xb", 0) as file:
        os.fchmod(file.fileno(), 0o644)
        content.write(file.fileno(), encode(checked), 0)
        os.fsync(file.fileno())
    new.replace(subject / CHECKED)


def summary(subject: Path) -> tuple[int, str]:
    """Returns `read_at` and `doubt` for a `Replica`."""
    now, checked = time.time(), _load(subject)
    read_at = int(checked.read_at) if checked else 0
    unhealed = [each.marker for each in points.points_in(subject)[-1:]]
    for marker in points.markers_in(subject):
        with suppress(FileNotFoundError):
            if marker in unhealed or abs(now - marker.lstat().st_mtime) < DAMAGE_S:
                return read_at, DAMAGED
    return read_at, UNREAD if checked and abs(now - (read_at or checked.since)) > UNREAD_S else ""


def is_doubted(last: Point) -> bool:
    """Returns whether the last point of a subject is in doubt for another reason than its marker. A complete read ends
    that, unless the point has differed from its snapshot."""
    subject = last.path.parent
    read_at = checked.read_at if (checked := _load(subject)) else 0
    with suppress(FileNotFoundError):
        return points.DISPUTED in points.doubts(subject) or (subject / points.DOUBTED).lstat().st_mtime >= read_at
    return False


def _is_unchanged(looks: dict[str, Look], earlier: dict[str, Look]) -> bool:
    """More data is no change, because a filesystem may count a cached hole as data."""
    return all(
        (old := earlier.get(path)) and it.stamp == old.stamp and it.data >= old.data for path, it in looks.items()
    )


@final
class Slice:
    """The check of one session, which has the lock of the subject of its `last` point."""

    def __init__(self, last: Point, tell: content.Tell) -> None:
        self._last: Final = last
        self._subject: Final = last.path.parent
        self._tell: Final = tell
        self._checked: Final = _load(self._subject) or Checked(time.time(), last.arrival)
        self.is_intact = False  # The point may be the base of a difference.

    def run(self) -> None:
        """Raises ClusterError or OSError if the check was not possible. `is_intact` is valid even then."""
        try:
            with self._last.doubting():
                self._check()
        except points.Damaged:
            self.is_intact = False
        finally:
            _save(self._subject, self._checked)

    def _check(self) -> None:
        last, checked = self._last, self._checked
        looks, arrived = last.looks(), {path: Look(it.stamp, it.data) for path, it in last.note.copies.items()}
        if not _is_unchanged(looks, arrived):  # It may only have been copied, or have got another owner.
            if checked.point != last.path.name or not _is_unchanged(looks, checked.looks):
                checked.point, checked.looks, checked.is_cleared = last.path.name, looks, False
                checked.path, checked.offset = "", 0
            if not checked.is_cleared:
                self._read(math.inf, math.inf)
                self.is_intact = True
                return
        self.is_intact, elapsed = True, abs(time.time() - checked.at)
        count = max(SLICE_MIN, sum(each.data for each in looks.values()) * elapsed / PASS_S)
        self._read(count, min(max(SLICE_MIN_S, SLICE_SHARE * elapsed), SLICE_MAX_S))

    def _read(self, count: float, seconds: float) -> None:
        """Goes on with the pass until its end, or until it has about reached the given bytes or seconds."""
        last, checked, began = self._last, self._checked, time.monotonic()
        checked.at, saved = time.time(), began
        items = sorted((it for it in last.note.manifest.items if it.path >= checked.path), key=lambda it: it.path)
        for item in items:
            if item.path != checked.path:
                checked.path, checked.offset = item.path, 0
            with last.open(points.FILES, item.path) as file:
                for piece, _ in last.compare(item, file, self._tell, checked.offset):
                    checked.offset, count = piece.end, count - length_of(piece.reads)
                    has_more = piece.end < item.size or item is not items[-1]
                    if has_more and (count <= 0 or time.monotonic() - began > seconds):
                        return
                    if time.monotonic() - saved > SAVE_S:
                        saved = time.monotonic()
                        with suppress(OSError):  # The last attempt reports an error, which is no damage.
                            _save(self._subject, checked)
        checked.path, checked.offset, checked.read_at, checked.is_cleared = "", 0, time.time(), True


def verify(point: Point, tell: content.Tell, wanted: list[bytes] | None = None) -> None:
    """Reads a whole point, which must also have the digests `wanted`. It then loses its marker, and for a last point
    this counts as a pass. This needs no lock, because a session that overwrites the result only repeats the work."""
    looks = None
    with point.kept():
        with suppress(ClusterError, OSError):
            looks = point.looks()
        point.verify(tell, wanted)
    with suppress(OSError):  # The points may be mounted read-only.
        if subject := point.subject:
            point.marker.unlink(missing_ok=True)
            if looks and point.path in [each.path for each in points.points_in(subject)[-1:]]:
                now = time.time()
                _save(subject, Checked(now, now, now, point=point.path.name, looks=looks, is_cleared=True))
