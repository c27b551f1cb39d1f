"""The keys of this node on all its units: it admits writers, lets filesystems start, and fences.

No other node needs to know these units, because each node secures its own units before a filesystem on them starts a
round (FENCE-17).
"""

from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial
from typing import Final, Protocol, final

from corral.base.errors import FenceError
from corral.base.hostfiles import MountedDisk
from corral.base.ids import MemberId, NodeId, NodeIncarnation
from corral.base.machine import MachineControl
from corral.base.reservations import Unit, Units, Unsupported
from corral.base.time import Instant
from corral.base.view import View
from corral.base.world import World
from corral.cman.timing import Timing
from corral.config.fence import ReservationSettings
from corral.fence.keeper import Aborts, KeyChange, Standing, is_of_member
from corral.fence.key import Key
from corral.ipc import log
from corral.ipc.condition import Removal
from corral.node.fencing.keys.deciding import DecidingDisk
from corral.node.fencing.keys.rounds import KeyRounds
from corral.node.fencing.keys.site import UnitSite
from corral.node.fencing.keys.table import UnitTable
from corral.node.fencing.keys.watch import UnitWatch
from corral.node.fencing.keys.wire import ABORTS_MAX, KeyAnswer, KeyQuestion
from corral.node.supervision.participants import Local
from corral.node.supervision.supervisor import Supervisor
from corral.node.supervision.writers import Writers
from corral.wire.frame import PORT_KEYS


class KeysNode(Protocol):
    """The node, as its keys use it."""

    @property
    def supervisor(self) -> Supervisor: ...
    @property
    def machine(self) -> MachineControl | None: ...
    def settled_view(self) -> View | None: ...
    def active(self) -> bool: ...
    def lease_until(self) -> Instant: ...
    def witnesses(self) -> frozenset[NodeId]: ...
    def storage_users(self) -> set[NodeId]: ...
    def unclean(self) -> Collection[NodeIncarnation]: ...
    def keeping(self) -> frozenset[NodeId]:
        """Returns the members that have this service."""

    def left_behind(self) -> Sequence[int]:
        """Returns the pids of earlier incarnations that are not gone."""

    def deciding_disk(self) -> str:
        """Returns the LUN that the quorum record names, or ""."""

    def transmit(self, peer: MemberId, port: int, payload: bytes) -> None: ...
    def log(self, event: log.LogEvent) -> None: ...
    def start_again(self, reason: str) -> None: ...


