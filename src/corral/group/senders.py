"""The entries that members at this node want to have ordered: their queues, and the limit for entries in transit.

A node may have WINDOW bytes of entries that are not stable. Members take turns with one batch each, so that each gets
its share. A member whose group is congested waits. An entry is *submitted* when it has left its queue.
"""

from collections import deque
from typing import Final, final

from corral.base.ids import NodeId
from corral.group.decisions import is_decision
from corral.group.wire import LEFT, MARK, MARK_GROUP, MESSAGES, QUORUM, Entry

WINDOW: Final = 4 << 20
ENTRY_COST: Final = 128  # of the window, in addition to the body

Refused = list[tuple[int, int]]  # member and its batch


@final
class LocalSender:
    """A member at this node. `queue`: entries without a sequence, each with the member's own number for the batch.
    `undecided`: submitted decisions without a confirmation; the member leaves only after these."""

    __slots__ = ("group", "leaving", "number", "queue", "undecided")

    def __init__(self, number: int, group: str) -> None:
        self.number: Final = number
        self.group: Final = group
        self.queue: Final[deque[tuple[Entry, int]]] = deque()
        self.leaving = False
        self.undecided = 0


@final
class Senders:
    """The senders at this node. `submitted`: own entries that are not numbered yet, oldest first."""

    def __init__(self, node: NodeId) -> None:
        self.node: Final = node
        self.members: Final[dict[int, LocalSender]] = {}
        self.congested: Final[dict[str, set[NodeId]]] = {}  # groups, with the nodes that have a slow member
        self.submitted: Final[deque[Entry]] = deque()
        self._turns: deque[LocalSender] = deque()  # members with entries in their queue
        self._unstable: deque[tuple[int, int]] = deque()  # own numbered entries: number, cost
        self._window = 0  # cost of `submitted` and `_unstable`
        self._batches: dict[int, tuple[int, int]] = {}  # sequence of an undelivered entry: member, batch
        self._sequence = 0

    def queue(
        self,
        number: int,
        kind: int,
        body: bytes,
        *,
        flags: int = 0,
        target: tuple[NodeId, int] | None = None,
        batch: int = 0,
    ) -> None:
        """Ignored when the member has left or is leaving."""
        member = self.members.get(number)
        if member is None or member.leaving:
            return
        if not member.queue:
            self._turns.append(member)
        member.queue.append((Entry(self.node, 0, member.group, number, kind, flags, target, body), batch))

    def congest(self, group: str, node: NodeId, on: bool) -> None:
        nodes = self.congested.setdefault(group, set())
        if on:
            nodes.add(node)
        else:
            nodes.discard(node)
        if not nodes:
            del self.congested[group]

    def take(self, quorate: bool) -> tuple[list[Entry], Refused]:
        """Returns the entries that may be submitted now, and the batches that must not be submitted because they need a
        quorum."""
        entries: list[Entry] = []
        refused: Refused = []
        parked: list[LocalSender] = []
        while self._turns and self._window < WINDOW:
            member = self._turns.popleft()
            entry, batch = member.queue[0]
            if (entry.kind == MESSAGES and member.group in self.congested) or (entry.kind == LEFT and member.undecided):
                parked.append(member)
                continue
            member.queue.popleft()
            if member.queue:
                self._turns.append(member)
            if entry.flags & QUORUM and not quorate:
                refused.append((member.number, batch))
            else:
                member.undecided += is_decision(entry)
                entries.append(self._submit(entry, batch))
        self._turns.extend(parked)
        return entries, refused

    def mark(self) -> Entry:
        """Submits a MARK. It needs no room in the window, because only one is in transit."""
        return self._submit(Entry(self.node, 0, MARK_GROUP, 0, MARK), 0)

    def _submit(self, queued: Entry, batch: int) -> Entry:
        self._sequence += 1
        self._batches[self._sequence] = (queued.member, batch)
        self._window += len(queued.body) + ENTRY_COST
        entry = Entry(
            queued.origin,
            self._sequence,
            queued.group,
            queued.member,
            queued.kind,
            queued.flags,
            queued.target,
            queued.body,
        )
        self.submitted.append(entry)
        return entry

    def oldest_submitted(self, sequence: int) -> Entry | None:
        """The entry that must get its number next, if that is `sequence`."""
        return self.submitted[0] if self.submitted and self.submitted[0].sequence == sequence else None

    def numbered(self, number: int, entry: Entry) -> None:
        """An own entry has received its number. Entries are numbered in the order in which they were submitted."""
        first = self.submitted.popleft()
        assert first.sequence == entry.sequence, "GROUP-4"
        self._unstable.append((number, len(entry.body) + ENTRY_COST))

    def settled(self, stable: int) -> None:
        while self._unstable and self._unstable[0][0] <= stable:
            self._window -= self._unstable.popleft()[1]

    def batch_of(self, entry: Entry) -> int:
        """The member's number for an own entry that is being delivered."""
        return self._batches[entry.sequence][1]

    def delivered(self, entry: Entry) -> tuple[int, int]:
        """The member that sent this entry, and its number for the batch."""
        return self._batches.pop(entry.sequence)

    def view_ended(self) -> None:
        """All submitted entries have been delivered."""
        self.submitted.clear()
        self._unstable.clear()
        self._window = 0
