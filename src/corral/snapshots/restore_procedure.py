"""The steps of a restore in their order, for guests and directories alike (docs/internals/architecture.md).

The caller has the subject's lock. All methods raise ClusterError and OSError.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import Final, Protocol

from corral import ClusterError
from corral.snapshots import restore_notes, restoring, room
from corral.snapshots.definition import Definition
from corral.snapshots.manifest import Manifest
from corral.snapshots.restore_notes import Progress, Unfinishable
from corral.snapshots.restore_phases import NEXT, Next, Phase
from corral.snapshots.restore_plan import Plan
from corral.snapshots.subject import Subject


class InThread(Protocol):
    def __call__[**P, T](self, function: Callable[P, T], /) -> Callable[P, Awaitable[T]]:
        """Makes a blocking function awaitable."""


class Procedure(ABC):
    """A subclass supplies all that differs between a guest and a directory."""

    def __init__(self, subject: Subject, in_thread: InThread) -> None:
        self.subject: Final = subject
        self._in_thread: Final = in_thread

    @abstractmethod
    def check(self, paths: Collection[str]) -> None:
        """Raises ClusterError if a program uses one of these files. This blocks."""

    @abstractmethod
    def describe(self, name: str, plan: Plan, restore_id: str, *, is_cramped: bool) -> Manifest | None:
        """Returns the manifest for a snapshot `name` of the present state, or None if there is no file. If it
        `is_cramped`, there is no room for clones that it can do without. This blocks."""

    @abstractmethod
    async def replacing(self, restore_id: str) -> None:
        """Is called before a file leaves its place, or is replaced (SNAP-2)."""

    async def stage(
        self, manifest: Manifest, plan: Plan, restore_id: str, name: str, *, was_mixed: bool,
        definition: Definition | None = None,
    ) -> None:  # fmt: skip
        """Makes the clones, and lets the files that they replace leave for the snapshot `name` (SNAP-9). If there is no
        room for both, those files go first. `end` must follow, also after an error."""
        subject, in_thread, paths = self.subject, self._in_thread, plan.places.values()
        check, arguments = partial(in_thread(self.check), paths), (subject, manifest, plan.places, restore_id)
        clone = partial(restoring.make_clones, *arguments, definition=definition, backing=plan.moved)

        async def leave(*, is_cramped: bool) -> None:
            if former := await in_thread(self.describe)(name, plan, restore_id, is_cramped=is_cramped):
                await in_thread(restoring.announce)(
                    *arguments, former, was_mixed=was_mixed, definition=definition, backing=plan.moved
                )
                await self.replacing(restore_id)
                await in_thread(restoring.leave)(subject, self.check)

        await in_thread(restore_notes.begin)(subject, manifest, restore_id)
        try:
            inodes = await in_thread(clone)()
            await check()
            if not plan.discards:
                await leave(is_cramped=False)
            await in_thread(restoring.commit)(subject, inodes, plan.vacant if plan.discards else paths)
            return
        except (ClusterError, OSError) as error:
            if not room.lacks_space(error):
                raise
            if NEXT[(await in_thread(restore_notes.progress)(subject)).phase].guarded is Next.COMPLETE:
                raise  # Only the flush of the note has failed.
            cause = str(error)
        await in_thread(restoring.withdraw)(subject, displaces=True)
        if not plan.replaced:
            step = room.NO_SAFETY if definition and not plan.discards else ""
            raise ClusterError(f"there is no room for the restore: {cause}. Free space{step}")
        await in_thread(room.require_fit)(subject, manifest, plan.places)
        await check()
        with room.explaining_space(discards=plan.discards):
            if plan.discards:
                await self.replacing(restore_id)
                await in_thread(restoring.discard)(subject, plan.replaced, () if definition else plan.places)
            else:
                await leave(is_cramped=True)
            inodes = await in_thread(room.patiently)(subject, paths, clone)
            await in_thread(room.patiently)(subject, paths, partial(restoring.commit, subject, inodes, paths))

    async def end(self, restore_id: str = "", *, displaces: bool) -> Progress:
        """Replaces all files, or leaves all in their former state (SNAP-2). With `restore_id`, only a sound note of
        that restore counts. Only an operator's restore `displaces` newcomers (aside.py), because they may be the disks
        of another guest by now. The caller must then call `conclude` and `forget`. Raises Unfinishable."""
        read = partial(self._in_thread(restore_notes.progress), self.subject)
        found = await read()
        if restore_id and (found.note is None or found.note.id != restore_id):
            return Progress(Phase.NONE)
        if NEXT[found.phase].guarded is Next.TURN_BACK:
            await self._in_thread(restoring.turn_back)(self.subject, self.check, displaces=displaces)
            found = await read()  # It has gone on if the files cannot return.
        if NEXT[found.phase].guarded is Next.GIVE_UP:
            raise Unfinishable("its note is damaged")
        if NEXT[found.phase].guarded is Next.COMPLETE and found.note:
            await self.replacing(found.note.id)
            await self._in_thread(restoring.complete)(self.subject, displaces=displaces)
            return Progress(Phase.REPLACED, found.note)
        return found
