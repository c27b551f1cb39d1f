"""The items that have arrived for one member of a group and that the program has not taken yet."""

import asyncio
import logging
from collections import deque
from collections.abc import Iterator
from typing import Final, final

import msgspec

from corral.api.group import Departure, GroupChange, GroupMember, GroupMessage
from corral.client.groups.connection import BATCH_MESSAGES
from corral.group.wire import SAFE
from corral.ipc import groups as wire

ITEM_COST: Final = 200  # of a message or a change, in addition to its data

_decode_messages: Final = msgspec.msgpack.Decoder(list[bytes]).decode

log = logging.getLogger("corral.group")


@final
class ReceivedBatch(msgspec.Struct, gc=False):
    """A batch of messages."""

    messages: list[bytes]
    sender: GroupMember
    position: int  # of the first one
    safe: bool
    quorate: bool
    private: bool
    cost: int

    def __iter__(self) -> Iterator[GroupMessage]:
        sender, position, safe, quorate, private = self.sender, self.position, self.safe, self.quorate, self.private
        for data in self.messages:
            yield GroupMessage(data, sender, position, safe, quorate, private)
            position += 1


StatePlace = wire.SnapshotWanted | wire.StateComing  # a place in the stream that concerns the shared state
Entry = ReceivedBatch | GroupChange | StatePlace


@final
class Inbox:
    """The items that a member has not taken yet. `bytes`: the memory that its entries use."""

    def __init__(self) -> None:
        self.bytes = 0
        self._entries: deque[Entry] = deque()
        self._waiting: asyncio.Future[None] | None = None

    def add(self, entry: Entry) -> None:
        self._entries.append(entry)
        self.bytes += _cost(entry)
        self.wake()

    def add_messages(self, item: wire.Delivered, own: list[bytes] | None) -> None:
        """Adds a delivered batch. `own`: the messages, if this member sent them."""
        if own is not None:
            messages = own
        else:
            try:
                messages = _decode_messages(item.body)
            except msgspec.MsgspecError as error:  # every member skips the batch, so their streams stay identical
                log.warning("node %d, process %d sent an invalid batch: %s", item.sender.node, item.sender.pid, error)
                return
        position, safe = item.position * BATCH_MESSAGES, bool(item.flags & SAFE)
        cost = sum(map(len, messages)) + ITEM_COST * len(messages)
        self.add(ReceivedBatch(messages, item.sender, position, safe, item.quorate, item.private, cost))

    def take(self) -> Entry | None:
        if not self._entries:
            return None
        entry = self._entries.popleft()
        self.bytes -= _cost(entry)
        return entry

    async def wait(self) -> None:
        """Waits until there is an entry, or until `wake`."""
        if self._entries:
            return
        if self._waiting is None or self._waiting.done():
            self._waiting = asyncio.get_running_loop().create_future()
        await asyncio.shield(self._waiting)

    def wake(self) -> None:
        if self._waiting is not None and not self._waiting.done():
            self._waiting.set_result(None)

    def add_state(self, coming: wire.StateComing, *, begun: bool, quorate: bool) -> None:
        """Adds the place of a state. If the program still waits for an earlier one, this state replaces it and includes
        the messages since then. The changes of the membership since then become one, which follows the state: a program
        that has received an item from after its join then has the state too."""
        later = self._cut_state(begun)
        self.add(coming)
        if later is not None:
            changes = [entry for entry in later if isinstance(entry, GroupChange)]
            self.add(_merged(changes, coming.position * BATCH_MESSAGES, quorate))

    def drop_state(self, *, begun: bool, messages: bool) -> None:
        """The expected state will not arrive. `messages`: drop the messages that build on it too."""
        for entry in self._cut_state(begun) or ():
            if not (messages and isinstance(entry, ReceivedBatch)):
                self.add(entry)

    def _cut_state(self, begun: bool) -> list[Entry] | None:
        """Removes the place of the expected state, and returns the entries after it; None if no state is expected.
        `begun`: the program has reached that place."""
        entries = list(self._entries)
        since = next((index for index, entry in enumerate(entries) if isinstance(entry, wire.StateComing)), None)
        if since is None and not begun:
            return None
        self._entries = deque(entries[: since or 0])
        self.bytes = sum(map(_cost, self._entries))
        return entries if since is None else entries[since + 1 :]


def _merged(changes: list[GroupChange], position: int, quorate: bool) -> GroupChange:
    """One change with the effect of all. It does not name members that have joined and left again, or the reverse."""
    joined: dict[GroupMember, None] = {}
    left: dict[GroupMember, Departure] = {}
    for change in changes:
        for member in change.joined:
            if left.pop(member, None) is None:
                joined[member] = None
        for departure in change.left:
            if departure.member in joined:
                del joined[departure.member]
            else:
                left[departure.member] = departure
    return GroupChange(position, (), tuple(joined), tuple(left.values()), quorate, transitional=False)


def _cost(entry: Entry) -> int:
    return entry.cost if isinstance(entry, ReceivedBatch) else ITEM_COST
