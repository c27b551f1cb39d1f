"""A dictionary of which every member has a copy (docs/guide/recipes.md)."""

from types import TracebackType
from typing import Annotated, Any, Final, Self, final

import msgspec

from corral.base.arguments import check_name
from corral.base.errors import Busy
from corral.base.time import Seconds
from corral.recipes.ledger import Caller, Seat, encode
from corral.recipes.replica import MAX_AGE, PATIENCE, Joining, Replica, packed

KEY_MAX: Final = 1024  # bytes
BYTES_MAX: Final = 32 << 20  # of all keys and values
ENTRY_COST: Final = 100  # bytes that each key counts in addition
UNCHANGED, CHANGED, FULL = range(3)

decode: Final = msgspec.msgpack.decode


class Store(msgspec.Struct, frozen=True, array_like=True):
    """Stores `value`, or removes the key if it is empty. With `expected`, the present value must be that one, where
    empty stands for no value."""

    key: Annotated[str, msgspec.Meta(max_length=KEY_MAX)]
    value: bytes
    expected: bytes | None = None


class Entries(msgspec.Struct, array_like=True):
    """Implements `Content`."""

    values: dict[str, bytes] = {}
    size: int = 0

    def apply(self, caller: Caller, body: bytes, version: int) -> int:
        store = decode(body, type=Store)
        before = self.values.get(store.key, b"")
        if store.expected not in (None, before) or not (before or store.value):
            return UNCHANGED
        size = self.size + _cost(store.key, store.value) - _cost(store.key, before)
        if size > BYTES_MAX:
            return FULL
        self.size = size
        if store.value:
            self.values[store.key] = store.value
        else:
            del self.values[store.key]
        return CHANGED

    def release(self, client: Seat) -> None:
        """Does nothing, because no key belongs to a member."""

    def plain(self) -> dict[str, Any]:
        return {key: decode(value) for key, value in self.values.items()}


def _cost(key: str, value: bytes) -> int:
    return len(key.encode()) + len(value) + ENTRY_COST if value else 0


@final
class SharedDict:
    """Create it with `open`, and `close` it or use it in an `async with`. Keys are text. Values consist of None, bool,
    int, float, str, bytes, list and dict.

    A call waits while corrald restarts or the node has no quorum, and raises TimedOut after its `timeout` or three
    times `patience`. A change that raises OutcomeUnknown or is cancelled is made once or not at all, and after any
    other error it was not made. One call raises ChangesLost if confirmed changes may be missing."""

    def __init__(self, replica: Replica[Entries]) -> None:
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
    ) -> Self:
        """Returns when this process has the content; it is empty if no process has it open. `patience`: when all
        members have lost their corrald or quorum, they wait so long for one that may have newer content. `max_age`
        bounds the age of the results of `get` and `copy`."""
        replica = Replica(cluster, "dict", name, Entries, Entries.plain, patience=patience, max_age=max_age)
        await replica.open(replica.deadline(timeout))
        return cls(replica)

    def get(self, key: str, default: Any = None) -> Any:
        """Returns the value in the local copy, without waiting. That copy has all changes of this object, and all
        others that returned more than `max_age` ago. Raises NotMember if this is not certain."""
        check_name(key, "key", KEY_MAX)
        value = self._replica.current().values.get(key)
        return default if value is None else decode(value)

    def copy(self) -> dict[str, Any]:
        """Returns all keys and values, under the rules of `get`."""
        return self._replica.current().plain()

    async def read(self, key: str, default: Any = None, *, timeout: Seconds | None = None) -> Any:
        """Returns the value after all changes that have returned on any node. It costs as much as a change."""
        check_name(key, "key", KEY_MAX)
        value = await self._replica.read(lambda entries: entries.values.get(key), self._replica.deadline(timeout))
        return default if value is None else decode(value)

    async def set(self, key: str, value: Any, *, timeout: Seconds | None = None) -> None:
        """Raises Busy if the dictionary is full."""
        await self._store(key, packed(value, "value"), None, timeout)

    async def add(self, key: str, value: Any, *, timeout: Seconds | None = None) -> bool:
        """Sets a key that has no value. Returns False if it has one."""
        return await self._store(key, packed(value, "value"), b"", timeout)

    async def replace(self, key: str, old: Any, new: Any, *, timeout: Seconds | None = None) -> bool:
        """Sets a key if its value is `old`, with the same types and the same order in dicts. Otherwise it returns
        False."""
        return await self._store(key, packed(new, "new"), packed(old, "old"), timeout)

    async def delete(self, key: str, *, timeout: Seconds | None = None) -> bool:
        """Returns False if the key had no value."""
        return await self._store(key, b"", None, timeout)

    async def _store(self, key: str, value: bytes, expected: bytes | None, timeout: Seconds | None) -> bool:
        check_name(key, "key", KEY_MAX)
        _, result = await self._replica.call(encode(Store(key, value, expected)), self._replica.deadline(timeout))
        if result == FULL:
            raise Busy(f"{self._replica.name} would have more than {BYTES_MAX} bytes; delete some keys")
        return result == CHANGED

    async def close(self) -> None:
        """Gives up this copy. The content ends with the last one."""
        await self._replica.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()
