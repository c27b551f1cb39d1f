"""Makes the attempts of one session to connect, on all routes that it wants.

The routes are tried in their order, each a little later than the one before, and without waiting for its result. So a
link that drops packets delays a connection only by that little. (RFC 8305 does the same with the addresses of a host.)
The first attempt that succeeds ends the others. A route whose attempt fails is tried again after a pause.

  COMM-16 The next connection on a route on which messages or TLS have stalled has small packets, and no other one
          that carries a session has.
"""

from typing import Final, final

from corral.base.causes import HANDSHAKE_STALLS
from corral.base.ids import NodeId
from corral.base.time import FOREVER, MILLISECOND, Instant, Nanoseconds
from corral.comm.actions import Abandon, Connect
from corral.comm.contact import Route
from corral.comm.shared import Shared

ERRORS_MAX: Final = 32  # far more than the routes of a contact


@final
class _Try:
    """One route. `at` is the time of its next attempt or, while `attempt` is under way, the end of that attempt."""

    __slots__ = ("at", "attempt", "reached", "refused", "route", "tried")

    def __init__(self, route: Route, at: Instant) -> None:
        self.route = route
        self.at = at
        self.attempt = 0
        self.tried = False
        self.reached = False  # The peer's kernel has answered the present attempt.
        self.refused = False  # the result of the last attempt


@final
class Dialer:
    """The owner calls `tick` at `deadline`. `backoff` is the next pause.
    `errors` has the last failure for each address. `stalled` is the address at which messages or TLS have stalled,
    until a session is connected there again."""

    def __init__(self, shared: Shared, node: NodeId, *, only_probes: bool) -> None:
        self._shared = shared
        self._node = node
        self._only_probes = only_probes  # A probe needs no speed, and must report a stall that large packets cause.
        self._tries: list[_Try] = []
        self.backoff = shared.limits.backoff_min_ns
        self.deadline: Instant = FOREVER
        self.errors: dict[str, str] = {}
        self.stalled = ""

    def plan(self, now: Instant, routes: tuple[Route, ...], delay: Nanoseconds) -> None:
        """Tries these routes and no others, the first one after `delay`. An attempt that is under way goes on."""
        running = {each.route: each for each in self._tries if each.attempt}
        self._tries = []
        at = now + delay
        for route in routes:
            each = running.pop(route, None)
            if each is None:
                each = _Try(route, at)
                at += self._shared.limits.stagger_ns
            self._tries.append(each)
        for unwanted in running.values():
            self._shared.out.append(Abandon(unwanted.attempt))
        self._begin_due(now)

    def stop(self) -> None:
        self.plan(0, (), 0)

    def pause(self, urgent: bool) -> Nanoseconds:
        """Returns the pause after a failure. It doubles up to a limit, which is lower while a session waits for a
        connection."""
        limits = self._shared.limits
        pause = min(self.backoff, limits.reconnect_max_ns if urgent else limits.backoff_max_ns)
        self.backoff = 2 * pause
        return pause

    def reached(self, attempt: int) -> None:
        each = self._find(attempt)
        if each is not None:
            each.reached = True

    def connected(self, attempt: int) -> Route | None:
        """Ends all other attempts and returns the route of this one, or None if it is not under way here."""
        each = self._find(attempt)
        if each is None:
            return None
        each.attempt = 0
        self.errors.clear()
        self.stop()
        return each.route

    def failed(self, now: Instant, attempt: int, refused: bool, reason: str) -> bool:
        """Notes a failure, after which the owner calls `again`, `plan` or `stop`. Returns whether the attempt was
        under way here."""
        each = self._find(attempt)
        if each is None:
            return False
        each.attempt = 0
        each.at = FOREVER
        each.refused = refused
        if refused and each.route.address == self.stalled:
            self.stalled = ""  # The process has ended, which explains the stall.
        if len(self.errors) >= ERRORS_MAX:
            self.errors.clear()
        self.errors[each.route.address] = reason
        for waiting in self._tries:
            if not waiting.tried:
                waiting.at = now  # it has waited only for the attempt that failed
                break
        return True

    def all_refused(self) -> bool:
        return all(each.refused for each in self._tries)

    def again(self, now: Instant, urgent: bool) -> None:
        """Plans the next attempt on each route that has failed."""
        for each in self._tries:
            if each.at == FOREVER:
                each.at = now + self.pause(urgent)
        self._begin_due(now)

    def tick(self, now: Instant, urgent: bool) -> None:
        for each in self._tries:
            if each.attempt and now >= each.at:
                self._shared.out.append(Abandon(each.attempt))
                if each.reached:  # The handshake of OpenSSL 3.5 has full packets.
                    self.stalled = each.route.address
                limit_ms = self._shared.limits.handshake_ns // MILLISECOND
                cause = HANDSHAKE_STALLS if each.reached else f"did not answer within {limit_ms} ms"
                self.failed(now, each.attempt, False, f"{each.route.address} {cause}")
        self.again(now, urgent)

    def _find(self, attempt: int) -> _Try | None:
        for each in self._tries:
            if attempt and each.attempt == attempt:
                return each
        return None

    def _begin_due(self, now: Instant) -> None:
        self.deadline = FOREVER
        for each in self._tries:
            if not each.attempt and now >= each.at:
                each.attempt = self._shared.next_attempt()
                each.at = now + self._shared.limits.handshake_ns
                each.tried, each.reached = True, False
                source, address = each.route
                is_small = self._only_probes or address == self.stalled
                self._shared.out.append(Connect(each.attempt, address, self._node, source, is_small))
            self.deadline = min(self.deadline, each.at)
