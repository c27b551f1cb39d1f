"""The keys and the reservation of a simulated unit, by the rules of SCSI."""

import errno
from typing import NamedTuple, final

from corral.base.reservations import Conflict, KeyList, Reservation


class Login(NamedTuple):
    """One path of one host, as the unit knows it. A path that logs in again may get another `number`."""

    host: str
    path: str
    number: int = 0


@final
class Registrations:
    """The keys of one unit. `kind` is the type of reservation that it supports. `losses` counts the calls of `lose`.

    With `by_host` it behaves as LIO, the target of Linux, does: a new registration admits all paths of its host, and
    the removal of any registration bars them all, even those that still have a key."""

    def __init__(self, kind: Reservation = Reservation.ALL_REGISTRANTS, *, by_host: bool = False) -> None:
        self.kind = kind
        self.by_host = by_host
        self.keys: dict[Login, int] = {}
        self.reserved = False
        self.losses = 0
        self._holder: Login | None = None
        self._admitted: set[str] = set()

    def lose(self) -> None:
        """Removes all keys, as a restart of an array that does not keep them would."""
        self.losses += 1
        self._remove(list(self.keys))

    def admits(self, login: Login) -> bool:
        return not self.reserved or (login.host in self._admitted if self.by_host else login in self.keys)

    def read(self, login: Login | None = None) -> KeyList:
        return KeyList(tuple(sorted(self.keys.values())), self.kind if self.reserved else Reservation.NONE)

    def register(self, login: Login, key: int) -> None:
        if login not in self.keys:
            self._admitted.add(login.host)
        self.keys[login] = key

    def replace(self, login: Login, old: int, new: int) -> None:
        self._require(self.keys.get(login) == old)
        if new:
            self.keys[login] = new
        else:
            self._remove([login])

    def reserve(self, login: Login, key: int) -> None:
        self._require(self.keys.get(login) == key)
        self._require(not self.reserved or self.kind is Reservation.ALL_REGISTRANTS or login == self._holder)
        self.reserved, self._holder = True, login

    def preempt(self, login: Login, key: int, victim: int) -> list[str]:
        """Returns the hosts that have lost a key."""
        self._require(self.keys.get(login) == key and self.admits(login) and victim in self.keys.values())
        victims = [other for other, each in self.keys.items() if each == victim and other != login]
        if self._holder in victims:
            self._holder = login
        self._remove(victims)
        return sorted({each.host for each in victims})

    def clear(self, login: Login, key: int) -> None:
        self._require(self.keys.get(login) == key and self.admits(login))
        self._remove(list(self.keys))

    def _remove(self, logins: list[Login]) -> None:
        for login in logins:
            del self.keys[login]
            self._admitted.discard(login.host)
        if not self.keys or (self.kind is Reservation.REGISTRANTS_ONLY and self._holder in logins):
            self.reserved = False

    def _require(self, condition: bool) -> None:
        if not condition:
            raise Conflict(errno.EBADE, "reservation conflict")
