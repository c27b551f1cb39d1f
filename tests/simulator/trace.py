"""All events of a run in order, and one number that represents them.

Every entry (virtual time, source, event) is mixed into `digest`, so two runs with equal digests took the same course.
Only the newest entries are kept; a file can get all of them. Entries become text only when they are read or written.
Then the messages in their bytes are decoded (`tests.simulator.messages`).
"""

from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final, TextIO
from zlib import crc32

from corral.base.time import SECOND, Instant
from tests.simulator.messages import messages

KEEP: Final = 400
DECODED_MAX: Final = 64 << 10  # bytes; an entry keeps no more, and shows only the size of longer ones

Entry = tuple[Instant, str, str, int, int, Iterable[bytes]]


class Trace:
    """The trace of one run. `file` gets every entry as a line, the last ones with `flush`."""

    def __init__(self, file: TextIO | None = None) -> None:
        self.digest = 0
        self.count = 0
        self._file = file
        self._unwritten = 0
        self._entries: deque[Entry] = deque(maxlen=KEEP)
        self._append = self._entries.append if file is None else self._append_for_file

    def note(self, now: Instant, who: str, what: str) -> None:
        """Records a rare event, described in words."""
        check = crc32(what.encode(), crc32(who.encode()))
        self.count += 1
        self.digest = hash((self.digest, check, now))  # The hash of numbers is the same in each process.
        self._append((now, who, what, -1, 0, ()))

    def wire(
        self, now: Instant, who: str, what: str, payloads: Iterable[bytes], size: int, *, decoded: bool = True
    ) -> None:
        """Records a frequent event that carries bytes: messages, which the text shows, or (not `decoded`) file data."""
        check = crc32(who.encode())
        for payload in payloads:
            check = crc32(payload, check)
        self.count += 1
        self.digest = hash((self.digest, check, now))
        self._append((now, who, what, size, check, payloads if decoded and size <= DECODED_MAX else ()))

    def _append_for_file(self, entry: Entry) -> None:
        self._entries.append(entry)
        self._unwritten += 1
        if self._unwritten == KEEP:
            self.flush()

    def flush(self) -> None:
        if self._file is not None:
            self._file.writelines(f"{line}\n" for line in self.lines(self._unwritten))
            self._unwritten = 0

    def lines(self, last: int | None = None) -> Iterator[str]:
        """The kept entries as text; with `last`, only that many from the end."""
        skip = 0 if last is None else max(0, len(self._entries) - last)
        for now, who, what, size, check, payloads in islice(self._entries, skip, None):
            bytes_sent = "" if size < 0 else f"({size} bytes, {check:08x})"
            yield " ".join(filter(None, (f"{now / SECOND:15.9f}", who, what, messages(payloads), bytes_sent)))
