"""The phases of a restore, and the step that follows each one after a failure. This is pure code."""

from collections.abc import Set
from enum import Enum, auto
from typing import Final, NamedTuple


class Phase(Enum):
    NONE = auto()  # There is no note.
    CLONING = auto()  # The clones are not complete, and all files are in their places.
    LEFT = auto()  # Files have left their places, and can still return.
    CLONED = auto()  # The clones are complete, and all files are in their places.
    REPLACING = auto()  # The clones are complete, and some files are replaced or have left for good.
    REPLACED = auto()
    DAMAGED = auto()  # The note cannot be read.


class Next(Enum):
    NOTHING = auto()
    DROP = auto()  # Remove the clones and the note. The restore is undone.
    TURN_BACK = auto()  # Remove the clones, and return the files that have left.
    COMPLETE = auto()  # Give the remaining clones their names.
    COMPARE = auto()  # Complete the restore only if a snapshot has each file that this replaces.
    CLOSE = auto()  # Remove the note. The restore is done.
    GIVE_UP = auto()  # Only another restore gives the subject one state.


class Row(NamedTuple):
    """The step `guarded` follows if no guest can have run since the restore began: its command still runs, or the
    record keeps the guest off. The step `late` is that of a later command for a directory."""

    guarded: Next
    late: Next


NEXT: Final = {
    Phase.NONE: Row(Next.NOTHING, Next.NOTHING),
    Phase.CLONING: Row(Next.TURN_BACK, Next.DROP),
    Phase.LEFT: Row(Next.TURN_BACK, Next.TURN_BACK),
    Phase.CLONED: Row(Next.COMPLETE, Next.DROP),
    Phase.REPLACING: Row(Next.COMPLETE, Next.COMPARE),
    Phase.REPLACED: Row(Next.COMPLETE, Next.CLOSE),
    Phase.DAMAGED: Row(Next.GIVE_UP, Next.GIVE_UP),
}


def phase_of(clones: Set[bool | None] | None, *, has_left: bool, results: Set[str]) -> Phase:
    """Returns the phase of a restore with a sound note. Once its `clones` are complete, each is True if it has replaced
    its file, False if it is still hidden, and None if it is gone. `results` has the states of its markers."""
    if clones is None:
        return Phase.LEFT if has_left else Phase.CLONING
    if "done" in results or clones == {True}:
        return Phase.REPLACED
    return Phase.CLONED if not has_left and ("undone" in results or clones <= {False}) else Phase.REPLACING
