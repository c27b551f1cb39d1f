"""The shared page, in which corrald publishes without a message whether its participants may act
(docs/internals/design/processes.md).

There is one small mapping per node. Each participant has its own line, in which corrald writes the time until which the
participant may act, and the participant writes its progress. A reader compares that time before each grant, reply and
device write. A light client reads the line of the lock service that holds its locks.

A reader needs only one word, so no two words can contradict each other and a read is nearly free: the lease, with the
owner's mark in its lowest bits. The word of a frozen line is 0; a line that has a new owner has another mark.

======= ==== =============================================================================================
offset  size meaning (little-endian u64 words)
======= ==== =============================================================================================
0       8    magic "corralP2"
8       8    id of the newest round begun
16      8    corrald's progress counter
64 + 64 s    line of the participant with page slot s: +0 lease, +8 progress, +16 serial,
                  +24 blocked (1: a start of this participant waits for others or advances, so it may last)
======= ==== =============================================================================================
"""

from typing import Final, final

from corral.base.time import Instant

MAGIC: Final = int.from_bytes(b"corralP2", "little")
PAGE_SIZE: Final = 4096
LINES: Final = (PAGE_SIZE - 64) // 64
MARK_BITS: Final = 20  # a lease ends up to 2**20 ns early, about a millisecond
MARK: Final = (1 << MARK_BITS) - 1
_ROUND: Final = 1
_PROGRESS: Final = 2
_LINE: Final = 8  # words
FROZEN: Final = 0


def marked(lease_until: Instant, serial: int) -> int:
    """The word of a line: a time no later than `lease_until`, with the bits of `serial` at the end."""
    whole = lease_until - MARK & ~MARK
    return whole | serial & MARK if whole > 0 else FROZEN


@final
class PageWriter:
    """The page for corrald, which writes it."""

    def __init__(self, memory: memoryview) -> None:
        self._words = memory.cast("B").cast("Q")
        for index in range(PAGE_SIZE // 8):
            self._words[index] = 0
        self._words[0] = MAGIC
        self._lease_until: Instant = 0
        self._slots: dict[int, int] = {}  # serial -> page slot
        self._frozen: set[int] = set()  # serials

    def publish(self, lease_until: Instant, round_id: int) -> None:
        words = self._words
        self._lease_until = lease_until
        for serial, slot in self._slots.items():
            if serial not in self._frozen:
                words[_LINE * (slot + 1)] = marked(lease_until, serial)
        words[_ROUND] = round_id
        words[_PROGRESS] += 1

    def add(self, serial: int) -> int | None:
        """Assigns a line to this participant. Returns None when all lines are in use."""
        taken = set(self._slots.values())
        slot = next((slot for slot in range(LINES) if slot not in taken), None)
        if slot is not None:
            self._slots[serial] = slot
            base = _LINE * (slot + 1)
            self._words[base + 1] = 0
            self._words[base + 2] = serial
            self._words[base + 3] = 0
            self._words[base] = marked(self._lease_until, serial)
        return slot

    def freeze(self, serial: int) -> None:
        slot = self._slots.get(serial)
        if slot is not None:
            self._frozen.add(serial)
            self._words[_LINE * (slot + 1)] = FROZEN

    def progress(self, serial: int) -> int:
        slot = self._slots.get(serial)
        return 0 if slot is None else self._words[_LINE * (slot + 1) + 1]

    def blocked(self, serial: int) -> bool:
        slot = self._slots.get(serial)
        return slot is not None and self._words[_LINE * (slot + 1) + 3] != 0

    def remove(self, serial: int) -> None:
        """Call this only when the participant is gone, or was in no group. Until then the line must stay assigned to
        it."""
        self.freeze(serial)
        self._slots.pop(serial, None)
        self._frozen.discard(serial)


@final
class PageReader:
    """The page for a participant, or for a light client. A light client reads the line of the lock service that holds
    its locks: when that line is frozen or gone, other clients may have the locks. `serial`: the owner of the line.
    """

    def __init__(self, memory: memoryview, slot: int, serial: int) -> None:
        if len(memory) < PAGE_SIZE:
            raise ValueError(f"the shared page has {len(memory)} bytes, not {PAGE_SIZE}")
        self._words = memory.cast("B").cast("Q")
        if self._words[0] != MAGIC:
            raise ValueError("the shared page does not begin with its magic")
        if not 0 <= slot < LINES:
            raise ValueError(f"the shared page has no line {slot}")
        self._line = _LINE * (slot + 1)
        self._mark = serial & MARK

    def lease_until(self) -> Instant:
        """0 when the line is frozen, has a new owner, or after `end`."""
        word: int = self._words[self._line]
        return word if word & MARK == self._mark else 0

    def lease_word(self) -> tuple[memoryview, int]:
        """Returns the word of the lease and the mark that it must have, for a reader in C. `end` does not affect it."""
        return self._words[self._line : self._line + 1], self._mark & MARK

    def end(self) -> None:
        """Ends the owner's right to act: from now on the owner may not act, no matter what the line has. This reader no
        longer keeps the mapping."""
        self._mark = -1
        self._words = memoryview(bytearray(PAGE_SIZE)).cast("Q")

    def tick(self, *, blocked: bool) -> None:
        """Reports that this participant's event loop still runs. `blocked`: a start may take long
        (Service.blocked_by)."""
        self._words[self._line + 1] += 1
        self._words[self._line + 3] = int(blocked)
