"""The membership state that a node keeps on disk: the sum of the records in its log.

`State.apply(record)` is the only way to change the state, at run time and at recovery. So the state in memory always
equals the content of the log. `wire.py` describes the records and the order in which they are written. A start does
this:

    state = recover(records); incarnation = state.next_incarnation(wall_seconds)
    append Started(incarnation), durably, before any message of this incarnation leaves the node

A node *has memory* while it holds a quorum record. `first_state` writes the record for a new cluster; otherwise a
quorate view does.

CMAN-4   The promised epoch never falls, across crashes too.
CMAN-23  A node gives up its memory exactly when a peer knows an incarnation of it that its log has missed.
"""

from collections.abc import Iterable
from typing import Final, final

from corral.base.ids import NO_VIEW, Incarnation, NodeId, NodeIncarnation, ViewId
from corral.base.view import QuorumRecord, View
from corral.cman.wire import (
    AcceptedView,
    ActiveView,
    CleanStop,
    ExcludedBy,
    Forgotten,
    InstalledView,
    Known,
    PromisedView,
    Record,
    RecordHeld,
    Started,
)

ACCEPTED_MAX: Final = 16  # quorate views kept since the active one; beyond that, older ones are united
LIVES_MAX: Final = 64


@final
class State:
    """The sum of the log. All fields may be read; only `apply` changes them."""

    __slots__ = (
        "accepted",
        "accepted_id",
        "active",
        "clean_stop",
        "excluded",
        "installed",
        "known",
        "left",
        "lives",
        "promised",
        "record",
        "since",
    )

    def __init__(self) -> None:
        # These are the newest incarnations, the oldest first. The node has had no other one since the first of them.
        self.lives: list[Incarnation] = [0]
        self.clean_stop = False
        self.record: QuorumRecord | None = None
        self.promised: ViewId = NO_VIEW
        self.accepted_id: ViewId = NO_VIEW  # the newest accepted view, quorate or not
        self.accepted: list[View] = []  # quorate ones from the newest active on, oldest first
        self.left: tuple[NodeIncarnation, ...] = ()
        self.installed: ViewId = NO_VIEW
        self.active: ViewId = NO_VIEW
        self.excluded = False
        self.known: dict[NodeId, Incarnation] = {}  # the highest in an accepted view
        self.since: dict[NodeId, int] = {}  # epoch of the first such view

    @property
    def incarnation(self) -> Incarnation:
        """The newest incarnation, or 0 if the node never ran."""
        return self.lives[-1]

    @property
    def newest(self) -> View | None:
        """The newest quorate view accepted here."""
        return self.accepted[-1] if self.accepted else None

    @property
    def quiet(self) -> bool:
        """True if a node that starts with this state must be quiet at first. Read it before Started is applied."""
        return not self.clean_stop and (self.incarnation != 0 or self.record is None)

    def has_missed(self, incarnation: Incarnation) -> bool:
        """Returns whether this incarnation has run with another log. Then this one is an earlier copy, or the first
        state once more."""
        return incarnation > self.lives[0] and incarnation not in self.lives

    def next_incarnation(self, wall_seconds: int) -> Incarnation:
        return max(self.incarnation + 1, wall_seconds)

    def apply(self, record: Record) -> None:
        if isinstance(record, PromisedView):
            assert record.id.epoch > self.promised.epoch, "CMAN-4"
            self.promised = record.id
        elif isinstance(record, AcceptedView):
            self._accept(record)
        elif isinstance(record, InstalledView):
            self.installed = record.id
            self.excluded = False
        elif isinstance(record, ActiveView):
            self._activate(record.id)
        elif isinstance(record, RecordHeld):
            self.record = record.record
        elif isinstance(record, Started):
            earlier = [] if self.record is None else self.lives[1 - LIVES_MAX :]
            self.lives = [*earlier, record.incarnation]
            self.clean_stop = False
        elif isinstance(record, CleanStop):
            self.clean_stop = True
        elif isinstance(record, ExcludedBy):
            self.excluded = True
        elif isinstance(record, Forgotten):
            self.lives = [max(self.incarnation, record.known)]
            self.record = None
        elif isinstance(record, Known):
            self.known = {member.node: member.incarnation for member in record.incarnations}
            self.since = {member.node: epoch for member, epoch in zip(record.incarnations, record.since, strict=False)}

    def _accept(self, record: AcceptedView) -> None:
        view = record.view
        self.accepted_id = view.id
        for member in view.members:
            if member.incarnation > self.known.get(member.node, 0):
                self.known[member.node] = member.incarnation
                self.since[member.node] = view.id.epoch
        self.left = record.left
        if record.active > self.active:
            self._activate(record.active)
            self.left = record.left
        if view.quorate:
            self.accepted.append(view)
            if len(self.accepted) > ACCEPTED_MAX:
                # The first may be the active view, and the last is the newest. So two views between them are united.
                self.accepted[1:3] = [united(self.accepted[1], self.accepted[2])]

    def _activate(self, view_id: ViewId) -> None:
        if view_id > self.active:
            self.active = view_id
            self.accepted = [view for view in self.accepted if view.id >= view_id or view is self.accepted[-1]]
            if view_id == self.accepted_id:
                self.left = ()

    def compact(self) -> list[Record]:
        """The shortest log with the same sum, for `Store.replace`."""
        nodes = sorted(self.known)
        records: list[Record] = [
            Known(tuple(NodeIncarnation(n, self.known[n]) for n in nodes), tuple(self.since[n] for n in nodes))
        ]
        records.append(Started(self.lives[0]))
        if self.record is not None:
            records.append(RecordHeld(self.record))
        records += map(Started, self.lives[1:])
        if self.clean_stop:
            records.append(CleanStop())
        if self.active != NO_VIEW:
            records.append(ActiveView(self.active))
        for view in self.accepted:
            records.append(AcceptedView(view, self.left))
        if self.accepted_id != (self.accepted[-1].id if self.accepted else NO_VIEW):
            records.append(AcceptedView(View(self.accepted_id, (), False), self.left))
        if self.installed != NO_VIEW:
            records.append(InstalledView(self.installed))
        if self.promised != NO_VIEW:
            records.append(PromisedView(self.promised))
        if self.excluded:
            records.append(ExcludedBy(self.installed))
        return records


def united(older: View, newer: View) -> View:
    """One entry for two views, because the members of both may have run services."""
    return View(newer.id, tuple(sorted(set(older.members) | set(newer.members))), newer.quorate)


def recover(records: Iterable[Record]) -> State:
    state = State()
    for record in records:
        state.apply(record)
    return state


def first_state(record: QuorumRecord) -> list[Record]:
    """The first log of each node of a new cluster, written by `corral init` and `corral up`."""
    return [RecordHeld(record)]
