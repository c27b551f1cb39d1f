"""The parts of a file of which programs have read pages into the kernel, while a grant lets direct writes pass them.

Invariant GFS-142: a write under a grant is answered only when the kernel has no page with older bytes of its range.
"""

from typing import Final, final

PART: Final = 1 << 20  # The pages of so many bytes are noted and dropped together.


@final
class ReadPages:
    """Has one byte for each part of the file, up to the last one that was read."""

    def __init__(self) -> None:
        self._read: Final = bytearray()
        self._dropping: Final[dict[int, int]] = {}  # This counts the notifications under way for each part.

    def add(self, offset: int, end: int) -> None:
        """Notes that a read is about to fill pages of the bytes [offset, end)."""
        first, last = offset // PART, (end - 1) // PART
        self._read.extend(bytes(max(0, first - len(self._read))))
        self._read[first : last + 1] = b"\1" * (last + 1 - first)

    def overlaps(self, offset: int, end: int) -> bool:
        for part in range(offset // PART, min(len(self._read), (end - 1) // PART + 1)):
            if self._read[part] or part in self._dropping:
                return True
        return False

    def alike_around(self, at: int, offset: int, end: int) -> tuple[int, int]:
        """Returns the bytes of [offset, end) around the byte `at` for which `overlaps` has the same result."""
        part, read = at // PART, self._read
        other = 0 if self.overlaps(at, at + 1) else 1
        above = read.find(other, part + 1, end // PART + 1)
        offset = max(offset, (read.rfind(other, offset // PART, part) + 1) * PART)
        if above >= 0 or not other:
            end = min(end, (above if above >= 0 else len(read)) * PART)
        for each in self._dropping:
            if each < part:
                offset = max(offset, (each + 1) * PART)
            elif each > part:
                end = min(end, each * PART)
        return offset, end

    def drop_begun(self, offset: int, end: int) -> range:
        """Returns the parts that a notification must drop for these bytes. A read can bring them back at once."""
        parts = range(offset // PART, min(len(self._read), (end - 1) // PART + 1))
        for part in parts:
            self._read[part] = 0
            self._dropping[part] = self._dropping.get(part, 0) + 1
        return parts

    def drop_ended(self, parts: range) -> None:
        for part in parts:
            if left := self._dropping.pop(part) - 1:
                self._dropping[part] = left
