"""The errors for content that a recipe has lost, and the end of a `with` whose `close` raises one.

REPLICA-12  The last `close` of a recipe raises ContentLost if confirmed content ends with it, unless it is transient.
REPLICA-13  A register that is opened again after a loss of its lockspace raises ContentLost if its value has ended.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from types import TracebackType
from typing import Any

from corral.base.closing import AsyncClosing, Closing
from corral.base.errors import ClusterError

log = logging.getLogger("corral.recipes")


class ValueLost(ClusterError):
    """The value is unknown, because both copies of it are invalid although a member has it open."""


class ChangesLost(ValueLost):
    """Confirmed changes of a dictionary or a job queue may be missing. The call had no effect, and the next one works.
    `copy` has the content that this process had before: a dict, or a list of jobs."""

    copy: Any = None


class ContentLost(ValueLost):
    """The content of a recipe has ended with its last member. The recipe is closed. `copy` has that content: a dict,
    a list of jobs or elements, a number, or bytes."""

    copy: Any = None


def content_lost(name: str, cause: str, remedy: str, copy: object) -> ContentLost:
    error = ContentLost(
        f"the content of {name} has ended, because {cause}. The attribute `copy` of this error has it. {remedy}, or "
        "pass transient=True if it may end"
    )
    error.copy = copy
    return error


@contextmanager
def _after(error: BaseException | None) -> Iterator[None]:
    """Only logs a ContentLost after an error of the body, because the program must get that error."""
    try:
        yield
    except ContentLost as loss:
        if error is None:
            raise
        log.warning("%s", loss)


class WithContent(Closing):
    """The base of blocking recipes that keep content."""

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with _after(error):
            self.close()


class AsyncWithContent(AsyncClosing):
    """The base of recipes for asyncio that keep content."""

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with _after(error):
            await self.close()
