"""Admits the writers of this node under the fence methods in effect, and knows for which methods they are prepared
(FENCE-24).

With each promise the node reports the preparations that all its writers have. A node without writers reports None,
which stands for the methods in effect when it fails. To keep that true, no writer is admitted from such a report until
a quorate view is installed, or while a change of this node's preparations is under way.
"""

from collections.abc import Callable, Iterable
from typing import final

from corral.base.hostfiles import MountedDisk
from corral.node.supervision.supervisor import Admit

Use = Callable[[], None]
Refuse = Callable[[str], None]


@final
class Admission:
    """`prepare` makes the preparations for one writer. `needs()` returns those of the methods in effect, and
    `changing()` whether a change of them is under way. `made()` returns those that were made later for all writers."""

    def __init__(
        self,
        prepare: Admit,
        *,
        needs: Callable[[], frozenset[str]],
        changing: Callable[[], bool],
        has_writers: Callable[[], bool],
        made: Callable[[], Iterable[str]],
    ) -> None:
        self._prepare = prepare
        self._needs = needs
        self._changing = changing
        self._has_writers = has_writers
        self._made = made
        self._prepared: frozenset[str] = frozenset()
        self._closed = True  # The configuration of a node that has just started may be outdated.
        self._waiting: list[tuple[Use, Refuse, MountedDisk | None]] = []

    @property
    def prepared(self) -> frozenset[str] | None:
        """Returns the preparations that all writers have, or None if there is no writer."""
        if not self._has_writers():
            return None
        self._prepared = self._prepared.union(self._made()) & self._needs()
        return self._prepared

    def report(self) -> tuple[str, ...] | None:
        """Returns the report for a promise."""
        prepared = self.prepared
        self._closed |= prepared is None
        return None if prepared is None else tuple(sorted(prepared))

    def admit(self, use: Use, refuse: Refuse, disk: MountedDisk | None) -> None:
        """Implements `supervisor.Admit`. The preparation begins again if the methods change meanwhile."""
        if self._closed or self._changing():
            self._waiting.append((use, refuse, disk))
            return
        needs = self._needs()

        def use_if_current() -> None:
            if self._closed or self._changing() or self._needs() != needs:
                self.admit(use, refuse, disk)
                return
            before = self.prepared
            self._prepared = needs if before is None else before
            use()

        self._prepare(use_if_current, refuse, disk)

    def reconfigured(self) -> None:
        """Forgets the preparations that no method needs any more, because the node gives them up."""
        self._prepared &= self._needs()

    def open(self) -> None:
        """Call this when a quorate view is installed."""
        self._closed = False
        waiting, self._waiting = self._waiting, []
        for request in waiting:
            self.admit(*request)
