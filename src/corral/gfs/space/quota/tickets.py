"""The quotas of one step: what the step intends, what that demands of each key, and the charge at its end.

A step is charged by difference. A dinode records the blocks for which it is charged, and the ticket remembers its keys
from before the step. So the code of a step changes `blocks`, `uid`, `gid` or `quota_directory`, and counts nothing.
"""

from collections.abc import Mapping
from typing import Final, final

from corral.gfs.cache.inode import Inode
from corral.gfs.cache.quota import DIRECTORY, EVERY_DIRECTORY, UNLIMITED, Tally, keys_of
from corral.gfs.locking.glock import SH
from corral.gfs.volume import Volume


@final
class Intent:
    """A step will give an inode these owners, and count it if it is not counted yet. `inode` is None for a new one."""

    def __init__(self, inode: Inode | None, uid: int, gid: int, directory: int) -> None:
        self.inode: Final = inode
        self.uid: Final = uid
        self.gid: Final = gid
        self.directory: Final = directory
        self.new_blocks = 0  # A new inode takes so many blocks.
        self.by_root = False  # The limits of users and groups do not apply to the step.
        self.is_forced = False  # No limit applies, because the inode is only counted where it already is.
        self.is_inexact = False  # Other inodes or names would have to follow, so the step fails with EXDEV.
        self.tree_target = -1  # If the step renames a directory, this is the quota of its new parent.


@final
class Demand:
    """The change of one key's use by a step. The step is refused only if `is_checked` is set."""

    def __init__(self) -> None:
        self.blocks = 0
        self.files = 0
        self.is_checked = False


@final
class Ticket:
    """The admission of one step, which takes `need` blocks for `inode` and has these intents. From `begin` to `end`,
    the tally is pinned. `covered` has the numbers of all inodes of this mount that a ticket will charge. The
    blocks must fit `beside` so many others, by key."""

    def __init__(
        self, volume: Volume, tally: Tally, covered: set[int], inode: Inode | None, need: int, intents: list[Intent],
        beside: Mapping[int, int] | None,
    ) -> None:  # fmt: skip
        self.demands: Final[dict[int, Demand]] = {}
        self.run = 1  # So many of the admitted blocks are meant for one run of data.
        self._volume: Final = volume
        self._tally: Final = tally
        self._covered: Final = covered
        self._before: Final[list[tuple[Inode, list[int]]]] = []  # These are the inodes and their keys before the step.
        self._limiting: list[int] = []  # The limits of these keys apply to further blocks of `inode`.
        self._moves_tree = False
        by_root = False
        for intent in intents:
            by_root = by_root or intent.by_root
            need -= intent.new_blocks
            self._intend(intent)
        if inode is not None and inode.quota_epoch == tally.epoch:
            keys = keys_of(inode.uid, inode.gid, inode.quota_directory)
            self._before.append((inode, keys))
            if need > 0 and not (inode.promised is not None and inode.promised.may_draw):  # GFS-195
                self._limiting = _limiting(keys, exempt=by_root or not inode.uid)
            self._demand(keys, inode.blocks + need - inode.quota_blocks, 0, self._limiting)
            if beside:
                for key in self._limiting:
                    self.demands[key].blocks += beside.get(key, 0)

    def _intend(self, intent: Intent) -> None:
        inode, tally = intent.inode, self._tally
        keys = keys_of(intent.uid, intent.gid, intent.directory)
        limiting = [] if intent.is_forced else _limiting(keys, exempt=intent.by_root or not intent.uid)
        if inode is None:
            self._demand(keys, intent.new_blocks, 1, limiting)
            return
        old = keys_of(inode.uid, inode.gid, inode.quota_directory)
        if inode.quota_epoch == tally.epoch:
            self._before.append((inode, old))
            self._demand(old, -inode.quota_blocks, -1, [])
        else:
            self._before.append((inode, []))
            self._demand(old, 0, 0, [])  # These keys are charged if the step fails.
        self._demand(keys, inode.blocks, 1, [key for key in limiting if key not in old])
        if intent.tree_target >= 0 and tally.watched and tally.watched in (EVERY_DIRECTORY, intent.tree_target):
            self._moves_tree = True

    def _demand(self, keys: list[int], blocks: int, files: int, limiting: list[int]) -> None:
        for key in keys:
            demand = self.demands.get(key)
            if demand is None:
                demand = self.demands[key] = Demand()
            demand.blocks += blocks
            demand.files += files
            demand.is_checked = demand.is_checked or key in limiting

    def lacking(self) -> list[int]:
        """Returns the keys for which the tally has no entry with enough room."""
        keys: list[int] = []
        for key, demand in self.demands.items():
            entry = self._tally.entries.get(key)
            if entry is None or not entry.has_room(demand.blocks, demand.files):
                keys.append(key)
        return keys

    @property
    def is_limited(self) -> bool:
        """Returns whether a limit applies to the blocks of the step, after `begin`."""
        return any(self._tally.entries[key].room_blocks != UNLIMITED for key in self._limiting)

    def begin(self) -> None:
        """Sets the demanded room aside, because other steps may be admitted while this one waits for its groups."""
        self._set_aside(1)
        for inode, _ in self._before:
            self._covered.add(inode.number)

    def _set_aside(self, sign: int) -> None:
        for key, demand in self.demands.items():
            entry = self._tally.entries[key]
            entry.admitted_blocks += sign * max(0, demand.blocks)
            entry.admitted_files += sign * max(0, demand.files)

    def shorten(self, want: int) -> int:
        """Returns how long a run of up to `want` blocks may be, and admits its blocks (GFS-63)."""
        more = want - self.run
        if more <= 0:
            return want
        for key in self._limiting:
            more = max(0, min(more, self._tally.entries[key].free_blocks))
        self._set_aside(-1)
        for key in self._limiting:
            self.demands[key].blocks += more
        self._set_aside(1)
        return self.run + more

    def add_new(self, inode: Inode) -> None:
        """Names the inode that the step has created."""
        self._before.append((inode, []))

    def end(self) -> None:
        """Charges what the step has changed, in the transaction of the step (GFS-62), and unpins the tally."""
        volume, tally = self._volume, self._tally
        self._set_aside(-1)
        for inode, old in self._before:
            self._covered.discard(inode.number)
            new = [] if inode.freed else keys_of(inode.uid, inode.gid, inode.quota_directory)
            if new == old and inode.quota_blocks == inode.blocks:
                continue
            for key in old:
                tally.charge(key, -inode.quota_blocks, -1)
            for key in new:
                tally.charge(key, inode.blocks, 1)
            inode.quota_blocks, inode.quota_epoch = inode.blocks, tally.epoch
            volume.touch(inode)
            volume.journal.add(tally.inode)
        if self._moves_tree and not tally.moved:
            tally.note_move()
            volume.journal.add(tally.inode)
        volume.drop(tally.inode, SH)

    def cancel(self) -> None:
        """Ends the ticket of a step that has not begun. It changes no inode."""
        for inode, _ in self._before:
            self._covered.discard(inode.number)
        self._before.clear()
        self._moves_tree = False
        self.end()


def _limiting(keys: list[int], *, exempt: bool) -> list[int]:
    return [key for key in keys if key >> 32 == DIRECTORY] if exempt else keys
