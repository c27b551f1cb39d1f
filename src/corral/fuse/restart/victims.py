"""Finds the open files and the processes that may have lost data or a lock in the failure of a mount."""

import os
from typing import NamedTuple

from corral.api.gfs import INO_MASK, O_DIRECT
from corral.fuse.kernelusers import is_nfs_server, nfs_files
from corral.fuse.restart.ledger import DEAD, FLOCKED, RECORD_LOCKED, RETIRED, Ledger
from corral.fuse.users import PATIENCE_S, Way, dependents_of_loops, search
from corral.real.proc.tree import Process, all_processes


class Losses(NamedTuple):
    """These are the inode numbers of the files that were open for writing, and of those with a lock."""

    written: set[int]
    locked: set[int]
    mappable: set[int]  # These were open for reading and writing, without O_DIRECT.


class Victims(NamedTuple):
    """`holders` have one of the lost files open or mapped, and `mapped` has the inode numbers of the mapped ones.
    `processes` has all processes of the machine."""

    holders: set[int]
    mapped: set[int]
    processes: dict[int, Process]


def mark_losses(ledger: Ledger) -> Losses:
    """Marks the open files through which programs could write, or had a lock.

    A program can still change the cached pages of a file that it may map. So the node id of such a file is retired, and
    other programs get a new inode of the kernel for it."""
    losses = Losses(set(), set(), set())
    for handle, node, flags in ledger.handles.rows():
        access, is_locked = flags & os.O_ACCMODE, flags & (FLOCKED | RECORD_LOCKED)
        if flags & DEAD or (access == os.O_RDONLY and not is_locked):
            continue
        if is_locked:
            losses.locked.add(node & INO_MASK)
        if access != os.O_RDONLY:
            losses.written.add(node & INO_MASK)
        if access == os.O_RDWR and not flags & O_DIRECT:
            losses.mappable.add(node & INO_MASK)
        if access == os.O_RDWR and (known := ledger.nodes.get(node)) is not None:
            ledger.nodes.put(node, RETIRED, known[1])
        ledger.mark(handle, DEAD)
    return losses


def find_victims(connection: int, losses: Losses, *, behind_loops: bool) -> Victims:
    """Finds the processes that have one of these files open for writing, mapped shared, or open with a lock on it.
    The kernel does not show which open file has a lock. `behind_loops` adds the processes that depend on a dead loop
    device. It blocks, so call it in a thread."""
    victims = Victims(set(), set(), all_processes())
    if not any(losses):
        return victims
    found = search({connection}, PATIENCE_S)
    if not found.is_complete:  # A loss must be reported also if the search has missed its mapping.
        victims.mapped.update(losses.mappable)
    lost = {Way.READS: losses.locked, Way.WRITES: losses.locked | losses.written}
    for use in found.uses:
        if use.way is Way.CHANGES_PAGES and use.inode in losses.written:
            victims.mapped.add(use.inode)
            victims.holders.add(use.pid)
        elif use.inode in lost.get(use.way, ()):
            victims.holders.add(use.pid)
    if behind_loops and losses.written:
        victims.holders.update(dependents_of_loops(connection))
    if not lost[Way.WRITES].isdisjoint(nfs_files(connection)):
        victims.holders.update(pid for pid, process in victims.processes.items() if is_nfs_server(process))
    return victims
