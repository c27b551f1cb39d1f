"""The state that the members of a group share, at one member: sends it to new members, and restores it when this member
joins.

snapshot()       returns the state at this place of the stream: bytes, or parts that are read one by one
    restore(state)   replaces the state. An `async def` receives the parts as an async iterator, as they arrive
"""

import asyncio
import inspect
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterable
from contextlib import suppress
from itertools import chain
from typing import Any, Final, final

from corral.api.group import GroupMember
from corral.base.errors import ClusterError
from corral.ipc import groups as wire

PART: Final = 256 << 10  # bytes per part
GIVEN_BYTES: Final = 2 << 20  # that a donor sends before its receiver has taken them
# The limit for a `restore` that receives the state in one piece; larger states need an `async def`.
WHOLE_MAX: Final = 1 << 30
IDLE_SECONDS: Final = 5.0  # after which a member that leaves does not wait any longer for a receiver that takes nothing

State = bytes | Iterable[bytes] | AsyncIterable[bytes]
Snapshot = Callable[[], State]
Restore = Callable[[bytes], None] | Callable[[AsyncIterator[bytes]], Awaitable[None]]
Transmit = Callable[[wire.ToGroups], None]
Source = tuple[int, GroupMember]  # position and donor


@final
class Giving:
    """A snapshot that is being sent to one receiver. `failed(error)`: a later part of it could not be made."""

    def __init__(
        self,
        member: int,
        wanted: wire.SnapshotWanted,
        state: State,
        transmit: Transmit,
        failed: Callable[[BaseException], None],
    ) -> None:
        self._member = member
        self._wanted = wanted
        self._transmit = transmit
        self._ahead = 0
        self._room = asyncio.Event()
        self._answered = asyncio.Event()
        self._ended = False
        self._failed = failed
        self._task = asyncio.ensure_future(self._give(state))
        self._task.add_done_callback(self._given)

    def _given(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self._failed(error)

    def taken(self, answer: wire.StateTaken) -> None:
        self._ahead -= answer.taken
        self._room.set()
        self._answered.set()
        if answer.whole:
            self.cancel()

    def cancel(self) -> None:
        self._ended = True
        self._answered.set()
        self._task.cancel()

    async def wait_ended(self) -> None:
        """Waits until the receiver has restored the state or needs no more of it. A receiver that takes nothing for
        IDLE_SECONDS ends the wait."""
        with suppress(TimeoutError):
            while not self._ended:
                self._answered.clear()
                async with asyncio.timeout(IDLE_SECONDS):
                    await self._answered.wait()

    async def _give(self, state: State) -> None:
        async for part in _parts(state):
            while self._ahead >= GIVEN_BYTES:
                self._room.clear()
                await self._room.wait()
            self._send(part, last=False)
        self._send(b"", last=True)

    def _send(self, part: bytes, *, last: bool) -> None:
        self._ahead += len(part)
        self._transmit(wire.GiveState(self._member, self._wanted.receiver, self._wanted.position, part, last))


def _begun(state: State) -> State:
    """A generator runs up to its first part now, so it can copy a state that the next message changes."""
    if isinstance(state, bytes | AsyncIterable):
        return state
    if isinstance(state, bytearray | memoryview):
        return bytes(state)
    if isinstance(state, str) or not isinstance(state, Iterable):
        raise TypeError(f"`snapshot` returns bytes or an iterable of bytes, not {type(state).__name__}")
    parts = iter(state)
    return chain([next(parts, b"")], parts)


async def _parts(state: State) -> AsyncIterator[bytes]:
    """Yields pieces of at most PART bytes. The event loop can run other tasks between them."""
    if isinstance(state, AsyncIterable):
        async for piece in state:
            for start in range(0, len(piece), PART):
                yield bytes(piece[start : start + PART])
        return
    pieces: Iterable[bytes] = (state,) if isinstance(state, bytes) else state
    for piece in pieces:
        for start in range(0, len(piece), PART):
            yield bytes(piece[start : start + PART])
            await asyncio.sleep(0)


@final
class Taking:
    """The state of one donor at one position, while its parts arrive."""

    def __init__(self, member: int, source: Source, transmit: Transmit) -> None:
        self.source: Final = source
        self.begun = False  # whether `restore` has taken a part
        self._member = member
        self._transmit = transmit
        # Bounded, because the donor sends only a limited amount ahead.
        self._parts: asyncio.Queue[wire.StatePart] = asyncio.Queue()

    def part(self, part: wire.StatePart) -> None:
        self._parts.put_nowait(part)

    async def parts(self) -> AsyncIterator[bytes]:
        while not (part := await self._parts.get()).last:
            self.begun = True
            yield part.part
            self._answer(len(part.part), whole=False)

    def restored(self) -> None:
        self._answer(0, whole=True)

    def _answer(self, taken: int, *, whole: bool) -> None:
        position, donor = self.source
        self._transmit(wire.TakeState(self._member, donor, position, taken, whole))


@final
class SharedState:
    """The state that a member shares with its group. `restoring`: items after this place of the stream wait for the
    state. `failed(error)` is called when a part of a snapshot could not be made."""

    failed: Callable[[BaseException], None]

    def __init__(self, member: int, snapshot: Snapshot, restore: Restore, transmit: Transmit) -> None:
        self._member = member
        self._snapshot = snapshot
        self._restore = restore
        self._transmit = transmit
        self._giving: dict[tuple[GroupMember, int], Giving] = {}
        self._taking: Taking | None = None
        self._early: dict[Source, list[wire.StatePart]] = {}  # parts that arrived before their StateComing
        self._task: asyncio.Task[None] | None = None

    @property
    def restoring(self) -> bool:
        return self._taking is not None

    @property
    def incomplete(self) -> bool:
        """True if the program has a part of the state that it is restoring. A `restore` that is not async is called
        with the whole state."""
        return self._taking is not None and self._taking.begun and inspect.iscoroutinefunction(self._restore)

    # --- giving ------------------------------------------------------------------------------------------------------

    def give(self, wanted: wire.SnapshotWanted) -> None:
        """The program has taken every item before this place of the stream."""
        key = wanted.receiver, wanted.position
        self._giving[key] = Giving(self._member, wanted, _begun(self._snapshot()), self._transmit, self.failed)

    def taken(self, answer: wire.StateTaken) -> None:
        giving = self._giving.get((answer.receiver, answer.position))
        if giving is not None:
            giving.taken(answer)
            if answer.whole:
                del self._giving[answer.receiver, answer.position]

    def departed(self, member: GroupMember) -> None:
        """The member needs no more state."""
        for key in [key for key in self._giving if key[0] == member]:
            self._giving.pop(key).cancel()

    async def wait_given(self) -> None:
        """Waits until the members that are getting the state from this member have it."""
        for giving in list(self._giving.values()):
            await giving.wait_ended()

    # --- taking ------------------------------------------------------------------------------------------------------

    def coming(self, item: wire.StateComing) -> None:
        """Begins a new state. It replaces a state that is still incomplete."""
        self.absent()
        source = item.position, item.donor
        self._taking = Taking(self._member, source, self._transmit)
        for part in self._early.pop(source, ()):
            self._taking.part(part)
        self._early.clear()

    def absent(self) -> None:
        """Stops waiting for a state, because there will be none. The program continues with its own."""
        if self._task is not None:
            self._task.cancel()
        self._taking = self._task = None

    def part(self, part: wire.StatePart) -> None:
        taking, source = self._taking, (part.position, part.donor)
        if taking is not None and taking.source == source:
            taking.part(part)
        elif taking is None or part.position > taking.source[0]:
            self._early.setdefault(source, []).append(part)

    async def restored(self) -> None:
        """Waits until the newest state is restored. Raises the errors of `restore`."""
        while (taking := self._taking) is not None:
            if self._task is None:
                self._task = asyncio.ensure_future(self._take(taking))
            task = self._task
            await asyncio.wait([task])
            if self._taking is taking and not task.cancelled():
                task.result()
                self._taking = self._task = None
                taking.restored()

    async def _take(self, taking: Taking) -> None:
        restore: Any = self._restore
        if inspect.iscoroutinefunction(restore):
            await restore(taking.parts())
            return
        whole = bytearray()
        async for part in taking.parts():
            whole += part
            if len(whole) > WHOLE_MAX:
                raise ClusterError(
                    f"the state of the group has more than {WHOLE_MAX} bytes; make `restore` an async function, "
                    "which receives it in parts"
                )
        restore(bytes(whole))

    def close(self) -> None:
        self.absent()
        for giving in self._giving.values():
            giving.cancel()
