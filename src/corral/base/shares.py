"""Divides a limit of a node between its users (docs/operate/security.md).

A *guest* is a user of a local socket who is neither root nor the user of corrald. One guest gets three quarters of a
limit, and all guests together seven eighths. So one guest cannot keep out another one, and all of them cannot keep out
root (ACCESS-5).
"""

from collections import Counter
from collections.abc import Iterable
from typing import Final, final

from corral.base.world import Connection


def guest_of(connection: Connection) -> int | None:
    """Returns the uid of the peer if it is a guest, and None for an operator."""
    credentials = connection.credentials
    return credentials.uid if credentials is not None and credentials.is_guest else None


@final
class Shares:
    """Counts how much of one limit each guest uses. Operators, whose uid is given as None, are not counted."""

    def __init__(self, limit: int, users: Iterable[int | None] = ()) -> None:
        """Each entry of `users` uses one unit."""
        self.of_one: Final = limit * 3 // 4
        self.of_all: Final = limit * 7 // 8
        self._used: Final = Counter(user for user in users if user is not None)
        self._total = self._used.total()

    def add(self, guest: int | None, amount: int) -> None:
        """A negative amount is given back."""
        if guest is not None:
            self._total += amount
            self._used[guest] += amount
            if not self._used[guest]:
                del self._used[guest]

    def room(self, guest: int) -> int:
        """Returns the amount that this guest may add. It is negative if the guest has too much."""
        return min(self.of_one - self._used[guest], self.of_all - self._total)

    def refusal(self, guest: int | None, what: str, amount: int = 1) -> str:
        """Returns the cause for which this user may not add `amount` of `what`, or an empty text."""
        if guest is None or amount <= self.room(guest):
            return ""
        if self._used[guest] + amount > self.of_one:
            return f"user {guest} may have at most {self.of_one} {what} on this node"
        return f"the users other than root may have at most {self.of_all} {what} on this node"


def crowded(connection: Connection, others: Iterable[Connection], limit: int, service: str) -> str:
    """Returns the sentence with which a service refuses a new connection of a guest, or an empty text."""
    guest = guest_of(connection)
    cause = "" if guest is None else Shares(limit, map(guest_of, others)).refusal(guest, f"connections to {service}")
    return cause and f"{cause}; close one first"
