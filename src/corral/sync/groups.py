"""Process groups for threads."""

import asyncio
from collections.abc import Iterator
from types import TracebackType
from typing import Self, final

from corral.api.group import GroupMember, Sent
from corral.base.errors import NotMember
from corral.base.time import Seconds
from corral.client.groups.group import Group as AsyncGroup
from corral.client.groups.group import GroupItem
from corral.sync.loop import LoopThread


@final
class Group:
    """A group like `corral.client.groups.group.Group`, with blocking methods. Iterate over it for messages and
    changes."""

    def __init__(self, loop: LoopThread, group: AsyncGroup) -> None:
        self._loop = loop
        self._group = group

    @property
    def name(self) -> str:
        return self._group.name

    @property
    def me(self) -> GroupMember:
        return self._group.me

    @property
    def members(self) -> tuple[GroupMember, ...]:
        return self._group.members

    @property
    def quorate(self) -> bool:
        return self._group.quorate

    def send(
        self,
        data: bytes | str,
        *,
        safe: bool = False,
        quorum: bool = False,
        to: GroupMember | None = None,
        wait: bool = True,
    ) -> Sent:
        return self._loop.call(self._group.send(data, safe=safe, quorum=quorum, to=to, wait=wait))

    def post(
        self,
        data: bytes | str,
        *,
        safe: bool = False,
        quorum: bool = False,
        to: GroupMember | None = None,
        wait: bool = True,
    ) -> None:
        self._loop.call(self._group.post(data, safe=safe, quorum=quorum, to=to, wait=wait))

    def flush(self) -> None:
        self._loop.call(self._group.flush())

    def receive(self, timeout: Seconds | None = None) -> GroupItem:
        """Returns the next item.
        Raises TimeoutError when none arrives in `timeout` seconds, and NotMember after `leave()`."""
        return self._loop.call(_receive(self._group, timeout))

    def __iter__(self) -> Iterator[GroupItem]:
        while (item := self._loop.call(_next(self._group))) is not None:
            yield item

    def leave(self) -> None:
        self._loop.close_part(self._group.leave())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._loop.close_part(self._group.__aexit__(kind, error, trace))


async def _receive(group: AsyncGroup, timeout: Seconds | None) -> GroupItem:
    async with asyncio.timeout(timeout):
        item = await _next(group)
    if item is None:
        raise NotMember(f"this program has left {group.name}")
    return item


async def _next(group: AsyncGroup) -> GroupItem | None:
    return await anext(group, None)
