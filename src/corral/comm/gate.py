"""Separates the messages of one round of a service group from the messages of the next.

Every frame carries its group's round. Frames of an older round are dropped, frames of the current round are delivered,
and frames of a newer round are held, up to a limit, until that round starts here. There is one gate for each port of a
group. The runner of the group (a participant's service manager) passes it each batch that comm delivers, calls
`advance` when a round starts and `forget` when a session ends. Why: docs/internals/design/comm.md.

Invariants:
  COMM-7  The messages that a gate releases belong to its current round, and those of one peer keep their order.
  COMM-8  The held messages of a peer stay within `frames_max` and `bytes_max`; OVERFLOW asks for the session to be
          broken.
"""

from typing import Final, final

from corral.base.ids import MemberId

# Results of `RoundGate.receive` for a batch.
DELIVER: Final = 0  # of the current round: to be delivered now
HELD: Final = 1
OLD: Final = 2  # of an older round: dropped and counted
OVERFLOW: Final = 3  # dropped with all held frames of the peer: break its session, because a FIFO has no gaps

FRAMES_MAX: Final = 16384  # per peer
BYTES_MAX: Final = 16 << 20  # per peer


@final
class _Held:
    """The frames of one peer that belong to a later round."""

    __slots__ = ("batches", "byte_count", "frame_count")

    def __init__(self) -> None:
        self.batches: list[tuple[int, list[bytes]]] = []
        self.frame_count = 0
        self.byte_count = 0


@final
class RoundGate:
    def __init__(self, round_id: int = 0, *, frames_max: int = FRAMES_MAX, bytes_max: int = BYTES_MAX) -> None:
        self.round_id = round_id
        self.dropped = 0  # frames of older rounds
        self._frames_max = frames_max
        self._bytes_max = bytes_max
        self._held: dict[MemberId, _Held] = {}

    def receive(self, peer: MemberId, round_id: int, payloads: list[bytes]) -> int:
        """DELIVER, HELD, OLD or OVERFLOW, for the whole batch."""
        if round_id < self.round_id:
            self.dropped += len(payloads)
            return OLD
        held = self._held.get(peer)
        if round_id == self.round_id:
            if held is None:
                return DELIVER
            # The peer has already sent messages of a newer round.
            # To deliver this batch now would break the peer's order.
            self.dropped += len(payloads)
            return OLD
        if held is None:
            held = self._held[peer] = _Held()
        elif held.batches[-1][0] > round_id:
            self.dropped += len(payloads)
            return OLD
        held.frame_count += len(payloads)
        for payload in payloads:
            held.byte_count += len(payload)
        if held.frame_count > self._frames_max or held.byte_count > self._bytes_max:
            del self._held[peer]
            return OVERFLOW
        held.batches.append((round_id, payloads))
        return HELD

    def advance(self, round_id: int) -> list[tuple[MemberId, list[bytes]]]:
        """Starts a round and returns the messages held for it, peers in order of their ids.
        Nothing for the current round."""
        assert round_id >= self.round_id, "COMM-7: rounds only rise"
        self.round_id = round_id
        released: list[tuple[MemberId, list[bytes]]] = []
        for peer in sorted(self._held):
            ready = self._release(self._held[peer])
            if ready:
                released.append((peer, ready))
        self._held = {peer: held for peer, held in self._held.items() if held.batches}
        return released

    def _release(self, held: _Held) -> list[bytes]:
        ready: list[bytes] = []
        later: list[tuple[int, list[bytes]]] = []
        for round_id, payloads in held.batches:
            if round_id > self.round_id:
                later.append((round_id, payloads))
                continue
            held.frame_count -= len(payloads)
            for payload in payloads:
                held.byte_count -= len(payload)
            if round_id == self.round_id:
                ready.extend(payloads)
            else:
                self.dropped += len(payloads)
        held.batches = later
        return ready

    def forget(self, peer: MemberId) -> None:
        """The session with this peer has ended: none of its messages may be delivered any more (COMM-3)."""
        self._held.pop(peer, None)
