"""Membership providers of other packages, registered by an entry point (docs/guide/providers.md)."""

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from importlib.metadata import EntryPoint

GROUP: Final = "corral.membership"


def find(name: str) -> "EntryPoint | None":
    """Returns the entry point of the installed provider with this name, without loading it."""
    from importlib.metadata import entry_points  # every command would load it, and hardly one needs it

    return next(iter(entry_points(group=GROUP, name=name)), None)


def is_installed(name: str) -> bool:
    return find(name) is not None
