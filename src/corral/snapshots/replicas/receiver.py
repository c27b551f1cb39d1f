"""Answers one sender, which it does not trust. It needs neither root nor a cluster. All functions block.

A sender starts this module as a program for a target on its own machine.

REPL-9  No point travels from or to a version before 0.5.0, which neither checks points nor refuses an old site.
"""

import os
import re
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from corral import ClusterError
from corral.snapshots.durable import sync_directory
from corral.snapshots.manifest import Item, Manifest
from corral.snapshots.paths import exists, is_dir
from corral.snapshots.replicas import checks, content, expiry, points, sites, space
from corral.snapshots.replicas.incoming import Incoming
from corral.snapshots.replicas.link import Disconnected, Link, WrongBase, frame, required
from corral.snapshots.replicas.messages import (
    KEY,
    Ask,
    Begin,
    Changes,
    Done,
    Failed,
    File,
    Hashes,
    Hello,
    Start,
    State,
    Verify,
    Working,
)
from corral.snapshots.replicas.results import sendable
from corral.snapshots.subject import try_lock

LOCK_S: Final = 30
VERIFY_S: Final = 86400  # A silent session without the lock keeps the newest point for at most this time.
SKEW_S: Final = 86400
SKEW: Final = "the clocks of this host and of the receiver differ by more than a day, so old points stay; set them"
OUTDATED: Final = "the sender is older than 0.5.0; upgrade corral on its host, and restart corral-guests there"
COPIES: Final = "the receiver had to copy the last point; on corral, XFS and Btrfs, points share their blocks"


def serve(directory: Path, link: Link) -> bool:
    """Returns False after an error, which goes to the sender."""

    def working(text: str) -> None:
        link.write(frame(Working(sendable(text))))

    try:
        link.greet()
        with _subject(directory, hello := link.expect(Hello), tell := content.seldom(working)) as subject:
            _serve_request(subject, link, tell, hello)
    except (ClusterError, OSError) as error:
        advice = f"; check the free space and the permissions of {directory}" if isinstance(error, OSError) else ""
        with suppress(ClusterError, OSError):
            link.write(frame(Failed(sendable(f"{error}{advice}"), isinstance(error, WrongBase))))
        return False
    return True


@contextmanager
def _subject(directory: Path, hello: Hello, tell: content.Tell) -> Iterator[Path]:
    if not hello.knows_doubts:  # REPL-9
        raise ClusterError(OUTDATED)
    if not is_dir(directory):
        raise ClusterError(f"the directory {directory} does not exist; mount its filesystem, or make it")
    if not exists(directory / points.RULE):
        for each in (directory.resolve(), *directory.resolve().parents):
            if re.fullmatch(KEY, each.name) and exists(each.parent / points.RULE):
                raise ClusterError(f"{directory} belongs to the points in {each.parent}; send to that directory")
    if hello.has_sent and not exists(directory / points.RULE):  # This may be an empty mount point.
        raise ClusterError(
            f"{directory} has lost its file {points.RULE}; mount its filesystem, or write {expiry.DEFAULT} into that "
            "file to begin again"
        )
    with suppress(FileExistsError), (directory / points.RULE).open("xb", 0) as rule:
        rule.write(f"{expiry.DEFAULT}\n".encode())
        os.fsync(rule.fileno())
    (subject := directory.resolve() / hello.key).mkdir(0o700, exist_ok=True)
    sync_directory(directory)
    with (subject / "lock").open("ab") as lock:
        deadline = time.monotonic() + LOCK_S
        while hello.locks and not try_lock(lock.fileno(), 0.1):
            if time.monotonic() > deadline:
                raise ClusterError("another sender is connected for these snapshots; try again when it has ended")
            tell("waits for another sender of these snapshots")
        yield subject


def _prune(subject: Path, known: list[points.Point], hello: Hello, *, is_intact: bool) -> str:
    """Returns a warning, or "". A point must be too old by both clocks, so one false clock deletes nothing."""
    try:
        points.prune(subject, known, min(now := time.time(), hello.time), is_intact=is_intact)
    except (ClusterError, OSError) as error:
        advice = f"; check {subject}, and remove {points.EXPIRED!r} there as root" if isinstance(error, OSError) else ""
        return sendable(f"{points.UNPRUNED}: {error}{advice}")
    return SKEW if abs(now - hello.time) > SKEW_S else ""


