"""The waits for locks of a whole cluster, as the participants of one node report them: for `corral explain` and for the
page in the browser."""

from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

import msgspec

from corral.api.dlm import Cause, WaitInfo
from corral.api.gfs import FileWait
from corral.api.locknames import KINDS, parse
from corral.ipc.waits import process_of as process_of
from corral.participant.lockspace import group_of

PAGE: Final = 200  # waits in one answer
WAITS_MAX: Final = 2000  # looked at of one member
BYTES: Final = (bytes,)
LOCKSPACE: Final = group_of("")  # the beginning of the names of service groups with locks
FILESYSTEM: Final = "gfs:"

Ask = Callable[..., Awaitable[Any]]  # CorraldClient.ask
Member = tuple[int, int, int]  # node, incarnation, serial


def member_of(entry: dict[str, Any]) -> Member:
    """A member in the answer to `groups`."""
    node, _, serial = entry["member"].partition(".")
    return int(node), entry["incarnation"], int(serial or 0)


def members_of(group: dict[str, Any]) -> list[Member]:
    """The members in an entry of the answer to `groups`."""
    return list(map(member_of, group["members"]))


def groups_here(participants: Iterable[dict[str, Any]]) -> set[str]:
    """The names of the service groups in which this node takes part, from the answer to `participants`."""
    return {name for each in participants if not each["dying"] for name in each["groups"]}


async def waits_of(ask: Ask, group: str, member: Member) -> list[WaitInfo] | None:
    """The requests of that member's clients that have waited for 100 ms. None if it does not answer."""
    waits: list[WaitInfo] = []
    while len(waits) < WAITS_MAX:
        after = waits[-1].lock if waits else -1
        body = await ask("lock.waits", group=group, member=member, after=after, limit=PAGE)
        if body is None:
            return waits or None
        page = msgspec.convert(body, list[WaitInfo], builtin_types=BYTES)
        waits += page
        if len(page) < PAGE:
            break
    return waits


async def causes_of(ask: Ask, group: str, wait: WaitInfo) -> list[Cause]:
    """This wait with the locks that block it, and the waits to which it leads."""
    body = await ask("lock.explain", group=group, wait=msgspec.to_builtins(wait, builtin_types=BYTES))
    return msgspec.convert(body, list[Cause], builtin_types=BYTES)


async def file_waits(ask: Ask, group: str) -> list[FileWait]:
    """The processes of this node that wait for record locks, which the mounts keep themselves."""
    return msgspec.convert(await ask("file.waits", group=group), list[FileWait])


def file_of(resource: bytes) -> int:
    """The number of the file to which a lock of a filesystem belongs; 0 if it is none."""
    return parse(resource)[1]


def kind_of(resource: bytes) -> str:
    """The part of a filesystem that this lock protects; empty for the lock of a program."""
    return KINDS.get(parse(resource)[0], "")
