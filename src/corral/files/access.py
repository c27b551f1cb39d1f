"""The parts of one attachment that calls by path and open files use."""

from collections.abc import Awaitable, Callable
from errno import EIO
from typing import Final, Protocol, final

from corral.api.gfs import Caller, Filesystem
from corral.base.errors import ClusterError
from corral.files.gate import Gate

ATTEMPTS_MAX: Final = 3  # of a call that changes nothing, if each is ended by a restart of corrald


class OpenFile(Protocol):
    """The part of `handle.Handle` that concerns the end of an access."""

    @property
    def can_resume(self) -> bool: ...

    @property
    def has_flock(self) -> bool: ...

    def detach(self, reason: str) -> None: ...

    def refuse(self) -> None: ...


@final
class Access:
    """One mounted filesystem with its gate and its open files. `changed` is called after each change that a call has
    confirmed to the program."""

    def __init__(
        self, filesystem: Filesystem, caller: Caller, gate: Gate, changed: Callable[[], None] = lambda: None
    ) -> None:
        self.filesystem: Final = filesystem
        self.caller: Final = caller
        self.gate: Final = gate
        self.changed: Final = changed
        self.handles: Final[dict[OpenFile, None]] = {}
        self.detached = ""  # the reason why this access has ended, if another one may follow

    def detach(self, reason: str) -> None:
        """Ends this access and the calls under way, because corrald has ended or stops."""
        if not self.detached:
            self.detached = reason
            for handle in self.handles:
                handle.detach(reason)
            self.gate.lose(reason)

    def has_ended(self, error: BaseException) -> bool:
        """Returns whether the error of a call comes from `detach`."""
        return bool(self.detached) and (isinstance(error, ClusterError) or getattr(error, "errno", None) == EIO)

    @property
    def is_quiet(self) -> bool:
        """True if `detach` would cause no error in the program."""
        return not self.gate.is_busy and all(handle.can_resume for handle in self.handles)


Source = Callable[[], Awaitable[Access]]
"""Returns the present access, and waits for a new one if the last is detached. Raises OSError."""
