"""Reads the stored state of earlier incarnations of this node, and ends their processes."""

import errno
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple, final

from corral.base.errors import ClusterError, PeerError
from corral.base.machine import MachineControl, WriterNote
from corral.base.world import ProcessId, Store, StoreDamaged, World
from corral.client.corrald import answers
from corral.cman.recovery_wire import STATE_CODEC, RecoveryState
from corral.cman.state import State
from corral.config.schema import ClusterConfig
from corral.ipc.log import Note, NotGone
from corral.node.eventlog import EventLog
from corral.node.membership.agreement import begin_life
from corral.node.membership.roster import Roster
from corral.node.membership.statedisk import MonitoredStore, StallMonitor
from corral.node.supervision.participants import Local

RECOVERY_STORE: Final = "lift"  # the name of the file since the first release
RECOVERY_COMPACT_AT: Final = 512


class StateNotKept(ClusterError):
    """The disk with the state of this node is full, or has failed."""


class Stored(NamedTuple):
    """The state that a start reads from the node's disk, and the stores for later writes."""

    state: State
    quiet: bool
    cman: MonitoredStore
    recovery_state: RecoveryState
    recovery: MonitoredStore


async def read_state(world: World, roster: Roster, hangs: Callable[[bool], None]) -> Stored:
    """Reads both stores, and makes the incarnation of this start durable. `hangs` is for the StallMonitor."""
    cman, recovery = world.store("cman"), world.store(RECOVERY_STORE)
    try:
        state, quiet = await begin_life(cman, world.wall_seconds(), roster)
        recovery_state = await _read_recovery(recovery)
    except (StoreDamaged, PeerError) as error:
        raise ClusterError(
            f"the state of this node is damaged ({error}); rename its state directory: "
            "the node then joins without memory, once the others have fenced its earlier incarnation"
        ) from None
    except OSError as error:
        if error.errno == errno.EBUSY:
            sentence = "another corrald runs with this state directory; stop it before this one starts"
            raise ClusterError(sentence) from None
        raise StateNotKept(f"the state of this node cannot be kept: {error}; free space or repair the disk") from None
    monitor = StallMonitor(world, roster.timing, hangs)
    return Stored(state, quiet, MonitoredStore(cman, monitor), recovery_state, MonitoredStore(recovery, monitor))


async def _read_recovery(store: Store) -> RecoveryState:
    payloads = await store.read()
    if not payloads:
        return RecoveryState()
    state = STATE_CODEC.decode(payloads[-1])
    if len(payloads) > RECOVERY_COMPACT_AT:
        await store.replace(payloads[-1:])
    return state


async def end_participants(
    world: World, config: ClusterConfig, path: str, event_log: EventLog, unlisted: Sequence[ProcessId] = ()
) -> list[ProcessId]:
    """Kills the participants of earlier incarnations of corrald, because they may still write. Returns those that are
    not gone within `recover`. If a survivor has not written its name into the list, the result has this process in its
    place. `unlisted` has the participants that the list may have lost."""
    deadline = world.now() + config.recover_ns
    while True:
        listed = await world.process.surviving_participants(path)
        left = list(dict.fromkeys([*(listed or ()), *(each for each in unlisted if not world.process.is_gone(each))]))
        if listed is None and not left:
            return []
        for process in left:
            world.process.kill(process)
        if world.now() >= deadline:
            event_log.add(NotGone(tuple(process.pid for process in left), earlier=True))
            return left or [world.process.me]
        await world.sleep_until(world.now() + config.detect_ns // 20)


@final
class LeftoverWriters:
    """The processes of earlier incarnations that may still write. The list of the participants is lost with the state
    directory, so this class keeps a note of the writers outside of it.

    FENCE-27  A node registers no key while a writer of an earlier incarnation is not gone, also after it has lost its
              state directory. A write of that process would otherwise pass under the new key."""

    def __init__(self, world: World, machine: MachineControl | None, event_log: EventLog) -> None:
        self.left_behind: list[ProcessId] = []  # These were killed at the start, and had not ended after `recover`.
        self._world = world
        self._machine = machine
        self._event_log = event_log

    async def end(self, config: ClusterConfig, path: str, socket: str, *, has_memory: bool) -> None:
        """Ends the participants of earlier incarnations. The list at `path` counts while the node has its memory,
        because it also shows which of the writers have closed their filesystems since. Raises ClusterError if the note
        belongs to a corrald that still serves the socket."""
        note = WriterNote() if self._machine is None else self._machine.recall_writers()
        unlisted = note.earlier if has_memory else (*note.earlier, *note.admitted)
        if not all(map(self._world.process.is_gone, unlisted)) and await answers(self._world, socket):
            raise ClusterError(f"a process already answers on {socket}: stop it first, or choose another path")
        self.left_behind = await end_participants(self._world, config, path, self._event_log, unlisted)

    def not_gone(self) -> list[int]:
        return [each.pid for each in self.left_behind if not self._world.process.is_gone(each)]

    def note(self, participants: Iterable[Local]) -> None:
        """Call this with all participants of this incarnation when it has got the socket, when one becomes a writer,
        and when a writer is gone."""
        if self._machine is None:
            return
        admitted = tuple(local.process for local in participants if local.has_files)
        earlier = tuple(each for each in self.left_behind if each != self._world.process.me)
        try:
            self._machine.remember_writers(WriterNote(admitted, earlier))
        except OSError as error:
            step = "restart the machine if its state directory is ever lost"
            self._event_log.add(Note("node", f"the writers cannot be noted beside the socket ({error}): {step}"))
