"""The open disks of a process. This module is not compiled, because fork.py needs a weak reference to its class."""

import functools
from collections.abc import Callable
from typing import final

from corral.real.disk.device import RealDisk
from corral.real.fork import owned_by


@final
class OpenDisks:
    """The disks that this process has open. A disk with a transfer under way is open, even after `close`."""

    def __init__(self) -> None:
        self._open: dict[RealDisk, None] = {}
        self._then: list[Callable[[], None]] = []
        owned_by(self)

    def own_descriptors(self) -> list[int]:
        """A forked child would keep the marks of claim.py after this process has ended."""
        return [fd for disk in self._open for fd in (disk._fd, disk._claimed) if fd is not None]

    def add(self, disk: RealDisk) -> None:
        self._open[disk] = None
        disk.closed = functools.partial(self._closed, disk)

    def close(self) -> None:
        for disk in list(self._open):
            disk.close()

    def when_closed(self, fn: Callable[[], None]) -> None:
        """Calls `fn` when no disk is open, at once if that is so now."""
        if self._open:
            self._then.append(fn)
        else:
            fn()

    def names(self) -> str:
        return ", ".join(disk.path for disk in self._open)

    def _closed(self, disk: RealDisk) -> None:
        del self._open[disk]
        if not self._open:
            then, self._then = self._then, []
            for fn in then:
                fn()
