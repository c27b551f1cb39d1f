"""A disk under real files, which knows what is durable, and which fails or loses its power at a chosen step."""

import os
import stat
from collections.abc import Iterator
from errno import EIO
from pathlib import Path
from typing import Any, Final

STEPS: Final = ("pwrite", "ftruncate", "fsync", "rename")


class Died(BaseException):
    """The process has ended in a system call."""


class FaultyDisk:
    """Stands in for the module `os`. `faults` has the error of each step that fails, and `broken` that of all steps. A
    write that fails stores a half of its data. As in Linux, data whose `fsync` has failed stays readable, and no later
    `fsync` stores it."""

    def __init__(self, log: Path) -> None:
        self.steps: list[str] = []
        self.faults: dict[int, BaseException] = {}
        self.broken: BaseException | None = None
        self.is_lasting = False  # The first fault breaks all later steps.
        self._log = log
        self._durable: dict[int, bytearray] = {}  # by inode
        self._dirty: dict[int, list[tuple[int, bytes]]] = {}
        self._named: int | None = None  # the inode to which the durable name leads
        self._kept: list[int] = []  # Open descriptors prevent that the number of an inode is used again.

    def __getattr__(self, name: str) -> Any:
        return getattr(os, name)

    def _fault(self, step: str) -> BaseException | None:
        error = self.broken or self.faults.get(len(self.steps))
        self.steps.append(step)
        if self.is_lasting:
            self.broken = error
        return error

    def _inode(self, descriptor: int) -> int:
        inode = os.fstat(descriptor).st_ino
        if inode not in self._durable:
            self._durable[inode] = bytearray()
            self._kept.append(os.dup(descriptor))
        return inode

    def pwrite(self, descriptor: int, data: bytes, offset: int) -> int:
        is_broken = self.broken is not None
        error = self._fault("pwrite")
        data = bytes(data[: 0 if is_broken else len(data) // 2] if error else data)
        self._dirty.setdefault(self._inode(descriptor), []).append((offset, data))
        os.pwrite(descriptor, data, offset)
        if error:
            raise error
        return len(data)

    def ftruncate(self, descriptor: int, size: int) -> None:
        if error := self._fault("ftruncate"):
            raise error
        os.ftruncate(descriptor, size)

    def rename(self, old: str, new: str, **directories: int) -> None:
        if error := self._fault("rename"):
            raise error
        os.rename(old, new, **directories)

    def fsync(self, descriptor: int) -> None:
        error, status = self._fault("fsync"), os.fstat(descriptor)
        if stat.S_ISDIR(status.st_mode):
            if error:
                raise error
            self._named = self._log.stat().st_ino
            return
        inode = self._inode(descriptor)
        if error:
            if getattr(error, "errno", 0) == EIO and not self.is_lasting:
                self._dirty.pop(inode, None)
            raise error
        image = self._durable[inode]
        for offset, data in self._dirty.pop(inode, []):
            image.extend(bytes(max(offset - len(image), 0)))
            image[offset : offset + len(data)] = data
        image[:] = image[: status.st_size].ljust(status.st_size, b"\0")

    def mend(self) -> None:
        self.faults, self.broken, self.is_lasting = {}, None, False

    def images(self) -> Iterator[bytes]:
        """Yields each content that the log can have after a loss of power now. Empty stands for no log."""
        yield b"" if self._named is None else bytes(self._durable[self._named])
        if self._log.exists():
            durable, cached = bytes(self._durable[self._log.stat().st_ino]), self._log.read_bytes()
            yield from (durable, durable.ljust(len(cached), b"\0"), cached)

    def end(self) -> None:
        while self._kept:
            os.close(self._kept.pop())