@final
class KeyService:
    """Does nothing until `configure` gives it settings."""

    def __init__(
        self,
        world: World,
        me: NodeIncarnation,
        tag: int,
        timing: Timing,
        units: Units,
        node: KeysNode,
    ) -> None:
        self.settings: ReservationSettings | None = None
        self._writers: Final = Writers(world, timing)
        self.rounds: Final = KeyRounds(
            world,
            lambda peer, payload: node.transmit(peer, PORT_KEYS, payload),
            self._answer,
            lambda unit: unit in self.table.watches,
        )
        self._world = world
        self._me = me
        self._tag = tag
        self._timing = timing
        self._node = node
        self._fences = 0  # attempts under way
        node.supervisor.killed.cut_off, node.supervisor.delays_start = self.cut_off, self.delays_start
        node.supervisor.needs_key = lambda: self.settings is not None
        self.table: Final = UnitTable(world, units, timing, node.supervisor, self._make_watch)
        self.deciding: Final = DecidingDisk(world, self.table, node.deciding_disk)

    def configure(self, settings: ReservationSettings | None) -> None:
        """Begins, changes or ends the keeping of keys. The keys and the reservation stay on the disks in any case. A
        node that leaves takes up no other unit, because it would get the right to win there."""
        self.settings = settings
        if not self.deciding.leaves:
            named = set() if settings is None else {settings.disk, self._node.deciding_disk()} - {""}
            self.table.configure(named, enabled=settings is not None)

    @property
    def covers_writers(self) -> bool:
        """Returns whether every writer of this node writes only under its key, on reserved units."""
        return self.table.enabled and all(
            self.table.is_known(local)
            and not self.table.why_unguarded(local)
            and all(watch.keeper.ready and watch.keeper.secured is not None for watch in self._watches_of(local))
            for local in self.table.writers
        )

    @property
    def seen_at(self) -> Instant:
        """Returns the last time at which all units of this node are known to have had its key, or 0. One unit is not
        enough, because a fence leaves a unit for later that does not answer the other nodes."""
        return min((watch.keeper.seen_at for watch in self.table.watches.values()), default=0)

    def _watches_of(self, local: Local) -> list[UnitWatch]:
        return self.table.watches_of([disk.number for disk in local.disks])

    def _make_watch(self, unit: Unit, looked: Callable[[], None]) -> UnitWatch:
        site = UnitSite(self, unit.name, self._writers, self._node.left_behind)
        doubts = self.rounds.doubts_about(unit.name)
        return UnitWatch(self._world, self._me, self._tag, unit, site, doubts, self._timing, looked)

    async def leave(self, races: Callable[[], set[str]]) -> bool:
        """Prepares a clean leave, after all writers are gone. This node gives up the right to win a race on the units
        that `races()` returns, which a change may extend meanwhile. Returns whether each has answered within
        `recover`."""
        self.deciding.leaves = True
        resigned: set[str] = set()
        while units := sorted(races() - resigned):
            self.table.configure({*self.table.named, *units}, enabled=self.table.enabled)
            if not await self.deciding.resign(units[0], self._timing.recover_ns):
                return False
            resigned.add(units[0])
        return True

    async def close(self) -> None:
        self.rounds.close()
        await self.table.close()

    def changed(self) -> None:
        """Wakes the watches that are not in order. Call this when the view or the lease of this node has changed."""
        view = self.standing().view
        for watch in self.table.watches.values():
            if view is not None and not (watch.is_secured(view.id) and watch.keeper.ready) and not watch.is_unusable:
                watch.wake()

    def _checker(self, watches: Collection[UnitWatch]) -> Callable[[UnitWatch], bool]:
        """Begins new looks. Returns a function that tells whether one of them has found a unit secured."""
        since = self._world.now()
        for watch in watches:
            watch.wake()
        return lambda watch: (view := self._node.settled_view()) is not None and watch.is_secured(view.id, since)

    # -- the site of the keepers

    def now(self) -> Instant:
        return self._world.now()

    def standing(self) -> Standing:
        view, until = self._node.settled_view(), self._node.lease_until()
        lapsed = until <= self._world.now()
        acts = view is not None and view.quorate and not lapsed
        sweeps = self._node.active() or self._fences > 0
        return Standing(view if acts else None, until - self._timing.lease_ns, lapsed, sweeps, self._node.unclean())

    def users_of(self, unit: str) -> list[Local]:
        return self.table.users_of(unit)

    async def consult(self, view: View, unit: str) -> frozenset[NodeId]:
        if without := sorted(self._node.storage_users() - self._node.keeping()):
            raise FenceError(
                f"node {without[0]} has a filesystem and keeps no keys, so a reservation could cut it off: give all "
                f"nodes the same [fence] table, then unmount on node {without[0]} and restart its corrald"
            )
        others = self._others(view)
        answers = await self.rounds.ask(others, view.id, unit, self._timing.detect_ns, cut_off=False)
        if missing := [member.node for member in others if member not in answers or not answers[member].agrees]:
            raise FenceError(f"node {missing[0]} has not agreed yet to a change of the keys on disk {unit}")
        return frozenset(member.node for member, answer in answers.items() if answer.writes)

    async def aborts(self, view: View, unit: str) -> dict[NodeId, Aborts]:
        """An answer counts even if its sender is not in the view yet, so that a fence waits for no further step."""
        others = self._others(view)
        answers = await self.rounds.ask(others, view.id, unit, self._timing.detect_ns, cut_off=False)
        if missing := [member.node for member in others if member not in answers]:
            raise FenceError(
                f"node {missing[0]} has not answered yet about the removal of keys from disk {unit}: check its "
                "corrald and the network"
            )
        aborts = {
            member.node: Aborts(each.aborting, each.aborted, each.reset_age_ns) for member, each in answers.items()
        }
        return aborts | {self._me.node: self._own_aborts(unit)}

    def _own_aborts(self, unit: str) -> Aborts:
        watch = self.table.watches.get(unit)
        return Aborts() if watch is None else watch.record.aborts._replace(reset_age_ns=watch.keeper.reset_age_ns)

    def _others(self, view: View) -> list[NodeIncarnation]:
        return [member for member in view.members if member != self._me and member.node in self._node.keeping()]

    def report(self, unit: str, change: KeyChange, key: int) -> None:
        owner = Key.decode(key)
        event = log.KeyChanged(change.name.lower(), unit, f"{key:#018x}", owner.node if owner.tag == self._tag else 0)
        self._node.log(event)
        if change not in (KeyChange.TAKEN, KeyChange.FENCED) or self.deciding.leaves:
            return  # the other nodes also remove the key of a node that has left
        for local in self.users_of(unit):
            self._node.supervisor.evict(local, event.sentence(), Removal.KEY)
        if change is KeyChange.FENCED:
            self._node.start_again(f"{event.sentence()}, so it starts again as a new incarnation")
        self.reset_machine()

    def reset_machine(self) -> None:
        """Resets the machine of this fenced node, if the configuration asks for that."""
        resets = self.settings is not None and self.settings.reset
        if resets and self._node.machine is not None and not self.deciding.leaves:
            self._node.log(log.Note("node", "this node is fenced, and resets its machine"))
            try:
                self._node.machine.reset()
            except OSError as error:
                self._node.log(log.Note("node", f"the reset has failed: {error.strerror}; run corrald as root"))

    async def _answer(self, member: NodeIncarnation, question: KeyQuestion) -> KeyAnswer:
        view = self.standing().view
        agrees = view is not None and view.id == question.view and member in view.members
        if watch := self.table.watches.get(question.unit):
            watch.record.forget_members()
        if agrees and question.cut_off:
            agrees = await self._bar(member, question.unit)
        elif not self.table.enabled or not all(map(self.table.is_known, self.table.writers)):
            agrees = False  # This node cannot know yet whether it writes to that unit (FENCE-16).
        writes = any(not local.dying for local in self.users_of(question.unit))
        own, doubts = self._own_aborts(question.unit), self.rounds.doubts_about(question.unit)
        aborting = own.under_way
        if question.doubts is None and watch is not None and not watch.is_secured(question.view):
            # A member without Capability.ABORT_DOUBTS waits only for aborts under way. This keeper ends the doubts.
            aborting = (*aborting, *(doubt.victim for doubt in doubts.open()))[:ABORTS_MAX]
        return KeyAnswer(question.number, agrees, writes, aborting, own.confirmed, doubts.known, own.reset_age_ns)

    # -- writers and their filesystems

    async def admit(
        self, disk: MountedDisk, use: Callable[[], None], others: Callable[[Callable[[], None]], Awaitable[None]]
    ) -> None:
        """Calls `use`, which adds a writer, at a moment when this node has its key on every unit of the device.
        `others(use)` asks the other fence devices before that. Raises FenceError with cause and next step."""
        again = True

        def use_if_ready() -> None:
            nonlocal again
            again = not all(watch.keeper.ready for watch in self.table.watches_of([disk.number]))
            if not again:
                use()

        with self.table.wanting(disk.number):
            while again:
                again = False
                await self._prepare(disk)
                await others(use_if_ready)

    async def _prepare(self, disk: MountedDisk) -> None:
        try:
            if not disk.number:
                raise Unsupported("it is an image file")
            await self.table.find_below(disk.number)
        except Unsupported as error:
            raise FenceError(
                f"{disk.path} cannot be guarded by reservations, with which this node is fenced "
                f"({error.strerror or error}): use another disk, or another fence method"
            ) from None
        except OSError as error:
            raise FenceError(f"the disks below {disk.path} cannot be found: {error.strerror or error}") from None
        watches = self.table.watches_of([disk.number])
        secured = self._checker(watches)

        def late() -> list[UnitWatch]:
            return [watch for watch in watches if not (secured(watch) and watch.keeper.ready)]

        limit_ns = 0 if self.settings is None else self.settings.timeout_ns
        await self.table.until(lambda: not late() or any(watch.is_unusable for watch in watches), limit_ns)
        if waiting := late():
            raise FenceError(max(waiting, key=lambda watch: watch.is_unusable).trouble())

    def delays_start(self, local: Local) -> str:
        """The reason why the filesystems of a participant may not start a round yet (FENCE-17); empty if they may."""
        if not self.table.enabled:
            return ""
        if local.has_files and not self.table.is_known(local):
            return self.table.why_unguarded(local) or f"the disks below {local.device} have not been found yet"
        view, watches = self._node.settled_view(), self._watches_of(local)
        late = (watch.trouble() for watch in watches if view is None or not watch.is_secured(view.id))
        return next(late, self.table.why_unguarded(local))

    # -- fencing

    async def fence(self) -> None:
        """Removes the keys of all nodes that are no members. A unit that does not answer is left for later if another
        one does, so that only its own filesystems wait for it. Raises FenceError."""
        view = self._node.settled_view()
        if view is None or not view.quorate:
            raise FenceError("only a member of a quorum may remove keys")
        if self.settings is None:
            raise FenceError("this node keeps no keys")
        if without := sorted(set(view.nodes) - self._node.keeping() - self._node.witnesses()):
            raise FenceError(
                f"node {without[0]} keeps no keys, so it could recover too early: update its [fence] table"
            )
        watches = self.table.watches.values()
        if not watches:
            if self.table.named or self._node.storage_users():
                raise FenceError(self.table.why_no_unit())
            return
        self._fences += 1
        try:
            secured = self._checker(watches)
            if not await self.table.until(lambda: any(map(secured, watches)), self._timing.recover_ns):
                raise FenceError(next((watch.trouble() for watch in watches), self.table.why_no_unit()))
            await self.table.until(lambda: all(map(secured, watches)), self._timing.detect_ns)
        finally:
            self._fences -= 1

    def end_doubts(self, node: NodeId) -> bool:
        """Ends the doubts about the former keys of a node that another method has fenced, or an operator has confirmed
        (FENCE-35). A foreign key may have been on one of its paths. Returns whether there was a doubt."""
        view, found = self._node.settled_view(), False

        def concerns(number: int) -> bool:
            key = Key.decode(number)
            return key.tag != self._tag or (key.node == node and not is_of_member(number, self._tag, view))

        for doubts in self.rounds.doubts.values():
            if ended := doubts.open(concerns):
                doubts.end(ended)
                found = True
        if found:
            self.changed()
        return found

    async def cut_off(self, local: Local) -> bool:
        """Has other members remove the key of this node from the units of a killed process (FENCE-18). Returns whether
        they have. The node cannot register there again before that process is gone."""
        watches = self._watches_of(local) if self.table.enabled else []
        for watch in watches:
            if not await self._is_cut_off(watch.name):
                return False
            self.report(watch.name, KeyChange.TAKEN, watch.keeper.confirmed)
        return bool(watches)

    async def _is_cut_off(self, unit: str) -> bool:
        view = self.standing().view
        if view is None:
            return False
        for member in self._others(view):
            answers = await self.rounds.ask([member], view.id, unit, 3 * self._timing.detect_ns, cut_off=True)
            if member in answers and answers[member].agrees:
                return True
        return False

    async def _bar(self, member: NodeIncarnation, unit: str) -> bool:
        """Returns whether this node has removed the key of the member. A missing key is not enough: a unit lists a key
        no more while it still carries out the writes that it is to abort, and answers the command only after them."""
        watch = self.table.watches.get(unit)
        if watch is None:
            return False
        before = watch.keeper.aborted[member.node]
        watch.keeper.barred.append(member)
        try:
            secured = await self.table.until(partial(self._checker([watch]), watch), 2 * self._timing.detect_ns)
            return secured and watch.keeper.aborted[member.node] > before
        finally:
            watch.keeper.barred.remove(member)

    # -- for operators

    def why_unsecured(self) -> str:
        """Returns the trouble of a unit that this node has failed to secure, if there is one."""
        unsecured = (watch for _, watch in sorted(self.table.watches.items()) if watch.keeper.secured is None)
        return next((watch.trouble() for watch in unsecured if watch.error is not None or watch.is_silent), "")

    def problems(self) -> list[str]:
        """One sentence for each cause for which a fence by keys may fail."""
        found = [self.table.why_no_unit()] if self.table.lacks_named else []
        found += sorted({self.table.why_unguarded(local) for local in self._node.supervisor.locals.values()} - {""})
        for name, watch in sorted(self.table.watches.items()):
            delays_fence = watch.error is not None and self.standing().view is not None
            if watch.is_unusable or (watch.is_troubled and (self._node.active() or delays_fence)):
                found.append(watch.trouble())
            elif watch.split:
                found.append(f"{watch.split}: connect the hosts to one controller only, or fence by power")
            elif watch.keeper.foreign:
                found.append(
                    f"disk {name} has the foreign key {watch.keeper.foreign[0]:#x}, whose host can write and can "
                    "remove the keys of this cluster: stop the program that has registered it. The next change of the "
                    "members removes the key"
                )
            if watch.is_persistent is False and self.settings is not None and not self.settings.reset:  # FENCE-38
                setting = f"fence.devices.{self.settings.device}.parameters.reset=1"
                found.append(
                    f"disk {name} forgets its keys when its target restarts, and would then accept the queued writes "
                    f"of a fenced node: run `corral config set {setting}`"
                )
        return found
