"""Remembers the changes that a failure of the mount has lost, until a sync has reported them.

FUSE-17  After a failure that has lost a change of a file, the next fsync of that file on this node fails with EIO,
         unless only programs that had it open for direct writes have made the change. The next fsync of the root
         directory, or SYNCFS, fails for each session that began before the failure.
FUSE-31  Until the unmount, a mount reports the time of its last failure that has lost changes, and the number of files.
"""

import errno
import os
from collections.abc import Iterable

from corral.api.gfs import INO_MASK, O_DIRECT, ROOT
from corral.fuse.restart.ledger import CLOSED, DEAD, DETOUR, LOST_AT, LOST_FILES, NEW_FROM, REPORTED, RETIRED, Ledger
from corral.real.proc.tree import process_of, read_process


def changed_files(ledger: Ledger) -> set[int]:
    """Returns the inode numbers of the files whose changes are not durable."""
    return {key & INO_MASK for key in ledger.changed.at}


def count_loss(ledger: Ledger, files: int, now: int) -> None:
    ledger.words[LOST_FILES], ledger.words[LOST_AT] = files, now


def last_loss(ledger: Ledger) -> tuple[int, int]:
    """Returns the time of the last loss in seconds since 1970, or 0, and the number of its files."""
    return ledger.words[LOST_AT], ledger.words[LOST_FILES]


def remember_files(ledger: Ledger) -> bool:
    """Moves the files whose changes were not durable to the lost ones. Returns whether a program has lost a change.
    Call it before the open files are marked as dead.

    A file that only direct writers have open is left out. They are all barred, and the first flush of a virtual
    machine that is started again must not fail."""
    direct: set[int] = set()
    buffered: set[int] = set()
    for _, node, flags in ledger.handles.rows():
        if flags & os.O_ACCMODE != os.O_RDONLY and not flags & DEAD:
            (direct if flags & O_DIRECT else buffered).add(node & INO_MASK)
    changed = ledger.changed.rows()
    if any(key & DETOUR for key in ledger.changed.at):  # Any file can be behind a new detour.
        ledger.words[NEW_FROM] = 0
        for key in [key for key in ledger.lost.at if key & REPORTED]:
            ledger.lost.remove(key)
    for number, generation, transaction in changed:
        if transaction & CLOSED or number in buffered or number not in direct:
            ledger.lost.put(number, generation, 0)
    ledger.changed.clear()
    known = {ROOT, *(node & INO_MASK for node in ledger.nodes.at)} if changed else set()  # These are no system files.
    return bool(ledger.writers.at) or any(number in known for number, _, _ in changed)


def open_generations(ledger: Ledger) -> dict[int, int]:
    """Returns the generation of each open file by its inode number. Call it before node ids are retired."""
    rows = {node: ledger.nodes.get(node) for _, node, _ in ledger.handles.rows()}
    return {node & INO_MASK: row[0] for node, row in rows.items() if row is not None and row[0] != RETIRED}


def remember_sessions(ledger: Ledger, sessions: Iterable[int], now: int) -> None:
    """Records that these sessions have yet to learn of a loss. Session 0 stands for the callers that /proc does not
    show."""
    ledger.sessions.clear()
    for session in {0, *sessions}:
        ledger.sessions.put(session + 1, now, 0)


def report_loss(ledger: Ledger, node: int, thread: int, *, has_detour: bool) -> None:
    """Raises EIO if a sync of this file by this thread is the one that reports a loss."""
    is_lost = bool(ledger.lost.at) and _take_file(ledger, node)
    if (node == ROOT and _take_session(ledger, thread)) or is_lost or has_detour:
        raise OSError(errno.EIO, "changes were lost in a failure of the mount")


def _take_file(ledger: Ledger, node: int) -> bool:
    lost, known = ledger.lost.get(node & INO_MASK), ledger.nodes.get(node)
    ledger.lost.remove(node & INO_MASK)
    return lost is not None and (node == ROOT or known is None or known[0] == lost[0])  # A new file can have its block.


def _take_session(ledger: Ledger, thread: int) -> bool:
    if not ledger.sessions.at:
        return False
    caller = process_of(thread)
    session = 0 if caller is None else caller.session
    row = ledger.sessions.get(session + 1)
    if row is None:
        return False
    ledger.sessions.remove(session + 1)
    leader = read_process(session)
    return leader is None or leader.start <= row[0]  # A later session can have the number of one that has ended.
