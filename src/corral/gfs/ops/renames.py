"""rename(2) with its flags: the order of locks, no directory below itself, and one step for all changes.

Every operation locks a directory before its entries. Of two entries of one directory, it locks a subdirectory before a
file, and otherwise the one with the lower number first. The order for the two parents of a rename follows from this: it
is the order of their paths, written as lists of inode numbers. An operation that already holds one of the parents then
waits only for locks that come later in this order, never for a lock that the rename holds.

The paths stay valid while the rename glock is held in any mode. So renames of files share it, and agree on the order.

Invariants:
  GFS-181  A directory gets another parent only under the rename glock in EX.
  GFS-182  Renames of files share the rename glock, and keep no node from getting it in EX.
"""

from contextlib import suppress
from errno import EEXIST, EINVAL, ENOENT, ENOTDIR, ENOTEMPTY
from functools import partial
from typing import Final, final

from corral.api.gfs import RENAME_EXCHANGE, RENAME_NOREPLACE, RENAME_WHITEOUT, Caller
from corral.gfs.cache.damage import Damaged
from corral.gfs.cache.inode import S_IFCHR, S_IFDIR, Inode
from corral.gfs.disk.dirents import Found
from corral.gfs.disk.format import BlockDamaged, name_hash
from corral.gfs.locking.glock import EX, NONDISK, NONDISK_RENAME, SH
from corral.gfs.ops.names import Names, check_entry, check_name, count_subdirectory, removed
from corral.gfs.ops.protection import refuse_change, refuse_protected
from corral.gfs.space.allocation import HeldGroups
from corral.gfs.space.creation import NewFile
from corral.gfs.space.quota.admission import quota_in
from corral.gfs.space.shortage import with_room


@final
class Move:
    """One rename: `name` in the directory `source` becomes `new_name` in `target`. If there is a `whiteout`, that file
    gets the old name. `by_root` allows it to replace a damaged file. If `commits` is set, it is durable on return."""

    __slots__ = ("by_root", "commits", "flags", "name", "new_name", "source", "target", "whiteout")

    def __init__(self, source: Inode, name: bytes, target: Inode, new_name: bytes, flags: int) -> None:
        self.source = source
        self.name = name
        self.target = target
        self.new_name = new_name
        self.flags = flags
        self.by_root = False
        self.commits = False
        self.whiteout: NewFile | None = None


