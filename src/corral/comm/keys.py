"""The keys of the datagrams to and from one peer, and their change from one handshake to the next.

Between corralds with FEATURE_OUTLAST the keys outlast their session for a while, so that heartbeats go on while TCP is
too slow to carry a session. The called side has the keys of a new session first. It goes on sealing with the old ones
until a datagram shows that its WELCOME has arrived, because TCP may hold that back too.

  COMM-17 Datagrams pass for `outlast_ns` after the end of a session and no longer, and without a gap into the next
          session. They end with the session if the peer has left, is gone, or lacks the feature.
"""

from typing import final

from corral.base.time import FOREVER, Instant
from corral.comm.seal import Opener, Sealer


@final
class DatagramKeys:
    """The owner calls `clear` at `deadline`."""

    def __init__(self) -> None:
        self.sealer: Sealer | None = None
        self.deadline: Instant = FOREVER
        self._opener: Opener | None = None  # of the same handshake as `sealer`
        self._other: Opener | None = None  # of the handshake of `_next`, or else of the previous one
        self._next: Sealer | None = None  # The peer may not have these keys yet.

    def take(self, sealer: Sealer, opener: Opener, *, peer_has_them: bool) -> None:
        self.deadline = FOREVER
        if peer_has_them or self.sealer is None:
            self._use(sealer, opener)
        else:
            self._next, self._other = sealer, opener

    def _use(self, sealer: Sealer, opener: Opener) -> None:
        self._next, self._other = None, self._opener
        self.sealer, self._opener = sealer, opener

    def opener(self, key_id: int) -> Opener | None:
        for opener in (self._opener, self._other):
            if opener is not None and opener.key_id == key_id:
                return opener
        return None

    def opened(self, opener: Opener) -> None:
        """Notes an authentic datagram, which proves that the peer has its keys."""
        if self._next is not None and opener is self._other:
            self._use(self._next, opener)

    def clear(self) -> None:
        self.sealer = self._next = None
        self._opener = self._other = None
        self.deadline = FOREVER
