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
    async def keep(self, name: str, plan: Plan) -> list[str]:
        """Makes a snapshot of the present state from clones, and returns sentences about it."""

    @abstractmethod
    def describe(self, name: str, plan: Plan) -> Manifest:
        """Returns the manifest of the present state for files that leave. This blocks."""

    @abstractmethod
    async def replacing(self, restore_id: str) -> None:
        """Is called before a file leaves its place, or is replaced (SNAP-2)."""

    async def stage(
        self, manifest: Manifest, plan: Plan, restore_id: str, name: str, *, was_mixed: bool,
        definition: Definition | None = None,
    ) -> list[str]:  # fmt: skip
        """Keeps the present state in the snapshot `name`, and makes the clones that will replace the files. Only if
        there is no room for both do those files go first. `end` must follow, also after an error."""
        subject, in_thread, check = self.subject, self._in_thread, partial(self.check, plan.places.values())
        stage = partial(
            restoring.stage, subject, manifest, plan.places, restore_id, check=check, definition=definition,
            backing=plan.moved, vacant=plan.vacant,
        )  # fmt: skip
        await in_thread(restore_notes.begin)(subject, manifest, restore_id)
        try:
            with restoring.explaining_safety():
                lines = [] if plan.discards else await self.keep(name, plan)
            await in_thread(stage)()
            return lines
        except (ClusterError, OSError) as error:
            if not room.lacks_space(error):
                raise
            cause = str(error)
        await in_thread(restoring.forget)(subject)
        await in_thread(restoring.delete_safety)(subject, name)
        if not plan.replaced:
            step = "" if plan.discards else room.NO_SAFETY
            raise ClusterError(f"there is no room for the restore: {cause}. Free space{step}")
        await in_thread(room.require_fit)(subject, manifest, plan.places)
        await in_thread(check)()
        if not plan.discards:
            with room.explaining_space(discards=False):
                former = await in_thread(self.describe)(name, plan)
                await in_thread(restoring.announce)(
                    subject, manifest, plan.places, restore_id, former, was_mixed=was_mixed, definition=definition,
                    backing=plan.moved,
                )  # fmt: skip
        await self.replacing(restore_id)
        with room.explaining_space(discards=plan.discards):
            if plan.discards:
                await in_thread(restoring.discard)(subject, plan.replaced, () if definition else plan.places)
                stage = partial(stage, vacant=plan.places.values())
            else:
                await in_thread(restoring.leave)(subject)
            await in_thread(room.patiently)(subject, plan.places.values(), stage)
        return [] if plan.discards else [f"the snapshot {name} is made"]

    async def end(self, restore_id: str = "") -> Progress:
        """Replaces all files, or leaves all in their former state (SNAP-2). With `restore_id`, only a sound note of
        that restore counts. The caller must then call `conclude` and `forget`. Raises Unfinishable."""
        read = partial(self._in_thread(restore_notes.progress), self.subject)
        found = await read()
        if restore_id and (found.note is None or found.note.id != restore_id):
            return Progress(Phase.NONE)
        if NEXT[found.phase].guarded is Next.TURN_BACK:
            await self._in_thread(restoring.turn_back)(self.subject, self.check)
            found = await read()  # It has gone on if the files cannot return.
        if NEXT[found.phase].guarded is Next.GIVE_UP:
            raise Unfinishable("its note is damaged")
        if NEXT[found.phase].guarded is Next.COMPLETE and found.note:
            await self.replacing(found.note.id)
            await self._in_thread(restoring.complete)(self.subject)
            return Progress(Phase.REPLACED, found.note)
        return found
