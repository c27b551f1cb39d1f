"""Asks the corralds for the members of a recipe that have lost their corrald (docs/internals/design/recipes.md)."""

import asyncio
from typing import Final

import msgspec

from corral.api.group import GroupChange
from corral.client.groups.group import Group
from corral.ipc.absences import KEEPER_MIN, Absent, Ask

ANSWER_SECONDS: Final = 10.0


async def ask_keepers(group: Group, ask: Ask) -> list[Absent]:
    """Returns the answers of all corralds in the group `corral:absent`, and leaves it. Raises ClusterError and
    TimeoutError."""
    found: list[Absent] = []
    try:
        # Every corrald has acknowledged this message, so each one that remembers a member has joined before.
        await group.send(b"", safe=True, quorum=True)
        keepers = {member for member in group.members if member.number >= KEEPER_MIN}
        if keepers:
            await group.send(msgspec.msgpack.encode(ask), quorum=True)
        async with asyncio.timeout(ANSWER_SECONDS):
            while keepers:
                item = await anext(group, None)
                if item is None or (isinstance(item, GroupChange) and keepers & {each.member for each in item.left}):
                    raise TimeoutError
                if not isinstance(item, GroupChange) and item.sender in keepers:
                    keepers.remove(item.sender)
                    found += msgspec.msgpack.decode(item.data, type=list[Absent])
    finally:
        group.abandon()
    return found