def _tidy(subject: Path, hello: Hello) -> str:
    """Returns a warning, or ""."""
    try:
        space.tidy(subject, min(time.time(), hello.time))
    except OSError as error:
        return f"the receiver cannot remove an abandoned transfer: {error}; remove it there as root"
    return ""


def _check(last: points.Point, link: Link) -> tuple[bool, str]:
    """Reads a slice of the last point. Returns whether it is intact, and a warning or ""."""

    def reading(text: str) -> None:
        if not link.write(frame(Working(sendable(text)))):
            raise Disconnected("the sender has ended")  # The next session goes on with the check.

    check = checks.Slice(last, content.seldom(reading))
    try:
        check.run()
    except Disconnected:
        raise
    except (ClusterError, OSError) as error:
        return check.is_intact, f"the receiver cannot check its last point: {error}; check {last.path.parent} there"
    return check.is_intact, ""


def _state_of(subject: Path, known: list[points.Point], link: Link, hello: Hello) -> State:
    """A session with the lock first looks after the target."""
    last, is_intact, warnings = known[-1] if known else None, False, []
    if hello.locks:
        warnings.append(_tidy(subject, hello))
        if last and not points.doubts(subject):
            is_intact, warning = _check(last, link)
            warnings.append(warning)
        warnings.append(_prune(subject, known, hello, is_intact=is_intact))
    else:
        warnings.append(points.rule_warning(subject))
    readable = [each for each in known if each.dates.order is not None]
    dates = points.newest(readable).dates if readable else expiry.Dates(0)
    read_at, doubt = checks.summary(subject)
    return State(
        point=sendable(str(last.path)) if last else "",
        last=last.snapshot if last else "",
        is_intact=is_intact,
        partial=points.Point(subject / points.INCOMING).snapshot,
        order=dates.order or 0,
        warning=sendable("; ".join(filter(None, warnings))),
        is_disputed=points.DISPUTED in points.doubts(subject),
        cluster=dates.cluster,
        followed=sites.followed_in(subject),
        newest=points.newest(known).snapshot if known else "",
        read_at=read_at,
        doubt=doubt,
    )


def _serve_request(subject: Path, link: Link, tell: content.Tell, hello: Hello) -> None:
    state = _state_of(subject, known := points.points_in(subject), link, hello)
    try:
        with ExitStack() as stack:
            if known and not hello.locks:  # The sender may now read the snapshot of that point, to compare the two.
                stack.enter_context(points.newest(known).kept())
                link.silence_s = VERIFY_S
            link.send(state)
            request = link.receive()
    except Disconnected:
        return  # The sender wanted only the state.
    if hello.locks:
        known = [each for each in known if exists(each.path)]  # Some may have expired.
        link.send(_receive(subject, known, link, tell, required(request, Begin).manifest, state))
        return
    request = required(request, Verify)
    if (point := next((it for it in reversed(known) if it.snapshot == request.snapshot), None)) is None:
        raise ClusterError("it has no point of this snapshot")
    checks.verify(point, tell, request.digests)
    link.send(Done(sendable(str(point.path))))


def _receive(
    subject: Path, known: list[points.Point], link: Link, tell: content.Tell, manifest: Manifest, state: State
) -> Done:
    doubts = points.doubts(subject)
    with space.Room(subject, manifest) as room:
        incoming = Incoming(subject, manifest, known[-1] if known else None, room, tell, is_intact=state.is_intact)
        try:
            for item in manifest.items:
                _receive_file(link, incoming, item)
            if state.is_intact and points.doubts(subject):
                raise WrongBase("a check has found damage in a point meanwhile")
        except WrongBase:
            points.doubt(subject)
            raise
        if known and state.cluster != manifest.cluster:
            sites.note_followed(subject, state.cluster or "")
        made = incoming.commit(points.next_name(known))
    for kind in doubts:
        (subject / kind).unlink()
    is_newest = points.newest([*known, points.Point(made)]).path == made
    return Done(sendable(str(made)), [COPIES] if incoming.has_copied else [], is_newest)


def _receive_file(link: Link, incoming: Incoming, item: Item) -> None:
    with incoming.file(item, link.expect(File)) as file:
        link.send(Start(file.done, file.content))
        while file.done < file.end:
            if isinstance(message := link.receive(), Ask):
                link.send(Hashes(file.hashes_of(message.ranges)))
            else:
                file.apply(required(message, Changes))
                incoming.checkpoint(item, file)


if __name__ == "__main__":
    sys.exit(not serve(Path(sys.argv[1]), Link(0, 1)))
