"""Tables that grow without a pause: resources by name, and locks of this process by address.

A full dict is copied into one twice as large. With a million entries this stops all work for tens of milliseconds. So
neither table is one dict. Names are distributed over shards by their checksum: each shard is small, and they do not
become full at the same moment. Addresses, which each client numbers upwards, are divided into pages.
"""

from collections.abc import Iterator
from typing import Final, final
from zlib import crc32

from corral.dlm.resource import LockEntry, Resource

SHARD_SHIFT: Final = 26  # the upper bits of the checksum; its remainder by the number of members chooses the directory
SHARDS: Final = 64
PAGE_SHIFT: Final = 14  # of an address, client << 32 | handle
CLIENT_SHIFT: Final = 32 - PAGE_SHIFT  # of a page's number


@final
class ResourceTable:
    """Resources by name, in no defined order: code whose decisions depend on the order must sort."""

    def __init__(self) -> None:
        self._shards: list[dict[bytes, Resource]] = [{} for _ in range(SHARDS)]

    def get(self, name: bytes) -> Resource | None:
        return self._shards[crc32(name) >> SHARD_SHIFT].get(name)

    def make(self, name: bytes) -> Resource:
        """Create a resource. Its master is unknown."""
        resource = Resource(name, None)
        self._shards[crc32(name) >> SHARD_SHIFT][name] = resource
        return resource

    def remove(self, name: bytes) -> None:
        del self._shards[crc32(name) >> SHARD_SHIFT][name]

    def clear(self) -> None:
        for shard in self._shards:
            shard.clear()

    def in_order(self) -> list[Resource]:
        """All resources, sorted by name."""
        return [resource for _, resource in sorted(item for shard in self._shards for item in shard.items())]

    def portions(self, size: int) -> Iterator[list[Resource]]:
        """All resources. If they are more than `size`, in portions, each as it is when the caller asks for it."""
        if len(self) <= size:
            yield self.in_order()
            return
        for shard in self._shards:
            yield [resource for _, resource in sorted(shard.items())]

    def __iter__(self) -> Iterator[bytes]:
        return (name for shard in self._shards for name in shard)

    def __len__(self) -> int:
        return sum(len(shard) for shard in self._shards)


@final
class LockTable:
    """Locks of this process by address, grouped by client. A client is known from its first lock until `forget`."""

    def __init__(self) -> None:
        self._pages: dict[int, dict[int, LockEntry]] = {}
        self._clients: dict[int, list[int]] = {}  # the numbers of each client's pages, the newest last

    def get(self, address: int) -> LockEntry | None:
        page = self._pages.get(address >> PAGE_SHIFT)
        return None if page is None else page.get(address)

    def page(self, address: int) -> dict[int, LockEntry]:
        """The page to which this address belongs."""
        page = self._pages.get(address >> PAGE_SHIFT)
        return self._open(address >> PAGE_SHIFT) if page is None else page

    def remove(self, address: int) -> None:
        del self._pages[address >> PAGE_SHIFT][address]

    def of(self, client: int) -> list[LockEntry]:
        """A client's locks, sorted by handle."""
        pages = [self._pages[number] for number in sorted(self._clients.get(client, ()))]
        return [lock for page in pages for _, lock in sorted(page.items())]

    def pages_of(self, client: int) -> list[dict[int, LockEntry]]:
        """A client's locks, in no defined order and without a copy."""
        return [self._pages[number] for number in self._clients.get(client, ())]

    def count(self, client: int) -> int:
        return sum([len(page) for page in self.pages_of(client)])

    def in_order(self) -> list[LockEntry]:
        """All locks, sorted by address."""
        return [lock for client in sorted(self._clients) for lock in self.of(client)]

    def forget(self, client: int) -> bool:
        """Forget a client without locks. Returns False if it has some."""
        numbers = self._clients.get(client, [])
        if any(self._pages[number] for number in numbers):
            return False
        for number in numbers:
            del self._pages[number]
        self._clients.pop(client, None)
        return True

    def clear(self) -> None:
        self._pages.clear()
        self._clients.clear()

    @property
    def clients(self) -> list[int]:
        return sorted(self._clients)

    def _open(self, number: int) -> dict[int, LockEntry]:
        """A new page for a client. Its empty pages are removed at the same time."""
        client = number >> CLIENT_SHIFT
        used = []
        for other in self._clients.get(client, ()):
            if self._pages[other]:
                used.append(other)
            else:
                del self._pages[other]
        self._clients[client] = [*used, number]
        page: dict[int, LockEntry] = {}
        self._pages[number] = page
        return page


@final
class OrphanTable:
    """Granted locks of dead clients, by the name of their resource, the longest orphaned first."""

    def __init__(self) -> None:
        self._by_name: dict[bytes, list[LockEntry]] = {}
        self.count = 0

    def add(self, lock: LockEntry) -> None:
        self._by_name.setdefault(lock.resource.name, []).append(lock)
        self.count += 1

    def remove(self, lock: LockEntry) -> None:
        orphans = self._by_name[lock.resource.name]
        orphans.remove(lock)
        self.count -= 1
        if not orphans:
            del self._by_name[lock.resource.name]

    def of(self, name: bytes) -> list[LockEntry]:
        return self._by_name.get(name, [])

    def in_order(self) -> list[LockEntry]:
        return [lock for _, orphans in sorted(self._by_name.items()) for lock in orphans]

    def clear(self) -> None:
        self._by_name.clear()
        self.count = 0
