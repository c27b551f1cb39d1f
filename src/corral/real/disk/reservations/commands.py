"""The reservation commands for one open path, as far as SCSI and NVMe agree. All of them block."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from enum import Enum
from errno import EAGAIN, EBADE, ECANCELED, EINVAL, EIO, EOVERFLOW
from typing import Final, NamedTuple

from corral.base.reservations import Conflict, KeyList, Reservation, Unsupported
from corral.real.disk.reservations.device import Device

# The ioctls of linux/pr.h and NVMe number the types alike. SCSI has other numbers.
TYPES: Final = {0: Reservation.NONE, 3: Reservation.REGISTRANTS_ONLY, 5: Reservation.ALL_REGISTRANTS}
_NUMBERS: Final = {reservation: number for number, reservation in TYPES.items() if number}

KEYS_USUAL: Final = 62  # A list of this many keys fits into a page.
KEYS_MAX: Final = 4096
ATTEMPTS: Final = 3
READ_ATTEMPTS: Final = 16


class Capabilities(NamedTuple):
    """The reservation features that a unit reports. A `persistent` unit can keep its keys over a power loss."""

    persistent: bool
    all_registrants: bool


class Listing(NamedTuple):
    """One answer to a request for the keys. `keys` is incomplete if the unit has more keys than the request had room
    for. The generation changes with the keys, and not with the reservation."""

    generation: int
    registered: int
    keys: tuple[int, ...]
    reservation: Reservation = Reservation.NONE


class Action(Enum):
    """The kind of a change to keys or reservation. Its value is the name of the command in error messages."""

    REGISTER = "REGISTER"
    RESERVE = "RESERVE"
    PREEMPT = "PREEMPT AND ABORT"
    CLEAR = "CLEAR"


class Change(NamedTuple):
    """A command that changes the keys or the reservation."""

    action: Action
    key: int  # The path has this key now, or 0 for none.
    other: int = 0  # This is the new key of REGISTER, or the victim of PREEMPT.
    kind: int = 0  # This is the type of the reservation, as in TYPES.
    ignores_key: bool = False


class Rejected(OSError):
    """The command has failed, and neither a conflict nor a broken path is the reason."""


class Commands(ABC):
    """The commands for one path. `abandoned` returns True when the caller has stopped waiting. No further change is
    sent then."""

    def __init__(self, device: Device, path: str, abandoned: Callable[[], bool]) -> None:
        self._device = device
        self._path = path
        self._abandoned = abandoned

    @abstractmethod
    def capabilities(self) -> Capabilities:
        """Raises Unsupported if the unit has no reservation that lets exactly the paths with a key write."""

    @abstractmethod
    def reset(self) -> None:
        """Ends the commands of all hosts. Raises Unsupported if the unit has no such command, or another OSError."""

    @abstractmethod
    def _list(self, room: int) -> Listing | None:
        """Reads keys and reservation. Returns None if they have changed meanwhile."""

    @abstractmethod
    def _send(self, change: Change) -> None:
        """Sends a change once. Raises Conflict, Rejected or another OSError."""

    @abstractmethod
    def _prepare(self) -> None:
        """Removes anything that would make the unit reject the next command, whichever that is."""

    def read(self) -> KeyList:
        room = KEYS_USUAL
        for _ in range(READ_ATTEMPTS):
            found = self._list(room)
            if found is None:
                continue
            if found.registered < room:  # Old versions of LIO count only the keys that fit, so a full list may be cut.
                return KeyList(tuple(sorted(found.keys)), found.reservation)
            if found.registered > KEYS_MAX:
                raise OSError(EOVERFLOW, f"{self._path} reports {found.registered} keys, more than {KEYS_MAX}")
            room = min(max(found.registered + 1, 2 * room), KEYS_MAX + 1)
        raise OSError(EAGAIN, f"the keys of {self._path} changed during each of {READ_ATTEMPTS} attempts to read them")

    def register(self, key: int) -> None:
        self._register(0, key, ignores_key=True)

    def replace(self, old: int, new: int) -> None:
        try:
            self._register(old, new)
        except Conflict:
            if new in (0, old):
                raise
            self._register(new, new)  # This succeeds if the kernel has sent the command twice.

    def reserve(self, key: int) -> None:
        wanted = Reservation.ALL_REGISTRANTS if self.capabilities().all_registrants else Reservation.REGISTRANTS_ONLY
        self._change_with_key(Change(Action.RESERVE, key, kind=_NUMBERS[wanted]))

    def preempt(self, key: int, victim: int, reservation: Reservation) -> None:
        # The type matters only if the victim holds the reservation, but a unit may check it in any case.
        kind = _NUMBERS.get(reservation, _NUMBERS[Reservation.REGISTRANTS_ONLY])
        self._change_with_key(Change(Action.PREEMPT, key, victim, kind))

    def clear(self, key: int) -> None:
        self._change_with_key(Change(Action.CLEAR, key))

    def write_is_refused(self, sector_size: int) -> bool:
        try:
            self._device.rewrite(sector_size)
        except OSError as error:
            if error.errno != EBADE:
                raise
            return True
        return False

    def _register(self, old: int, new: int, *, ignores_key: bool = False) -> None:
        try:
            self._change(Change(Action.REGISTER, old, new, ignores_key=ignores_key))
        except Rejected as error:
            if not self.capabilities().persistent:
                raise Unsupported(
                    f"{self._path} cannot keep reservation keys over a power loss (APTPL), which is requested for "
                    "every key; tgt is such a target"
                ) from None
            raise self._explained(error) from None

    def _change_with_key(self, change: Change) -> None:
        """Sends a command that needs a key. LIO rejects some of them without a conflict if the path has no key."""
        try:
            self._change(change)
        except Rejected as error:
            try:
                self._register(change.key, change.key)
            except Conflict:
                raise self._conflict(change.action.value) from None
            raise self._explained(error) from None

    def _change(self, change: Change) -> None:
        """Sends a command, and repeats it after a rejection, because a unit attention may have arisen after `_prepare`.
        A conflict in a repetition leaves the outcome unknown, because since Linux 6.2 a timeout has the same status as
        that rejection."""
        name = change.action.value
        for attempt in range(1, ATTEMPTS + 1):
            self._prepare()
            if self._abandoned():
                raise OSError(ECANCELED, f"{name} for {self._path} was cancelled")
            try:
                self._send(change)
            except Conflict:
                if attempt == 1:
                    raise
                raise OSError(EIO, f"{name} failed on {self._path}, and its repetition met a conflict") from None
            except Rejected as error:
                if attempt == ATTEMPTS or error.errno == EINVAL:
                    raise
            else:
                return

    def _conflict(self, name: str) -> Conflict:
        return Conflict(EBADE, f"{self._path} has refused {name} with a reservation conflict")

    def _lacking(self, name: str) -> Rejected:
        return Rejected(EINVAL, f"{self._path} lacks the reservation command {name}")

    def _failure(self, name: str, status: int) -> OSError:
        return OSError(EIO, f"{name} failed on {self._path} with status {status:#x}; the path may be broken")

    def _explained(self, error: Rejected) -> OSError:
        return Unsupported(error.strerror) if error.errno == EINVAL else OSError(EIO, error.strerror)