@final
class Renames:
    """Moves names, within a directory and between two."""

    def __init__(self, names: Names) -> None:
        self.names: Final = names
        self.volume: Final = names.volume
        self.allocation: Final = names.allocation
        self._moving: Final = names.allocation.quotas.moving
        self._kept: Final = names.volume.kernel.names

    async def rename(
        self, parent: int, name: bytes, new_parent: int, new_name: bytes, flags: int, caller: Caller
    ) -> None:
        check_name(name)
        check_name(new_name)
        if flags & ~(RENAME_NOREPLACE | RENAME_WHITEOUT) and flags != RENAME_EXCHANGE:
            raise OSError(EINVAL, "rename flags not supported")
        await with_room(self.volume, partial(self._move_name, parent, name, new_parent, new_name, flags, caller))

    async def _move_name(
        self, parent: int, name: bytes, new_parent: int, new_name: bytes, flags: int, caller: Caller
    ) -> None:
        volume = self.volume
        with await volume.changes.enter():
            await volume.throttle()
            source = volume.inodes.known(parent)
            target = source if new_parent == parent else volume.inodes.known(new_parent)
            move = Move(source, name, target, new_name, flags)
            move.by_root, move.commits = not caller.uid, volume.options.commits_for(caller)
            if flags & RENAME_WHITEOUT:
                move.whiteout = NewFile(await self.names.creation.new_formal(), S_IFCHR, caller, 0, b"")
            if source is target:
                await self._rename_locked(move, [source], set(), set(), files_only=False)
            elif not await self._rename_between(move, SH):
                await self._rename_between(move, EX)

    async def _rename_between(self, move: Move, state: int) -> bool:
        """Renames with the rename glock in `state`. Returns False, with nothing changed or held, if that needs EX."""
        locks, source, target = self.volume.locks, move.source, move.target
        glock = locks.table.get(NONDISK, NONDISK_RENAME)
        await locks.hold(glock, state)
        try:
            # While the rename glock is held, no directory gets another parent, so these paths stay valid.
            source_path, target_path = await self.path(source), await self.path(target)
            order = [source, target] if source_path < target_path else [target, source]
            above_source, above_target = set(source_path[:-1]), set(target_path[:-1])
            return await self._rename_locked(move, order, above_source, above_target, files_only=state == SH)
        finally:
            locks.drop(glock, state)

    async def path(self, inode: Inode) -> list[int]:
        """Returns the numbers of all directories from the root down to `inode`."""
        volume = self.volume
        out = [inode.number]
        number, formal = inode.number, inode.formal
        try:
            while number != volume.root:
                current = await volume.hold_named(number, formal, SH)
                number, formal, is_directory, names = (
                    current.parent, current.parent_formal, current.is_directory, current.nlink
                )  # fmt: skip
                volume.drop(current, SH)
                if not is_directory:
                    raise OSError(ENOTDIR, "not a directory")
                if not names:
                    raise OSError(ENOENT, "the directory was removed")
                if not number or number in out:
                    raise volume.damage(BlockDamaged(inode.number, "has no path to the root"), "directory")
                out.append(number)
        except OSError as error:
            raise removed(error) from None
        return out[::-1]

    async def _rename_locked(
        self, move: Move, order: list[Inode], above_source: set[int], above_target: set[int], *, files_only: bool
    ) -> bool:
        """Holds the parents and the files, and renames. `order`: the parents in the order in which they must be locked
        (one if they are the same). With `files_only`, it only returns False if either name is a directory."""
        held: list[Inode] = []
        victim: Inode | None = None
        try:
            await self._hold_parents(order, held)
            moved, replaced = await self._find(move)
            if files_only and (_is_directory(moved) or (replaced is not None and _is_directory(replaced))):
                return False
            _refuse_impossible(move, moved, replaced, above_source, above_target)
            children: dict[int, Inode] = {}
            found = {child.number: child for child in (moved, replaced) if child}
            for each in sorted(found.values(), key=_directories_first):
                name = move.name if each.number == moved.number else move.new_name
                try:
                    children[each.number] = await self.names.hold_entry(name, each, held)
                except Damaged:
                    if each.number == moved.number or move.flags & RENAME_EXCHANGE or not move.by_root:
                        raise
                else:
                    held.append(children[each.number])
            child = children[moved.number]
            if replaced is None or replaced.number != moved.number:
                refuse_change(move.target, adds=replaced is None)
                for inode in (move.source, *children.values()):
                    refuse_protected(inode)
            if replaced is None:
                await self._rename_to_free(move, child)
            elif replaced.number == moved.number:
                pass  # two names of one file: only the kernel moves a name
            elif move.flags & RENAME_EXCHANGE:
                await self._exchange(move, child, children[replaced.number])
            else:
                victim = await self._replace_file(move, child, replaced, children.get(replaced.number))
            if move.commits:
                await self.volume.journal.commit()
            doubted = self._move_kept_names(move, moved, replaced)
        finally:
            for inode in reversed(held):
                self.volume.drop(inode, EX)
        if victim is not None and not victim.nlink:
            await self.names.references.end(victim)
        for inode in doubted:
            with suppress(OSError):  # the rename has succeeded
                await self.volume.kernel.void_replies(inode)
        return True

    async def _hold_parents(self, order: list[Inode], held: list[Inode]) -> None:
        """Adds each directory to `held` as soon as it is held, because a later one may fail."""
        for directory in order:
            try:
                await self.volume.hold(directory, EX)
            except OSError as error:
                raise removed(error) from None
            held.append(directory)

    async def _find(self, move: Move) -> tuple[Found, Found | None]:
        """The entry to be moved, and the entry that already has the new name."""
        source, target = move.source, move.target
        if source.directory is None or target.directory is None:
            raise OSError(ENOTDIR, "not a directory")
        if not source.nlink or not target.nlink:
            raise OSError(ENOENT, "the directory was removed")
        moved = await self.names.find_in(source.directory, move.name, name_hash(move.name))
        replaced = await self.names.find_in(target.directory, move.new_name, name_hash(move.new_name))
        if moved is None:
            raise OSError(ENOENT, "no such file or directory")
        return moved, replaced

    def _move_kept_names(self, move: Move, moved: Found, replaced: Found | None) -> list[Inode]:
        """Returns the parents of which the kernel may keep a wrong name. It must ask for their attributes (GFS-20)."""
        source, target, kept = move.source.directory, move.target.directory, self._kept
        assert source is not None
        assert target is not None
        kept.moved(source, move.name, target, move.new_name, moved.formal)
        if replaced is not None and move.flags & RENAME_EXCHANGE:
            kept.moved(target, move.new_name, source, move.name, replaced.formal)
        return [move.source, move.target] if kept.in_doubt(source) or kept.in_doubt(target) else []

    async def _rename_to_free(self, move: Move, child: Inode) -> None:
        source, target = move.source, move.target
        assert target.directory is not None
        hashed = name_hash(move.new_name)
        growth = await self.names.growth(target.directory, move.new_name, hashed)
        space = await self._hold_space(move, child, growth, 0)
        try:
            target.directory.add(space, move.new_name, hashed, child.formal, child.number, child.mode >> 12)
            self._vacate(move, space)
            self._moved(child, source, target, move.new_name)
            self._parents_changed(move)
        finally:
            self._drop_space(move, space)

    async def _hold_space(self, move: Move, child: Inode, growth: int, victim: int) -> HeldGroups:
        """Holds `growth` free blocks or the group of the dinode `victim`, and the block of the whiteout."""
        intents = self._moving(child, move.source, move.target)
        if move.whiteout is not None:
            await self.names.creation.hold_block(move.whiteout, move.source, growth, victim, move.target, intents)
            return move.whiteout.space
        if victim:
            return await self.allocation.space_of([victim], None, intents)
        return await self.allocation.space(growth, move.target.number, move.target, intents)

    def _drop_space(self, move: Move, space: HeldGroups) -> None:
        if move.whiteout is not None:
            self.names.creation.done(move.whiteout)
        else:
            space.done()

    def _vacate(self, move: Move, space: HeldGroups) -> None:
        """Removes the old name, or gives it to the whiteout."""
        if move.whiteout is not None:
            _replace(move.source, space, move.name, self.names.creation.enter(move.whiteout, move.source))
        else:
            assert move.source.directory is not None
            move.source.directory.remove(space, move.name, name_hash(move.name))

    async def _replace_file(self, move: Move, child: Inode, replaced: Found, victim: Inode | None) -> Inode | None:
        """Returns the file that has lost its name. A damaged one loses only its entry, and None is returned."""
        check_entry(replaced, child.is_directory)
        if victim is not None:
            try:
                if victim.directory is not None:
                    await self.names.check_kind(victim, True)
                await self._rename_over(move, child, victim)
                return victim
            except Damaged:
                if not move.by_root:
                    raise
        await self._rename_over(move, child, None)
        return None

    async def _rename_over(self, move: Move, child: Inode, victim: Inode | None) -> None:
        source, target = move.source, move.target
        space = await self._hold_space(move, child, 0, 0 if victim is None else victim.number)
        try:
            if victim is not None:
                self.names.check_allocated(victim)
            _replace(target, space, move.new_name, child)
            self._vacate(move, space)
            if child.is_directory:
                count_subdirectory(target, -1)
            self._moved(child, source, target, move.new_name)
            self._parents_changed(move)
            if victim is not None:
                self.names.count_removed_name(victim, space)
        finally:
            self._drop_space(move, space)

    async def _exchange(self, move: Move, child: Inode, other: Inode) -> None:
        source, target = move.source, move.target
        intents = self._moving(child, source, target) + self._moving(other, target, source)
        space = await self.allocation.space(0, target.number, None, intents)
        try:
            _replace(target, space, move.new_name, child)
            _replace(source, space, move.name, other)
            self._moved(child, source, target, move.new_name)
            self._moved(other, target, source, move.name)
            self._parents_changed(move)
        finally:
            space.done()

    def _parents_changed(self, move: Move) -> None:
        for inode in (move.target, move.source):
            assert inode.directory is not None
            self.names.directory_changed(inode, inode.directory)

    def _moved(self, child: Inode, source: Inode, target: Inode, name: bytes) -> None:
        if child.view.last_name is not None:
            self.volume.inodes.name(child, (self.volume.kernel.ino_of(target.number), name))
        if child.is_directory and source is not target:
            assert self.volume.locks.table.get(NONDISK, NONDISK_RENAME).holders < 0, "GFS-181"
            child.parent, child.parent_formal = target.number, target.formal
            count_subdirectory(source, -1)
            count_subdirectory(target, 1)
        child.quota_directory = quota_in(target, child)
        child.ctime_ns = self.volume.world.wall_ns()
        self.volume.touch(child)
        if child.is_directory:
            self.volume.report_move(child)


