"""A master that leaves in good order hands over the values of its resources (DLM-9).

The member that leaves waits until the locks of its own clients have ended. From then on it decides nothing any more and
only repeats answers. It sends each other member the values of the resources on which that member has locks or has
requested some, and leaves the group when all have answered (`Departure`). The next round gives those resources new
masters, and the holders of locks send them the values (`HandedOver`).

A request that waits needs the value too, because the last lock beside it may end with its member. But this member may
also leave without having handed over everything, for example because the lockspace is stopped for too long. So its last
message to each member says that there are no more values. Without it, a member does not know what became of the values
for which it waits, and claims their names as if the master had died (`recovery.py`).

The sender decided nothing after it had sent a value, and messages between two members keep their order. Hence a holder
that has the value knows two things: an operation that the old master has not answered was not done, and the value is
still the last one. The second is no longer certain when another master may have granted something. That is possible as
soon as this member has reported the round as done, because the round may have finished on other members although it did
not finish here. If that master is gone too, the value that was kept does not count any more.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, islice
from typing import Final, final

from corral.api.dlm import PR
from corral.base.ids import MemberId
from corral.dlm.resource import LockEntry, Resource
from corral.dlm.space import Space
from corral.dlm.wire import CHUNK, HandOver, ResourceValue

CHECKED_MAX: Final = 8192  # locks in one step


@final
class Departure:
    """The side of the member that leaves."""

    def __init__(self, space: Space) -> None:
        self._space = space
        # By member: resources whose values it has not received yet; None when it has only to answer the last message.
        self._rest: dict[MemberId, Iterator[Resource] | None] = {}
        # By member: its locks that are not examined yet; the values of the locks that may write are sent first.
        self._first: dict[MemberId, Iterator[LockEntry]] = {}
        self.begun = False
        self.reported = False  # MayLeave was emitted

    @property
    def done(self) -> bool:
        return not self._rest

    def hand_over(self, unclaimed: list[Resource], leaving: frozenset[MemberId]) -> None:
        """Begin with all members; again in each round, because a stopped member has lost it.

        The first message is empty. Before a member answers it, the member has sent every operation again whose answer
        was lost. So it has all answers before the first value.

        Members that may write a resource receive its value before all others. Without the value, such a member counts
        its last write as done if this member dies. Then no other one may have the old value.

        `unclaimed`: resources that had no lock after the last round, but keep a value for requests that are on their
        way from any member. `leaving`: members that have handed over everything themselves. They need no value, and
        may have left already."""
        self.begun = True
        self.interrupt()
        space = self._space
        unused = [resource for _, resource in space.tossed]
        kept = [resource for resource in (*unclaimed, *unused) if resource.recovered and resource.idle]
        for peer in space.members:
            if peer == space.me or peer in leaving:
                continue
            copies = space.copies.get(peer, {})
            last = not copies and not kept
            self._rest[peer] = None
            if not last:
                self._rest[peer] = chain((copy.resource for copy in copies.values()), kept)
                self._first[peer] = iter(copies.values())
            space.send.append((peer, HandOver([], last)))

    def interrupt(self) -> None:
        """A new round begins, in which the locks of other members may end."""
        self._rest.clear()
        self._first.clear()

    def answered(self, peer: MemberId) -> None:
        """Send a member the next values: one message at a time, so that a million locks do not cause a long step."""
        if peer not in self._rest:
            self._space.counters.stale += 1
            return
        if self._rest[peer] is None:
            del self._rest[peer]
        elif peer not in self._first:
            self._send_rest(peer)
        else:
            self._send_first(peer)

    def _send_first(self, peer: MemberId) -> None:
        some = []
        for checked, copy in enumerate(self._first[peer], 1):
            if copy.granted > PR:
                some.append(copy.resource)
            if len(some) == CHUNK or checked == CHECKED_MAX:
                break
        else:
            if not some:
                del self._first[peer]
                if not self._first:
                    for other in self._rest:
                        self._send_rest(other)
                return
        self._send(peer, some, False)

    def _send_rest(self, peer: MemberId) -> None:
        rest = self._rest[peer]
        if rest is None:
            return
        some = list(islice(rest, CHUNK))
        last = len(some) < CHUNK
        if last:
            self._rest[peer] = None
        self._send(peer, some, last)

    def _send(self, peer: MemberId, some: list[Resource], last: bool) -> None:
        resources = {resource.name: resource for resource in some}
        self._space.send.append((peer, HandOver([self._value(resource) for resource in resources.values()], last)))

    def _value(self, resource: Resource) -> ResourceValue:
        me = self._space.me
        writers = {
            me if lock.holder is None else lock.holder
            for lock in (*resource.granted, *resource.converting)
            if lock.granted > PR
        }
        return ResourceValue(
            resource.name, resource.value, resource.value_sequence, resource.value_valid, tuple(sorted(writers))
        )


@final
class _Kept:
    __slots__ = ("brought_by", "left_by", "successor", "value")

    def __init__(self, value: ResourceValue, left_by: MemberId | None) -> None:
        self.value = value
        self.left_by = left_by  # None: another holder sent it
        self.brought_by: set[MemberId] = set()  # holders that sent it in this round
        self.successor: MemberId | None = None  # the master that may have granted something since

    def is_current(self, members: tuple[MemberId, ...]) -> bool:
        """True if the master that leaves is still a member. One that left and has joined again does not count."""
        return self.left_by in members and self.successor is None


@final
class HandedOver:
    """The side of the members that stay:
    values of resources whose master leaves or has left, until the next round ends."""

    __slots__ = ("_complete", "_kept", "_space")

    def __init__(self, space: Space) -> None:
        self._space = space
        self._kept: dict[bytes, _Kept] = {}
        self._complete: set[MemberId] = set()  # members that have sent their last value

    def get(self, name: bytes) -> ResourceValue | None:
        kept = self._kept.get(name)
        return None if kept is None else kept.value

    @property
    def leaving(self) -> frozenset[MemberId]:
        return frozenset(self._complete)

    def lost(self, name: bytes, master: MemberId) -> bool:
        """True if the value of `name` may be lost to a request that waited at this master, which is gone. Otherwise
        that master has ignored the request because it was about to leave."""
        return name in self._kept or master not in self._complete

    def take(self, peer: MemberId, values: list[ResourceValue], last: bool) -> None:
        """Store values from the master of these resources."""
        if last:
            self._complete.add(peer)
        for value in values:
            resource = self._space.resources.get(value.name)
            if not self._sane(value):
                self._space.counters.hostile += 1
            elif resource is None or resource.complete or resource.master not in (None, peer):
                self._space.counters.stale += 1  # the local lock has ended in the meantime
            else:
                self._kept[value.name] = _Kept(value, peer)

    def bring(self, peer: MemberId, value: ResourceValue) -> None:
        """Stores a value from a holder of locks. This member is the new master."""
        if not self._sane(value):
            self._space.counters.hostile += 1
            return
        kept = self._kept.setdefault(value.name, _Kept(value, None))
        kept.brought_by.add(peer)

    def certain(self, name: bytes) -> ResourceValue | None:
        """Returns the value for the new master, unless a member that could write may not have received it, and counts a
        write as done. A master of this version sends the value to such members first, an earlier one does not."""
        kept = self._kept.get(name)
        if kept is None:
            return None
        for writer in kept.value.writers:
            received = kept.left_by is not None if writer == self._space.me else writer in kept.brought_by
            if not received and writer in self._space.members:
                return None
        return kept.value

    def _sane(self, value: ResourceValue) -> bool:
        return value.sequence >= 0 and (value.value is None or len(value.value) == self._space.value_size)

    def begin_round(self, members: frozenset[MemberId]) -> None:
        for name, kept in tuple(self._kept.items()):
            kept.brought_by.clear()
            if kept.successor is not None and kept.successor not in members:
                del self._kept[name]

    def end_round(self, claimed: Mapping[bytes, Sequence[LockEntry]]) -> None:
        """Ends the round on this member, which reports it as done, so from now on the new masters may grant. `claimed`:
        names that have a new master, with the locks that this member holds there."""
        members = self._space.members
        self._complete.intersection_update(members)
        for name, kept in tuple(self._kept.items()):
            resource = self._space.resources.get(name)
            if resource is None:
                del self._kept[name]
            elif kept.is_current(members):
                continue  # that master decides nothing
            elif resource.master is None or not claimed.get(name):
                del self._kept[name]  # without a lock of this member, the new master may remove the resource
            else:
                kept.successor = resource.master

    def finish(self) -> None:
        """The round has finished. Only values of masters that are still members count from now on."""
        members = self._space.members
        self._kept = {name: kept for name, kept in self._kept.items() if kept.is_current(members)}
        self._complete.intersection_update(members)


def restore(resource: Resource, left: ResourceValue, members: tuple[MemberId, ...]) -> None:
    """The new master takes over the value from the old one."""
    resource.value = left.value
    resource.value_sequence = left.sequence
    resource.value_valid = left.valid and all(writer in members for writer in left.writers)
