"""Mounts find each other by the name of their filesystem alone. Two filesystems of one name would share locks and
slots, and one would replay the journals of the other. So the first mount writes the uuid into the value of a lock,
which every mount holds to its end.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from corral.api.dlm import EX, NOQUEUE, PR, VALBLK, Completion, Request
from corral.base.world import World
from corral.gfs.disk.format import LOCKS_MAX
from corral.gfs.disk.superblock import MountRefused, Superblock

NAME: Final = b"identity"
TRIES: Final = 10  # several mounts may begin at the same moment
Submit = Callable[[Sequence[Request], Callable[[int, Completion], None]], list[int]]


async def hold_identity(world: World, submit: Submit, superblock: Superblock) -> None:
    """Raises MountRefused if the mounts of that name have another filesystem."""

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
            await complete(Request("convert", mode=PR, flags=VALBLK, lock=handle, value=uuid.ljust(LOCKS_MAX, b"\0")))
            return
        handle, held = await complete(Request("lock", NAME, PR, VALBLK))
        first = held.value[: len(uuid)]
        if held.status or any(first):
            break
        await complete(Request("unlock", lock=handle))  # the first mount has ended before it could write its uuid
    if any(first) and first != uuid:
        raise MountRefused(
            f"another filesystem with the name {superblock.table} is mounted in this cluster; give one of them another "
            "name with `corral gfs tune --new-identity`"
        )