def _is_directory(found: Found) -> bool:
    return found.type == S_IFDIR >> 12


def _directories_first(found: Found) -> tuple[bool, int]:
    return not _is_directory(found), found.number


def _refuse_impossible(
    move: Move, moved: Found, replaced: Found | None, above_source: set[int], above_target: set[int]
) -> None:
    """Refuses a rename that the flags exclude, that moves a directory below itself, or that puts a file in the place of
    its own ancestor. `above_source` and `above_target`: the directories above the two parents."""
    if move.flags & RENAME_NOREPLACE and replaced is not None:
        raise OSError(EEXIST, "file exists")
    if move.flags & RENAME_EXCHANGE and replaced is None:
        raise OSError(ENOENT, "nothing to exchange with")
    if moved.number == move.target.number or moved.number in above_target:
        raise OSError(EINVAL, "a directory cannot move below itself")
    if replaced is not None and (replaced.number == move.source.number or replaced.number in above_source):
        raise OSError(EINVAL if move.flags & RENAME_EXCHANGE else ENOTEMPTY, "the target contains the source")


def _replace(parent: Inode, space: HeldGroups, name: bytes, child: Inode) -> None:
    """Makes the existing entry `name` refer to `child`."""
    assert parent.directory is not None
    parent.directory.replace(space, name, name_hash(name), child.formal, child.number, child.mode >> 12)
