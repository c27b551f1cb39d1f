"""A dictionary of which every member has a copy (docs/python/recipes.md)."""

from collections.abc import Collection
from typing import Annotated, Any, Final, Self, final

import msgspec

from corral.base.arguments import check_name
from corral.base.errors import Busy
from corral.base.time import Seconds
from corral.recipes.ledger import Caller, Seat, encode
from corral.recipes.losses import AsyncWithContent
from corral.recipes.replica import MAX_AGE, PATIENCE, Joining, Replica, deadline
from corral.recipes.stored import Path, Stored, open_content
from corral.recipes.values import Packed, packed, unpacked

KEY_MAX: Final = 1024  # bytes
BYTES_MAX: Final = 32 << 20  # of all keys and values
ENTRY_COST: Final = 100  # bytes that each key counts in addition
UNCHANGED, CHANGED, FULL = range(3)

decode: Final = msgspec.msgpack.decode


class Store(msgspec.Struct, frozen=True, array_like=True):
    """Stores `value`, or removes the key if it is empty. With `expected`, the present value must be that one, where
    empty stands for no value. `exact` is the exact form of `value`, on which no result depends, because earlier
    versions drop it."""

    key: Annotated[str, msgspec.Meta(max_length=KEY_MAX)]
    value: bytes
    expected: bytes | None = None
    exact: bytes = b""


class Entries(msgspec.Struct, array_like=True):
    """Implements `Content`."""

    values: dict[str, bytes] = {}
    size: int = 0
    exact: dict[str, bytes] = {}

    def refusal(self, caller: Caller, body: bytes) -> int | None:
        return self._refusal(decode(body, type=Store))

    def _refusal(self, store: Store) -> int | None:
        before = self.values.get(store.key, b"")
        if store.expected not in (None, before) or not (before or store.value):
            return UNCHANGED
        return FULL if self._size_after(store) > BYTES_MAX else None

    def _size_after(self, store: Store) -> int:
        return self.size + _cost(store.key, store.value) - _cost(store.key, self.values.get(store.key, b""))

    def apply(self, caller: Caller, body: bytes, version: int) -> int:
        store = decode(body, type=Store)
        if (refusal := self._refusal(store)) is not None:
            return refusal
        self.size = self._size_after(store)
        self.exact.pop(store.key, None)
        if not store.value:
            del self.values[store.key]
            return CHANGED
        self.values[store.key] = store.value
        if store.exact:
            self.exact[store.key] = store.exact
        return CHANGED

    def holders(self) -> Collection[Seat]:
        return ()

    def release(self, client: Seat) -> None:
        """Does nothing, because no key belongs to a member."""

    def forms(self, key: str) -> Packed:
        return Packed(self.values.get(key, b""), self.exact.get(key, b""))

    def plain(self) -> dict[str, Any]:
        return {key: unpacked(*self.forms(key)) for key in self.values}


def _cost(key: str, value: bytes) -> int:
    return len(key.encode()) + len(value) + ENTRY_COST if value else 0


@final
class SharedDict(AsyncWithContent):
    """Create it with `open`, and `close` it or use it in an `async with`. Keys are text. Values consist of the usual
    types of the standard library, and come back with the same types.

    A call waits while corrald restarts or the node has no quorum, and raises TimedOut after its `timeout` or three
    times `patience`. A change that raises OutcomeUnknown or is cancelled is made once or not at all, and after any
    other error it was not made. One call raises ChangesLost if confirmed changes may be missing."""

    def __init__(self, replica: Replica[Entries] | Stored[Entries]) -> None:
        self._replica = replica

    @classmethod
    async def open(
        cls,
        cluster: Joining,
        name: str,
        *,
        timeout: Seconds | None = None,
        patience: Seconds = PATIENCE,
        max_age: Seconds = MAX_AGE,
        path: Path | None = None,
        create: bool = True,
        transient: bool = True,
    ) -> Self:
        """Returns when this process has the content.

        `path`: a file on the shared filesystem that keeps the content. Without it, the content ends with the last
        process that has it open, whose `close` raises ContentLost with `transient=False`. `create=False`
        raises an error instead of beginning empty. `patience`: so long a process waits for a member that has lost its
        corrald or quorum, and may have newer content. `max_age` bounds the age of the results of `get` and `copy`."""
        return cls(
            await open_content(
                cluster, "dict", name, Entries, Entries.plain, timeout, patience, max_age, path, create, transient
            )
        )

    def get(self, key: str, default: Any = None) -> Any:
        """Returns the value in the local copy, without waiting. That copy has all changes of this object, and all
        others that returned more than `max_age` ago. Raises NotMember if this is not certain."""
        check_name(key, "key", KEY_MAX)
        with self._replica.guard:
            forms = self._replica.current().forms(key)
        return unpacked(*forms) if forms.plain else default

    def copy(self) -> dict[str, Any]:
        """Returns all keys and values, under the rules of `get`."""
        with self._replica.guard:
            return self._replica.current().plain()

    async def read(self, key: str, default: Any = None, *, timeout: Seconds | None = None) -> Any:
        """Returns the value after all changes that have returned on any node. It costs as much as a change."""
        check_name(key, "key", KEY_MAX)
        forms = await self._replica.read(lambda entries: entries.forms(key), deadline(timeout))
        return unpacked(*forms) if forms.plain else default

    async def set(self, key: str, value: Any, *, timeout: Seconds | None = None) -> None:
        """Raises Busy if the dictionary is full."""
        await self._store(key, packed(value, "value"), None, deadline(timeout))

    async def add(self, key: str, value: Any, *, timeout: Seconds | None = None) -> bool:
        """Sets a key that has no value. Returns False if it has one."""
        return await self._store(key, packed(value, "value"), b"", deadline(timeout))

    async def replace(self, key: str, old: Any, new: Any, *, timeout: Seconds | None = None) -> bool:
        """Sets a key if its value is `old`, with the same types and the same order in dicts. Otherwise it returns
        False."""
        check_name(key, "key", KEY_MAX)
        replica, value, expected, until = self._replica, packed(new, "new"), packed(old, "old"), deadline(timeout)
        has_types = expected.exact or key in replica.content.exact  # `Store` compares only the plain forms.
        if has_types and await replica.read(lambda entries: entries.forms(key), until) != expected:
            return False
        return await self._store(key, value, expected.plain, until)

    async def delete(self, key: str, *, timeout: Seconds | None = None) -> bool:
        """Returns False if the key had no value."""
        return await self._store(key, Packed(b""), None, deadline(timeout))

    async def _store(self, key: str, value: Packed, expected: bytes | None, until: float) -> bool:
        check_name(key, "key", KEY_MAX)
        _, result = await self._replica.call(encode(Store(key, value.plain, expected, value.exact)), until)
        if result == FULL:
            raise Busy(f"{self._replica.name} would have more than {BYTES_MAX} bytes; delete some keys")
        return result == CHANGED

    async def close(self) -> None:
        """Gives up this copy. Without `path`, the content ends with the last one. So the last member first waits,
        for at most `patience`, for a member that has lost its corrald. It may raise ContentLost."""
        await self._replica.close()
