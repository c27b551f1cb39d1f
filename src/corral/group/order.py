"""The total order of one view, up to the last entry that this node has.

The member with the lowest node id is the *sequencer*: it numbers entries 1, 2, 3 ... and sends them to the others over
sessions that keep their order, so each member has all entries up to some number and none after it. An entry is *stable*
when every member of the view has it. Unstable entries are kept, because a member that lacks one may need it in a view
change.
"""

from typing import Final, final

from corral.base.ids import NO_VIEW, NodeId, ViewId
from corral.group.wire import Entry


@final
class Order:
    """The entries of one view, in their order. `part`: 0, or the lowest member if only some members of the view have
    reached it (see `change.py`). `base`: the position of the last item before this view. `unnumbered`: None until this
    node has every entry of all members, in a change of the view. Then the entries without a number, which another
    member may have delivered already. `bound`: this node has sent Complete in a change of the view, so a companion may
    have ended it after `received`. `heritage`: the epoch of the newest quorate view from which the members have the
    states of their groups; 0: none."""

    def __init__(
        self, view: ViewId, part: NodeId, members: tuple[NodeId, ...], quorate: bool, base: int, heritage: int
    ) -> None:
        self.view: Final = view
        self.part: Final = part
        self.members: Final = members
        self.quorate: Final = quorate
        self.base: Final = base
        self.heritage: Final = heritage
        self.sequencer: Final = members[0]
        self.received = 0
        self.stable = 0
        self.last: Final[dict[NodeId, int]] = {}  # highest `sequence` that is numbered, by origin
        self.bound = False
        self.unnumbered: list[Entry] | None = None
        self._kept: list[Entry] = []  # those above `stable`
        self.acknowledged: Final = dict.fromkeys(members, 0)  # known to the sequencer alone

    @property
    def open(self) -> bool:
        """True if entries can be numbered: every member of the view has begun it or will."""
        return self.view != NO_VIEW and not self.part

    def append(self, entry: Entry) -> int:
        """Returns the number of the entry."""
        assert entry.sequence > self.last.get(entry.origin, 0), "GROUP-4"
        self.last[entry.origin] = entry.sequence
        self._kept.append(entry)
        self.received += 1
        return self.received

    def after(self, number: int) -> list[Entry]:
        """The entries above `number`, which must not be below `stable`."""
        assert self.stable <= number, "GROUP-3"
        return self._kept[number - self.stable :]

    def acknowledge(self, node: NodeId, number: int) -> int:
        """Records on the sequencer that `node` has everything up to `number`. Returns the number up to which all
        members have it."""
        if self.acknowledged.get(node, number) < number <= self.received:
            self.acknowledged[node] = number
        return min(self.acknowledged.values())

    def settle(self, stable: int) -> bool:
        """Every member has the entries up to `stable`. Returns whether this node did not know that yet."""
        if not self.stable < stable <= self.received:
            return False
        del self._kept[: stable - self.stable]
        self.stable = stable
        return True
