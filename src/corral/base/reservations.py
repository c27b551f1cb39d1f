"""Persistent reservations of shared disks, as SCSI and NVMe have them. `corral.real` and `tests.simulator` implement
this.

A host reaches a *unit* (a LUN or a namespace) through one or more *paths*. It registers a *key* on each path. While the
unit has a *reservation*, it refuses every write that arrives through a path without a key, whichever key that is. Reads
are always allowed. Only a path that has a key can remove another key, so of two hosts that remove each other's key,
exactly one succeeds.
"""

from collections.abc import Sequence
from enum import StrEnum
from typing import NamedTuple, Protocol

from corral.base.text import shell_word


class Reservation(StrEnum):
    NONE = "none"
    ALL_REGISTRANTS = "all registrants"  # This Write Exclusive type lasts as long as any key is registered.
    REGISTRANTS_ONLY = "registrants only"  # This Write Exclusive type ends when its holder unregisters.
    OTHER = "other"  # corral never makes a reservation of another type.

    @property
    def needs_key(self) -> bool:
        """Returns whether the paths with a key, and only those, may write."""
        return self in (Reservation.ALL_REGISTRANTS, Reservation.REGISTRANTS_ONLY)


class KeyList(NamedTuple):
    """The state of a unit at one instant. `keys` is sorted, and has a key once for each of its registrations: SCSI has
    one for each path, NVMe one for each host."""

    keys: tuple[int, ...]
    reservation: Reservation


class Conflict(OSError):
    """The unit has refused a command: the path lacks the named key, or the key to be removed does not exist."""


class Unsupported(OSError):
    """The device has no reservations, or lacks a command that fencing needs. The message says which."""


def reserved(device: str) -> str:
    """Returns the error message for a program outside the cluster whose write has failed with EBADE."""
    word = shell_word(device)
    return (
        f"a reservation refuses the writes of this host, which has no key on the disk. `corral fence keys {word}` "
        f"lists the keys; if their cluster is off on every node, remove them with `corral fence clear {word}`"
    )


class Unit(Protocol):
    """One logical unit, as this host reaches it.

    The commands for one path are carried out in the order of the calls. A command has no time limit: it waits as long
    as its path does, and is carried out even if the awaiting task is cancelled after it has begun. One that has not
    begun by then is dropped. Each raises Conflict, Unsupported, or another OSError if its outcome is not known.

    The kernel sends a command again if a connection breaks before the answer, so a command can be carried out twice.
    `register` can then give the key back after another host has removed it. `preempt`, `clear` and `replace` with `new`
    0 can raise Conflict although they have succeeded, because the first execution has removed a key that the second
    needs. So a Conflict never proves that nothing has changed, and only `read` shows which key is missing."""

    @property
    def name(self) -> str:
        """Returns the world-wide identifier, which is the same on all hosts, such as `naa.6001405…` or `eui.0025…`."""

    async def paths(self) -> tuple[str, ...]:
        """Returns the current paths of this host, working or not, such as `/dev/sdb`. It sends nothing to the unit."""

    async def read(self, path: str) -> KeyList: ...

    async def is_persistent(self, path: str) -> bool:
        """Returns whether the unit reports that it can keep its keys over a power loss."""

    async def register(self, path: str, key: int) -> None:
        """Gives the path this key, whichever key it had. This needs no permission, so it can undo a fence."""

    async def replace(self, path: str, old: int, new: int) -> None:
        """Changes the key of the path if it is `old`. With equal keys this only tests that; `new` 0 removes the key.
        `old` is not 0. The command may also succeed if the path has `new` already."""

    async def reserve(self, path: str, key: int) -> None:
        """Makes the reservation: All Registrants, or Registrants Only on a unit that lacks that type."""

    async def preempt(self, path: str, key: int, victim: int, reservation: Reservation) -> None:
        """Removes the key `victim` from all paths of all hosts, and aborts the commands that they have under way."""

    async def reset(self, path: str) -> None:
        """Returns when the commands that any host has under way have ended, with or without an effect. Their kernels
        repeat them. The keys and the reservation stay. Raises Unsupported if the unit has no such command."""

    async def clear(self, path: str, key: int) -> None:
        """Removes all keys and the reservation."""


async def split_keys(unit: Unit, paths: Sequence[str]) -> str:
    """Returns a sentence if two paths show different keys or reservations, otherwise "" (FENCE-30). A difference counts
    only if two rounds of reads have the same results, because other hosts change keys meanwhile. Raises OSError."""

    async def read_all() -> list[tuple[frozenset[int], Reservation]]:
        lists = [await unit.read(path) for path in paths]
        return [(frozenset(each.keys), each.reservation) for each in lists]

    if len(paths) < 2:
        return ""
    found = await read_all()
    other = next((path for path, each in zip(paths, found, strict=True) if each != found[0]), None)
    if other is None or await read_all() != found:
        return ""
    return (
        f"the disk {unit.name} shows different keys or reservations on the paths {paths[0]} and {other}, so its "
        "controllers do not share them, and a fenced host could write through one of them"
    )


class Units(Protocol):
    """Finds the units of this host. It returns the same object for a unit each time."""

    async def below(self, device_number: int) -> tuple[Unit, ...]:
        """The units on which a block device keeps its data, sorted by name. Raises Unsupported if one of the disks
        below it is neither SCSI nor NVMe, or has no identifier."""

    async def named(self, name: str) -> Unit | None:
        """Returns None if this host has no path to that unit."""
