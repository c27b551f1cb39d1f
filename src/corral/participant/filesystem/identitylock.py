"""Mounts find each other by the name of their filesystem alone. Two filesystems of one name would share locks and
slots, and one would replay the journals of the other. So the first mount writes the uuid into the value of a lock,
which every mount holds to its end. The name of its lock manager follows the uuid (GFS-86).
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from corral.api.dlm import EX, EXPEDITE, NL, NOQUEUE, PR, VALBLK, Completion, Request
from corral.api.lockproto import NAME_MAX
from corral.base.time import MILLISECOND
from corral.base.world import World
from corral.gfs.disk.owner import other_lockproto
from corral.gfs.disk.superblock import MountRefused, Superblock
from corral.participant.filesystem.locks import MountLocks

NAME: Final = b"identity"
TRIES: Final = 10  # several mounts may begin at the same moment
PAUSE: Final = 100 * MILLISECOND
Submit = Callable[[Sequence[Request], Callable[[int, Completion], None]], list[int]]


async def hold_identity(world: World, submit: Submit, superblock: Superblock, lockproto: bytes = b"") -> None:
    """Raises MountRefused if the mounts of that name have another filesystem or another lock manager."""

    async def complete(request: Request) -> tuple[int, Completion]:
        answer: asyncio.Future[Completion] = world.future()

        def completed(_handle: int, completion: Completion) -> None:
            if not answer.done():
                answer.set_result(completion)

        (handle,) = submit([request], completed)
        return handle, await answer

    uuid = superblock.uuid
    first = b""
    for _ in range(TRIES):
        handle, alone = await complete(Request("lock", NAME, EX, NOQUEUE | VALBLK))
        if not alone.status:
            await complete(Request("convert", mode=PR, flags=VALBLK, lock=handle, value=uuid + lockproto))
            return
        handle, held = await complete(Request("lock", NAME, PR, VALBLK))
        first = held.value
        if held.status or any(first):
            break
        await complete(Request("unlock", lock=handle))  # the first mount has ended before it could write its uuid
    _compare(first, superblock, lockproto)


async def compare_identity(world: World, locks: MountLocks, superblock: Superblock, lockproto: bytes) -> None:
    """Raises MountRefused as `hold_identity` does, for a process that is not going to mount. It blocks no mount."""
    for _ in range(TRIES):
        _, found = await locks.complete(Request("lock", NAME, NL, EXPEDITE | VALBLK))
        _compare(found.value, superblock, lockproto)
        await world.sleep_until(world.now() + PAUSE)  # The first mount may not have written the value yet.


def _compare(value: bytes, superblock: Superblock, lockproto: bytes) -> None:
    size = len(superblock.uuid)
    uuid, theirs = value[:size], value[size : size + NAME_MAX].rstrip(b"\0")
    if uuid == superblock.uuid and theirs != lockproto:
        raise other_lockproto(theirs, lockproto)
    if any(uuid) and uuid != superblock.uuid:
        raise MountRefused(
            f"another filesystem with the name {superblock.table} is mounted in this cluster; give one of them another "
            "name with `corral gfs tune --new-identity`"
        )
