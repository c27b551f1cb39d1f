"""The work of `corral snapshot` for replicas. All functions block, and raise ClusterError and OSError.

The other modules of replicas are imported lazily, so that the other commands start quickly. No daemon imports this one.
"""

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from corral import ClusterError
from corral.snapshots import identity
from corral.snapshots.operations import raise_on_signals
from corral.snapshots.paths import exists
from corral.snapshots.replicas import adoption
from corral.snapshots.restore_plan import Adoption, Plan
from corral.snapshots.subject import Subject
lazy from corral.snapshots.replicas import checks, content, link, points, receiver, space
lazy from corral.snapshots.replicas import sender as sending
lazy from corral.snapshots.replicas.importing import Import
lazy from corral.snapshots.replicas.points import Point
lazy from corral.snapshots.replicas.recovery import Order, Recovery

__all__ = ["Point", "adoption"]  # These are passed on.


def normalized(target: str) -> str:
    return sending.normalized(target)


def _refuse_remote(path: str) -> None:
    """A target of `send` is no path here, and the operator must not conclude that it has no points."""
    if ":" in path.partition("/")[0] and not os.path.lexists(path):
        raise ClusterError(
            f"{path} is on another machine, and this command reads only local points; run it on the receiver, or mount "
            "or copy the point here"
        )


def points_at(path: str) -> dict[str, list[dict[str, Any]]] | None:
    """Describes the points and the unfinished transfers at a path. Returns None if it belongs to no target."""
    _refuse_remote(path)
    if (subjects := points.find(Path(path))) is None:
        return None
    unfinished = (each / points.INCOMING for each in points.subjects_at(Path(path)) or ())
    return {
        "points": [point for each in subjects for point in _described_points(each)],
        "incoming": [*filter(None, map(_described_incoming, unfinished))],
    }


def _described_points(shown: list[Point]) -> Iterator[dict[str, Any]]:
    """`read_at` and `doubt` are those of the whole replica."""
    subject = shown[0].subject
    known = (points.points_in(subject) if subject else []) or shown
    newest, (read_at, doubt) = points.newest(known), checks.summary(subject) if subject else (0, "")
    for point in shown:
        is_doubted = subject and (exists(point.marker) or (point.path == known[-1].path and checks.is_doubted(point)))
        yield _described_point(point) | {
            "is_newest": bool(subject) and point.path == newest.path,
            "is_doubted": bool(is_doubted),
            "read_at": read_at,
            "doubt": doubt,
        }


def _described_incoming(path: Path) -> dict[str, Any] | None:
    with suppress(FileNotFoundError):
        changed, found = path.lstat().st_mtime, _described_point(points.Point(path))
        return {key: found[key] for key in ("subject", "name", "path")} | {
            "changed": changed,
            "bytes": space.bytes_in(path),
        }
    return None


def warnings_at(path: str) -> list[str]:
    """Returns the faults of the target to which the points at a path belong."""
    subjects = (subject for each in points.find(Path(path)) or () if (subject := each[0].subject))
    return [f"warning: {text}" for text in dict.fromkeys(map(points.rule_warning, subjects)) if text]


def _newest_points(path: str) -> Iterator[Point]:
    """Yields the point at a path, or that of each subject which is the newest one at its turn."""
    _refuse_remote(path)
    if not (found := points.find(Path(path))):
        raise ClusterError(
            f"{path} has no point; `corral snapshot list DIRECTORY/` shows those of a target, and the whole copy of "
            f"one has the file `{points.NOTE}` and the directory `{points.HASHES}`"
        )
    for each in found:
        is_named = each[0].path == Path(path).resolve()
        yield points.newest(each if is_named else points.points_in(each[0].path.parent) or each)


def point_at(path: str) -> Point:
    """Returns the point at this path, or the newest one of a subject."""
    found, *others = _newest_points(path)
    if others:
        raise ClusterError(f"{path} has several subjects; name a point that `corral snapshot list` shows for it")
    return found


def _described_point(point: Point) -> dict[str, Any]:
    found: dict[str, Any] = dict.fromkeys(("subject", "name", "time", "consistency", "arrived", "files", "lacks"))
    with suppress(ValueError):  # The copy of a point may have another name.
        found["arrived"] = point.arrival
    try:
        it = point.note.manifest
        lacks = it.lacks
    except (ClusterError, OSError) as error:
        return found | {"path": str(point.path), "problem": str(error)}
    found |= {"subject": it.subject, "name": it.name, "time": it.time, "consistency": it.consistency}
    found["lacks"] = lacks
    found |= {"path": str(point.path), "problem": "", "files": [str(point.file(each)) for each in it.items]}
    try:
        point.require_files()
    except (ClusterError, OSError) as error:
        found["problem"] = str(error)
    return found


def sender(
    subject: Subject, target: str, tell: Callable[[str], None], bandwidth: int = 0, **options: bool
) -> sending.Sender:
    return sending.Sender(subject, target, tell, bandwidth, **options)


def receive(directory: Path) -> bool:
    return receiver.serve(directory, link.Link(0, 1))


def verify_points(path: str, tell: Callable[[str], None]) -> tuple[list[str], dict[str, str], dict[str, str]]:
    """Returns the newest points at a path that are intact, the error of each damaged one, and the error of each one
    that could not be checked."""
    intact, damaged, unchecked = [], {}, {}
    for point in _newest_points(path):
        try:
            checks.verify(point, content.seldom(lambda text: tell(f"this host {text}")))
            intact.append(str(point.path))
        except points.Damaged as error:
            damaged[str(point.path)] = str(error)
        except (ClusterError, OSError) as error:
            unchecked[str(point.path)] = f"the point {point.path} was not checked: {error}"
    return intact, damaged, unchecked


def store(
    subject: Subject,
    point: Point,
    adopted: Adoption,
    plan: Plan,
    tell: Callable[[str], None],
    give_up: Callable[[Sequence[str]], None],
    *,
    is_trusted: bool,
) -> None:
    """Makes a snapshot from a point. The arguments are those of `importing.Import`."""
    with point.kept():
        Import(subject, point, adopted, plan, tell, give_up, is_trusted=is_trusted).run()


def recover(
    point: str,
    to: str,
    name: str | None,
    uri: str,
    tell: Callable[[str], None],
    has_record: Callable[[str], bool],
    **options: Any,
) -> list[str]:
    """The arguments are those of `recovery.Order`."""
    if name is not None:
        identity.check_name(name)
    found = point_at(point)
    raise_on_signals()
    with found.kept():
        return Recovery(found, Order(Path(os.path.abspath(to)), name or "", uri, has_record, **options), tell).run()
