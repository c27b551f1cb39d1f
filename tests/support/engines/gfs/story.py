"""The story of a simulated filesystem: the calls of its users.

Where power is lost, the time of a call is the number of writes and flushes that the disk had received before it, and a
loss of power is a moment on the same scale. Where mounts die, time is counted in steps of the world.
"""

from collections.abc import Callable
from inspect import iscoroutinefunction
from typing import Any, cast

from corral.api.gfs import Caller
from corral.gfs.filesystem import GfsFilesystem
from tests.support.engines.notation import Story, brief


def tell(story: Story | None, now: int, what: str) -> None:
    if story is not None:
        story.append(f"{now:8}  {what}")


class _Told:
    def __init__(self, filesystem: GfsFilesystem, user: str, clock: Callable[[], int], story: Story) -> None:
        self._filesystem = filesystem
        self._user = user
        self._clock = clock
        self._story = story

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._filesystem, name)
        if not iscoroutinefunction(found) and name not in ("read", "write"):
            return found

        def call(*arguments: Any, **named: Any) -> Any:
            words = [brief(argument) for argument in arguments if not isinstance(argument, Caller)]
            words += [f"{key}={brief(value)}" for key, value in named.items() if value]
            tell(self._story, self._clock(), " ".join([self._user, name, *words]))
            return found(*arguments, **named)

        return call


def told(filesystem: GfsFilesystem, user: str, clock: Callable[[], int], story: Story | None) -> GfsFilesystem:
    """The filesystem; with a story, one that adds a line for each call of this user."""
    return filesystem if story is None else cast(GfsFilesystem, _Told(filesystem, user, clock, story))
