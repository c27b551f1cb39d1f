"""Sends the states of groups between members, outside the total order.

    donor --GiveState--> its corrald --StatePart--> corrald of the receiver --StatePart--> receiver
          <--StateTaken--            <--StateTaken--                       <--TakeState---

The receiver answers each part when its program has taken it. At most AHEAD_BYTES to one node may be without an answer;
further parts wait here, and a donor sends only GIVEN_BYTES ahead. Above the limit each receiver can still get one part
at a time, because the others may take nothing for long.

A transfer is open from the place where the engine assigns the donor until the receiver has everything, departs or gets
another donor. Parts of other transfers are refused. The end of a session closes all transfers to that node, because
parts may be lost with it and the receiver must not get the parts after them. The view change that follows assigns the
donors again.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Callable
from typing import Final, final

from corral.api.group import GroupMember
from corral.base.ids import NodeId
from corral.group.table import Seat, seat
from corral.group.wire import StatePart, StateTaken
from corral.node.groups.watch import TICKS, Arrivals, Progress

AHEAD_BYTES: Final = 8 << 20
PART_BYTES: Final = 256  # A waiting part counts this much besides its data.


@final
class StateTransfer:
    """The state of `donor`, which is on this node, for `receiver`. `ahead`: bytes sent without an answer."""

    __slots__ = ("ahead", "donor", "position", "progress", "receiver", "waiting")

    def __init__(self, donor: GroupMember, receiver: GroupMember, position: int) -> None:
        self.donor: Final = donor
        self.receiver: Final = receiver
        self.position: Final = position
        self.ahead = 0
        self.progress: Final = Progress()
        self.waiting: Final[deque[StatePart]] = deque()


@final
class Transfers:
    """Passes the parts of state transfers between members. `send` reaches the group service of another node, and
    returns whether there is a session. `give` and `answer` reach members on this node; `give` returns whether the
    member exists."""

    def __init__(
        self,
        me: NodeId,
        send: Callable[[NodeId, StatePart | StateTaken], bool],
        give: Callable[[StatePart], bool],
        answer: Callable[[StateTaken], None],
    ) -> None:
        self.arrivals: Final = Arrivals()
        self._me = me
        self._send = send
        self._give = give
        self._answer = answer
        self.waiting_bytes = 0  # of the parts of all transfers
        self._open: dict[Seat, StateTransfer] = {}  # by the receiver, which has one donor at a time
        self._stalled: defaultdict[NodeId, dict[Seat, StateTransfer]] = defaultdict(dict)  # those with parts that wait
        self._ahead: Counter[NodeId] = Counter()  # bytes sent to that node without an answer

    # --- beginning and end -------------------------------------------------------------------------------------------

    def open(self, donor: GroupMember, receiver: GroupMember, position: int) -> None:
        self.close(seat(receiver))
        self._open[seat(receiver)] = StateTransfer(donor, receiver, position)

    def close(self, receiver: Seat) -> None:
        """The receiver has departed or gets another donor."""
        transfer = self._open.get(receiver)
        if transfer is not None:
            self._end(transfer)
            self._answer(_refusal(transfer.donor, transfer.receiver, transfer.position, transfer.ahead))
            self._go_on(receiver[0])

    def member_ended(self, number: int) -> None:
        """A member on this node has left its group."""
        self.close((self._me, number))
        self.arrivals.forget(number)
        for receiver in [place for place, transfer in self._open.items() if transfer.donor.number == number]:
            self.close(receiver)

    def view_begun(self) -> None:
        """Every member that waits for a state from another node gets a new donor."""
        for node in {place[0]: None for place in self._open if place[0] != self._me}:
            self.peer_down(node)

    def peer_down(self, node: NodeId) -> None:
        for receiver in [place for place in self._open if place[0] == node]:
            self.close(receiver)

    @property
    def active(self) -> bool:
        return bool(self._open or self.arrivals.expected)

    def tick(self) -> list[StateTransfer]:
        """Returns the transfers whose donor has owed a part for `recover` or longer."""
        return [transfer for transfer in self._open.values() if transfer.progress.tick() >= TICKS]

    def _end(self, transfer: StateTransfer) -> None:
        place = seat(transfer.receiver)
        del self._open[place]
        self.waiting_bytes -= sum(len(part.part) + PART_BYTES for part in transfer.waiting)
        transfer.waiting.clear()
        self._stalled[place[0]].pop(place, None)
        self._ahead[place[0]] -= transfer.ahead

    # --- parts and answers -------------------------------------------------------------------------------------------

    def part(self, part: StatePart) -> None:
        """A part from a donor on this node."""
        place = seat(part.receiver)
        transfer = self._open.get(place)
        if transfer is None or not _belongs(part, transfer):
            self._answer(_refusal(part.donor, part.receiver, part.position, len(part.part)))
            return
        transfer.progress.given(part)
        transfer.waiting.append(part)
        self.waiting_bytes += len(part.part) + PART_BYTES
        self._stalled[place[0]][place] = transfer
        self._go_on(place[0])

    def taken(self, answer: StateTaken) -> None:
        """An answer from a receiver on this node."""
        self.arrivals.taken(answer)
        if answer.donor.node == self._me:
            self._answered(answer)
        else:
            self._send(answer.donor.node, answer)

    def received(self, message: StatePart | StateTaken) -> None:
        """A message from another node."""
        if isinstance(message, StateTaken):
            self._answered(message)
        else:
            self._hand_over(message)

    def _go_on(self, node: NodeId) -> None:
        for place, transfer in list(self._stalled[node].items()):
            while transfer.waiting and (not transfer.ahead or self._ahead[node] < AHEAD_BYTES):
                part = transfer.waiting.popleft()
                self.waiting_bytes -= len(part.part) + PART_BYTES
                transfer.ahead += len(part.part)
                self._ahead[node] += len(part.part)
                if node == self._me:
                    self._hand_over(part)
                elif not self._send(node, part):
                    self.close(place)
            if not transfer.waiting:
                self._stalled[node].pop(place, None)

    def _hand_over(self, part: StatePart) -> None:
        if self._give(part):
            self.arrivals.given(part)
        else:
            self.taken(_refusal(part.donor, part.receiver, part.position, len(part.part)))

    def _answered(self, answer: StateTaken) -> None:
        place = seat(answer.receiver)
        transfer = self._open.get(place)
        if transfer is None or not _belongs(answer, transfer):
            return
        transfer.progress.taken(answer)
        taken = min(answer.taken, transfer.ahead)
        transfer.ahead -= taken
        self._ahead[place[0]] -= taken
        if answer.whole:
            self._end(transfer)
        self._answer(answer)
        self._go_on(place[0])


def _belongs(message: StatePart | StateTaken, transfer: StateTransfer) -> bool:
    place = transfer.donor, transfer.receiver, transfer.position
    return (message.donor, message.receiver, message.position) == place


def _refusal(donor: GroupMember, receiver: GroupMember, position: int, taken: int) -> StateTaken:
    """The answer when the receiver does not exist, or has another donor by now."""
    return StateTaken(donor, receiver, position, taken, whole=True)
